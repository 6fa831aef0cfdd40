"""open-iscsi, iPXE and OVMF under the initiator checks. ``target/docs/compatibility.md`` explains each violation.

These tests download the firmware from Debian testing.
"""

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from pairvol.testing import IscsiArray, start_array
from target.testing.harness.waiting import wait_until
from tests.support.client_tools import run_tool
from tests.system.debian_packages import apt_of, unpack
from tests.system.linux.linux_array import ARRAY_SECRET, HOST_SECRET
from tests.system.linux.logins import describe_login
from tests.system.linux.ovmf_variables import MAC_ADDRESS, add_iscsi_attempt
from tests.system.linux.shell import Shell

pytestmark = [pytest.mark.slow, pytest.mark.suite("linux"), pytest.mark.asyncio(loop_scope="session")]

CHAP = "host", HOST_SECRET, "array", ARRAY_SECRET
SMALL_BURSTS = {"FirstBurstLength": 16384, "MaxBurstLength": 32768, "MaxRecvDataSegmentLength": 8192}
FIRMWARE_PACKAGES = "ipxe", "ovmf-generic", "efi-shell-x64"
SHELL = "usr/share/efi-shell-x64/shellx64.efi"
QEMU_OPTIONS = "-m 256 -nodefaults -display none -serial stdio -no-reboot -cpu max -device virtio-rng-pci".split()
BOOT_SECTOR = (
    bytes.fromhex(
        "31c0 8ec0 bb007c"  # ES:BX = this sector
        "b80103 b90200 b600 cd13"  # INT 13h: write it to the second sector
        "b001 e6f4"  # make QEMU exit with status 3
    ).ljust(510, b"\0")
    + b"\x55\xaa"
)


@pytest.fixture(scope="module")
def firmware(tmp_path_factory: pytest.TempPathFactory) -> Path:
    work = tmp_path_factory.mktemp("firmware")
    unpack(apt_of("testing", work), FIRMWARE_PACKAGES, work / "root")
    return work / "root"


def summarize(array: IscsiArray) -> set[str]:
    """Return the rule and the field of each violation."""
    print(f"{len(array.sessions)} sessions, {len(array.commands)} commands", *array.violations, sep="\n")
    return {f"{each.rule} {each.detail.split()[0]}" for each in array.violations}


async def ping_after_login(array: IscsiArray) -> None:
    await wait_until(lambda: len(array.commands) > 2, within=90, what="the firmware's first commands")
    await asyncio.to_thread(array.ping, 3)


async def test_open_iscsi_workloads(shell: Shell) -> None:
    """file systems, fio, provisioning, RESERVE and resets under the initiator checks"""
    with start_array(["512M", "64M,block=4096"], login=SMALL_BURSTS) as array:
        shell.use(array.address, array.iqn)
        assert shell(". discovery.sh") == f"{array.address},1 {array.iqn}\n"
        for step in ("filesystem_write", "filesystem_verify", "scan_one"):
            shell(f". {step}.sh", LUN=1, MARKER="a marker")
        for step in ("fio", "fill", "discard", "provisioning", "reset"):
            shell(f". {step}.sh", LUN=0, SETTINGS="", MEBIBYTES=16)
        assert summarize(array) == {"unused-field LUN", "cdb-reserved byte"}


async def test_open_iscsi_with_chap_and_digests(shell: Shell) -> None:
    """mutual CHAP and digests under the initiator checks"""
    with start_array(chap=CHAP) as array:
        shell.use(array.address, array.iqn)
        shell(". login.sh", **describe_login("mutual CHAP and both digests"))
        assert summarize(array) == set()


@pytest.mark.parametrize("chap", [None, CHAP[:2]], ids=["plain", "CHAP"])
async def test_ipxe_boots(
    require_tool: Callable[[str], str], firmware: Path, tmp_path: Path, chap: tuple[str, str] | None
) -> None:
    """iPXE gets a ping, and boots a sector that writes to the disk"""
    with start_array(chap=chap) as array:
        array.device().send("WRITE(10)", write=BOOT_SECTOR)
        credentials = f"set username {chap[0]}\nset password {chap[1]}\n" if chap else ""
        script = tmp_path / "script"
        port = array.address.split(":")[1]
        disk = f"iscsi:10.0.2.2::{port}:0:{array.iqn}"
        script.write_text(f"#!ipxe\ndhcp\n{credentials}sanhook {disk}\nsleep 6\nsanboot\n")
        boot = run_tool(
            require_tool("qemu-system-x86_64"), *QEMU_OPTIONS, "-nic", "user,model=e1000", "-initrd", str(script),
            "-kernel", str(firmware / "usr/lib/ipxe/ipxe.lkrn"), "-device", "isa-debug-exit,iobase=0xf4",
            status=3, seconds=90,
        )  # fmt: skip
        await asyncio.gather(boot, ping_after_login(array))
        assert array.device().send("READ(10)", lba=1).data == BOOT_SECTOR
        assert summarize(array) == {"exp-stat-sn ExpStatSN", "ping-unanswered TTT"}


@pytest.mark.parametrize("chap", [None, CHAP[:2]], ids=["plain", "CHAP"])
async def test_ovmf_copies_a_file(
    require_tool: Callable[[str], str], firmware: Path, tmp_path: Path, chap: tuple[str, str] | None
) -> None:
    """OVMF boots the UEFI shell from the disk, and a script copies a file"""
    disk, script, data, variables = (tmp_path / name for name in ("disk", "startup.nsh", "data", "variables"))
    script.write_text("cp fs0:\\data fs0:\\copy\r\nreset -s\r\n")
    data.write_text("0123456789" * 200_000)
    await run_tool(require_tool("mformat"), "-i", str(disk), "-C", "-T", "32768", "::")
    await run_tool("mcopy", "-i", str(disk), str(script), str(data), "::")
    await run_tool("mmd", "-i", str(disk), "::EFI", "::EFI/BOOT")
    await run_tool("mcopy", "-i", str(disk), str(firmware / SHELL), "::EFI/BOOT/BOOTX64.EFI")
    with start_array(f"file={disk}", chap=chap, login=SMALL_BURSTS) as array:
        ovmf = firmware / "usr/share/OVMF"
        port = int(array.address.split(":")[1])
        variables.write_bytes(add_iscsi_attempt((ovmf / "OVMF_VARS_4M.fd").read_bytes(), array.iqn, port, chap))
        await run_tool(
            require_tool("qemu-system-x86_64"), *QEMU_OPTIONS,
            "-drive", f"if=pflash,format=raw,readonly=on,file={ovmf}/OVMF_CODE_4M.fd",
            "-drive", f"if=pflash,format=raw,file={variables}",
            "-netdev", "user,id=net", "-device", f"virtio-net-pci,netdev=net,mac={MAC_ADDRESS},romfile=",
            "-fw_cfg", "name=opt/org.tianocore/ISCSISupport,string=y", seconds=120,
        )  # fmt: skip
        found = summarize(array)
        writes = [each for each in array.commands if each.name == "WRITE(10)"]
        outcomes = {(each.blocks * 512 <= SMALL_BURSTS["FirstBurstLength"], each.status == 0) for each in writes}
        assert outcomes == {(True, True), (False, False)}  # exactly the longer writes fail
    assert await run_tool("mtype", "-i", str(disk), "::copy") == data.read_text()
    assert found == {"first-burst unsolicited", *(["unused-field NSG"] if chap else [])}
