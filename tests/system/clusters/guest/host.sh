# Common setup of a cluster node: log in to both arrays and start dm-multipath. Sets $disk. With FORMAT=yes, the disk is
# new and the first host formats it.
. "$PAIRVOL_GUEST/lib.sh"
HERE=$(dirname "${BASH_SOURCE[0]}")
MAP=/dev/mapper/pairvol
unset DM_DISABLE_UDEV
modprobe dm-multipath
mkdir -p /m /run/lock
/lib/systemd/systemd-udevd --daemon

# Installing the Debian packages would create these users, but the packages are only unpacked.
cat >>/etc/passwd <<'END'
hacluster:x:990:990::/var/lib/pacemaker:/usr/sbin/nologin
sanlock:x:991:991::/nonexistent:/usr/sbin/nologin
END
cat >>/etc/group <<'END'
haclient:x:990:
sanlock:x:991:
END
sed -i 's/^disk:.*/disk:x:6:sanlock/' /etc/group

start_iscsid
bash -e /share/login.sh # the logins of `pairvol host add --script`
udevadm settle

# SETTINGS=recommended follows target/docs/multipath.md. Otherwise use multipath's defaults, except for the name.
# DEVICE_SETTING is one more line for the device section.
cat >/etc/multipath.conf <<END
defaults {
  alias_prefix pairvol
  user_friendly_names yes
  ${RESERVATION_KEY:+reservation_key $RESERVATION_KEY}
}
END
[ "${SETTINGS:-recommended}" = default ] || sed -n '/^devices {/,/^}/p' "$PAIRVOL_ROOT/target/docs/multipath.md" >>/etc/multipath.conf
[ -z "${DEVICE_SETTING:-}" ] || sed -i "/prio alua/a $DEVICE_SETTING" /etc/multipath.conf
for wwid in $(sed 's/^naa\./3/' /sys/block/sd*/device/wwid); do multipath -a "$wwid"; done
multipathd -d -v2 &
until_true compgen -G "${MAP}*"
disk=$(compgen -G "${MAP}*")
multipath -ll

# paths N: true if N paths are working or standby.
paths() { [ "$(multipathd show paths format '%t %T' | grep -cE '^active.*(ready|ghost)')" = "$1" ]; }

# take_best_path: true if I/O goes to the P-VOL's array (ALUA active/optimized, priority 50).
take_best_path() {
    multipath -ll | grep -q 'prio=50 status=active' && return
    multipathd reload map "$(basename "$disk")"
    return 1
}

# first_host: true on the host that must format the disk.
first_host() { [ "$FORMAT" = yes ] && [ "$(hostname)" = guest1 ]; }

# formatted: wait until the other host is ready too. The harness replies with its time, for record timestamps.
formatted() {
    announce formatted
    hear_order
    date --set="@$order"
}

# write_records FILE: append records to FILE, and log acknowledged ones in the harness's directory.
write_records() { /usr/bin/python3 "$HERE/records.py" "$1" /share/acknowledged; }

# serve: handle requests from the harness. The calling script defines `whole`: true if this host is a healthy member.
serve() {
    while hear_order; do
        case $order in
            whole) if whole; then announce whole yes; else announce whole no; fi ;;
            paths) # The P-VOL has moved. multipathd notices within 20 s, but switches only with `failback immediate`.
                until_true take_best_path
                announce paths
                ;;
            reservations)
                until_true sg_persist -n -k "$disk" # the map may return EAGAIN right after a move
                announce reservations "$(sg_persist -n -s "$disk" | xargs)"
                ;;
            records)
                dd if=/m/records of=/share/records bs=64k iflag=direct status=none
                announce records
                ;;
        esac
    done
}
