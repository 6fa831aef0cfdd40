"""The fast path under reservations: the admission check decides, and PREEMPT AND ABORT covers write batches (I6)."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from storage_model.protocol.link_frames import Frame, FrameType
from storage_model.reservations.persistent import ReservationType
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_task import ScsiStatus
from target.replication.link.send_window import MIN_WINDOW_BYTES, SendWindow
from target.replication.replica.disk_health import DiskWatchdog
from target.scsi.unit.task import TaskOutcome
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import write_cdb
from tests.support.plain_write import execute_batched
from tests.support.two_sites.array import BLOCK, Site, block
from tests.support.two_sites.hosts import reserve, write
from tests.support.two_sites.pairs import ActiveActive
from tests.support.two_sites.reserving_hosts import GOOD, Host, host

pytestmark = pytest.mark.sample("one case")

SITES = pytest.mark.parametrize("name", ["a", "b"])


@pytest.fixture
async def pair(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ActiveActive]:
    monkeypatch.setattr(DiskWatchdog, "tick", lambda self: None)  # a stall lasts until the test ends it
    pair = ActiveActive()
    pair.enable_fast_path()
    async with pair:
        await pair.mirror()
        assert await write(pair.b, 0, "old")
        yield pair


async def register(
    holder_site: Site, rival_site: Site, kind: int = ReservationType.EXCLUSIVE_ACCESS
) -> tuple[Host, Host]:
    """Return the holder of a new persistent reservation, and another registrant."""
    holder = host(holder_site, "holder", 1)
    rival = host(rival_site, "rival", 2)
    assert (await holder.register(), await rival.register(), await holder.reserve(kind)) == (GOOD, GOOD, GOOD)
    return holder, rival


def start_write(writer: Host) -> asyncio.Task[TaskOutcome]:
    return asyncio.create_task(execute_batched(writer.site.server, writer.task(write_cdb(0), block("new"))))


async def texts(pair: ActiveActive) -> set[str]:
    return {site.stored(0) for site in (pair.a, pair.b)}


def can_write(writer: Host) -> bool | None:
    """Return whether the host may write on the fast path, or None if it may not read there either."""
    unit = writer.site.server.fast_path_unit(writer.nexus, 0)
    return None if unit is None else unit.is_writable


@SITES
@pytest.mark.parametrize(
    ("kind", "rival_access"), [(ReservationType.EXCLUSIVE_ACCESS, None), (ReservationType.WRITE_EXCLUSIVE, False)]
)
async def test_fast_path_grants_the_access_of_the_reservation(
    pair: ActiveActive, name: str, kind: int, rival_access: bool | None
) -> None:
    holder, rival = await register(getattr(pair, name), getattr(pair, name), kind)
    assert (can_write(holder), can_write(rival)) == (True, rival_access)
    assert (await start_write(holder)).status is GOOD
    assert await texts(pair) == {"new"}


@SITES
async def test_scsi2_reservation_admits_only_its_holder_to_the_fast_path(pair: ActiveActive, name: str) -> None:
    site: Site = getattr(pair, name)
    assert await reserve(site)
    assert can_write(Host(site, site.nexus(), 0))
    assert [can_write(host(each, "other", 0)) for each in (pair.a, pair.b)] == [None, None]


async def test_neither_holder_uses_the_fast_path_while_a_preemption_is_in_doubt(pair: ActiveActive) -> None:
    holder, rival = await register(pair.a, pair.a)
    with pair.wire.delay_frames_from(pair.b.name, lambda: pair.a.lu.reservation.in_doubt is not None):
        preempting = asyncio.create_task(rival.preempt(holder))
        await pair.quiet()
        assert (can_write(holder), can_write(rival)) == (None, None)
    assert await preempting is GOOD
    assert (can_write(holder), can_write(rival)) == (None, True)


@SITES
@pytest.mark.parametrize("rival_name", ["a", "b"])
@pytest.mark.parametrize("stalled_name", ["a", "b"])
async def test_preempt_and_abort_waits_for_a_batch_on_a_stalled_disk(
    pair: ActiveActive, name: str, rival_name: str, stalled_name: str
) -> None:
    holder, rival = await register(getattr(pair, name), getattr(pair, rival_name))
    disk = getattr(pair, stalled_name).disk.volume
    disk.is_busy = True
    disk.hold("write")
    writing = start_write(holder)
    await pair.quiet()
    preempting = asyncio.create_task(rival.preempt(holder, action=PrOutAction.PREEMPT_AND_ABORT))
    await pair.quiet()
    assert not preempting.done()
    disk.release("write")
    assert await preempting is GOOD
    assert await texts(pair) == {"new"}
    await writing


@pytest.mark.parametrize("stale_field", ["reservation_seq", "epoch"])
async def test_batch_admitted_under_a_stale_state_is_not_applied(pair: ActiveActive, stale_field: str) -> None:
    """The P-VOL's array may have preempted the host alone, and the S-VOL's array has not adopted that yet."""
    holder, _ = await register(pair.b, pair.a)

    def make_stale(frame: Frame) -> bool:
        if frame.type in (FrameType.FORWARD, FrameType.FORWARD_WRITES):
            frame.epoch -= stale_field == "epoch"
        return False

    pair.wire.cut_at(make_stale, delivered=True)
    pair.b.replica.reservation_seq -= stale_field == "reservation_seq"
    assert (await start_write(holder)).status is ScsiStatus.BUSY
    assert await texts(pair) == {"old"}


@pytest.mark.parametrize("obstacle", ["range lock", "disk"])
async def test_forwarded_batch_of_a_lost_link_does_not_outlive_a_standalone_preemption(
    pair: ActiveActive, obstacle: str
) -> None:
    """The batch waits for a range lock on the P-VOL's general path, and for the disk on its fast path."""
    holder, rival = await register(pair.b, pair.a)
    locked_offset = 0 if obstacle == "range lock" else BLOCK
    blocker = await pair.a.replica.range_lock.acquire(locked_offset, BLOCK)
    disk = pair.a.disk.volume
    if obstacle == "disk":
        disk.is_busy = True
        disk.hold("write")
    writing = start_write(holder)
    await pair.quiet()
    pair.witness.set_reachable_from(pair.a)
    pair.wire.cut()
    preempting = asyncio.create_task(rival.preempt(holder, action=PrOutAction.PREEMPT_AND_ABORT))
    await wait_until(lambda: pair.a.lu.reservation.persistent.holder == rival.nexus, what="the preemption")
    await pair.quiet()
    assert not preempting.done()
    pair.a.replica.range_lock.release(blocker)
    disk.release("write")
    assert await preempting is GOOD
    at_completion = pair.a.stored(0)
    assert (await writing).status is not GOOD
    assert pair.a.stored(0) == at_completion


@SITES
async def test_preempt_and_abort_waits_for_all_pieces_of_a_long_forwarded_write(pair: ActiveActive, name: str) -> None:
    holder, rival = await register(pair.b, getattr(pair, name))
    window = SendWindow()
    count = 3 * MIN_WINDOW_BYTES // BLOCK
    window.piece_bytes = MIN_WINDOW_BYTES
    pair.b.array.link.scheduler.set_window(window)
    blocker = await pair.a.replica.range_lock.acquire(0, BLOCK)  # only the first piece waits
    writing = asyncio.create_task(holder.run(write_cdb(0, count), block("new") * count))
    await pair.quiet()
    preempting = asyncio.create_task(rival.preempt(holder, action=PrOutAction.PREEMPT_AND_ABORT))
    await pair.quiet()
    assert pair.b.stored(count - 1) == "new" and not preempting.done()
    pair.a.replica.range_lock.release(blocker)
    assert await preempting is GOOD
    assert await texts(pair) == {"new"}
    await writing
