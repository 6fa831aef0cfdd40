#!/bin/sh
# Boots systemd on a disposable overlay of ROOT, with ROOT's own systemd-nspawn, so that neither the host's systemd nor
# its cgroup layout matters. Runs as the first process of new mount, PID and cgroup namespaces.
# Usage: boot.sh ROOT EMPTY_DIRECTORY [HOST_DIRECTORY CONTAINER_DIRECTORY ro|rw]...
set -eu
umask 022
PATH=$PATH:/usr/sbin:/sbin
root=$1 scratch=$2
shift 2
mount -t tmpfs tmpfs "$scratch"
cd "$scratch"
mkdir upper work merged
ln -s "$root" lower
mount -t overlay overlay -o lowerdir=lower,upperdir=upper,workdir=work merged
cd merged
mkdir machine host
mount --bind . machine
while [ $# -gt 0 ]; do
    mkdir -p "machine$2"
    mount --bind -o "$3" "$1" "machine$2"
    shift 3
done
mount -t proc proc proc
mount -t sysfs sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs tmpfs run
mount --rbind /dev dev
pivot_root . host
umount --lazy /host
exec env -i PATH=/usr/sbin:/usr/bin systemd-nspawn --quiet --directory=/machine --machine=pairvol-test --register=no \
    --keep-unit --link-journal=no --resolv-conf=off --timezone=off --console=pipe --boot systemd.firstboot=off \
    systemd.unit=basic.target
