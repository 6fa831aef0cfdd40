"""A Linux guest compares real tgt, LIO and scsi_debug disks with the volumes that emulate them.

Each disk is emulated twice: from its shipped device profile, and from a capture with --keep-identifiers. With ``-s``,
the test prints every difference. With PAIRVOL_LINUX_DIR, it leaves new captures in ``guest1/NAME.shipped.toml``.
"""

import re
import sys
from difflib import unified_diff
from pathlib import Path

import pytest

from storage_model.standards.scsi_mode import WRITE_PROTECT
from target.emulator.device_profiles.files import load_device_profile
from target.testing.harness.arrays import ArrayProgram
from tests.system.linux.guest import Guest
from tests.system.linux.linux_array import PORTAL, TARGET
from tests.system.linux.network import Network, guest_address

pytestmark = pytest.mark.asyncio(loop_scope="session")

DISKS = ("tgt", "lio", "scsi_debug")
_PORTS = "Target port group|iqn[.]"
_IDENTIFIERS = r"[Ss]erial number|vendor specific:|0x[0-9a-f]{16}|naa[.]"
_ADDRESSES = "Company_id|Service type|http"
_ADAPTER = r"queue/max_(hw_sectors_kb|segment_size):"
"""The limits of the host adapter. scsi_debug has its own, and its emulation is reached through iscsi_tcp."""


def _list_unexpected(share: Path, disk: str, kind: str, view: str) -> list[str]:
    real, emulated = ((share / f"{disk}.{each}.{view}").read_text().splitlines() for each in ("real", kind))
    assert len(real) > 10, real
    lines = [f"{disk}.{kind}.{view}: {each}" for each in list(unified_diff(real, emulated, n=0))[2:] if each[0] != "@"]
    print(*lines or [f"{disk}.{kind}.{view}: {len(real)} equal lines"], sep="\n")
    expected = [_PORTS, *[_IDENTIFIERS, _ADDRESSES] * (kind == "shipped"), *[_ADAPTER] * (disk == "scsi_debug")]
    return [line for line in lines if not re.search("|".join(expected), line)]


async def test_real_dumps_load_and_lio_accepts_chap(guest: Guest, network: Network, linux_directory: Path) -> None:
    """This test comes first, because it needs /dev/sda, and only it removes its scsi_debug disk."""
    share = linux_directory / guest.name
    step = await guest.start("device_dumps.sh", {})
    await step.announces("ready", within=200)
    url = f"iscsi://{guest_address(guest.number)}:3262/iqn.2026-11.org.example:chap/1"
    capture = f"{sys.executable} -m target capture {url} --chap-user user --chap-secret-env SECRET"
    await network.run("sh", "-c", f"SECRET=a-secret-of-16-b {capture} >{share}/chap.toml")
    await step.tell("done")
    await step.ended()
    lio = load_device_profile(f"{share}/chap.toml", "")
    assert lio.vpd[0x83][4:20].hex() == "6001405" + lio.vpd[0x80].decode().replace("-", "")[:25]
    assert lio.mode and lio.mode.device_specific & WRITE_PROTECT

    def load(file: Path) -> object:
        (share / "dump.toml").write_text(f'{file.stem}_file = "{file}"')
        value = getattr(load_device_profile(f"{share}/dump.toml", ""), file.stem)
        return value[0x83] if file.stem == "vpd" else value

    assert [file.name for file in (share / "dumps").iterdir() if load(file) != load(file.with_suffix(".0"))] == []


async def test_linux_sees_the_same_disk(require_tool, guest: Guest, network: Network, linux_directory: Path) -> None:
    require_tool("tgtd")
    share = linux_directory / guest.name
    step = await guest.start("device_profiles.sh", {"TARGET": TARGET, "PORTAL": PORTAL})
    await step.announces("captured", within=400)
    for target, port in (("lio", 3260), ("tgt", 3261)):
        url = f"iscsi://{guest_address(guest.number)}:{port}/iqn.2026-11.org.example:{target}"
        for suffix, rest in (
            (".shipped", "1"),
            (".kept", "1 --keep-identifiers"),
            ("_thin.kept", "2 --keep-identifiers"),
        ):
            await network.run(
                "sh", "-c", f"{sys.executable} -m target capture {url}/{rest} >{share}/{target}{suffix}.toml"
            )
    profiles = {(disk, "shipped"): disk for disk in DISKS}
    profiles |= {(disk, "kept"): f"{share}/{disk}.kept.toml" for disk in (*DISKS, "tgt_thin", "lio_thin")}
    volumes = [f"--volume=8M,emulate={profile}" for profile in profiles.values()]
    array = ArrayProgram(
        linux_directory, "--portal", PORTAL, "--iqn", TARGET, *volumes, name="array", wrapper=network.inside()
    )
    await array.start()
    try:
        await step.tell(*map(".".join, profiles))
        await step.ended()
    finally:
        await array.stop()
    views = ("kernel", "multipath", "sg_inq", "sg_vpd", "sg_opcodes")
    assert [line for each in profiles for view in views for line in _list_unexpected(share, *each, view)] == []
