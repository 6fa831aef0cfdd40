# What every host of a cluster begins with: sessions with both arrays, and dm-multipath over them. Sets $disk.
# FORMAT=yes: the disk is new, and the first host makes what is to be on it.
. "$PAIRVOL_GUEST/lib.sh"
HERE=$(dirname "${BASH_SOURCE[0]}")
MAP=/dev/mapper/pairvol
unset DM_DISABLE_UDEV
modprobe dm-multipath
mkdir -p /m /run/lock
/lib/systemd/systemd-udevd --daemon

# Debian's packages make these users when they are installed; here they are only unpacked.
cat >>/etc/passwd <<'END'
hacluster:x:990:990::/var/lib/pacemaker:/usr/sbin/nologin
sanlock:x:991:991::/nonexistent:/usr/sbin/nologin
END
cat >>/etc/group <<'END'
haclient:x:990:
sanlock:x:991:
END
sed -i 's/^disk:.*/disk:x:6:sanlock/' /etc/group

for site in a b; do
    [ $site = a ] && PORTAL=$PORTAL_A || PORTAL=$PORTAL_B
    # A site that is lost is no reason not to start.
    TARGET=iqn.2026-11.org.pairvol:site-$site login "$(hostname)" || say "site $site cannot be reached"
done
udevadm settle

# SETTINGS=recommended: as target/docs/multipath.md has them. Else everything is multipath's own choice but the name.
cat >/etc/multipath.conf <<'END'
defaults {
  find_multipaths no
  alias_prefix pairvol
  user_friendly_names yes
}
END
[ "${SETTINGS:-recommended}" = default ] || sed -n '/^devices {/,/^}/p' "$PAIRVOL_ROOT/target/docs/multipath.md" >>/etc/multipath.conf
multipathd -d -v2 &
until_true compgen -G "${MAP}*"
disk=$(compgen -G "${MAP}*")
multipath -ll

# paths N: so many paths work, or stand by.
paths() { [ "$(multipathd show paths format '%t %T' | grep -cE '^active.*(ready|ghost)')" = "$1" ]; }

# take_best_path: true when I/O goes to the array that has the P-VOL, which says "active/optimized" (ALUA): priority 50.
take_best_path() {
    multipath -ll | grep -q 'prio=50 status=active' && return
    multipathd reload map "$(basename "$disk")"
    return 1
}

# first_host: true where the disk is to be formatted for both.
first_host() { [ "$FORMAT" = yes ] && [ "$(hostname)" = guest1 ]; }

# formatted: wait until the other host has done its part, too. The harness answers with its time, which records bear.
formatted() {
    announce formatted
    hear_order
    date --set="@$order"
}

# write_records FILE: what is acknowledged goes to the harness's folder.
write_records() { /usr/bin/python3 "$HERE/records.py" "$1" /share/acknowledged; }

# serve: from now on the harness asks. `whole` is the script's: true when this host is a member with all that belongs to it.
serve() {
    while hear_order; do
        case $order in
            whole) if whole; then announce whole yes; else announce whole no; fi ;;
            paths) # The P-VOL has moved. multipathd finds out within 20 s, and goes there only with `failback immediate`.
                until_true take_best_path
                announce paths
                ;;
            reservations)
                until_true sg_persist -n -k "$disk" # right after a move the map may answer EAGAIN
                announce reservations "$(sg_persist -n -s "$disk" | xargs)"
                ;;
            records)
                dd if=/m/records of=/share/records bs=64k iflag=direct status=none
                announce records
                ;;
        esac
    done
}
