#!/usr/bin/env bash
# multipath-tools 0.11.1, Linux 6.12: after a failover, a path that returns in ALUA standby is activated by the host.
# (Also seen with multipath-tools 0.15.1 and Linux 7.2.)
#
# Expected: the host keeps using the active/optimized path, which never failed again. Observed: an offline path keeps
# its last priority (50), so group_by_prio puts it in one group with the new active path. When the path is reinstated in
# that group, scsi_dh_alua sends SET TARGET PORT GROUPS for it, and an active/standby target fails back unasked.
# Workaround: `detect_pgpolicy_use_tpg yes`, which the second half of this script checks.
#
# Needs root, Debian on amd64 and its package mirror. Installs no package. The target is LIO with its loopback fabric,
# inside one QEMU guest without KVM. Takes a few minutes.
set -euo pipefail
. "$(dirname "$0")/lib/debian.sh"
unpack_debian trixie multipath-tools=0.11.1-2 linux-image-amd64 qemu-system-x86 busybox-static base-files bash dash \
    coreutils grep sed mount liblzma5

cat >root/guest <<'END'
#!/bin/bash
export PATH=/usr/sbin:/usr/bin
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs devtmpfs /dev
for folder in /run /etc; do mount -t tmpfs tmpfs $folder; done
modprobe -a scsi_dh_alua sd_mod tcm_loop dm-multipath dm-service-time
mount -t configfs configfs /sys/kernel/config
/usr/lib/systemd/systemd-udevd --daemon
cd /sys/kernel/config/target
disk=$PWD/core/rd_mcp_0/disk
mkdir -p $disk
echo rd_pages=4096 >$disk/control
echo 0123456789abcdef >$disk/wwn/vpd_unit_serial
echo 1 >$disk/enable
for n in 1 2; do
    port=loopback/naa.600140500000000$n/tpgt_1
    mkdir -p $disk/alua/group$n $port/lun/lun_0
    echo $n >$disk/alua/group$n/tg_pt_gp_id
    echo naa.600140500000001$n >$port/nexus
    ln -s $disk $port/lun/lun_0/disk
    echo group$n >$port/lun/lun_0/alua_tg_pt_gp
    udevadm settle
    for path in /sys/block/sd?; do echo 1 >$path/device/delete; done # they were scanned in the default group
done
OPTIMIZED=0 STANDBY=2
set_states() { for n in 1 2; do echo "${!n}" >$disk/alua/group$n/alua_access_state; done; }
set_states $OPTIMIZED $STANDBY
for host in /sys/class/scsi_host/*; do echo '- - -' >"$host/scan" && udevadm settle; done
first=$(ls /sys/class/scsi_host/host0/device/target*/*/block)
until_paths() { until [ "$(multipathd show paths raw format '%t %T' | sort | tr '\n' ,)" = "$1" ]; do sleep 1; done; }

for use_tpg in no yes; do
    set_states $OPTIMIZED $STANDBY
    printf '%s\n' 'defaults {' 'find_multipaths no' 'user_friendly_names yes' "detect_pgpolicy_use_tpg $use_tpg" '}' \
        'overrides {' 'path_checker tur' 'detect_checker no' '}' >/etc/multipath.conf
    if [ $use_tpg = no ]; then multipathd -d -v2 & else multipathd reconfigure all; fi
    until [ -e /dev/mapper/mpatha ]; do sleep 1; done
    while sleep 1; do dd if=/dev/mapper/mpatha of=/dev/null count=1 iflag=direct status=none; done &
    until_paths 'active ghost,active ready,'
    echo offline >"/sys/block/$first/device/state"
    set_states $STANDBY $OPTIMIZED
    until_paths 'active ready,failed faulty,'
    sleep 25 # longer than max_polling_interval, so that multipathd has seen the new priority
    multipathd show topology
    echo running >"/sys/block/$first/device/state"
    until ! multipathd show paths raw format %t | grep -q failed; do sleep 1; done
    sleep 10
    echo "result $use_tpg: state $(cat $disk/alua/group1/alua_access_state)"
    kill $!
done
busybox poweroff -f
END
chmod +x root/guest

version=$(ls root/usr/lib/modules)
find "root/usr/lib/modules/$version/kernel/drivers" -mindepth 1 -maxdepth 1 \
    ! -name md ! -name scsi ! -name target ! -name virtio -exec rm -r {} +
chroot root depmod "$version"
mkdir -p initramfs/root
cp root/usr/bin/busybox initramfs/
{
    echo '#!/busybox sh'
    for module in $(chroot root modprobe -S "$version" --show-depends -a virtio_pci 9pnet_virtio 9p |
        awk '/^insmod/ && !seen[$2]++ {print $2}'); do
        root/usr/bin/busybox xzcat "root$module" >"initramfs/$(basename "$module" .xz)"
        echo "/busybox insmod $(basename "$module" .xz)"
    done
    echo '/busybox mount -t 9p -o ro,cache=loose root /root && exec /busybox switch_root /root /guest'
} >initramfs/init
chmod +x initramfs/init
(cd initramfs && find . | ./busybox cpio -o -H newc >../root/boot/initramfs)

timeout 900 chroot root qemu-system-x86_64 -m 512 -nodefaults -display none -serial stdio -no-reboot \
    -kernel "/boot/vmlinuz-$version" -initrd /boot/initramfs \
    -append 'console=ttyS0 quiet panic=-1 mitigations=off no_timer_check' \
    -virtfs local,path=/,mount_tag=root,security_model=none,readonly=on </dev/null | tee console

grep -q 'result yes: state 2' console || { echo "cannot tell: the workaround failed or did not run" && exit 1; }
grep -q 'result no: state 0' console || { echo "changed: the returning path stays in standby" && exit 1; }
echo "as found: with Linux $version the host activated the returning standby path, unless paths are grouped by TPG"
