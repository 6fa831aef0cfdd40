# shellcheck shell=sh
# The first process of the boot that installs packages into a new image, /dev/ubdb. guest.py puts the variables and the
# names of the package files before this text. The kernel's working directory is mounted at /media.
#
# An image has the directories "files" and "mask". That of the base system can also boot.
echo "install.sh has started"
export DEBIAN_FRONTEND=noninteractive LC_ALL=C.UTF-8
mount -n -t proc proc /proc
trap 'sync; echo o >/proc/sysrq-trigger; sleep 60' EXIT # the kernel would panic if init exited
echo localhost >/proc/sys/kernel/hostname
mount -n -t tmpfs tmpfs /run
cd /run
mkdir new root base machine
mke2fs -q -t ext4 -O ^has_journal,^resize_inode -E nodiscard /dev/ubdb
mount -n -t ext4 -o noinit_itable,nobarrier /dev/ubdb new
mkdir new/files new/mask new/work

if [ -d /files ]; then
    lower=/files
    for layer in $LAYERS; do
        mount -n -t ext4 -o ro,X-mount.mkdir "/dev/ubd$layer" "$layer"
        lower=$layer/files:$lower
    done
    mount -n -t hostfs -o ro none machine
    insmod "machine$MODULES"/kernel/fs/overlayfs/overlay.ko
    mount -n -t overlay -o "lowerdir=$lower,upperdir=new/files,workdir=new/work" overlay root
else
    cp /init new
    mkdir new/dev new/media new/proc new/run
    for name in bin etc lib lib64 sbin usr; do ln -s "files/$name" new; done

    mount -n --bind new/files root
    cp -dR --preserve=mode /bin /etc /lib /lib64 /sbin /usr /var root
    ln -s mawk root/usr/bin/awk
    cp root/usr/share/base-passwd/passwd.master root/etc/passwd
    cp root/usr/share/base-passwd/group.master root/etc/group
    mkdir -p root/tmp root/etc/dpkg/dpkg.cfg.d
    printf 'path-exclude=/usr/share/%s/*\n' info locale man >root/etc/dpkg/dpkg.cfg.d/pairvol
    printf '#!/bin/sh\nexit 101\n' >root/usr/sbin/policy-rc.d # start no service
    chmod +x root/usr/sbin/policy-rc.d
fi

mount -n -t proc -o X-mount.mkdir proc root/proc
mount -n --bind -o X-mount.mkdir /dev root/dev
mount -n --bind -o X-mount.mkdir /media/packages root/media
ln -sfn /proc/self/fd /dev/fd
if [ $# -gt 0 ]; then
    # As in debootstrap, the programs of all essential packages are there before dpkg knows of them.
    chroot root env -C /media dpkg --force-unsafe-io --force-depends --force-confnew --unpack "$@"
    chroot root dpkg --force-unsafe-io --force-confnew --configure --pending
fi
cd root

# /usr/bin/python3 will be the machine's, because virtual environments link to it. The guest's scripts need their own.
if [ -L usr/bin/python3 ]; then
    find ../new/files/usr -type f -perm -u+x -size -1024k -exec grep -lZ -m1 '^#!.*python3\( \|$\)' {} + |
        sed -z 's|^../new/files/||' |
        xargs -0r sed -i -E "1s,^#! ?/usr/bin/(env )?python3( |$),#!/usr/bin/$(readlink usr/bin/python3)\2,"
fi

# The base system starts as on Debian. A test starts the service of a further package, after it has configured that.
if [ -d /files ]; then
    for link in ../new/files/etc/systemd/system/multi-user.target.wants/* ../new/files/etc/systemd/system/timers.target.wants/*; do
        rm -f "${link#../new/files/}"
    done
fi
[ -d /files ] || rmdir home opt 2>/dev/null || true # they may be symbolic links on the machine

# Hide the machine's version of each directory that configures the guest's packages. The machine's other files stay.
for path in etc/*/ usr/lib/*/ usr/lib/ocf/*/*/ usr/lib/python3/dist-packages/*/ var/lib/*/ \
    etc/binfmt.d etc/corosync etc/crypttab etc/fstab etc/hostname etc/hosts etc/ld.so.preload etc/lvm etc/mdadm \
    etc/modules etc/multipath etc/pairvol etc/rc.local etc/resolv.conf etc/sysctl.conf etc/sysusers.d \
    usr/lib/modules usr/local/bin/pairvol usr/local/lib/systemd usr/local/lib/udev usr/share/dbus-1 \
    var/cache var/lib/pairvol var/lib/pairvol-witness var/log var/spool .dockerenv; do
    case $path in
        *'*'* | etc/alternatives/ | usr/lib/locale/ | usr/lib/ocf/ | usr/lib/python3/ | usr/lib/x86_64-linux-gnu/) ;;
        *) echo "../new/mask/${path%/}" ;;
    esac
done | sort -u >../masked
xargs dirname <../masked | xargs mkdir -p
mknod ../new/whiteout c 0 0
perl -lne 'link "../new/whiteout", $_ or die "$_: $!"' ../masked

cp var/lib/dpkg/status ../status
cd ..
umount -n -R root new
e2fsck -fp /dev/ubdb >/dev/null || [ $? = 1 ]
resize2fs -M /dev/ubdb >/dev/null
dumpe2fs -h /dev/ubdb 2>/dev/null | mawk '/^Block (count|size):/ { n = n ? n * $3 : $3 } END { printf "%.0f", n }' >/media/size
cp status /media/status # this marks the success
