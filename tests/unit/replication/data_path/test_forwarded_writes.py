"""Writes at the S-VOL of an active/active pair: applied at the P-VOL first, with one transfer of the data."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from initiator_shim.named_commands import build_command
from storage_model.errors import RemoteProtocolError
from storage_model.pair.states import PairState
from storage_model.protocol.forward_frames import BatchPart, ForwardedBatch
from storage_model.protocol.link_frames import Answer, Frame, FrameType
from storage_model.standards.scsi_task import ScsiStatus, TaskAttribute
from storage_model.volume import InTransition, MediumFailure, NotStarted, SpaceExhausted
from target.runtime.completion import Completion
from target.runtime.inflight_limit import InflightLimit
from target.scsi.unit.task import ScsiTask
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import write_cdb
from tests.support.plain_write import execute_batched, submit_write
from tests.support.two_sites.array import BLOCK, block, has_locked_range
from tests.support.two_sites.cache_modes import in_both_cache_modes
from tests.support.two_sites.hosts import execute, read
from tests.support.two_sites.pairs import ActiveActive

pytestmark = pytest.mark.sample("one case")


@pytest.fixture
async def pair(is_cached: bool) -> AsyncIterator[ActiveActive]:
    pair = ActiveActive().enable_write_cache(is_cached)
    pair.enable_fast_path()
    async with pair:
        await pair.mirror()
        assert (await execute(pair.b, write_cdb(0), block("marked"))).status == 0
        yield pair


@pytest.fixture
def frames(pair: ActiveActive) -> list[Frame]:
    """A list that collects every frame sent by either array from now on."""
    seen: list[Frame] = []

    def note(frame: Frame) -> bool:
        seen.append(frame)
        return False

    pair.wire.cut_at(note, delivered=True)
    return seen


def write(pair: ActiveActive, lba: int, text: str, *more_lbas: int) -> Completion[int]:
    """Submit a batch of one-block writes at the S-VOL. The completion yields ``lba``."""
    completion: Completion[int] = Completion()
    writes = [(each * BLOCK, block(text)) for each in (lba, *more_lbas)]
    assert pair.b.volume.submit_writes(writes, lambda error: completion.complete(error or lba))
    return completion


async def outcomes(*writes: Completion[int]) -> list[int | BaseException]:
    return await asyncio.gather(*map(_awaited, writes), return_exceptions=True)


async def _awaited(completion: Completion[int]) -> int:
    return await asyncio.wait_for(_wait(completion), 10)


async def _wait(completion: Completion[int]) -> int:
    return await completion


def texts(pair: ActiveActive, lba: int) -> set[str]:
    contents = [site.disk.volume.contents(lba * BLOCK, BLOCK) for site in (pair.a, pair.b)]
    return {bytes(data).rstrip(b"\0").decode() for data in contents}


@in_both_cache_modes
async def test_forwarded_data_crosses_link_once(pair: ActiveActive, frames: list[Frame], is_cached: bool) -> None:
    assert await outcomes(write(pair, 1, "new", 3, 5, 7)) == [1]
    assert all(texts(pair, lba) == {"new"} for lba in range(1, 9, 2))
    sizes = [(frame.type, len(frame.payload)) for frame in frames if frame.payload]
    notifications = [] if is_cached else [(FrameType.FLUSHED, 12)]
    assert sizes == [(FrameType.FORWARD_WRITES, 12 + 4 * (12 + BLOCK)), (FrameType.FORWARDED, 12), *notifications]
    await pair.quiet()
    assert (
        not pair.a.replica.host_gate.in_flight
        and not has_locked_range(pair.a.replica)
        and not len(pair.a.replica.dirty)
    )


@in_both_cache_modes
async def test_both_replicas_have_data_when_write_completes(pair: ActiveActive) -> None:
    seen: list[set[str]] = []
    completion = write(pair, 1, "new")
    completion.callback = lambda result: seen.append(texts(pair, 1))
    await wait_until(lambda: seen, what="the answer")
    assert seen == [{"new"}]


@in_both_cache_modes
async def test_writes_to_one_block_are_applied_in_order(pair: ActiveActive) -> None:
    written = [write(pair, 1, f"{number}") for number in range(5)]
    assert await outcomes(*written) == [1] * 5
    assert texts(pair, 1) == {"4"}


async def test_forwarded_write_waits_for_overlapping_write_at_p_vol(pair: ActiveActive) -> None:
    held = await pair.a.replica.range_lock.acquire(BLOCK, BLOCK)
    written = [write(pair, lba, "b") for lba in (1, 5)]
    await pair.quiet()
    assert texts(pair, 5) == {"b"} and texts(pair, 1) == {""}
    pair.a.replica.range_lock.release(held)
    assert await outcomes(*written) == [1, 5]
    assert texts(pair, 1) == {"b"}


async def test_batch_completes_only_when_both_replicas_have_all_its_writes(pair: ActiveActive) -> None:
    held = await pair.a.replica.range_lock.acquire(BLOCK, BLOCK)
    written = write(pair, 1, "b", 5)
    await pair.quiet()
    assert texts(pair, 5) == {"b"} and written.result is None
    pair.a.replica.range_lock.release(held)
    assert await outcomes(written) == [1]
    assert texts(pair, 1) == {"b"}


async def test_at_most_128_batches_are_in_flight_while_p_vol_is_stalled(pair: ActiveActive) -> None:
    held = await pair.a.replica.range_lock.acquire(0, 200 * BLOCK)
    written = [write(pair, lba, f"{lba}") for lba in range(1, 129)]
    assert submit_write(pair.b.volume, 0, block("too many")) is None
    pair.a.replica.range_lock.release(held)
    assert await outcomes(*written) == [*range(1, 129)]
    assert await outcomes(write(pair, 1, "later")) == [1]


async def test_frames_beyond_receiver_limit_are_rejected_until_backlog_drains(pair: ActiveActive) -> None:
    pair.a.control.forwarding._incoming_limit = InflightLimit(2, 1 << 20)
    held = await pair.a.replica.range_lock.acquire(0, 4 * BLOCK)
    *accepted, rejected = [write(pair, lba, "many") for lba in (1, 2, 3)]
    assert [type(outcome) for outcome in await outcomes(rejected)] == [NotStarted]
    pair.a.replica.range_lock.release(held)
    assert await outcomes(*accepted) == [1, 2]
    await pair.quiet()
    assert await outcomes(write(pair, 1, "later")) == [1]


@pytest.mark.parametrize("waits", [False, True])
async def test_unexpected_exception_fails_write_and_is_logged(
    pair: ActiveActive, waits: bool, caplog: pytest.LogCaptureFixture
) -> None:
    pair.a.disk.volume.is_busy = waits
    pair.a.disk.volume.fail("write", ZeroDivisionError())
    (outcome,) = await outcomes(write(pair, 1, "lost"))
    assert isinstance(outcome, MediumFailure)
    assert "ZeroDivisionError" in caplog.text


@pytest.mark.parametrize("kind", [FrameType.FORWARD_WRITES, FrameType.FORWARDED, FrameType.ANSWER])
@pytest.mark.parametrize("delivered", [False, True])
async def test_link_loss_at_any_frame_loses_no_acknowledged_write(
    pair: ActiveActive, kind: FrameType, delivered: bool
) -> None:
    """The write either completes and survives the failover, or fails with a retryable error."""
    pair.wire.cut_at(lambda frame: frame.type is kind, delivered=delivered)
    (outcome,) = await outcomes(write(pair, 1, "new"))
    assert outcome == 1 or isinstance(outcome, InTransition)
    await pair.connect()
    reads = await asyncio.gather(read(pair.a, 1), read(pair.b, 1))  # during the tiebreak, the state is still PAIR
    await wait_until(lambda: not any(each.group.is_partitioned for each in pair.replicas), what="the tiebreak's end")
    await pair.until(PairState.PAIR)
    assert len(texts(pair, 1)) == 1 and set(reads) - {None} <= texts(pair, 1)
    assert outcome != 1 or texts(pair, 1) == {"new"}


async def test_forwarded_write_waits_for_an_overlapping_lu_range_lock_only(pair: ActiveActive) -> None:
    held = await pair.a.lu.range_lock.acquire_exclusive(1, 2)
    waiting = write(pair, 1, "new")
    assert await outcomes(write(pair, 2, "new")) == [2]
    assert texts(pair, 1) == {""}
    pair.a.lu.range_lock.release(held)
    assert await outcomes(waiting) == [1]


async def test_write_that_outlives_its_connection_is_replicated_with_its_data(pair: ActiveActive) -> None:
    """The S-VOL's array has dropped the batch. After a restart, it could have another one with that number."""
    held = await pair.a.replica.range_lock.acquire(BLOCK, BLOCK)
    written = write(pair, 1, "late")
    await pair.quiet()
    pair.witness.set_reachable_from()
    pair.wire.cut()
    assert [type(outcome) for outcome in await outcomes(written)] == [InTransition]
    await pair.connect()
    pair.wire.delivered.clear()
    pair.a.replica.range_lock.release(held)
    await pair.until(PairState.PAIR)
    assert texts(pair, 1) == {"late"}
    assert FrameType.FORWARDED not in [frame.type for frame in pair.wire.delivered]


