#!/usr/bin/env bash
# PYSCSI 2.1.0: two fields of the Block Limits VPD page (B0h) are decoded incorrectly, one of them as "no limit".
#
# Expected for a page with MAXIMUM WRITE SAME LENGTH 65536 and UNMAP GRANULARITY ALIGNMENT 4 (SBC-3 6.6.4): 65536 and 4.
# Observed: max_ws_len is 0, which means no limit, for every length below 2^32. unmap_gran_alignment is 80000004h, which
# includes the UGAVALID bit. A script that relies on these values sends WRITE SAME commands that the disk rejects.
#
# Needs Python 3 with venv, and access to a package index.
set -euo pipefail

here=$(mktemp -d)
trap 'rm -rf "$here"' EXIT
python3 -m venv "$here/python"
"$here/python/bin/pip" -q --disable-pip-version-check install PYSCSI==2.1.0

"$here/python/bin/python" - <<'EOF'
import struct
import sys

from pyscsi.pyscsi.scsi_cdb_inquiry import Inquiry

page = struct.pack(
    ">BBHBBHIIIIIIIQ", 0, 0xB0, 60, 1, 255, 1, 2048, 256, 0, 8192, 16, 8, 1 << 31 | 4, 65536
).ljust(64, b"\0")
found = Inquiry.unmarshall_datain(page, evpd=1)
for name in ("max_xfer_len", "max_unmap_lba_count", "ugavalid", "unmap_gran_alignment", "max_ws_len"):
    print(f"{name:<22}{found[name]}")
if (found["max_xfer_len"], found["max_unmap_lba_count"]) != (2048, 8192):
    sys.exit("cannot tell: the other fields are wrong, too")
if found["max_ws_len"] != 0:
    sys.exit("changed: max_ws_len")
if found["unmap_gran_alignment"] != 0x80000004:
    sys.exit("changed: unmap_gran_alignment")
EOF
echo "as found: 65536 reads 0, and 4 reads 2147483652"
