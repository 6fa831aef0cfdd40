"""The Linux initiator and common administration tools against one array."""

import asyncio
import signal
import uuid
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from target.testing.harness.arrays import ArrayProgram
from tests.support.loop_device import MakeDevice, memory_devices, shut_down_file_system  # noqa: F401 (a fixture)
from tests.support.management import reattach
from tests.system.linux.guest import Guest, StepFailed
from tests.system.linux.linux_array import BLOCKS_4096, DATA, GROWING, PORTAL, SECOND_PORTAL, TARGET, UNITS, LinuxArray
from tests.system.linux.logins import CHAP, DATA_DIGEST, HEADER, LOGINS, MUTUAL
from tests.system.linux.network import HOST_ADDRESS, Network

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="session")]

WHERE = {"TARGET": TARGET, "PORTAL": PORTAL}


UNAUTHORIZED = "login failed due to authorization failure"
GAVE_UP = "non-retryable iSCSI login failure"
REFUSED = {
    "without CHAP": ("chap", (), UNAUTHORIZED),
    "with a wrong secret": ("chap", (*CHAP[:-1], "node.session.auth.password=wrong-secret-16b"), UNAUTHORIZED),
    "from a wrong address": ("stranger", (), UNAUTHORIZED),
    "by the initiator, because the array's secret is wrong": (
        "mutual",
        (*MUTUAL[:-1], "node.session.auth.password_in=wrong-secret-16b"),
        GAVE_UP,
    ),
}
MARKER = "a mark that is found in the volume's file: 7c0c1f4e"
FILLED_MIB = 48
GROWN_BYTES = 96 << 20


async def test_guest_boots(guest: Guest) -> None:
    """a Linux guest boots, with open-iscsi"""
    await guest.run("boot.sh")


async def test_discovery(guest: Guest, array: LinuxArray) -> None:
    """discovery"""
    await guest.run("discovery.sh", {**WHERE, "FOUND": f"{PORTAL},1 {TARGET};{SECOND_PORTAL},2 {TARGET}"})


@pytest.mark.parametrize("how", LOGINS)
async def test_login(guest: Guest, array: LinuxArray, how: str) -> None:
    """login"""
    initiator, settings = LOGINS[how]
    login = {"INITIATOR": initiator, "SETTINGS": " ".join(settings)}
    digests = {"HEADER_DIGEST": int(HEADER in settings), "DATA_DIGEST": int(DATA_DIGEST in settings)}
    await guest.run("login.sh", {**WHERE, **login, **digests})


@pytest.mark.parametrize("how", REFUSED)
async def test_login_refused(guest: Guest, array: LinuxArray, how: str) -> None:
    """login refused"""
    initiator, settings, reason = REFUSED[how]
    login = {"INITIATOR": initiator, "SETTINGS": " ".join(settings), "REASON": reason}
    await guest.run("login_refused.sh", {**WHERE, **login})


async def test_masked_units(guest: Guest, array: LinuxArray) -> None:
    """LUN masking: the initiator sees one LUN, write protected"""
    await guest.run("masked.sh", {**WHERE, "LUN": BLOCKS_4096})


async def test_file_on_loopback_needs_no_rule(guest: Guest) -> None:
    """an array without access rules serves a file to the kernel of its own machine"""
    await guest.run("private_array.sh", {"TARGET": TARGET})


async def test_inquiry(guest: Guest, array: LinuxArray) -> None:
    """sg_inq, sg_vpd, sg_readcap, sg_luns, sg_opcodes"""
    await guest.run("inquiry.sh", {**WHERE, "LUNS": UNITS})


async def test_two_arrays_without_a_name(guest: Guest, network: Network, linux_directory: Path) -> None:
    """two arrays with default names get two multipath maps; scsi_id, sysfs and multipathd agree on the WWIDs"""
    arrays = []
    try:
        for number in (0, 1):
            words = ("--portal", f"{HOST_ADDRESS}:{3280 + number}", "--volume", "64MiB")
            arrays.append(ArrayProgram(linux_directory, *words, name=f"unnamed-{number}", wrapper=network.inside()))
        where: dict[str, str] = {}
        for number, array in enumerate(arrays):
            await array.start()
            where |= {f"PORTAL_{number}": f"{HOST_ADDRESS}:{array.port}", f"TARGET_{number}": array.iqn}
        await guest.run("two_names.sh", where)
    finally:
        for array in arrays:
            await array.stop()