async def test_compare_and_write_waits_for_stalled_forwarded_writes(pair: ActiveActive) -> None:
    disk = pair.a.disk.volume
    disk.is_busy = True
    disk.hold("write")
    written = [write(pair, lba, "b") for lba in (1, 5)]
    await pair.quiet()
    assert texts(pair, 5) == {""}
    comparing = asyncio.create_task(
        execute(pair.a, build_command("COMPARE AND WRITE", lba=5, blocks=1).cdb, block("b") + block("c"))
    )
    await pair.quiet()
    disk.release("write")
    assert await outcomes(*written) == [1, 5]
    assert (await comparing).status == 0
    assert texts(pair, 5) == {"c"}


async def test_stale_forwarded_write_is_not_started(pair: ActiveActive) -> None:
    """The host may already have retried the write at the other array."""
    assert pair.b.replica.peer.heartbeat is not None
    pair.b.replica.peer.heartbeat.last_received = 0
    assert [type(outcome) for outcome in await outcomes(write(pair, 1, "new"))] == [NotStarted]
    assert texts(pair, 1) == {""}


async def test_stale_write_stays_stale_on_general_path(pair: ActiveActive) -> None:
    """Forwarding the write again as a single command must not reset its age."""
    assert pair.b.replica.peer.heartbeat is not None
    pair.b.replica.peer.heartbeat.last_received = 0

    def next_heartbeat(frame: Frame) -> bool:
        if frame.type is FrameType.FORWARD_WRITES:
            deliver_heartbeat(pair)
        return False

    pair.wire.cut_at(next_heartbeat, delivered=True)
    task = ScsiTask(pair.b.nexus(), 0, 1, write_cdb(0), block("late"))
    assert (await asyncio.wait_for(execute_batched(pair.b.server, task), 10)).status is ScsiStatus.BUSY
    assert texts(pair, 0) == {"marked"}


