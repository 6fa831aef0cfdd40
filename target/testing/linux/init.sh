# shellcheck shell=sh
# The first process of a host. It mounts the files that guest.py describes, and starts systemd. launcher.py puts the
# variables and the functions each_* before this text. The host's directory on the machine is mounted at /media.
#
# A program takes milliseconds to start in these kernels, so the script prefers builtins, and batches the rest.
FIRST_BOOT=
[ -e /media/has-booted ] || FIRST_BOOT=yes
mount -n -t proc proc /proc
mount -n -t tmpfs tmpfs /run
read -r release </proc/sys/kernel/osrelease
cd /run
mkdir -p root system fresh disk cached live private "lib/modules/$release" $LAYERS

mount -n -t "$CACHED_TYPE" -o ro cached cached
mount -n --bind "cached$MODULES" "lib/modules/$release"
[ "$CACHED_TYPE" = virtiofs ] || modprobe --dirname /run --all overlay virtiofs
mount -n -t virtiofs live live

# The image needs no flush, because the machine's page cache outlives the host.
[ -z "$FIRST_BOOT" ] || mke2fs -qF -t ext4 -J size=16 -E nodiscard,assume_storage_prezeroed=1 "${DISK}b"
mount -n -t ext4 -o nobarrier "${DISK}b" disk
mkdir -p disk/root disk/root.work disk/fresh disk/fresh.work disk/system disk/system.work

lower=/files mask=/mask
for layer in $LAYERS; do
    mount -n -t ext4 -o ro "$DISK$layer" "$layer"
    lower=$layer/files:$lower mask=$layer/mask
done
true 2>/dev/null <cached/root || mknod private/root c 0 0 # a whiteout, or the host could not use its own /root
overlay() { mount -n -t overlay -o "lowerdir=$lower:$mask:private:$2,upperdir=disk/$1,workdir=disk/$1.work" overlay "$1"; }
overlay root cached
overlay system cached
overlay fresh live

mount -n -t tmpfs -o mode=755 tmpfs root/run
bind() { mount -n --bind -o X-mount.mkdir "$1$2" "root${3:-$2}"; }
bind system /usr
bind '' /dev
bind '' /media /run/pairvol-host
bind cached '' /run/pairvol-files/cached
bind disk '' /run/pairvol-files/disk
bind fresh '' /run/pairvol-files/overlays/fresh
[ "$CACHED_TYPE" = virtiofs ] || bind system '' /run/pairvol-files/system # the agent refreshes it, unless that is slow
mount -n --bind -o X-mount.mkdir,ro live root/run/pairvol-files/machine
bind cached "$MODULES" "/usr/lib/modules/$release"
each_live_directory bind fresh
each_cached_directory bind system
each_shared_directory bind live

# The units of pairvol cannot read /home or /tmp, so they get a virtual environment that has the same files elsewhere.
venv=/run/pairvol-python
mkdir -p root/run/old root$venv/bin "root$venv/lib/$PYTHON/site-packages"
number=0
add_to_venv() {
    bind system "$1" $venv/$number
    [ $number = 0 ] || echo $venv/$number >>"root$venv/lib/$PYTHON/site-packages/machine.pth"
    number=$((number + 1))
}
each_python_directory add_to_venv

if [ -n "$FIRST_BOOT" ]; then
    [ ! -L cached/usr/bin/python3 ] || cp -P --remove-destination cached/usr/bin/python3 root/usr/bin
    [ -z "$CONFIG" ] || cp "cached$CONFIG" "root/boot/config-$release"
fi
cd root
perl -e 'syscall(155, my $new = ".", my $old = "run/old") == 0 or die "pivot_root: $!\n"' # Debian 14 lacks the program
cd /
mount -n -t proc proc /proc
mount -n -t sysfs sysfs /sys
umount -n --lazy /run/old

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

    # The installation has built the caches that systemd would renew now. Only the machine's own libraries are new.
    for library in /usr/local/lib/*.so.*; do
        if [ -e "$library" ]; then ldconfig -X && break; fi
    done
    [ ! -e /usr/lib/systemd/systemd-update-done ] || /usr/lib/systemd/systemd-update-done # Debian 12 has none
fi

# An empty file cancels a unit. The first two would hide the machine's /tmp, and clean it. The others only take time:
# a host has no screen, no keyboard and no EFI, and e2scrub has never run there.
mkdir -p /run/systemd/system /run/tmpfiles.d
: >/run/tmpfiles.d/tmp.conf # Debian 12 would empty /tmp at each boot
for name in tmp.mount systemd-tmpfiles-clean.timer getty.target modprobe@drm.service modprobe@efi_pstore.service \
    e2scrub_reap.service; do
    : >/run/systemd/system/$name
done

# A server has these modules before its first login, even if a test stops udev. Not every kernel has the last one.
modprobe --quiet --all sd_mod sg configs || true
export FIRST_BOOT LINE
sh -e /run/pairvol-host/boot.sh
if [ -n "$FIRST_BOOT" ]; then # until now, a power cut starts the host afresh
    sync -f /
    : >/run/pairvol-host/has-booted
fi
exec env -i /usr/lib/systemd/systemd --unit=multi-user.target
