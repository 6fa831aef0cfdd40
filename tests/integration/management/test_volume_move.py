"""``volume move`` gives a replica a new backing store online, and keeps the WWID and the reservations."""

import asyncio
import os
import random
import re
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, nullcontext, suppress
from pathlib import Path

import pytest

from storage_model.errors import PairvolError, UserError
from storage_model.pair.states import Arbiter, PairState
from storage_model.protocol.pair_cdb import PairOption, PairOut
from storage_model.standards.scsi_task import ScsiStatus
from target.api.advice import Fix
from target.api.health_report import Health
from target.api.protocol import JsonObject
from target.management.execution.context import QUERY_TIMEOUT_SECONDS
from target.testing.harness.waiting import wait_until
from tests.support.config_sections import PairSpec
from tests.support.hand_written_sites import (
    BLOCK,
    SERIALS,
    ArrayUnderTest,
    HandWrittenSites,
    PairOfManagedVolumes,
    sense_of,
)
from tests.support.health_waits import is_healthy, wait_for_health
from tests.support.loop_device import PAGE, freezable_disk, frozen  # noqa: F401 - a fixture
from tests.support.management import local_cli, manage
from tests.support.pair_reservations import equal_tables, read_wwid, register_and_reserve

RECORD = b"precious".ljust(BLOCK, b".")


@pytest.fixture
async def managed(tmp_path: Path) -> AsyncIterator[HandWrittenSites]:
    """Two arrays with the pair data from ``volume add``."""
    async with PairOfManagedVolumes(tmp_path, PairSpec("data")) as arrays:
        yield arrays


async def replace(at: ArrayUnderTest, site: ArrayUnderTest, name: str = "data", **options: object) -> JsonObject:
    return await manage(at.state, "volume move", name=name, site=SERIALS[site.site], **options)


async def write(array: ArrayUnderTest, lun: int, lba: int, data: bytes) -> None:
    """Write as Linux does, which retries BUSY, TASK SET FULL and ALUA transition."""

    async def is_written() -> bool:
        outcome = await array.write(lun, lba, data)
        assert outcome.status != ScsiStatus.CHECK_CONDITION or sense_of(outcome) == (2, 0x040A)
        return outcome.status == ScsiStatus.GOOD

    await wait_until(is_written, within=60, what=f"a write at array {array.site}")


@asynccontextmanager
async def writing(*paths: tuple[ArrayUnderTest, int]) -> AsyncIterator[None]:
    """Write numbered records through each (array, LUN) during the block, and read them back afterwards."""
    stop = asyncio.Event()

    async def keep_writing(array: ArrayUnderTest, lun: int, first: int) -> None:
        written: dict[int, bytes] = {}
        for number in range(1 << 30):
            lba = first + number % 100
            data = b"%08d" % number * 64
            await write(array, lun, lba, data)
            written[lba] = data
            if stop.is_set():
                break
        assert {lba: bytes((await array.read(lun, lba)).data_in) for lba in written} == written

    tasks = [asyncio.create_task(keep_writing(*path, 1000 * (number + 1))) for number, path in enumerate(paths)]
    try:
        yield
    finally:
        stop.set()
        await asyncio.gather(*tasks)


async def until_failover_ready(arrays: HandWrittenSites) -> None:
    async def has_arbiter() -> bool:
        return all([(await array.status(0)).arbiter is not Arbiter.NONE for array in (arrays.a, arrays.b)])

    await wait_until(has_arbiter, within=60, what="an arbiter")


