"""The Linux initiator and common administration tools against one array."""

import subprocess
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path

import pytest

from target.testing.harness.arrays import ArrayProgram
from target.testing.harness.processes import running
from target.testing.linux.commands import CommandFailed
from tests.support.management import reattach
from tests.system.linux.linux_array import BLOCKS_4096, DATA, GROWING, TARGET, UNITS, LinuxArray
from tests.system.linux.logins import CHAP, DATA_DIGEST, HEADER, LOGINS, MUTUAL, describe_login
from tests.system.linux.shell import Shell

pytestmark = [pytest.mark.slow, pytest.mark.suite("linux"), pytest.mark.asyncio(loop_scope="session")]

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
LOSSES = "dmesg | grep -c 'detected conn error' || true"


@pytest.mark.suite("hosts")
async def test_discovery(shell: Shell, array: LinuxArray) -> None:
    """discovery"""
    expected = [f"{portal},{tag} {TARGET}" for tag, portal in enumerate(array.portals, 1)]
    assert sorted(shell(". discovery.sh").splitlines()) == sorted(expected)


@pytest.mark.parametrize(
    "how", [pytest.param(how, marks=pytest.mark.suite("hosts")) if "mutual CHAP" in how else how for how in LOGINS]
)
async def test_login(shell: Shell, array: LinuxArray, how: str) -> None:
    """login"""
    shell(". login.sh", **describe_login(how))


@pytest.mark.parametrize("how", REFUSED)
async def test_login_refused(shell: Shell, array: LinuxArray, how: str) -> None:
    """login refused"""
    initiator, settings, reason = REFUSED[how]
    shell(f"prepare_login {initiator} {' '.join(settings)}; expect_refused '{reason}' node {initiator} --login")
    assert shell(f"session_of {initiator} || true") == ""


async def test_masked_units(shell: Shell, array: LinuxArray) -> None:
    """LUN masking: the initiator sees one LUN, write protected"""
    shell(". masked.sh", LUN=BLOCKS_4096)


async def test_file_on_loopback_needs_no_rule(shell: Shell) -> None:
    """an array without access rules serves a file to the kernel of its own machine"""
    shell(". private_array.sh", TARGET=TARGET)


async def test_inquiry(shell: Shell, array: LinuxArray) -> None:
    """sg_inq, sg_vpd, sg_readcap, sg_luns, sg_opcodes"""
    shell(". inquiry.sh", LUNS=UNITS)


async def test_two_arrays_without_a_name(new_shell: Callable[[], Shell], tmp_path: Path) -> None:
    """two arrays with default names get two multipath maps; scsi_id, sysfs and multipathd agree on the WWIDs"""
    shell = new_shell()
    async with AsyncExitStack() as stack:
        for number in (0, 1):
            array = ArrayProgram(tmp_path, "--portal=127.0.0.1:0", "--volume=64MiB", name=f"unnamed-{number}")
            await stack.enter_async_context(running(array))
            shell.use(f"127.0.0.1:{array.port}", array.iqn, f"_{number}")
        shell(". two_names.sh")


async def test_scan_of_a_single_lun_finds_it(shell: Shell, array: LinuxArray) -> None:
    """scan of a single LUN before any other LUN is known"""
    shell(". scan_one.sh", LUN=BLOCKS_4096)


async def test_disk_tools(shell: Shell, array: LinuxArray) -> None:
    """smartctl, smartd, and the geometry that mkfs.ext4 and mkfs.xfs see"""
    shell(". disk_tools.sh", LUN=DATA)


@pytest.mark.suite("hosts")
async def test_persistent_reservations(shell: Shell, array: LinuxArray) -> None:
    """sg_persist by two initiators"""
    shell(". reservation.sh")


async def test_reservation_survives_a_restart(shell: Shell, array: LinuxArray) -> None:
    """sg_persist without APTPL: the reservation holds after a kill -9 of the array"""
    shell("login one; login two")
    shell.variables |= {"first": shell("disk_of one 0").strip(), "second": shell("disk_of two 0").strip()}
    shell("sg_persist --out --register --param-sark=0xaaa $first")
    shell("sg_persist --out --reserve --param-rk=0xaaa --prout-type=5 $first")
    await array.kill()
    await array.start()

    # Both sessions reconnect by themselves.
    shell("until_true test_unit_ready $first; until_true test_unit_ready $second")
    assert "0xaaa" in shell("sg_persist --in --read-keys $second")
    assert "type: Write Exclusive, registrants only" in shell("sg_persist --in --read-reservation $second")
    assert "iqn.2026-11.org.example:one" in shell("sg_persist --in --read-full-status $second")
    shell("write_block $first; expect_refused 'Input/output error|Invalid exchange' write_block $second")
    shell("sg_persist --out --clear --param-rk=0xaaa $first")
    assert "NO registered reservation keys" in shell("sg_persist --in --read-keys $second")
    assert int(shell(LOSSES))
    shell("logout one; logout two")


