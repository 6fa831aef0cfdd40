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
from target.api.protocol import JsonObject
from target.array.serving.stall_check import SLOW_WRITE_SECONDS
from target.management.execution.context import QUERY_TIMEOUT_SECONDS
from target.testing.harness.waiting import wait_until
from tests.support.loop_device import PAGE, freezable_disk, frozen  # noqa: F401 - a fixture
from tests.support.managed_sites import ManagedSite, ManagedSites
from tests.support.operated_array import BLOCK, sense_of
from tests.support.pair_reservations import equal_tables, read_wwid, register_and_reserve

pytestmark = pytest.mark.sample("none")

RECORD = b"precious".ljust(BLOCK, b".")


@pytest.fixture
async def sites(tmp_path: Path) -> AsyncIterator[ManagedSites]:
    async with ManagedSites(tmp_path, has_witness=False, has_cable=True, has_operator=True) as sites:
        yield sites


@pytest.fixture
async def paired(sites: ManagedSites) -> ManagedSites:
    """The sites with the active/passive volume data."""
    await sites.add_pair("data")
    return sites


async def add_pair_on_disk(sites: ManagedSites, site: str, disk: Path, **options: object) -> None:
    """Add the volume data, whose replica at ``site`` is on ``disk``."""
    (disk / "data.img").write_bytes(bytes(4 << 20))
    (link := sites[site].state / "data.img").symlink_to(disk / "data.img")
    await sites.add_pair("data", files={site: link}, **options)


async def replace(at: ManagedSite, site: ManagedSite, name: str = "data", **options: object) -> JsonObject:
    return await at.manage("volume move", name=name, site=site.site, **options)


@asynccontextmanager
async def writing(*paths: tuple[ManagedSite, int]) -> AsyncIterator[None]:
    """Write numbered records through each (array, LUN) during the block, and read them back afterwards."""
    stop = asyncio.Event()

    async def keep_writing(array: ManagedSite, lun: int, first: int) -> None:
        written: dict[int, bytes] = {}
        for number in range(1 << 30):
            lba = first + number % 100
            data = b"%08d" % number * 64
            await array.write_with_retries(lun, lba, data)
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


async def until_failover_ready(sites: ManagedSites) -> None:
    async def has_arbiter() -> bool:
        return all([(await array.status(0)).arbiter is not Arbiter.NONE for array in (sites.berlin, sites.paris)])

    await wait_until(has_arbiter, within=60, what="an arbiter")