async def test_write_that_goes_stale_behind_ordered_task_gets_busy(pair: ActiveActive) -> None:
    held = await pair.a.replica.range_lock.acquire(0, BLOCK)
    tasks = [
        ScsiTask(pair.b.nexus(), 0, tag, write_cdb(lba), block("b"), attribute=attribute)
        for tag, lba, attribute in ((1, 0, TaskAttribute.ORDERED), (2, 1, TaskAttribute.SIMPLE))
    ]
    ordered, late = [asyncio.create_task(pair.b.server.execute(task)) for task in tasks]
    await pair.quiet()
    expire_heartbeats(pair)
    pair.a.replica.range_lock.release(held)
    assert (await asyncio.wait_for(ordered, 10)).status is ScsiStatus.GOOD
    assert (await asyncio.wait_for(late, 10)).status is ScsiStatus.BUSY
    assert texts(pair, 1) == {""}


def deliver_heartbeat(pair: ActiveActive) -> None:
    """Deliver one heartbeat from A to B."""
    assert pair.a.replica.peer.heartbeat is not None and pair.b.replica.peer.heartbeat is not None
    pair.b.replica.peer.heartbeat.last_received = pair.a.replica.peer.heartbeat.next_sequence()


def expire_heartbeats(pair: ActiveActive) -> None:
    """Deliver more heartbeats than an array keeps in its history."""
    for _ in range(20):
        deliver_heartbeat(pair)


