"""Writes of one event loop iteration are sent to the peer as a batch, and complete individually."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace

import pytest

from storage_model.errors import CheckCondition
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import PairState
from storage_model.protocol.link_frames import MAX_WRITES_PER_FRAME, Answer, Frame, FrameType, WriteFlag, decode_writes
from storage_model.site_names import SiteNames
from storage_model.standards.scsi_sense import SenseKey
from storage_model.volume import MediumFailure
from target.replication.data_path.p_vol import MAX_BATCH_BYTES, describe_mirror_failure
from target.replication.link.interface import LinkDown
from target.runtime.completion import Completion
from tests.support.plain_write import submit_write
from tests.support.two_sites.array import BLOCK, block, has_locked_range
from tests.support.two_sites.pairs import Pair

pytestmark = pytest.mark.sample("one case")


@pytest.fixture
async def pair() -> AsyncIterator[Pair]:
    """A pair in PAIR with three durable dirty bits and one write in flight, so that further writes are batched."""
    pair = Pair(quorum=False)
    pair.enable_fast_path()
    async with pair:
        await pair.mirror()
        for region in range(3):
            assert await pair.a.write(region * REGION_BYTES // BLOCK, "first")
        pair.b.disk.volume.hold("write")
        first = asyncio.ensure_future(write(pair, 2 * REGION_BYTES, b"x" * BLOCK))
        await pair.quiet()
        yield pair
        pair.b.disk.volume.release("write")
        await first


def write(pair: Pair, offset_bytes: int, data: bytes) -> Awaitable[int]:
    """Submit a write, and return an awaitable that yields its offset."""
    completion: Completion[int] = Completion()
    assert pair.a.volume.submit_writes([(offset_bytes, data)], lambda error: completion.complete(error or offset_bytes))
    return completion


@pytest.fixture
def sent(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> list[Frame]:
    """A list that collects the requests that the P-VOL's array sends to its peer."""
    frames: list[Frame] = []
    send_request = pair.a.replica.link.send_request

    def recorded(frame: Frame, on_reply: Callable[[Frame | LinkDown], None]) -> None:
        frames.append(frame)
        send_request(frame, on_reply)

    monkeypatch.setattr(pair.a.replica.link, "send_request", recorded)
    return frames


async def ended(pair: Pair, writes: list[Awaitable[int]]) -> list[int | BaseException]:
    pair.b.disk.volume.release("write")
    return await asyncio.gather(*writes, return_exceptions=True)


async def test_writes_share_one_frame(pair: Pair, sent: list[Frame]) -> None:
    offsets = [5 * BLOCK, 0, REGION_BYTES, REGION_BYTES + BLOCK]
    writes = [write(pair, offset, block(str(offset))) for offset in offsets]
    await asyncio.sleep(0)
    (frame,) = sent
    assert frame.type is FrameType.WRITES
    assert [(offset, len(data)) for offset, data in decode_writes(frame)] == [(offset, BLOCK) for offset in offsets]
    assert await ended(pair, writes) == offsets
    for offset in offsets:
        assert pair.b.disk.volume.read_now(offset, BLOCK) == block(str(offset))
    assert (
        not pair.a.replica.host_gate.in_flight
        and not has_locked_range(pair.a.replica)
        and not len(pair.a.replica.dirty)
    )


async def test_full_batch_is_sent_at_once(pair: Pair, sent: list[Frame]) -> None:
    length = MAX_BATCH_BYTES // 4
    writes = [write(pair, number * length, bytes(length)) for number in (0, 1, 2, 3, 5)]
    assert [frame.write_count for frame in sent] == [4]
    await asyncio.sleep(0)
    assert len(sent) == 2
    await ended(pair, writes)


async def test_long_write_is_sent_alone_without_copying(pair: Pair, sent: list[Frame]) -> None:
    data = bytes(MAX_BATCH_BYTES)
    writes = [write(pair, 3 * REGION_BYTES - BLOCK, block("before")), write(pair, 0, data)]
    assert [frame.length_bytes for frame in sent] == [MAX_BATCH_BYTES] and sent[0].payload is data
    await ended(pair, writes)


async def test_overlapping_write_does_not_join_batch(pair: Pair) -> None:
    first = write(pair, 0, block("first"))
    assert submit_write(pair.a.volume, 0, block("second")) is None
    assert submit_write(pair.a.volume, BLOCK, block("beside")) is not None
    assert await ended(pair, [first]) == [0]