@pytest.mark.parametrize("is_active_active", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_both_replicas_of_a_group_member_are_replaced_under_io(
    sites: ManagedSites, is_active_active: bool
) -> None:
    options = {"mode": "active/active"} if is_active_active else {"fence": "data"}
    for name in ("data", "log"):
        await sites.add_pair(name, group="db", **options)
    berlin = sites.berlin
    paris = sites.paris
    await (until_failover_ready(sites) if is_active_active else sites.mirroring())
    await berlin.write_with_retries(0, 7, RECORD)
    await register_and_reserve(berlin)
    await berlin.manage("snapshot create", name="db", snapshot="before")
    before = await equal_tables(berlin, paris), await read_wwid(berlin)
    async with writing((berlin, 0), (berlin, 1), *[(paris, 1)] * is_active_active):
        with pytest.raises(UserError, match=r"nothing was changed.*snapshots at .*: before; .*only one replica"):
            await replace(paris, berlin)
        for site in (berlin, paris):
            assert (await replace(paris, site, force=True))["state"] == "in sync"
            await sites.mirroring(1)
    assert (await equal_tables(berlin, paris), await read_wwid(berlin)) == before and await read_wwid(paris) == before[
        1
    ]
    new = [(array.state / "data.2.img").read_bytes() for array in (berlin, paris)]
    assert new[0] == new[1] and RECORD in new[0] and RECORD in berlin.file("data") and sites.has_equal_replicas("log")
    assert not (await replace(berlin, paris))["is_changed"]
    assert (
        "snapshot before of volume data: valid -> invalid: the backing store of the volume was replaced" in berlin.log
    )
    assert [path.name for path in berlin.state.glob("data*.snapshots")] == []
    assert not re.search(r"by [1-9]\d* bytes of checksums", berlin.log + paris.log)
    assert "Traceback" not in berlin.log + paris.log


@pytest.mark.slow
async def test_p_vol_is_not_rebuilt_from_an_s_vol_that_was_written_after_the_split(paired: ManagedSites) -> None:
    await paired.berlin.manage("pair split", name="data", writable=True, force=True)
    await paired.paris.until(0, PairState.PSUS)
    await paired.paris.write_with_retries(0, 7, RECORD)
    with pytest.raises(UserError, match="was modified after the split"):
        await replace(paired.berlin, paired.berlin)


@pytest.mark.slow
@pytest.mark.parametrize("is_offline", [False, True])
async def test_p_vol_that_is_rebuilt_from_a_stale_s_vol_gets_a_new_wwid(sites: ManagedSites, is_offline: bool) -> None:
    await sites.add_pair("data")
    berlin = sites.berlin
    paris = sites.paris
    await berlin.manage("pair split", name="data")
    await berlin.write_with_retries(0, 7, RECORD)
    old = await read_wwid(berlin)
    if is_offline:
        await berlin.stop()
        (berlin.state / "data.img").unlink()
        await berlin.start()
        await wait_until(lambda: "is up" in berlin.log.rpartition("is missing")[2], what="the link")
    with pytest.raises(UserError, match="get older data, under a new WWID"):
        await replace(berlin, berlin)
    moved = await replace(berlin, berlin, force=True)
    assert moved["state"] == "in sync" and list(moved["wwid_changes"]["wwids"]) == ["data"]
    assert is_offline or sense_of(await berlin.write(0, 8, RECORD)) == (5, 0x2500)
    assert await read_wwid(berlin) == await read_wwid(paris) != old


@pytest.mark.slow
async def test_refusals_change_nothing_and_a_named_file_survives_a_restart(sites: ManagedSites, tmp_path: Path) -> None:
    await sites.add_pair("data")
    berlin = sites.berlin
    paris = sites.paris
    file = tmp_path / "new.img"
    await berlin.manage("pair split", name="data")
    await berlin.write_with_retries(0, 7, RECORD)
    file.write_bytes(b"x" * (4 << 20))
    image = tmp_path / "new.qcow2"
    image.write_bytes(b"QFI\xfb".ljust(4 << 20, b"\0"))
    for at, site, options, message in (
        (paris, berlin, {}, "only current replica"),
        (berlin, paris, {"file": str(file)}, "works only on the machine of paris"),
        (paris, paris, {"file": str(file)}, f"the data in {file} is overwritten"),
        (paris, paris, {"file": str(berlin.state / "data.img"), "force": True}, "in use"),
        (paris, paris, {"file": str(image), "force": True}, "it is a qcow2 image"),
    ):
        with pytest.raises(UserError, match=message):
            await replace(at, site, **options)
    assert (await paris.status(0)).state is PairState.PSUS and not list(tmp_path.rglob("data.2.img"))
    arguments = "volume", "move", "data", "--site", "paris", "--file", str(file), "--force"
    file.chmod(0o644)
    assert "data.img is no longer used, and was not erased" in (await paris.cli(*arguments)).output
    assert file.stat().st_mode & 0o777 == 0o600
    await paris.stop()
    await paris.start()
    await sites.mirroring()
    await berlin.write_with_retries(0, 8, RECORD)
    assert file.read_bytes() == berlin.file("data")


@pytest.mark.slow
async def test_missing_p_vol_files_of_an_offline_group_are_rebuilt(sites: ManagedSites) -> None:
    berlin = sites.berlin
    paris = sites.paris
    for lun, name in enumerate(("data", "log")):
        await sites.add_pair(name, group="db")
        await berlin.write_with_retries(lun, 7, RECORD)
    await berlin.kill()
    for name in ("data", "log"):
        (berlin.state / f"{name}.img").unlink()
    await berlin.start()
    assert "with pairvol volume move data --site " in berlin.log
    await wait_until(lambda: "is up" in berlin.log.rpartition("is missing")[2], what="the link")
    with pytest.raises(UserError, match="replace that one next"):
        await replace(paris, berlin)
    await replace(paris, berlin, "log")
    for lun in (0, 1):
        await sites.mirroring(lun)
        assert (await berlin.read(lun, 7)).data_in == RECORD


@pytest.mark.parametrize(("hung", "is_active_active"), [("paris", True), ("berlin", False)])
async def test_stalled_disk_is_replaced_while_its_io_hangs(
    hung: str, is_active_active: bool, disk: Path, sites: ManagedSites, require_tool: Callable[[str], str]
) -> None:
    await add_pair_on_disk(sites, hung, disk, mode="active/active" if is_active_active else "active/passive")
    berlin = sites.berlin
    paris = sites.paris
    await (until_failover_ready(sites) if is_active_active else sites.mirroring())
    await berlin.write_with_retries(0, 7, RECORD)
    with frozen(require_tool("fsfreeze"), disk):
        stuck = asyncio.create_task(berlin.write_with_retries(0, 64, PAGE))
        await (stuck if is_active_active else asyncio.wait([stuck], timeout=0.5))
        assert (await replace(paris, sites[hung], force=not is_active_active))["state"] == "in sync"
        await berlin.write_with_retries(0, 8, RECORD)
    await stuck
    await berlin.write_with_retries(0, 9, RECORD)
    await sites.mirroring()
    assert (sites[hung].state / "data.2.img").read_bytes() == (paris if hung == "berlin" else berlin).file("data")
    assert bytes((await berlin.read(0, 7, 3)).data_in) == 3 * RECORD and "Traceback" not in berlin.log + paris.log


@pytest.fixture
async def on_disk(disk: Path, sites: ManagedSites) -> ManagedSites:
    """Like ``paired``, with the replica of paris on ``disk``."""
    await add_pair_on_disk(sites, "paris", disk)
    return sites


@pytest.mark.slow
async def test_move_from_a_disk_that_only_pauses_needs_a_confirmation(
    on_disk: ManagedSites, disk: Path, require_tool: Callable[[str], str]
) -> None:
    with frozen(require_tool("fsfreeze"), disk):
        writing = asyncio.create_task(on_disk.berlin.write_with_retries(0, 64, PAGE))
        await wait_for_blocked_thread(on_disk.paris)
        await asyncio.wait([writing], timeout=SLOW_WRITE_SECONDS / 2)
        moving = asyncio.create_task(replace(on_disk.paris, on_disk.paris))
        await asyncio.wait([moving], timeout=SLOW_WRITE_SECONDS / 4)

    await writing
    with pytest.raises(UserError, match="only one replica"):
        await moving


async def snapshot_at_paris(at: ManagedSite, verb: str, snapshot: str) -> JsonObject:
    return await at.manage(f"snapshot {verb}", name="data", snapshot=snapshot, site="paris", force=True)


async def test_replica_with_a_snapshot_returns_to_its_former_file(paired: ManagedSites) -> None:
    paris = paired.paris
    await paired.mirroring()
    former = (await replace(paris, paris, force=True))["old"]
    await snapshot_at_paris(paris, "create", "nightly")

    assert (await replace(paris, paris, file=former, force=True))["state"] == "in sync"
    assert (await snapshot_at_paris(paris, "create", "later"))["state"] == "valid"


async def wait_for_blocked_thread(array: ManagedSite) -> None:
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
    verb: str, on_disk: ManagedSites, disk: Path, require_tool: Callable[[str], str]
) -> None:
    berlin = on_disk.berlin
    paris = on_disk.paris
    if verb == "delete":
        await snapshot_at_paris(berlin, "create", "nightly")

    with frozen(require_tool("fsfreeze"), disk):
        async with asyncio.timeout(30):
            waiting = asyncio.create_task(snapshot_at_paris(berlin, verb, "nightly"))
            await wait_for_blocked_thread(paris)
            assert (await replace(berlin, paris, force=True))["state"] == "in sync"

            with pytest.raises(UserError, match="replaced or closed") if verb == "create" else nullcontext():
                await waiting
            assert (await snapshot_at_paris(berlin, "create", "later"))["state"] == "valid"

    def is_disk_released() -> bool:
        with suppress(OSError):  # a descriptor has been closed
            return not any(
                each.readlink().is_relative_to(disk) for each in Path(f"/proc/{paris.process.pid}/fd").iterdir()
            )
        return False

    await wait_until(is_disk_released, what="the close of all files on the old disk")
    assert "Traceback" not in berlin.log + paris.log


