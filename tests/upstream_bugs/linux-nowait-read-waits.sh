#!/usr/bin/env bash
# Linux 7.3, ext4: a buffered read with RWF_NOWAIT waits for the disk if the file's extent tree is not cached.
#
# Expected from preadv2(2): "do not wait for data which is not immediately available". Observed: the call starts
# readahead, which reads the extent block synchronously, and so takes as long as that disk read. An event loop that
# relies only on RWF_NOWAIT pauses meanwhile.
#
# Needs root, a loop device, mkfs.ext4 and Python 3. Changes nothing outside a temporary directory.
set -euo pipefail
work=$(mktemp -d)
trap 'umount -q "$work/mnt" || true; rm -r "$work"' EXIT
mkdir "$work/mnt"
truncate -s 64M "$work/disk"
mkfs.ext4 -q -b 4096 -E lazy_itable_init=0 "$work/disk"
mount -o loop "$work/disk" "$work/mnt"
for block in $(seq 0 2 20); do # more than the four extents that fit into the inode
    dd if=/dev/urandom of="$work/mnt/file" bs=4k seek="$block" count=1 conv=notrunc status=none
done
umount "$work/mnt"
mount -o loop,ro "$work/disk" "$work/mnt"

uname -r
python3 - "$work/mnt/file" "/sys/class/block/$(basename "$(findmnt -no SOURCE "$work/mnt")")/stat" <<'EOF'
import contextlib, os, pathlib, resource, sys

def count_sleeps():
    return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw

def count_disk_reads():
    return int(pathlib.Path(sys.argv[2]).read_text().split()[0])

descriptor, buffer = os.open(sys.argv[1], os.O_RDONLY), bytearray(4096)
reads, sleeps = count_disk_reads(), count_sleeps()
with contextlib.suppress(BlockingIOError):
    os.preadv(descriptor, [buffer], 10 * 4096, os.RWF_NOWAIT)
sleeps, reads = count_sleeps() - sleeps, count_disk_reads() - reads
if not (sleeps and reads):
    sys.exit(f"changed: the read slept {sleeps} times, and the disk completed {reads} reads")
print(f"as found: the read with RWF_NOWAIT slept {sleeps} times, and the disk completed {reads} reads")
EOF
