#!/usr/bin/env bash
# libiscsi 1.19.0 (and therefore QEMU): after an R2T, ExpStatSN acknowledges a status that the target has not sent.
#
# Expected: an R2T carries the next StatSN without consuming it (RFC 7143 §11.8.3), so the Data-Out that answers it has
# ExpStatSN = StatSN. Observed against tgt 1.0.85, with one write of qemu-io in flight: ExpStatSN = StatSN + 1.
# The write succeeds. Output: "as found: R2T with StatSN N, Data-Out with ExpStatSN N+1".
#
# Needs Debian on amd64, its package mirror and python3. Installs no package, and listens on 127.0.0.1 for a few seconds.
set -euo pipefail
here=$(realpath "$(dirname "$0")")
# shellcheck source=tests/upstream_bugs/lib/debian.sh
. "$here/lib/debian.sh"
unpack_debian bookworm tgt=1:1.0.85-1+deb12u1 libiscsi7=1.19.0-3 qemu-utils qemu-block-extra >/dev/null

truncate -s 8M disk
PYTHONPATH=$here/lib python3 -B - <<'END'
from tgt_headers import TARGET, record_headers

qemu_io = "root/usr/bin/qemu-io -f raw -c 'write -q 0 128k'"
headers = record_headers(lambda port: f"{qemu_io} iscsi://127.0.0.1:{port}/{TARGET}/1")
stat_sn = next(int.from_bytes(each[24:28]) for each in headers if each[0] == 0x31)
expected = next(int.from_bytes(each[28:32]) for each in headers if each[0] == 0x05)
is_as_found = expected == stat_sn + 1
print(f"{'as found' if is_as_found else 'changed'}: R2T with StatSN {stat_sn}, Data-Out with ExpStatSN {expected}")
raise SystemExit(not is_as_found)
END