async def test_reserve_and_reset(shell: Shell, array: LinuxArray) -> None:
    """sg_raw RESERVE(6), sg_reset of unit and target"""
    shell(". reset.sh")


async def test_remapped_lun_rejects_writes_of_the_mounted_file_system(shell: Shell, array: LinuxArray) -> None:
    """a LUN is remapped under a mounted file system: no write reaches the new volume"""
    write = "dd if=/dev/urandom of=$disk bs=4096 count=16 seek=100 oflag=direct status=none"
    disk = shell.variables["disk"] = shell(f"login plain >&2; disk_of plain {GROWING}").strip()
    shell("mkfs.ext4 -q -F $disk; mount $disk /m; dd if=/dev/urandom of=/m/file bs=64k count=16 conv=fsync")
    await array.replace_growing("another")

    shell(f"expect_refused 'Input/output error' {write}; iscsiadm -m session --rescan; iscsiadm -m session --rescan")
    assert shell(f"cat /sys/block/{Path(disk).name}/size") == "0\n"
    shell("dd if=/dev/urandom of=/m/file2 bs=64k count=16 conv=fsync || true; umount /m")
    shell(f"echo 1 >/sys/block/{Path(disk).name}/device/delete")
    assert not array.has_data("another")

    await reattach(array.directory, "iqn.2026-11.org.example:plain")
    shell(f"iscsiadm -m session --rescan; disk=$(disk_of plain {GROWING}); {write}; logout plain")
    assert array.allocated_bytes("another") >= 64 << 10
    await array.start_afresh()


async def test_portal_groups(shell: Shell, array: LinuxArray) -> None:
    """sg_rtpg through both portal groups"""
    shell(". portal_groups.sh")


async def test_provisioning_commands(shell: Shell, array: LinuxArray) -> None:
    """sg_write_same, sg_unmap, sg_compare_and_write"""
    shell(". provisioning.sh")


async def test_blkdiscard(shell: Shell, array: LinuxArray) -> None:
    """blkdiscard frees space in the backing file"""
    shell(". fill.sh", MEBIBYTES=FILLED_MIB)
    filled = array.allocated_bytes("data")
    assert filled >= FILLED_MIB << 20, "nothing was written"
    shell(". discard.sh", MEBIBYTES=FILLED_MIB)
    assert array.allocated_bytes("data") <= filled - (FILLED_MIB << 20), "the file is as large as before"


@pytest.mark.parametrize("lun", [DATA, BLOCKS_4096], ids=["512-byte blocks", "4096-byte blocks"])
@pytest.mark.suite("hosts")
async def test_ext4_keeps_its_files(shell: Shell, array: LinuxArray, lun: int) -> None:
    """ext4 with files, checksums and fsck"""
    where = {"LUN": lun, "MARKER": MARKER}
    shell(". filesystem_write.sh", **where)
    shell(". filesystem_verify.sh", **where)


async def test_flipped_byte_is_found(shell: Shell, array: LinuxArray) -> None:
    """negative control: the checks detect a flipped byte in the backing file"""
    where = {"LUN": DATA, "MARKER": MARKER}
    shell(". filesystem_write.sh", **where)
    position = array.flip_byte("data", MARKER.encode())
    with pytest.raises(CommandFailed, match="a file is not what it was"):
        shell(". filesystem_verify.sh", **where)
    shell("umount /m; logout plain")
    array.flip_byte_at("data", position)
    shell(". filesystem_verify.sh", **where)


@pytest.mark.parametrize("digests", [(), (HEADER, DATA_DIGEST)], ids=["plain", "with both digests"])
@pytest.mark.suite("hosts")
async def test_fio(shell: Shell, array: LinuxArray, digests: tuple[str, ...]) -> None:
    """fio with verify"""
    shell(". fio.sh", LUN=DATA, SETTINGS=" ".join(digests))


async def test_lvm(shell: Shell, array: LinuxArray) -> None:
    """LVM over two disks, with a file system that grows"""
    shell(". lvm.sh")


