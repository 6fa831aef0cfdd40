"""A Linux guest compares real tgt, LIO and scsi_debug disks with the volumes that emulate them.

Each disk is emulated twice: from its shipped device profile, and from a capture with --keep-identifiers. With ``-s``,
the test prints every difference. It leaves new captures in its ``tmp_path``, as ``share/NAME.shipped.toml``.
"""

import re
from difflib import unified_diff
from pathlib import Path

import pytest

from storage_model.standards.scsi_mode import WRITE_PROTECT
from target.emulator.device_profiles.files import load_device_profile
from target.testing.harness.arrays import ArrayProgram
from target.testing.harness.processes import running
from tests.system.linux.linux_array import TARGET

pytestmark = [pytest.mark.slow, pytest.mark.suite("linux")]

DISKS = ("tgt", "lio", "scsi_debug")
_PORTS = "Target port group|iqn[.]"
_IDENTIFIERS = r"[Ss]erial number|vendor specific:|0x[0-9a-f]{16}|naa[.]"
_ADDRESSES = "IEEE identifier|Service type|http"
_ADAPTER = r"queue/max_(hw_sectors_kb|segment_size):"
"""The limits of the host adapter. scsi_debug has its own, and its emulation is reached through iscsi_tcp."""


def _list_unexpected(share: Path, disk: str, kind: str, view: str) -> list[str]:
    real, emulated = ((share / f"{disk}.{each}.{view}").read_text().splitlines() for each in ("real", kind))
    assert len(real) > 10, real
    lines = [f"{disk}.{kind}.{view}: {each}" for each in list(unified_diff(real, emulated, n=0))[2:] if each[0] != "@"]
    print(*lines or [f"{disk}.{kind}.{view}: {len(real)} equal lines"], sep="\n")
    expected = [_PORTS, *[_IDENTIFIERS, _ADDRESSES] * (kind == "shipped"), *[_ADAPTER] * (disk == "scsi_debug")]
    return [line for line in lines if not re.search("|".join(expected), line)]


def test_real_dumps_load_and_lio_accepts_chap(new_shell, tmp_path: Path) -> None:
    shell, share = new_shell(), tmp_path
    shell(". device_dumps.sh")
    shell.host.copy_out("/tmp/dumps", share / "dumps")
    capture = "pairvol capture iscsi://127.0.0.1:3262/$NAME_PREFIX:chap/1 --chap-user user --chap-secret-env SECRET"
    (share / "chap.toml").write_text(shell(capture, SECRET="a-secret-of-16-b"))
    lio = load_device_profile(f"{share}/chap.toml", "")
    assert lio.vpd[0x83][4:20].hex() == "6001405" + lio.vpd[0x80].decode().replace("-", "")[:25]
    assert lio.mode and lio.mode.device_specific & WRITE_PROTECT

    def load(file: Path) -> object:
        (share / "dump.toml").write_text(f'{file.stem}_file = "{file}"')
        value = getattr(load_device_profile(f"{share}/dump.toml", ""), file.stem)
        return value[0x83] if file.stem == "vpd" else value

    assert [file.name for file in (share / "dumps").iterdir() if load(file) != load(file.with_suffix(".0"))] == []


async def test_linux_sees_the_same_disk(new_shell, tmp_path: Path) -> None:
    shell, share = new_shell(), tmp_path / "share"
    shell(". device_profiles.sh")
    shell.host.copy_out("/share", share)
    profiles = {(disk, "shipped"): disk for disk in DISKS}
    profiles |= {(disk, "kept"): f"{share}/{disk}.kept.toml" for disk in (*DISKS, "tgt_thin", "lio_thin")}
    volumes = [f"--volume=8M,emulate={profile}" for profile in profiles.values()]
    array = ArrayProgram(tmp_path, "--portal=127.0.0.1:0", "--iqn", TARGET, *volumes, name="array")
    async with running(array):
        shell.use(f"127.0.0.1:{array.port}", TARGET)
        shell("login plain")
        for lun, name in enumerate(map(".".join, profiles)):
            shell(f"start_udev; . describe.sh; describe $(disk_of plain {lun}) {name}")
        shell("no_errors_in_kernel_log; logout plain")
    shell.host.copy_out("/share", share)
    views = ("kernel", "multipath", "sg_inq", "sg_vpd", "sg_opcodes")
    assert [line for each in profiles for view in views for line in _list_unexpected(share, *each, view)] == []