@pytest.mark.parametrize("fault", [MediumFailure("broken"), SpaceExhausted("full")])
async def test_disk_error_at_p_vol_fails_forwarded_write(pair: ActiveActive, fault: Exception) -> None:
    pair.a.disk.volume.fail("write", fault)
    (outcome,) = await outcomes(write(pair, 1, "new"))
    assert type(outcome) in (type(fault), InTransition)
    pair.a.disk.volume.repair()


@pytest.mark.parametrize("name", ["a", "b"])
async def test_write_is_retryable_while_peer_takes_over_from_failed_disk(pair: ActiveActive, name: str) -> None:
    """MEDIUM ERROR would make the hosts remount their file systems read-only."""
    pair.a.disk.volume.fail("write")
    site = (pair.a, pair.b)[name == "b"]
    answers: set[str] = set()

    async def good() -> bool:
        outcome = await execute(site, write_cdb(1), block("new"))
        answers.add(outcome.sense.hex()[4:6] + outcome.sense.hex()[24:28])
        return outcome.status == 0

    await wait_until(good, what="the write at the other array's volume")
    assert answers == {"02040a", ""}
    assert pair.b.disk.volume.contents(BLOCK, BLOCK) == block("new")


def test_malformed_forwarded_writes_payload_is_rejected() -> None:
    good = ForwardedBatch(1, 0, [(0, b"ab"), (8, b"c")]).encode()
    assert [bytes(data) for _, data in ForwardedBatch.decode(good, 2).writes] == [b"ab", b"c"]
    for payload, count in ((good[:-1], 2), (good + b"x", 2), (good, 0), (good, 3), (b"", 1), (good, 1 << 31)):
        with pytest.raises(RemoteProtocolError):
            ForwardedBatch.decode(payload, count)


@pytest.mark.parametrize("payload", [b"", *(BatchPart(*each).encode() for each in ((9, 0, 1), (2, 1, 1), (2, 0, 0)))])
async def test_forwarded_frame_that_refers_to_no_kept_write_is_rejected(pair: ActiveActive, payload: bytes) -> None:
    with pair.wire.delay_frames_from(pair.b.name):
        written = write(pair, 1, "second batch")
        frame = pair.a.replica.make_frame(FrameType.FORWARDED, payload=payload)
        assert (await pair.b.control.pair.s_vol.receive(frame)).flags == Answer.MEDIUM_FAILURE
    assert await outcomes(written) == [1]


async def test_write_beyond_the_pair_is_a_protocol_error_although_the_volume_is_larger(pair: ActiveActive) -> None:
    replica = pair.a.replica
    await pair.a.disk.volume.grow(2 * replica.size_bytes)
    assert replica.peer.heartbeat is not None
    payload = ForwardedBatch(9, 0, [(replica.size_bytes, block("beyond"))]).encode()
    frame = replica.make_frame(FrameType.FORWARD_WRITES, replica.peer.heartbeat.last_received, 1, payload=payload)
    with pytest.raises(RemoteProtocolError):
        await pair.a.control.receive(frame)
