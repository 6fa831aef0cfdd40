#!/usr/bin/env bash
# PYSCSI 2.1.0: the decoder of REPORT LUNS returns wrong numbers, without an error.
#
# Expected for the list of the LUNs 0, 1 and 2 (SPC-4 6.33): three entries that identify those LUNs. Observed: 0,
# 281474976710656 and 131072. The first two are whole 8-byte entries. The last is only half of its entry, because the
# decoder takes the header for 4 bytes instead of 8 when it finds the end of the list.
#
# Needs Python 3 with venv, and access to a package index.
set -euo pipefail

here=$(mktemp -d)
trap 'rm -rf "$here"' EXIT
python3 -m venv "$here/python"
"$here/python/bin/pip" -q --disable-pip-version-check install PYSCSI==2.1.0

"$here/python/bin/python" - <<'EOF'
import sys

from pyscsi.pyscsi.scsi_cdb_report_luns import ReportLuns

data = bytearray.fromhex("00000018 00000000 0000000000000000 0001000000000000 0002000000000000").ljust(96, b"\0")
found = [number for entry in ReportLuns.unmarshall_datain(data)["luns"] for number in entry.values()]
print(found)
if found != [0, 281474976710656, 131072]:
    sys.exit("changed")
EOF
echo "as found: the LUNs 0, 1 and 2 read 0, 281474976710656 and 131072"