@pytest.mark.slow
async def test_snapshot_on_a_disk_that_only_pauses_completes(
    on_disk: ManagedSites, disk: Path, require_tool: Callable[[str], str]
) -> None:
    with frozen(require_tool("fsfreeze"), disk):
        waiting = asyncio.create_task(snapshot_at_paris(on_disk.berlin, "create", "nightly"))
        await wait_for_blocked_thread(on_disk.paris)
        await asyncio.wait([waiting], timeout=QUERY_TIMEOUT_SECONDS + 1)
    assert (await waiting)["state"] == "valid"


@pytest.mark.slow
async def test_commands_refuse_a_disk_that_replication_has_declared_stalled(
    on_disk: ManagedSites, disk: Path, require_tool: Callable[[str], str]
) -> None:
    berlin = on_disk.berlin

    # A snapshot renews the content samples. A write to a sample then hangs at the file's attributes, not at its data.
    await berlin.write_with_retries(0, 7, RECORD)
    await snapshot_at_paris(berlin, "create", "old")
    await snapshot_at_paris(berlin, "delete", "old")

    with frozen(require_tool("fsfreeze"), disk):
        async with asyncio.timeout(30):
            await berlin.write_with_retries(0, 7, bytes(BLOCK))
            with pytest.raises(UserError, match="disk I/O is stalled"):
                await snapshot_at_paris(berlin, "create", "nightly")
            with pytest.raises(UserError, match="first run pairvol volume move"):
                await berlin.manage("volume remove", name="data", force=True)


