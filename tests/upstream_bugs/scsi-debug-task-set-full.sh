#!/usr/bin/env bash
# Linux 7.2: a read that gets TASK SET FULL from scsi_debug (opts=0x800) fails with EIO, and is not retried.
#
# Expected: the kernel retries the command, as it does for TASK SET FULL from an iSCSI target. Observed: scsi_debug also
# sets the host byte DID_ABORT (5), which the SCSI layer evaluates before the status. A test that uses this option
# therefore exercises an aborted command, and not the handling of a full queue.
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
busybox modprobe -a sd_mod scsi_debug
busybox sleep 3 # for the disk and its partition scan
echo 1 >/sys/block/sda/device/queue_depth # the option applies only if the queue is full
echo 0x800 >/sys/bus/pseudo/drivers/scsi_debug/opts
echo 3 >/sys/bus/pseudo/drivers/scsi_debug/every_nth
results=
for _ in 1 2 3 4; do
    busybox dd if=/dev/sda of=/dev/null bs=4096 count=1 iflag=direct status=none
    results="$results $?"
done
busybox dmesg | busybox grep hostbyte
echo "Linux $(busybox uname -r), exit status of four reads:$results"
busybox poweroff -f
END
chmod +x root/guest
mkdir -p root/{sys,proc,dev,tmp}
ln -s usr/lib usr/lib64 root/
ln -s uml/modules root/usr/lib/modules

timeout -s KILL 60 unshare --fork --pid --kill-child --mount-proc="$work/root/proc" chroot root /usr/bin/linux.uml \
    mem=128M uml_dir=/tmp rootfstype=hostfs rootflags=/ rw con=null ssl=null init=/guest </dev/null >console 2>&1
grep -E 'hostbyte|four reads' root/result || { echo "cannot tell: the guest did not run" && exit 1; }
grep -q 'four reads: 0 0 1 0' root/result || { echo "changed: expected only the third read to fail" && exit 1; }
echo "as found: one TASK SET FULL from scsi_debug fails the read"
