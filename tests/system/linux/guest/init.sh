#!/bin/sh
# The guest's init. Builds an overlay root from the host's root (read-only), the unpacked packages and a tmpfs for
# writes. Then sets up the network and kernel modules, and starts the agent. The PAIRVOL_* variables come from the
# kernel command line. With PAIRVOL_SYSTEMD, a disk keeps the writes across boots, and systemd takes over.
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root TERM=dumb LC_ALL=C.UTF-8

# from_host DIRECTORY MOUNT_POINT. In QEMU, the initramfs has mounted the host's root, and pivot_root moves it to /old.
from_host() {
    case $PAIRVOL_MACHINE in
        uml) LIBMOUNT_FORCE_MOUNT2=always mount -n -t hostfs none "$2" -o "$1" ;; # fsconfig() rejects a bare path
        qemu) mount -n --bind "$old_root$1" "$2" ;;
    esac
}

if [ "$1" != in-new-root ]; then
    old_root=
    mount -n -t tmpfs -o size=75% tmpfs /mnt
    mkdir /mnt/writes /mnt/root /mnt/modules /mnt/layer
    if [ -n "$PAIRVOL_SYSTEMD" ]; then
        mknod /mnt/ubda b 98 0
        mount -n -t ext4 /mnt/ubda /mnt/writes || exit 1
    fi
    mkdir -p /mnt/writes/upper /mnt/writes/work
    from_host "$PAIRVOL_MODULES" /mnt/modules
    from_host "$PAIRVOL_LAYER" /mnt/layer
    overlay=/mnt/modules/$(uname -r)/kernel/fs/overlayfs/overlay.ko
    if [ "$PAIRVOL_LOWER" != /mnt/layer ]; then
        # If the host lacks kmod, it is in the layer, which the dynamic loader does not search yet.
        ln -s /mnt/layer/usr/bin/kmod /mnt/insmod
        PATH=$PATH:/mnt LD_LIBRARY_PATH=/mnt/layer/usr/lib/x86_64-linux-gnu insmod "$overlay"
    elif [ "$PAIRVOL_MACHINE" = uml ]; then
        /mnt/layer/usr/bin/busybox insmod "$overlay" # static, because the layer's libraries do not suit the host
    fi
    mount -n -t overlay -o "lowerdir=$PAIRVOL_LOWER",upperdir=/mnt/writes/upper,workdir=/mnt/writes/work \
        overlay /mnt/root || exit 1
    cd /mnt/root && mkdir -p old
    mount -n -t devtmpfs devtmpfs dev
    pivot_root . old # not chroot: the kernel runs modprobe from its own root
    exec chroot . /bin/sh "/old$PAIRVOL_GUEST/init.sh" in-new-root <dev/null >dev/console 2>&1
fi

old_root=/old
mount -n -t proc proc /proc
mount -n -t sysfs sysfs /sys
exec </dev/null >/dev/console 2>&1
mkdir -p /dev/pts /dev/shm
mount -n -t devpts devpts /dev/pts
for folder in /dev/shm /run /tmp; do # sockets and locks do not work on the host's files
    mount -n -t tmpfs tmpfs $folder
done
chmod 1777 /tmp /dev/shm
mkdir -p /run/lock /share /lib/modules
case $PAIRVOL_MACHINE in
    uml) interface=vec0 && from_host "$PAIRVOL_SHARE" /share ;;
    qemu) interface=eth0 && mount -n -t 9p -o trans=virtio share /share ;;
esac
from_host "$PAIRVOL_MODULES" /lib/modules
# Make the project and its Python available at their host paths, even if a tmpfs now hides them.
for folder in "$PAIRVOL_ROOT" "$PAIRVOL_VENV" "$PAIRVOL_PYTHON"; do
    [ -z "$(ls -A "$folder" 2>/dev/null)" ] || continue
    mkdir -p "$folder"
    from_host "$folder" "$folder"
done
ln -sfn /proc/self/fd /dev/fd
ln -sfn /proc/mounts /etc/mtab
[ "$PAIRVOL_LOWER" = /mnt/layer ] || ldconfig # the host's cache lacks the layer's libraries

export PAIRVOL_INTERFACE=$interface
hostname "$PAIRVOL_NAME"
ip link set lo up
ip address add "$PAIRVOL_ADDRESS" dev $interface && ip link set $interface up
for module in iscsi_tcp sd_mod sg dm-mod; do
    modprobe $module
done

[ -z "$PAIRVOL_SYSTEMD" ] || . "$PAIRVOL_GUEST/systemd.sh"
/bin/bash "$PAIRVOL_GUEST/agent.sh"
echo "$PAIRVOL_NAME: agent ended with status $?"
sync
echo o >/proc/sysrq-trigger
read -r _ </dev/console # init must not exit before power-off
