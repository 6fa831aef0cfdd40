#!/usr/bin/env bash
# sg3-utils 1.46: sg_read_buffer sends READ BUFFER(10) with an allocation length of 0, whatever --length is.
#
# Expected for --length=64: 00 00 40 in bytes 6 to 8 of the CDB (SPC-4 6.18.1). Observed: 00 00 00, to which a disk
# correctly returns GOOD and no data. A test that writes a buffer and reads it back therefore blames the disk. The CDB
# is built before the device is used, so /dev/null shows it. Workaround: send the CDB with sg_raw.
#
# Needs Debian 12 on amd64 and its package mirror. Installs no package.
set -euo pipefail
. "$(dirname "$0")/lib/debian.sh"
unpack_debian bookworm sg3-utils=1.46-3
export LD_LIBRARY_PATH=$work/root/usr/lib/x86_64-linux-gnu

root/usr/bin/sg_read_buffer --version
output=$(root/usr/bin/sg_read_buffer -vv --mode=2 --offset=5 --length=64 /dev/null 2>&1 || true)
cdb=$(grep -o '\[3c .*\]' <<<"$output") || { echo "cannot tell: no CDB in: $output" && exit 1; }
[ "$cdb" = "[3c 02 00 00 00 05 00 00 00 00]" ] || { echo "changed: $cdb" && exit 1; }
echo "as found: --length=64 sends $cdb"