@pytest.mark.slow
async def test_growth_that_finds_its_disk_hung_blocks_no_other_change(
    on_disk: ManagedSites, disk: Path, require_tool: Callable[[str], str]
) -> None:
    paris = on_disk.paris
    await on_disk.cut_link()
    await on_disk.berlin.manage("volume grow", name="data", size="5M")

    with frozen(require_tool("fsfreeze"), disk):
        async with asyncio.timeout(15):
            on_disk.cable.restore()
            await wait_for_blocked_thread(paris)
            await paris.manage("volume add", name="other", size="1M", mode="local")

    await wait_until(lambda: (disk / "data.img").stat().st_size == 5 << 20, within=30, what="the growth")


@pytest.mark.slow
async def test_disk_that_hangs_during_a_restore_is_replaced(
    disk: Path, sites: ManagedSites, require_tool: Callable[[str], str]
) -> None:
    await add_pair_on_disk(sites, "berlin", disk)
    berlin = sites.berlin
    await berlin.manage("snapshot create", name="data", snapshot="empty")
    await berlin.write_with_retries(0, 7, RECORD)
    await berlin.manage("pair split", name="data")
    with frozen(require_tool("fsfreeze"), disk):
        restore = asyncio.create_task(berlin.manage("snapshot restore", name="data", snapshot="empty", force=True))
        await wait_until(lambda: "valid -> restoring" in berlin.log, what="the restore")
        assert (await replace(berlin, berlin, force=True))["state"] == "in sync"
        with pytest.raises(UserError, match="its disk hangs, and was replaced"):
            await restore
    await sites.mirroring()
    assert (berlin.state / "data.2.img").read_bytes() == sites.paris.file("data")
    assert RECORD in sites.paris.file("data") and "Traceback" not in berlin.log + sites.paris.log


@pytest.mark.slow
async def test_repeated_command_completes_after_a_kill(paired: ManagedSites, tmp_path: Path) -> None:
    berlin = paired.berlin
    paris = paired.paris
    await berlin.write_with_retries(0, 7, RECORD)
    for turn in range(int(os.environ.get("PAIRVOL_KILLS", "2"))):
        site = (berlin, paris)[turn % 2]
        victim = random.choice((berlin, paris))
        file = str(tmp_path / f"{turn}.img")
        command = asyncio.create_task(replace(site, site, file=file, force=True))
        await asyncio.sleep(random.uniform(0, 0.1))
        await victim.kill()
        await victim.start()
        await paired.linked()
        with suppress(PairvolError):
            await command
        assert (await replace(site, site, file=file, force=True))["state"] == "in sync"
        await paired.mirroring()
        assert RECORD in Path(file).read_bytes()
