"""Host writes to an active/active pair that wait for the link scheduler."""

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace

import pytest

from storage_model.nexus import ITNexus
from storage_model.pair.states import PairVerb
from storage_model.protocol.link_frames import Frame, FrameType
from storage_model.standards.scsi_sense import AscAscq
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction
from target.replication.link.scheduler import Traffic
from target.replication.link.send_window import MIN_WINDOW_BYTES, SendWindow
from target.scsi.unit.task import ScsiTask, TaskOutcome
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import write_cdb
from tests.support.plain_write import submit_write
from tests.support.two_sites.array import BLOCK, Site, block
from tests.support.two_sites.hosts import execute
from tests.support.two_sites.pairs import ActiveActive, active_active_pair

pytestmark = pytest.mark.sample("one case")


@pytest.fixture
async def pair() -> AsyncIterator[ActiveActive]:
    async with active_active_pair() as pair:
        for site in (pair.a, pair.b):
            await execute(site, write_cdb(0), block("old"))
        yield pair


async def queue_write(site: Site, text: str) -> asyncio.Task[TaskOutcome]:
    """Fill the link in the direction away from ``site``, and start a write that waits for it."""
    window = SendWindow()
    window.free_bytes = 0
    site.array.link.scheduler.set_window(window)
    task = ScsiTask(site.nexus(), 0, 7, write_cdb(0), block(text))
    write = asyncio.create_task(site.server.execute(task))
    await wait_until(lambda: site.array.link.scheduler._waiting_count > 0, what="a waiting write")
    return write


async def test_split_does_not_wait_for_a_queued_write_and_does_not_fail_it(pair: ActiveActive) -> None:
    write = await queue_write(pair.a, "new")
    await pair.a.do(PairVerb.SPLIT)
    pair.a.array.link.scheduler.set_window(None)
    assert (await write).status is ScsiStatus.GOOD
    assert (pair.a.stored(0), pair.b.stored(0)) == ("new", "old")


@pytest.mark.parametrize("name", ["a", "b"])
async def test_abort_ends_a_queued_write_without_waiting_for_the_link(pair: ActiveActive, name: str) -> None:
    site = getattr(pair, name)
    write = await queue_write(site, "new")
    await asyncio.wait_for(site.server.manage_tasks(site.nexus(), TaskFunction.ABORT_TASK, 0, 7), 10)
    await write
    assert pair.a.stored(0) == pair.b.stored(0) == "old"


@pytest.mark.parametrize(
    ("replies", "status", "data"), [(True, ScsiStatus.GOOD, "new"), (False, ScsiStatus.BUSY, "old")]
)
async def test_long_queued_write_is_forwarded_only_if_its_host_replies_to_a_ping(
    pair: ActiveActive, replies: bool, status: ScsiStatus, data: str
) -> None:
    async def ping_nexus(nexus: ITNexus) -> bool:
        return replies

    pair.b.server.transports.add(SimpleNamespace(ping_nexus=ping_nexus))
    write = await queue_write(pair.b, "new")
    at_a = pair.a.replica.peer.heartbeat
    at_b = pair.b.replica.peer.heartbeat
    assert at_a is not None and at_b is not None
    at_a.on_disconnected()  # expires all earlier heartbeats
    at_b.last_received = at_a.next_sequence()
    pair.b.array.link.scheduler.set_window(None)
    assert (await write).status is status
    assert pair.a.stored(0) == data


@pytest.mark.parametrize(("name", "kind"), [("a", FrameType.WRITE), ("b", FrameType.FORWARD_WRITES)])
async def test_long_write_crosses_a_slow_link_in_pieces(pair: ActiveActive, name: str, kind: FrameType) -> None:
    site = getattr(pair, name)
    window = SendWindow()
    window.piece_bytes = MIN_WINDOW_BYTES
    site.array.link.scheduler.set_window(window)
    count = 2 * MIN_WINDOW_BYTES // BLOCK + 1
    data = b"".join(block(str(number)) for number in range(count))
    pair.wire.delivered.clear()
    outcome = await execute(site, write_cdb(3, count), data)
    assert (outcome.status, outcome.transfer_length_bytes) == (ScsiStatus.GOOD, len(data))
    assert sum(frame.type is kind for frame in pair.wire.delivered) == 3
    for each in (pair.a, pair.b):
        assert bytes(await each.disk.volume.read(3 * BLOCK, len(data))) == data


async def test_forwarded_write_that_an_arbiter_change_overtakes_does_not_fail(
    pair: ActiveActive, monkeypatch: pytest.MonkeyPatch
) -> None:
    receive = pair.a.array.receive

    async def receive_after_arbiter_change(frame: Frame) -> None:
        if frame.type is FrameType.FORWARD_WRITES:
            monkeypatch.undo()
            await pair.lose_witness()
        await receive(frame)

    monkeypatch.setattr(pair.a.array, "receive", receive_after_arbiter_change)
    task = ScsiTask(pair.b.nexus(), 0, 7, write_cdb(0), block("new"))
    assert (await pair.b.server.execute(task)).status is ScsiStatus.GOOD
    assert pair.a.stored(0) == pair.b.stored(0) == "new"