async def test_resize(shell: Shell, array: LinuxArray) -> None:
    """a volume that grows is seen after a rescan"""
    shell.variables["disk"] = shell(f"login plain >&2; disk_of plain {GROWING}").strip()
    assert int(shell("blockdev --getsize64 $disk")) == array.file("growing").stat().st_size
    array.grow_to(GROWN_BYTES)

    shell(f"""
        is_grown() {{ iscsiadm -m session --rescan; [ $(blockdev --getsize64 $disk) = {GROWN_BYTES} ]; }}
        until_true is_grown
        expect 'Last LBA={GROWN_BYTES // 512 - 1} ' sg_readcap --long $disk
        head -c 4096 /dev/urandom >/tmp/end
        dd if=/tmp/end of=$disk bs=4096 seek={GROWN_BYTES // 4096 - 1} oflag=direct
        dd if=$disk bs=4096 skip={GROWN_BYTES // 4096 - 1} iflag=direct | cmp /tmp/end
        no_errors_in_kernel_log
        logout plain
    """)


@contextmanager
def surviving(shell: Shell) -> Iterator[None]:
    """Run file system and fio load during the block, and check that the host has seen no error."""
    timeouts = "node.conn[0].timeo.noop_out_interval=2 node.conn[0].timeo.noop_out_timeout=3"
    shell(f"login plain node.session.timeo.replacement_timeout=120 {timeouts}")
    with shell.load("$(disk_of plain 0)"):
        yield
    shell("no_errors_in_kernel_log; logout plain")


@contextmanager
def losing_the_connection(shell: Shell) -> Iterator[None]:
    """After the block, wait until the kernel has reported one more loss of a connection."""
    earlier = int(shell(LOSSES))
    yield
    shell.host.wait_until(f"[ $({LOSSES}) -gt {earlier} ]")


@pytest.mark.suite("hosts")
async def test_array_restart_under_io(shell: Shell, array: LinuxArray) -> None:
    """kill -9 of the array under I/O, twice: no error in the file system or fio"""
    with surviving(shell):
        for _ in range(2):
            with losing_the_connection(shell):
                await array.kill()
                await array.start()
            shell.wait_for_passes()


@pytest.mark.suite("hosts")
async def test_power_cut_of_the_array_loses_no_unflushed_write(new_shell, linux_host, iscsi_array_factory) -> None:
    """the array's machine loses power between a host's O_DIRECT writes and its fsync: no data is missing"""
    # The array has a machine of its own, because it caches the writes of a host that connects from a loopback address.
    machine, disk_url = linux_host(), iscsi_array_factory("256MiB").url
    shell = new_shell()
    portal = f"{machine.address}:3260"
    serve = f"pairvol serve --portal {portal} --iqn {TARGET} --state-dir /mnt/state --volume 64MiB"
    count_flushes = "awk '{ print $16 }' /sys/block/${disk#/dev/}/stat"

    def start_array() -> None:
        machine.run(f"mount -o commit=300 {machine.attach(disk_url)} /mnt")  # no commit saves data by chance
        machine.run(f"{serve} --access 'initiator=*' &>/run/array.log &")
        machine.wait_until("grep ^ready /run/array.log || ! cat /run/array.log")

    machine.run(["mkfs.ext4", "-q", machine.attach(disk_url)])
    start_array()
    shell.variables |= {"PORTAL": portal, "TARGET": TARGET}
    shell.variables["disk"] = shell("login plain >&2; disk_of plain 0").strip()
    shell("""
        mkfs.ext4 -q -F -E lazy_itable_init=0,lazy_journal_init=0 $disk
        mount -o commit=300 $disk /m # a commit of the journal would flush the disk
        dd if=/dev/zero of=/m/table bs=1M count=2 conv=fsync
        head -c 2M /dev/urandom >/tmp/table
    """)
    flushes = int(shell(count_flushes))
    shell("dd if=/tmp/table of=/m/table bs=8k oflag=direct conv=notrunc")
    machine.power_off()
    machine.power_on()
    start_array()

    assert int(shell(count_flushes)) == flushes
    assert int(shell(f"sync /m/table; {count_flushes}")) > flushes
    shell("umount /m; e2fsck -fn $disk; mount -o ro $disk /m; cmp /tmp/table /m/table; umount /m")
    shell("no_errors_in_kernel_log; logout plain")


async def test_dropped_connection_under_io(shell: Shell, array: LinuxArray, require_root: None) -> None:
    """the connection reset under I/O, three times: no error in the file system or fio"""
    with surviving(shell):
        for _ in range(3):
            with losing_the_connection(shell):
                killed = subprocess.check_output(["ss", "-HtK", "state", "established", "src", array.portals[0]])
                assert killed, "no connection was there to be torn down, or this kernel cannot do it"
            shell.wait_for_passes()


async def test_pulled_cable_under_io(shell: Shell, array: LinuxArray) -> None:
    """the cable pulled under I/O until the initiator notices: no error in the file system or fio"""
    with surviving(shell):
        try:
            with losing_the_connection(shell):
                shell.host.cut(array.portals[0])
        finally:
            shell.host.restore()
        shell.wait_for_passes()
