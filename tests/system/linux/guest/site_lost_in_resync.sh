# An ext4 file system at site A ($TARGET, $PORTAL), which is then checked at site B ($TARGET_B, $PORTAL_B).
. "$PAIRVOL_GUEST/lib.sh"

# make_files NAME: create 8 directories with 40 files each, and flush them.
make_files() {
    local number
    for number in {1..8}; do
        mkdir "/m/$1$number"
        head -c $((40 * 36 * 1024)) /dev/urandom | split --bytes=36K - "/m/$1$number/"
    done
    sync
}

login host
disk=$(disk_of host "$LUN")
mkfs.ext4 -q -F "$disk"
mkdir -p /m
mount "$disk" /m
make_files early
(cd /m && sha256sum early*/*) >/tmp/sums
announce flushed
hear_order # site B has left

rm -r /m/early{1,3,5,7}
sync
make_files late
umount /m
logout host
announce changed
hear_order # site A was lost during the resync, and site B has taken over

TARGET=$TARGET_B PORTAL=$PORTAL_B
login host
disk=$(disk_of host "$LUN")
e2fsck -y -E journal_only "$disk" | tee /tmp/replay
e2fsck -fn "$disk"
mount -o ro "$disk" /m
(cd /m && sha256sum --quiet --check /tmp/sums) || fail "a file is not what it was"
expect 'recovering journal' cat /tmp/replay