async def test_scan_of_a_single_lun_finds_it(guest: Guest, array: LinuxArray) -> None:
    """scan of a single LUN before any other LUN is known"""
    await guest.run("scan_one.sh", {**WHERE, "LUN": BLOCKS_4096})


async def test_disk_tools(guest: Guest, array: LinuxArray) -> None:
    """smartctl, smartd, and the geometry that mkfs.ext4 and mkfs.xfs see"""
    await guest.run("disk_tools.sh", {**WHERE, "LUN": DATA})


async def test_persistent_reservations(guest: Guest, array: LinuxArray) -> None:
    """sg_persist by two initiators"""
    await guest.run("reservation.sh", WHERE)


async def test_reservation_survives_a_restart(guest: Guest, array: LinuxArray) -> None:
    """sg_persist without APTPL: the reservation holds after a kill -9 of the array"""
    step = await guest.start("reservation_kept.sh", WHERE)
    await step.announces("reserved")
    await array.kill()
    await array.start()
    await step.tell("restarted")
    await step.ended()


async def test_reserve_and_reset(guest: Guest, array: LinuxArray) -> None:
    """sg_raw RESERVE(6), sg_reset of unit and target"""
    await guest.run("reset.sh", WHERE)


async def test_remapped_lun_rejects_writes_of_the_mounted_file_system(guest: Guest, array: LinuxArray) -> None:
    """a LUN is remapped under a mounted file system: no write reaches the new volume"""
    step = await guest.start("changed_lun.sh", {**WHERE, "LUN": GROWING})
    await step.announces("mounted")
    await array.replace_growing("another")
    await step.tell("changed")
    await step.announces("refused")
    assert not array.has_data("another")
    await reattach(array.directory, "iqn.2026-11.org.example:plain")
    await step.tell("go on")
    await step.ended()
    assert array.allocated_bytes("another") >= 64 << 10
    await array.start_afresh()


async def test_portal_groups(guest: Guest, array: LinuxArray) -> None:
    """sg_rtpg through both portal groups"""
    await guest.run("portal_groups.sh", {**WHERE, "SECOND_PORTAL": SECOND_PORTAL})


async def test_provisioning_commands(guest: Guest, array: LinuxArray) -> None:
    """sg_write_same, sg_unmap, sg_compare_and_write"""
    await guest.run("provisioning.sh", WHERE)


async def test_blkdiscard(guest: Guest, array: LinuxArray) -> None:
    """blkdiscard frees space in the backing file"""
    await guest.run("fill.sh", {**WHERE, "MEBIBYTES": FILLED_MIB})
    filled = array.allocated_bytes("data")
    assert filled >= FILLED_MIB << 20, "nothing was written"
    await guest.run("discard.sh", {**WHERE, "MEBIBYTES": FILLED_MIB})
    assert array.allocated_bytes("data") <= filled - (FILLED_MIB << 20), "the file is as large as before"


@pytest.mark.parametrize("lun", [DATA, BLOCKS_4096], ids=["512-byte blocks", "4096-byte blocks"])
async def test_ext4_keeps_its_files(guest: Guest, array: LinuxArray, lun: int) -> None:
    """ext4 with files, checksums and fsck"""
    where = {**WHERE, "LUN": lun, "MARKER": MARKER}
    await guest.run("filesystem_write.sh", where)
    await guest.run("filesystem_verify.sh", where)


async def test_flipped_byte_is_found(guest: Guest, array: LinuxArray) -> None:
    """negative control: the checks detect a flipped byte in the backing file"""
    where = {**WHERE, "LUN": DATA, "MARKER": MARKER}
    await guest.run("filesystem_write.sh", where)
    position = array.flip_byte("data", MARKER.encode())
    with pytest.raises(StepFailed, match="a file is not what it was"):
        await guest.run("filesystem_verify.sh", where)
    array.flip_byte_at("data", position)
    await guest.run("filesystem_verify.sh", where)


