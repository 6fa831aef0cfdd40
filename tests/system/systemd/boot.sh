#!/bin/sh
# Boots systemd in ROOT, with ROOT's own systemd-nspawn, so that neither the host's systemd nor its cgroup layout
# matters. Runs as the first process of new mount, PID and cgroup namespaces.
# Usage: boot.sh ROOT HOST_NAME
set -eu
umask 022
PATH=$PATH:/usr/sbin:/sbin
mount --bind "$1" "$1"
cd "$1"
mkdir -p machine host
mount --bind . machine
mount -t proc proc proc
mount -t sysfs sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
mount -t tmpfs tmpfs run
mount --rbind /dev dev
pivot_root . host
umount --lazy /host
exec env -i PATH=/usr/sbin:/usr/bin systemd-nspawn --quiet --directory=/machine --machine="$2" --register=no \
    --keep-unit --link-journal=no --resolv-conf=off --timezone=off --console=pipe --boot systemd.firstboot=off \
    systemd.unit=multi-user.target systemd.mask=console-getty.service