@pytest.mark.parametrize("is_active_active", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_both_replicas_of_a_group_member_are_replaced_under_io(tmp_path: Path, is_active_active: bool) -> None:
    fence = "never" if is_active_active else "data"
    specs = [PairSpec(name, group="db", fence=fence, active_active=is_active_active) for name in ("data", "log")]
    async with PairOfManagedVolumes(tmp_path, *specs) as arrays:
        a = arrays.a
        b = arrays.b
        await (until_failover_ready(arrays) if is_active_active else arrays.mirroring())
        await write(a, 0, 7, RECORD)
        await register_and_reserve(a)
        await manage(a.state, "snapshot create", name="db", snapshot="before")
        before = await equal_tables(arrays), await read_wwid(a)
        async with writing((a, 0), (a, 1), *[(b, 1)] * is_active_active):
            with pytest.raises(UserError, match=r"nothing was changed.*snapshots at .*: before; .*only one replica"):
                await replace(b, a)
            for site in (a, b):
                assert (await replace(b, site, force=True))["state"] == "in sync"
                await arrays.mirroring(1)
        assert (await equal_tables(arrays), await read_wwid(a)) == before and await read_wwid(b) == before[1]
        new = [(array.state / "data.2.img").read_bytes() for array in (a, b)]
        assert new[0] == new[1] and RECORD in new[0] and RECORD in a.file("data") and arrays.equal(1)
        assert not (await replace(a, b))["is_changed"]
        assert "snapshot before of volume data: valid -> invalid: the backing store of the volume was replaced" in a.log
        assert [path.name for path in a.state.glob("data*.snapshots")] == []
        assert not re.search(r"by [1-9]\d* bytes of checksums", a.log + b.log)
        assert "Traceback" not in a.log + b.log


@pytest.mark.slow
async def test_p_vol_is_not_rebuilt_from_an_s_vol_that_was_written_after_the_split(managed: HandWrittenSites) -> None:
    await managed.a.control(0, PairOut.SPLIT, PairOption.S_VOL_WRITABLE)
    await managed.b.until(0, PairState.PSUS)
    await write(managed.b, 0, 7, RECORD)
    with pytest.raises(UserError, match="was modified after the split"):
        await replace(managed.a, managed.a)


@pytest.mark.slow
@pytest.mark.parametrize("is_offline", [False, True])
async def test_p_vol_that_is_rebuilt_from_a_stale_s_vol_gets_a_new_wwid(tmp_path: Path, is_offline: bool) -> None:
    async with PairOfManagedVolumes(tmp_path, PairSpec("data")) as arrays:
        a = arrays.a
        b = arrays.b
        await a.control(0, PairOut.SPLIT)
        await write(a, 0, 7, RECORD)
        old = await read_wwid(a)
        if is_offline:
            await a.stop()
            (a.state / "data.vol").unlink()
            await a.start()
            await wait_until(lambda: "is up" in a.log.rpartition("is missing")[2], what="the link")
        with pytest.raises(UserError, match="get older data, under a new WWID"):
            await replace(a, a)
        moved = await replace(a, a, force=True)
        assert moved["state"] == "in sync" and list(moved["wwid_changes"]["wwids"]) == ["data"]
        assert is_offline or sense_of(await a.write(0, 8, RECORD)) == (5, 0x2500)
        assert await read_wwid(a) == await read_wwid(b) != old


@pytest.mark.slow
async def test_refusals_change_nothing_and_a_named_file_survives_a_restart(tmp_path: Path) -> None:
    async with PairOfManagedVolumes(tmp_path, PairSpec("data")) as arrays:
        a = arrays.a
        b = arrays.b
        file = tmp_path / "new.img"
        await a.control(0, PairOut.SPLIT)
        await write(a, 0, 7, RECORD)
        file.write_bytes(b"x" * (4 << 20))
        image = tmp_path / "new.qcow2"
        image.write_bytes(b"QFI\xfb".ljust(4 << 20, b"\0"))
        for at, site, options, message in (
            (b, a, {}, "only current replica"),
            (a, b, {"file": str(file)}, "works only on the machine of array 30096"),
            (b, b, {"file": str(file)}, f"the data in {file} is overwritten"),
            (b, b, {"file": str(a.state / "data.vol"), "force": True}, "in use"),
            (b, b, {"file": str(image), "force": True}, "it is a qcow2 image"),
        ):
            with pytest.raises(UserError, match=message):
                await replace(at, site, **options)
        assert (await b.status(0)).state is PairState.PSUS and not list(tmp_path.rglob("data.2.img"))
        arguments = "volume", "move", "data", "--site", SERIALS["b"], "--file", str(file), "--force"
        file.chmod(0o644)
        assert "data.vol is no longer used, and was not erased" in (await local_cli(b.state, *arguments)).output
        assert file.stat().st_mode & 0o777 == 0o600
        await b.stop()
        await b.start()
        await arrays.mirroring()
        await write(a, 0, 8, RECORD)
        assert file.read_bytes() == a.file("data")


@pytest.mark.slow
@pytest.mark.parametrize("is_managed", [False, True])
async def test_missing_p_vol_files_of_an_offline_group_are_rebuilt(tmp_path: Path, is_managed: bool) -> None:
    specs = [PairSpec(name, group="db") for name in ("data", "log")]
    async with PairOfManagedVolumes(tmp_path, *specs) if is_managed else HandWrittenSites(tmp_path, specs) as arrays:
        a = arrays.a
        b = arrays.b
        if not is_managed:
            await a.control(0, PairOut.CREATE, PairOption.GROUP)
        for lun in (0, 1):
            await arrays.mirroring(lun)
            await write(a, lun, 7, RECORD)
        await a.kill()
        for name in ("data", "log"):
            (a.state / f"{name}.vol").unlink()
        await a.start()
        assert "with pairvol volume move data --site " in a.log
        await wait_until(lambda: "is up" in a.log.rpartition("is missing")[2], what="the link")
        with pytest.raises(UserError, match="replace that one next"):
            await replace(b, a)
        await replace(b, a, "log")
        for lun in (0, 1):
            await arrays.mirroring(lun)
            assert (await a.read(lun, 7)).data_in == RECORD


@pytest.mark.parametrize(("hung", "is_active_active"), [("b", True), ("a", False)])
async def test_stalled_disk_is_replaced_while_its_io_hangs(
    hung: str, is_active_active: bool, disk: Path, tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    (state := tmp_path / f"state-{hung}").mkdir()
    (disk / "data.vol").write_bytes(bytes(4 << 20))
    (state / "data.vol").symlink_to(disk / "data.vol")
    async with PairOfManagedVolumes(tmp_path, PairSpec("data", active_active=is_active_active)) as arrays:
        a = arrays.a
        b = arrays.b
        await (until_failover_ready(arrays) if is_active_active else arrays.mirroring())
        await write(a, 0, 7, RECORD)
        with frozen(require_tool("fsfreeze"), disk):
            stuck = asyncio.create_task(write(a, 0, 64, PAGE))
            await (stuck if is_active_active else asyncio.wait([stuck], timeout=0.5))
            assert (await replace(b, a if hung == "a" else b, force=not is_active_active))["state"] == "in sync"
            await write(a, 0, 8, RECORD)
        await stuck
        await write(a, 0, 9, RECORD)
        await arrays.mirroring()
        assert (state / "data.2.img").read_bytes() == (b if hung == "a" else a).file("data")
        assert bytes((await a.read(0, 7, 3)).data_in) == 3 * RECORD and "Traceback" not in a.log + b.log


@pytest.fixture
async def on_disk(disk: Path, tmp_path: Path) -> AsyncIterator[HandWrittenSites]:
    """Like ``managed``, with the replica of array b on ``disk``."""
    (state := tmp_path / "state-b").mkdir()
    (disk / "data.vol").write_bytes(bytes(4 << 20))
    (state / "data.vol").symlink_to(disk / "data.vol")
    async with PairOfManagedVolumes(tmp_path, PairSpec("data")) as arrays:
        await arrays.mirroring()
        yield arrays


async def snapshot_at_b(at: ArrayUnderTest, verb: str, snapshot: str) -> JsonObject:
    return await manage(at.state, f"snapshot {verb}", name="data", snapshot=snapshot, site=SERIALS["b"], force=True)


async def test_replica_with_a_snapshot_returns_to_its_former_file(managed: HandWrittenSites) -> None:
    b = managed.b
    await managed.mirroring()
    former = (await replace(b, b, force=True))["old"]
    await snapshot_at_b(b, "create", "nightly")

    assert (await replace(b, b, file=former, force=True))["state"] == "in sync"
    assert (await snapshot_at_b(b, "create", "later"))["state"] == "valid"


async def wait_for_blocked_thread(array: ArrayUnderTest) -> None:
    """Wait until a thread of ``array`` waits for the thaw of a file system."""

    def is_blocked() -> bool:
        with suppress(OSError):  # a thread has ended
            return any("percpu_rwsem_wait" in each.read_text() for each in threads.glob("*/wchan"))
        return False

    threads = Path(f"/proc/{array.process.pid}/task")
    await wait_until(is_blocked, what="a blocked thread")


@pytest.mark.slow
@pytest.mark.parametrize("verb", ["create", "delete"])
async def test_disk_for_which_a_snapshot_command_of_the_peer_waits_is_replaced(
    verb: str, on_disk: HandWrittenSites, disk: Path, require_tool: Callable[[str], str]
) -> None:
    a = on_disk.a
    b = on_disk.b
    if verb == "delete":
        await snapshot_at_b(a, "create", "nightly")

    with frozen(require_tool("fsfreeze"), disk):
        async with asyncio.timeout(30):
            waiting = asyncio.create_task(snapshot_at_b(a, verb, "nightly"))
            await wait_for_blocked_thread(b)
            assert (await replace(a, b, force=True))["state"] == "in sync"

            with pytest.raises(UserError, match="replaced or closed") if verb == "create" else nullcontext():
                await waiting
            assert (await snapshot_at_b(a, "create", "later"))["state"] == "valid"

    def is_disk_released() -> bool:
        with suppress(OSError):  # a descriptor has been closed
            return not any(each.readlink().is_relative_to(disk) for each in Path(f"/proc/{b.process.pid}/fd").iterdir())
        return False

    await wait_until(is_disk_released, what="the close of all files on the old disk")
    assert "Traceback" not in a.log + b.log


@pytest.mark.slow
async def test_snapshot_on_a_disk_that_only_pauses_completes(
    on_disk: HandWrittenSites, disk: Path, require_tool: Callable[[str], str]
) -> None:
    with frozen(require_tool("fsfreeze"), disk):
        waiting = asyncio.create_task(snapshot_at_b(on_disk.a, "create", "nightly"))
        await wait_for_blocked_thread(on_disk.b)
        await asyncio.wait([waiting], timeout=QUERY_TIMEOUT_SECONDS + 1)
    assert (await waiting)["state"] == "valid"


@pytest.mark.slow
async def test_commands_refuse_a_disk_that_replication_has_declared_stalled(
    on_disk: HandWrittenSites, disk: Path, require_tool: Callable[[str], str]
) -> None:
    a = on_disk.a

    # A snapshot renews the content samples. A write to a sample then hangs at the file's attributes, not at its data.
    await write(a, 0, 7, RECORD)
    await snapshot_at_b(a, "create", "old")
    await snapshot_at_b(a, "delete", "old")

    with frozen(require_tool("fsfreeze"), disk):
        async with asyncio.timeout(30):
            await write(a, 0, 7, bytes(BLOCK))
            with pytest.raises(UserError, match="disk I/O is stalled"):
                await snapshot_at_b(a, "create", "nightly")
            with pytest.raises(UserError, match="first run pairvol volume move"):
                await manage(a.state, "volume remove", name="data", force=True)


@pytest.mark.slow
async def test_growth_that_finds_its_disk_hung_blocks_no_other_change(
    on_disk: HandWrittenSites, disk: Path, require_tool: Callable[[str], str]
) -> None:
    b = on_disk.b
    await on_disk.cut()
    await manage(on_disk.a.state, "volume grow", name="data", size="5M")

    with frozen(require_tool("fsfreeze"), disk):
        async with asyncio.timeout(15):
            on_disk.cable.restore()
            await wait_for_blocked_thread(b)
            await manage(b.state, "volume add", name="other", size="1M", mode="local")

    await wait_until(lambda: (disk / "data.vol").stat().st_size == 5 << 20, within=30, what="the growth")


@pytest.mark.slow
async def test_disk_that_hangs_during_a_restore_is_replaced(
    disk: Path, tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    (state := tmp_path / "state-a").mkdir()
    (disk / "data.vol").write_bytes(bytes(4 << 20))
    (state / "data.vol").symlink_to(disk / "data.vol")
    async with PairOfManagedVolumes(tmp_path, PairSpec("data")) as arrays:
        a = arrays.a
        await manage(a.state, "snapshot create", name="data", snapshot="empty")
        await write(a, 0, 7, RECORD)
        await a.control(0, PairOut.SPLIT)
        with frozen(require_tool("fsfreeze"), disk):
            restore = asyncio.create_task(
                manage(a.state, "snapshot restore", name="data", snapshot="empty", force=True)
            )
            await wait_until(lambda: "valid -> restoring" in a.log, what="the restore")
            assert (await replace(a, a, force=True))["state"] == "in sync"
            with pytest.raises(UserError, match="its disk hangs, and was replaced"):
                await restore
        await arrays.mirroring()
        assert (state / "data.2.img").read_bytes() == arrays.b.file("data")
        assert RECORD in arrays.b.file("data") and "Traceback" not in a.log + arrays.b.log


@pytest.mark.slow
async def test_repeated_command_completes_after_a_kill(managed: HandWrittenSites, tmp_path: Path) -> None:
    a = managed.a
    b = managed.b
    await write(a, 0, 7, RECORD)
    for turn in range(int(os.environ.get("PAIRVOL_KILLS", "2"))):
        site = (a, b)[turn % 2]
        victim = random.choice((a, b))
        file = str(tmp_path / f"{turn}.img")
        command = asyncio.create_task(replace(site, site, file=file, force=True))
        await asyncio.sleep(random.uniform(0, 0.1))
        await victim.kill()
        await victim.start()
        await managed.linked()
        with suppress(PairvolError):
            await command
        assert (await replace(site, site, file=file, force=True))["state"] == "in sync"
        await managed.mirroring()
        assert RECORD in Path(file).read_bytes()


# Hand-written pairs, which are rebuilt only at the configured path


async def wait_for_advice(array: ArrayUnderTest, command: str = "volume move") -> Fix:
    def find(health: Health) -> Fix | None:
        findings = health.findings
        fixes = (fix for finding in findings for fix in finding.fixes if fix.command.startswith(f"pairvol {command}"))
        return next((fix for fix in fixes if "is connected" not in fix.condition), None)

    fix = find(await wait_for_health(array, find))
    assert fix is not None
    return fix


async def follow_advice(arrays: HandWrittenSites, fix: Fix) -> None:
    """Run the advised command as it is printed, and wait until both sites are healthy."""
    done = await local_cli(arrays.a.state, *fix.command.split()[1:])
    assert done.status == 0, done
    for array in (arrays.a, arrays.b):
        await wait_for_health(array, is_healthy)


@pytest.mark.slow
async def test_intact_hand_written_replica_is_not_moved(arrays: HandWrittenSites, tmp_path: Path) -> None:
    with pytest.raises(UserError, match="has not been created"):
        await replace(arrays.a, arrays.a)
    await arrays.create()
    for file in (None, str(tmp_path / "new.img")):
        with pytest.raises(UserError, match=r"site-b\.toml; give it a new file or device there"):
            await replace(arrays.b, arrays.b, file=file, force=True)
    assert not list(tmp_path.rglob("*.img")) and (await arrays.b.status(0)).state is PairState.PAIR


@pytest.mark.slow
@pytest.mark.parametrize("site", ["a", "b"])
@pytest.mark.parametrize("is_emptied", [False, True], ids=["missing", "blank"])
async def test_advice_rebuilds_the_lost_disk_of_a_hand_written_pair(
    arrays: HandWrittenSites, site: str, is_emptied: bool
) -> None:
    lost = arrays.a if site == "a" else arrays.b
    await arrays.create()
    await write(arrays.a, 0, 7, RECORD)
    wwid = await read_wwid(arrays.a)
    await lost.stop()
    (lost.state / "data.vol").unlink()
    if is_emptied:
        (lost.state / "data.vol").write_bytes(bytes(4 << 20))
    await lost.start()
    await follow_advice(arrays, await wait_for_advice(arrays.a, "pair resync" if is_emptied else "volume move"))
    assert RECORD in lost.file("data") and arrays.equal() and await read_wwid(lost) == wwid


async def test_advice_replaces_the_stalled_disk_of_a_hand_written_pair(
    disk: Path, tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    old = disk / "data.vol"
    old.write_bytes(bytes(4 << 20))
    async with HandWrittenSites(tmp_path, [PairSpec("data", backends={"b": {"file": old}})]) as arrays:
        a = arrays.a
        b = arrays.b
        await arrays.create()
        with frozen(require_tool("fsfreeze"), disk):
            await write(a, 0, 7, RECORD)
            fix = await wait_for_advice(a)
            assert "configuration file" in fix.condition and "restart" in fix.condition
            with pytest.raises(UserError, match="give it a new file or device there"):
                await replace(a, b, force=True)
        await b.kill()
        b.config.write_text(b.config.read_text().replace(str(old), "data.vol"))
        await b.start()
        await wait_for_advice(a)
        await follow_advice(arrays, fix)
        assert RECORD in b.file("data") and arrays.equal()
