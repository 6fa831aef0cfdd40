# shellcheck shell=sh
# The first process of a host. It mounts the root that guest.py describes, and starts systemd. guest.py puts the
# variables before this text, and as arguments the directories from which pairvol and its dependencies are imported.
# The host's directory on the machine is mounted at /media.
#
# A program takes milliseconds to start in this kernel, so the script prefers builtins, and batches the rest.
FIRST_BOOT=
[ -e /media/has-booted ] || FIRST_BOOT=yes
mount -n -t tmpfs tmpfs /run
cd /run
mkdir root disk machine private $LAYERS
mount -n -t hostfs -o ro none machine
insmod "machine$MODULES"/*/kernel/fs/overlayfs/overlay.ko

# The image needs no flush, because the machine's page cache outlives the host.
[ -z "$FIRST_BOOT" ] || mke2fs -qF -t ext4 -J size=16 -E nodiscard,assume_storage_prezeroed=1 /dev/ubdb
mount -n -t ext4 -o nobarrier /dev/ubdb disk
mkdir -p disk/files disk/work

lower=/files mask=/mask
for layer in $LAYERS; do
    mount -n -t ext4 -o ro "/dev/$layer" "$layer"
    lower=$layer/files:$lower mask=$layer/mask
done
[ -r machine/root ] || mknod private/root c 0 0 # a whiteout, or the host could not use its own /root
mount -n -t overlay -o "lowerdir=$lower:$mask:private:machine,upperdir=disk/files,workdir=disk/work" overlay root

mount -n -t tmpfs -o mode=755 tmpfs root/run
mkdir -p root/run/old root/run/pairvol-host root/usr/lib/modules
mount -n --move /dev root/dev
mount -n --move /media root/run/pairvol-host
mount -n --bind "machine$MODULES" root/usr/lib/modules
[ ! -L machine/usr/bin/python3 ] || [ -z "$FIRST_BOOT" ] || cp -P --remove-destination machine/usr/bin/python3 root/usr/bin
cd root
pivot_root . run/old
cd /
mount -n -t proc proc /proc
mount -n -t sysfs sysfs /sys
umount -n --lazy /run/old

# The units of pairvol cannot read /home or /tmp, so they get a virtual environment that has the same files elsewhere.
venv=/run/pairvol-python
mkdir -p $venv/bin "$venv/lib/$PYTHON/site-packages"
number=0
for directory in "$PYTHON_HOME" "$@"; do
    mount -n --bind -o X-mount.mkdir "$directory" $venv/$number
    [ $number = 0 ] || echo $venv/$number >>"$venv/lib/$PYTHON/site-packages/machine.pth"
    number=$((number + 1))
done
chmod a+rx $venv/[0-9]*
echo "home = $venv/0/bin" >$venv/pyvenv.cfg
ln -s "$venv/0/bin/$PYTHON" $venv/bin/python
printf '#!%s -I\nimport sys\nfrom target.__main__ import main\nsys.exit(main())\n' $venv/bin/python >$venv/bin/pairvol
chmod +x $venv/bin/pairvol

if [ -n "$FIRST_BOOT" ]; then
    ln -sf $venv/bin/pairvol /usr/local/bin
    for library in "$venv"/0/lib/libpython3*.so.*; do
        [ ! -e "$library" ] || ln -sf "$library" /usr/lib/x86_64-linux-gnu
    done
    tr -d - </proc/sys/kernel/random/uuid >/etc/machine-id
    printf 'defaults {\n    find_multipaths yes\n}\n' >/etc/multipath.conf
fi

# An empty file cancels a unit, a generator, or a link that starts a unit at boot. tmp.mount would hide the machine's
# /tmp, and the timer would clean it. The others only take time, above all udev's scan of the kernel's built-in devices.
cd /run
mkdir -p systemd/system-generators systemd/system/sysinit.target.wants systemd/system/multi-user.target.wants \
    systemd/system/multi-user.target.d
cd systemd/system
printf '[Unit]\nWants=remote-fs.target\n' >multi-user.target.d/remote-fs.conf
for name in tmp.mount systemd-tmpfiles-clean.timer systemd-remount-fs.service; do : >$name; done
for name in dbus.service getty.target systemd-logind.service systemd-user-sessions.service; do
    : >multi-user.target.wants/$name
done
for name in dev-mqueue.mount kmod-static-nodes.service ldconfig.service proc-sys-fs-binfmt_misc.automount \
    sys-fs-fuse-connections.mount sys-kernel-config.mount; do
    : >sysinit.target.wants/$name
done
for name in binfmt hwdb-update journal-catalog-update journal-flush random-seed sysusers tmpfiles-setup-dev \
    tmpfiles-setup-dev-early udev-trigger update-done; do
    : >sysinit.target.wants/systemd-$name.service
done
for name in modprobe@drm modprobe@efi_pstore systemd-udev-load-credentials; do : >$name.service; done
for name in debug getty gpt-auto hibernate-resume rc-local run ssh system-update sysv tpm2; do
    : >../system-generators/systemd-$name-generator
done
cd /

modprobe -a iscsi_tcp sd_mod sg dm-multipath
export FIRST_BOOT
sh -e /run/pairvol-host/boot.sh
if [ -n "$FIRST_BOOT" ]; then # until now, a power cut starts the host afresh
    sync -f /
    : >/run/pairvol-host/has-booted
fi
exec env -i /usr/lib/systemd/systemd --unit=multi-user.target
