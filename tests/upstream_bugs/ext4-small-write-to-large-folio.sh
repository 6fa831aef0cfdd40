#!/usr/bin/env bash
# Linux 7.3, ext4 with large folios: a cached 4 KiB write costs more if the file was filled in large writes.
#
# Expected: the cost of a write to the page cache does not depend on how the page got there. Observed: a 2 MiB write
# creates one folio, and each later 4 KiB write to it walks all of its buffer heads. That took 13 µs of CPU time,
# against 3 µs after writes of 64 KiB. A volume that was filled by a copy is then slow for a database until its pages
# are evicted. Workaround: split large buffered writes.
#
# Needs python3, and a temporary directory (TMPDIR) on ext4. Installs no package.
set -euo pipefail
directory="$(mktemp -d)"
trap 'rm -rf "$directory"' EXIT
[ "$(findmnt -no FSTYPE -T "$directory")" = ext4 ] || { echo "cannot tell: $directory is not on ext4" && exit 1; }
uname -sr

python3 - "$directory" <<'END'
import os, random, sys, time

FILE_BYTES, WRITES = 128 << 20, 20_000

def microseconds_per_write(fill_bytes):
    file = os.open(f"{sys.argv[1]}/{fill_bytes}", os.O_RDWR | os.O_CREAT)
    for offset in range(0, FILE_BYTES, fill_bytes):
        os.pwrite(file, bytes(fill_bytes), offset)
    page, offsets = bytes(4096), [random.randrange(0, FILE_BYTES, 4096) for _ in range(WRITES)]
    started = time.thread_time()
    for offset in offsets:
        os.pwrite(file, page, offset)
    return (time.thread_time() - started) / WRITES * 1e6

small, large = microseconds_per_write(64 << 10), microseconds_per_write(2 << 20)
verdict = "as found" if large > 2 * small else "changed"
print(f"{verdict}: a 4 KiB write takes {small:.1f} µs after writes of 64 KiB, and {large:.1f} µs after writes of 2 MiB")
sys.exit(verdict != "as found")
END
