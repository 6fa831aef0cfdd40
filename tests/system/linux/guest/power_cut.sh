# Overwrite a file with O_DIRECT, and call fsync only after the harness has cut the array's power and restarted it.
. "$PAIRVOL_GUEST/lib.sh"
login plain
disk=$(disk_of plain 0)
mkfs.ext4 -q -F -E lazy_itable_init=0,lazy_journal_init=0 "$disk"
mkdir -p /m
mount -o commit=300 "$disk" /m # a commit of the journal would flush the disk
dd if=/dev/zero of=/m/table bs=1M count=2 conv=fsync status=none
head -c 2M /dev/urandom >/tmp/table

count_flushes() { awk '{ print $16 }' "/sys/block/${disk#/dev/}/stat"; }
flushes=$(count_flushes)
dd if=/tmp/table of=/m/table bs=8k oflag=direct conv=notrunc status=none
announce written
hear_order
expect_equal "$flushes" "$(count_flushes)" "flushes before the fsync"

sync /m/table
[ "$(count_flushes)" -gt "$flushes" ] || fail "the fsync has sent no flush"
umount /m
e2fsck -fn "$disk"
mount -o ro "$disk" /m
cmp /tmp/table /m/table || fail "the fsync has succeeded, but data is missing"
umount /m
no_errors_in_kernel_log
logout plain