@pytest.mark.parametrize("digests", [(), (HEADER, DATA_DIGEST)], ids=["plain", "with both digests"])
async def test_fio(guest: Guest, array: LinuxArray, digests: tuple[str, ...]) -> None:
    """fio with verify"""
    await guest.run("fio.sh", {**WHERE, "LUN": DATA, "SETTINGS": " ".join(digests)})


async def test_lvm(guest: Guest, array: LinuxArray) -> None:
    """LVM over two disks, with a file system that grows"""
    await guest.run("lvm.sh", WHERE)


async def test_resize(guest: Guest, array: LinuxArray) -> None:
    """a volume that grows is seen after a rescan"""
    before = array.file("growing").stat().st_size
    sizes = {"SECTORS_BEFORE": before // 512, "SECTORS_AFTER": GROWN_BYTES // 512}
    step = await guest.start("resize.sh", {**WHERE, "LUN": GROWING, **sizes})
    await step.announces("ready")
    array.grow_to(GROWN_BYTES)
    await step.tell("grown")
    await step.ended()


async def survive(guest: Guest, disturb: Callable[[], Coroutine[None, None, None]], times: int) -> None:
    """Run file system and fio load while ``disturb`` breaks the connection ``times`` times."""
    step = await guest.start("survive.sh", WHERE)
    await step.announces("pass")
    for _ in range(times):
        disturbance = asyncio.create_task(disturb())
        await step.announces("lost")
        await disturbance
        # Wait for the pass in progress, and for one that started after reconnecting.
        await step.announces("pass")
        await step.announces("pass")
    await step.tell(str(times))
    await step.ended()


async def test_array_restart_under_io(guest: Guest, array: LinuxArray) -> None:
    """kill -9 of the array under I/O, twice: no error in the file system or fio"""

    async def restart() -> None:
        await array.kill()
        await array.start()

    await survive(guest, restart, 2)


async def test_power_cut_of_the_array_loses_no_unflushed_write(
    guest: Guest, network: Network, make_device: MakeDevice, tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    """the array's machine loses power between a host's O_DIRECT writes and its fsync: no data is missing"""
    device = str(make_device(256))
    disk = tmp_path / "disk"
    boot_id = tmp_path / "boot_id"
    show_boot_id = 'mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@"'
    machine = network.inside("unshare", "--mount", "sh", "-c", show_boot_id, str(boot_id))
    portal = f"{HOST_ADDRESS}:3282"
    options = "--portal", portal, "--state-dir", str(disk / "state"), "--volume", "64MiB", "--access", "initiator=*"
    array = ArrayProgram(tmp_path, *options, name="array", wrapper=machine)

    async def power_on() -> None:
        boot_id.write_text(f"{uuid.uuid4()}\n")
        await network.run("mount", "--mkdir", "-o", "commit=300", device, str(disk))  # no commit saves data by chance
        await array.start()

    async def cut_power() -> None:
        array.process.send_signal(signal.SIGSTOP)  # or the array would see the errors of its disk
        await asyncio.to_thread(shut_down_file_system, disk)
        await array.kill()
        await network.run("umount", str(disk))

    await network.run(require_tool("mkfs.ext4"), "-q", device)
    async with AsyncExitStack() as cleanup:
        cleanup.push_async_callback(network.run, "umount", "--lazy", str(disk))
        cleanup.push_async_callback(array.stop)
        await power_on()
        step = await guest.start("power_cut.sh", {"TARGET": array.iqn, "PORTAL": portal})
        await step.announces("written")
        await cut_power()
        await power_on()
        await step.tell("restarted")
        await step.ended()


async def test_dropped_connection_under_io(guest: Guest, array: LinuxArray, network: Network) -> None:
    """the connection reset under I/O, three times: no error in the file system or fio"""
    await survive(guest, lambda: network.reset_connections(guest.number), 3)


async def test_pulled_cable_under_io(guest: Guest, array: LinuxArray, network: Network) -> None:
    """the cable pulled under I/O until the initiator notices: no error in the file system or fio"""
    step = await guest.start("survive.sh", WHERE)
    await step.announces("pass")
    await network.pull_cable(guest.number)
    await step.announces("lost")
    await network.plug_cable(guest.number)
    await step.announces("pass")
    await step.announces("pass")
    await step.tell("1")
    await step.ended()
