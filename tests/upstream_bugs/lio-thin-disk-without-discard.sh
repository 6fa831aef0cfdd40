#!/usr/bin/env bash
# Linux 7.2: the disk driver disables discard on a thin LIO disk of the same kernel (emulate_tpu=1).
#
# Expected: provisioning_mode "unmap", because the disk sets LBPME and LBPU, and reports UNMAP limits. Observed:
# "disabled". LIO's Block Limits page has 44 bytes instead of the 64 of SBC-3. A device profile of such a disk has the
# same page, so hosts do not discard on its emulation either.
#
# Needs root, Debian on amd64 and its package mirror. Installs no package. The kernel is User-Mode Linux.
set -euo pipefail
. "$(dirname "$0")/lib/debian.sh"
unpack_debian testing user-mode-linux busybox-static

cat >root/guest <<'END'
#!/usr/bin/busybox sh
/usr/bin/busybox mount -t proc proc /proc # first, because the shell starts its applets through /proc/self/exe
busybox mount -t sysfs sysfs /sys
busybox mount -t devtmpfs devtmpfs /dev
exec >/result 2>&1
busybox modprobe -a sd_mod configfs target_core_file tcm_loop
busybox mount -t configfs none /sys/kernel/config
store=/sys/kernel/config/target/core/fileio_0/disk
group=/sys/kernel/config/target/loopback/naa.5001405000000001/tpgt_1
busybox mkdir -p $store $group/lun/lun_0
echo fd_dev_name=/tmp/disk.img,fd_dev_size=8388608 >$store/control
echo 12345678 >$store/wwn/vpd_unit_serial
echo 1 >$store/enable
echo 1 >$store/attrib/emulate_tpu
echo naa.5001405000000002 >$group/nexus
busybox ln -s $store $group/lun/lun_0/disk
busybox sleep 3 # for the disk and its partition scan
cd /sys/block/sda/device/scsi_disk/*
read -r thin <thin_provisioning
read -r mode <provisioning_mode
echo "Linux $(busybox uname -r): thin $thin, mode $mode, page B0h has $(busybox wc -c <device/vpd_pgb0) bytes"
busybox poweroff -f
END
chmod +x root/guest
mkdir -p root/{sys,proc,dev,tmp}
ln -s usr/lib usr/lib64 root/
ln -s uml/modules root/usr/lib/modules

timeout -s KILL 60 unshare --fork --pid --kill-child --mount-proc="$work/root/proc" chroot root /usr/bin/linux.uml \
    mem=128M uml_dir=/tmp rootfstype=hostfs rootflags=/ rw con=null ssl=null init=/guest </dev/null >console 2>&1
grep 'thin 1' root/result || { echo "cannot tell: the guest has no thin disk" && exit 1; }
grep -q 'mode disabled, page B0h has 44' root/result || { echo "changed: expected no discard, and 44 bytes" && exit 1; }
echo "as found: Linux does not discard on a thin LIO disk"
