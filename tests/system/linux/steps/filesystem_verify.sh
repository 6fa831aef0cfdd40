# Verify the files of filesystem_write.sh in a new session, so that none is in the page cache.
login plain
disk=$(disk_of plain "$LUN")
e2fsck -fn "$disk"
mount -o ro "$disk" /m
(cd /m && sha256sum --quiet --check /tmp/sums) || fail "a file is not what it was"
expect_equal 41 "$(find /m -type f | wc -l)" "files"
umount /m
logout plain
no_errors_in_kernel_log
