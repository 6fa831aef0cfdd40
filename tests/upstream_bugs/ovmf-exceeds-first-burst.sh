#!/usr/bin/env bash
# OVMF 2026.08: the iSCSI driver does not count immediate data towards FirstBurstLength.
#
# Expected: immediate data and unsolicited Data-Out together stay within FirstBurstLength (RFC 7143 §13.14). Observed
# against tgt 1.0.85 with InitialR2T=No, FirstBurstLength=16384 and its default segments of 8192 bytes, while the UEFI
# shell copies a file: "as found: 24576 bytes of unsolicited data". A strict target fails such writes.
#
# Needs Debian on amd64, its package mirror and python3. Installs no package, and listens on 127.0.0.1 for a minute.
set -euo pipefail
here=$(realpath "$(dirname "$0")")
# shellcheck source=tests/upstream_bugs/lib/debian.sh
. "$here/lib/debian.sh"
unpack_debian bookworm tgt=1:1.0.85-1+deb12u1 qemu-system-x86 mtools >/dev/null
rm archives/*.deb
unpack_debian testing 'ovmf-generic=2026.08*' efi-shell-x64 >/dev/null

printf 'cp fs0:\\data fs0:\\copy\r\nreset -s\r\n' >startup.nsh
truncate -s 1M data
root/usr/bin/mformat -i disk -C -T 32768 ::
root/usr/bin/mcopy -i disk startup.nsh data ::
root/usr/bin/mmd -i disk ::EFI ::EFI/BOOT
root/usr/bin/mcopy -i disk root/usr/share/efi-shell-x64/shellx64.efi ::EFI/BOOT/BOOTX64.EFI
PYTHONPATH=$here/lib:$here/../system/linux python3 -B - <<'END'
from pathlib import Path

from ovmf_variables import MAC_ADDRESS, add_iscsi_attempt
from tgt_headers import TARGET, record_headers


def boot(port):
    empty = Path("root/usr/share/OVMF/OVMF_VARS_4M.fd").read_bytes()
    Path("variables").write_bytes(add_iscsi_attempt(empty, TARGET, port, None, lun=1))
    return f"""root/usr/bin/qemu-system-x86_64 -L root/usr/share/qemu -m 256 -nodefaults -display none -serial null
        -drive if=pflash,format=raw,readonly=on,file=root/usr/share/OVMF/OVMF_CODE_4M.fd
        -drive if=pflash,format=raw,file=variables -device virtio-rng-pci
        -netdev user,id=net -device virtio-net-pci,netdev=net,mac={MAC_ADDRESS},romfile=
        -cpu max -fw_cfg name=opt/org.tianocore/ISCSISupport,string=y"""


headers = record_headers(boot, InitialR2T="No", FirstBurstLength=16384)
unsolicited = [each for each in headers if each[0] == 0x05 and each[20:24] == b"\xff" * 4]
length = max(int.from_bytes(each[40:44]) + int.from_bytes(each[5:8]) for each in unsolicited)
print(f"{'as found' if length == 24576 else 'changed'}: {length} bytes of unsolicited data")
raise SystemExit(length != 24576)
END
