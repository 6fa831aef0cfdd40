#!/usr/bin/env bash
# LVM 2.03.16: at boot, a global_filter that rejects a disk by its link in /dev/disk/by-id has no effect.
#
# Expected: the filter keeps the disk's volume group from being activated. Observed: pvs and vgs no longer show the
# disk, so the filter seems to work. But the pvscan of LVM's udev rule prints LVM_VG_NAME_COMPLETE='guest', upon which
# the rule activates the group. A filter on the kernel's name stops it. Workaround: auto_activation_volume_list.
#
# Needs root, a loop device, Debian on amd64 and its package mirror. Installs no package.
set -euo pipefail
[ -n "${IS_UNSHARED:-}" ] || IS_UNSHARED=1 exec unshare --mount "$0"
. "$(dirname "$0")/lib/debian.sh"
unpack_debian bookworm lvm2=2.03.16-2

truncate -s 16M disk
device=$(losetup --find --show disk)
exec 3<"$device"
losetup --detach "$device" # takes effect at the last close

mkdir -p root/{dev,proc,sys,run/lvm}
trap 'umount --lazy "$work"/root/{dev,proc,sys} && rm -rf "$work"' EXIT
mount -t tmpfs none root/dev
mount -t proc none root/proc
mount -t sysfs none root/sys
cp -a /dev/null /dev/urandom "$device" root/dev
export LVM_SUPPRESS_FD_WARNINGS=1
echo 'global { activation = 0 }' >root/etc/lvm/lvm.conf
chroot root lvm vgcreate guest "$device"

link=/dev/disk/by-id/wwn-0x5000
mkdir -p "root$(dirname $link)"
ln -s "$device" "root$link"

# scan_as_udev PATH: reject PATH in the filter, and run the command of 69-lvm.rules.
scan_as_udev() {
    echo "devices { global_filter = [ \"r|^$1\$|\" ] }" >root/etc/lvm/lvmlocal.conf
    rm -rf root/run/lvm/*
    DEVLINKS=$link chroot root lvm pvscan --cache --listvg --checkcomplete --vgonline --autoactivation event \
        --udevoutput "$device"
}

by_name=$(scan_as_udev "$device")
by_link=$(scan_as_udev $link)
listed=$(chroot root lvm pvs)
printf '%s\n' "rejected by name: $by_name" "rejected by link: $by_link" "pvs with that filter: $listed"

[[ $by_name != *COMPLETE* && -z $listed ]] || { echo "cannot tell: the filter never works" && exit 1; }
[[ $by_link == *"COMPLETE='guest'"* ]] || { echo "changed: pvscan applies the filter to links" && exit 1; }
echo "as found: pvscan offers the filtered disk's volume group for activation"
