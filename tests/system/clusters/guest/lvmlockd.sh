# LVM with lvmlockd and sanlock: the host that locks the logical volume mounts it and writes. A watchdog resets a host
# that cannot renew its disk leases, before another host can take them. WATCHDOG=no is Debian's default.
. "$(dirname "$0")/host.sh"
mkdir -p /run/sanlock /run/lvm /run/lvmlockd /etc/sanlock
sed -i 's/# use_lvmlockd = 0/use_lvmlockd = 1/' /etc/lvm/lvm.conf
cat >/etc/lvm/lvmlocal.conf <<END
local { host_id = $(hostname | tr -dc 0-9) }
devices { filter = [ "a|^$disk\$|", "r|.*|" ] }
END
chown sanlock:sanlock /run/sanlock
if [ "$WATCHDOG" = no ]; then
    sanlock daemon -e "$(hostname)" -w 0
else
    modprobe softdog
    udevadm settle
    wdmd -w /dev/watchdog1
    sanlock daemon -e "$(hostname)" # with a new name, sanlock would wait 140 s after a crash
fi
lvmlockd
if first_host; then
    vgcreate --shared shared "$disk"
    lvcreate --activate ey --size 512M --name data shared
    mkfs.ext4 -q -E nodiscard /dev/shared/data
    lvchange --activate n shared/data
fi
formatted

joined() { sanlock client status | grep '^s lvm_shared' | grep -v ADD; }
serve_when_free() {
    until vgchange --lock-start shared && joined; do sleep 1; done
    until lvchange --activate ey shared/data; do sleep 1; done
    mount /dev/shared/data /m
    write_records /m/records
}
serve_when_free &
whole() { joined && paths 2 && kill -0 %serve_when_free; }
serve
