# A LUN is remapped under a mounted file system. No write may reach the new volume, even after a rescan, until the operator
# has reattached the host.
. "$PAIRVOL_GUEST/lib.sh"
login plain
disk=$(disk_of plain "$LUN")
mkfs.ext4 -q -F "$disk"
mkdir -p /m
mount "$disk" /m
dd if=/dev/urandom of=/m/file bs=64k count=16 conv=fsync status=none
announce mounted
hear_order
write() { dd if=/dev/urandom of="$disk" bs=4096 count=16 seek=100 oflag=direct status=none; }
expect_refused 'Input/output error' write
iscsiadm -m session --rescan
iscsiadm -m session --rescan
expect_equal 0 "$(cat "/sys/block/$(basename "$disk")/size")" "size of the disk that is gone"
dd if=/dev/urandom of=/m/file2 bs=64k count=16 conv=fsync status=none || say "the file system has lost its disk"
umount /m
echo 1 >"/sys/block/$(basename "$disk")/device/delete"
announce refused
hear_order
iscsiadm -m session --rescan
disk=$(disk_of plain "$LUN")
write
logout plain