async def test_local_error_in_combined_batch_suspends_pair_and_retry_fails_only_that_write(pair: Pair) -> None:
    pair.a.disk.volume.fail("write", at=BLOCK)
    outcomes = await ended(pair, [write(pair, number * BLOCK, block("new")) for number in (0, 1, 4)])
    assert all(isinstance(each, CheckCondition) and each.sense_key == SenseKey.ABORTED_COMMAND for each in outcomes)
    assert await pair.a.write(0, "new") and await pair.a.write(4, "new")
    with pytest.raises(MediumFailure):
        await pair.a.write(1, "new")
    replica = pair.a.replica
    assert replica.state is PairState.PSUE and replica.dirty.is_out_of_sync(0)
    assert not replica.host_gate.in_flight and not has_locked_range(replica)


async def test_refused_writes_leave_batch_unchanged(pair: Pair) -> None:
    first = write(pair, 0, block("first"))
    assert not pair.a.volume.submit_writes([(at, block("later")) for at in (BLOCK, REGION_BYTES, 0)], print)
    lock = pair.a.replica.range_lock
    assert lock.is_free([(BLOCK, BLOCK), (REGION_BYTES, BLOCK)]) and not lock.is_free([(0, BLOCK)])
    assert await ended(pair, [first]) == [0]
    assert not len(pair.a.replica.dirty), "the regions' in-flight counts must be unchanged"


async def test_unknown_reply_code_suspends_pair(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """A newer peer may send such a code. The write must still release its gate entry and range lock."""
    send_request = pair.a.replica.link.send_request

    def with_unknown_answer(frame: Frame, on_reply: Callable[[Frame | LinkDown], None]) -> None:
        send_request(frame, lambda reply: on_reply(replace(reply, flags=99) if isinstance(reply, Frame) else reply))

    monkeypatch.setattr(pair.a.replica.link, "send_request", with_unknown_answer)
    assert await ended(pair, [write(pair, 0, block("first"))]) == [0]
    await pair.quiet()
    assert pair.a.replica.state is PairState.PSUE and pair.a.replica.dirty.is_out_of_sync(0)
    assert not pair.a.replica.host_gate.in_flight and not has_locked_range(pair.a.replica)


async def test_s_vol_applies_batch_concurrently(pair: Pair) -> None:
    """On a slow disk, serial writes would add up and could exceed the link's request timeout."""
    disk = pair.b.disk.volume
    disk.is_busy = True
    disk.hold("write")
    writes = [write(pair, number * 2 * BLOCK, block("many")) for number in range(3)]
    await pair.quiet()
    assert len(disk.held("write")) == 1 + 3, "the write of the fixture, and the batch"
    disk.release()
    assert await asyncio.wait_for(asyncio.gather(*writes), 5) == [0, 2 * BLOCK, 4 * BLOCK]


@pytest.mark.parametrize(
    ("length", "payload", "flags"),
    [
        (1, bytes(12), 0),
        (2, bytes(12), 0),
        (1, bytes(8) + (512).to_bytes(4) + bytes(511), 0),
        (1, (1 << 40).to_bytes(8) + (512).to_bytes(4) + bytes(512), 0),
        (512, b"", WriteFlag.ZEROS),
        (MAX_WRITES_PER_FRAME + 1, bytes(12 * (MAX_WRITES_PER_FRAME + 1)), 0),
    ],
    ids=["empty", "too few extents", "too little data", "beyond the end", "a hole", "too many"],
)
async def test_s_vol_rejects_malformed_batch(pair: Pair, length: int, payload: bytes, flags: int) -> None:
    pair.b.disk.volume.release("write")
    await pair.quiet()
    before = pair.b.disk.volume.read_now(0, 2 * REGION_BYTES)
    frame = Frame(FrameType.WRITES, 10, 1, pair.b.replica.record.committed.epoch, 0, length, flags, payload)
    assert not pair.b.control.pair.s_vol.try_apply_write(frame)
    assert (await pair.b.control.pair.s_vol.receive(frame)).flags == Answer.MEDIUM_FAILURE
    assert pair.b.disk.volume.read_now(0, 2 * REGION_BYTES) == before


def test_link_loss_without_message_is_still_a_failure() -> None:
    assert describe_mirror_failure(LinkDown(), SiteNames())
    assert not describe_mirror_failure(Frame(FrameType.ANSWER), SiteNames())