async def test_partly_forwarded_write_does_not_report_a_unit_attention(
    pair: ActiveActive, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A unit attention means that the command was not executed."""
    window = SendWindow()
    receive = pair.a.array.receive
    window.piece_bytes = MIN_WINDOW_BYTES
    pair.b.array.link.scheduler.set_window(window)
    pair.b.server.nexus_established(pair.b.nexus())
    await execute(pair.b, write_cdb(0), block("old"))

    async def receive_and_raise_attention(frame: Frame) -> None:
        if frame.type is FrameType.FORWARD_WRITES:
            pair.b.lu.unit_attentions.establish(AscAscq.MODE_PARAMETERS_CHANGED)
        await receive(frame)

    monkeypatch.setattr(pair.a.array, "receive", receive_and_raise_attention)
    count = 2 * MIN_WINDOW_BYTES // BLOCK
    task = ScsiTask(pair.b.nexus(), 0, 7, write_cdb(0, count), block("new") * count)
    assert (await pair.b.server.execute(task)).status is ScsiStatus.GOOD


async def test_partly_forwarded_write_stops_if_its_lun_mapping_becomes_stale_while_it_waits(pair: ActiveActive) -> None:
    scheduler = pair.b.array.link.scheduler
    window = SendWindow()
    window.piece_bytes = window.free_bytes = MIN_WINDOW_BYTES
    scheduler.set_window(window)
    count = 2 * MIN_WINDOW_BYTES // BLOCK
    with scheduler.transfer("another", Traffic.COPY) as blocker, scheduler.transfer("another", Traffic.COPY) as later:
        await blocker.admit(MIN_WINDOW_BYTES)
        write = asyncio.create_task(execute(pair.b, write_cdb(0, count), block("new") * count))
        await pair.quiet()
        waiting = asyncio.create_task(later.admit(MIN_WINDOW_BYTES))  # passes between the two pieces
        await pair.quiet()
        blocker.cancel()
        await waiting
        await pair.quiet()
        assert [pair.a.stored(lba) for lba in (0, count - 1)] == ["new", ""]
        pair.b.lu.stale_nexuses.add(pair.b.nexus())
    assert (await write).status is ScsiStatus.CHECK_CONDITION
    assert pair.a.stored(count - 1) == ""


async def test_write_that_expires_on_the_link_is_sent_again_if_its_host_replies_to_a_ping(
    pair: ActiveActive, monkeypatch: pytest.MonkeyPatch
) -> None:
    receive = pair.a.array.receive
    at_a = pair.a.replica.peer.heartbeat
    at_b = pair.b.replica.peer.heartbeat

    async def ping_nexus(nexus: ITNexus) -> bool:
        return True

    async def receive_late(frame: Frame) -> None:
        assert at_a is not None and at_b is not None
        if frame.type is FrameType.FORWARD_WRITES:
            monkeypatch.undo()
            at_a.on_disconnected()  # expires all earlier heartbeats
            at_b.last_received = at_a.next_sequence()
        await receive(frame)

    pair.b.server.transports.add(SimpleNamespace(ping_nexus=ping_nexus))
    monkeypatch.setattr(pair.a.array, "receive", receive_late)
    task = ScsiTask(pair.b.nexus(), 0, 7, write_cdb(0), block("new"))
    assert (await pair.b.server.execute(task)).status is ScsiStatus.GOOD


@pytest.mark.parametrize("name", ["a", "b"])
async def test_write_that_leaves_the_fast_path_does_not_keep_its_share_of_the_link(
    pair: ActiveActive, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = getattr(pair, name)
    window = SendWindow()
    window.free_bytes = BLOCK
    site.array.link.scheduler.set_window(window)
    for fast_path in (site.control.pair.p_vol, site.control.pair.s_vol.forwarded_writes):
        monkeypatch.setattr(fast_path, "submit_writes", lambda *_, **__: False)
    assert submit_write(site.volume, 0, block("new")) is None
    assert site.array.link.scheduler.try_admit(BLOCK)


@pytest.mark.parametrize(("refusals", "status"), [(1, ScsiStatus.GOOD), (99, ScsiStatus.CHECK_CONDITION)])
async def test_long_write_with_a_refused_piece_is_sent_again_and_never_gets_busy(
    pair: ActiveActive, monkeypatch: pytest.MonkeyPatch, refusals: int, status: ScsiStatus
) -> None:
    """BUSY would mean that nothing was written."""
    window = SendWindow()
    receive = pair.a.array.receive
    at_a = pair.a.replica.peer.heartbeat
    at_b = pair.b.replica.peer.heartbeat
    window.piece_bytes = MIN_WINDOW_BYTES
    pair.b.array.link.scheduler.set_window(window)
    is_refused = iter([False, True] * refusals)

    async def ping_nexus(nexus: ITNexus) -> bool:
        return True

    async def expire_second_piece(frame: Frame) -> None:
        assert at_a is not None and at_b is not None
        if frame.type is FrameType.FORWARD_WRITES and next(is_refused, False):
            frame.offset_bytes = 0
            at_b.last_received = at_a.next_sequence()
        await receive(frame)

    pair.b.server.transports.add(SimpleNamespace(ping_nexus=ping_nexus))
    monkeypatch.setattr(pair.a.array, "receive", expire_second_piece)
    count = 2 * MIN_WINDOW_BYTES // BLOCK
    task = ScsiTask(pair.b.nexus(), 0, 7, write_cdb(0, count), block("new") * count)
    assert (await pair.b.server.execute(task)).status is status
    assert [pair.b.stored(lba) for lba in (0, count - 1)] == ["new", "new" if refusals == 1 else ""]
