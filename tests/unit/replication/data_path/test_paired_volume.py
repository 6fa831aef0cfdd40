"""Fast-path I/O of a paired volume, allowed only if no confirmation, fetch or bitmap save is needed."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from typing import Any

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import PairRole, PairState, PairVerb
from storage_model.protocol.link_frames import Frame, FrameType, WriteFlag
from storage_model.volume import FileRange, MediumFailure
from target.replication.data_path import s_vol
from target.replication.link.interface import LinkDown
from tests.support.fake_disk import Call
from tests.support.plain_write import submit_write
from tests.support.two_sites.array import BLOCK, REGIONS, block, has_locked_range
from tests.support.two_sites.cache_modes import in_both_cache_modes, with_write_cache
from tests.support.two_sites.link import is_type
from tests.support.two_sites.pairs import Pair

pytestmark = pytest.mark.sample("one case")


@pytest.fixture
async def pair(is_cached: bool) -> AsyncIterator[Pair]:
    pair = Pair(quorum=False).enable_write_cache(is_cached)
    pair.enable_fast_path()
    async with pair:
        yield pair


def written_now(pair: Pair, text: str) -> bool:
    return pair.a.volume.write_now([(0, block(text))])


@with_write_cache
async def test_unpaired_volume_allows_synchronous_io(pair: Pair) -> None:
    assert written_now(pair, "simplex")
    assert pair.a.volume.read_now(0, BLOCK) == block("simplex")
    assert pair.a.volume.file_range_now(0, BLOCK) == FileRange(-1, 0, BLOCK)


async def test_unpaired_volume_without_a_cache_declines_a_synchronous_write(pair: Pair) -> None:
    assert not written_now(pair, "not durable")
    assert pair.a.volume.read_now(0, BLOCK) == bytes(BLOCK)


@in_both_cache_modes
async def test_mirrored_write_never_completes_synchronously(pair: Pair) -> None:
    await pair.mirror()
    assert not written_now(pair, "here only")
    assert pair.a.volume.read_now(0, BLOCK) == bytes(BLOCK)


@in_both_cache_modes
async def test_write_to_suspended_pair_does_not_complete_before_bitmap_save(pair: Pair) -> None:
    await pair.mirror()
    await pair.split()
    assert not written_now(pair, "unmarked")


@with_write_cache
async def test_closed_gate_blocks_synchronous_write(pair: Pair) -> None:
    await pair.a.replica.host_gate.close()
    assert not written_now(pair, "past the gate")
    pair.a.replica.host_gate.open()
    assert written_now(pair, "after it")


async def test_unfetched_region_is_not_read_locally(pair: Pair) -> None:
    await pair.mirror()
    await pair.split()
    assert await pair.a.write(1, "newer")
    pair.a.disk.volume.hold("read")  # stall the fetch by the new P-VOL
    await pair.b.do(PairVerb.SWAP_RESYNC)
    await pair.quiet()
    assert (pair.b.replica.role, pair.b.replica.state) == (PairRole.P_VOL, PairState.COPY)
    assert pair.b.volume.read_now(BLOCK, BLOCK) is None
    assert pair.b.volume.file_range_now(BLOCK, BLOCK) is None
    pair.a.disk.volume.release("read")
    await pair.until(PairState.PAIR)
    assert pair.b.volume.read_now(BLOCK, BLOCK) == block("newer")


async def test_in_doubt_swap_disables_synchronous_reads(pair: Pair) -> None:
    """Until the outcome is known, the peer may be the P-VOL and have newer data."""
    await pair.mirror()
    await pair.split()
    pair.wire.cut_at(is_type(FrameType.PROPOSE), delivered=True)
    claim = asyncio.create_task(pair.b.do(PairVerb.SWAP_RESYNC))
    await pair.quiet()
    in_doubt = [site for site in (pair.a, pair.b) if site.replica.is_in_doubt]
    assert in_doubt
    for site in in_doubt:
        assert site.volume.read_now(0, BLOCK) is None
        assert site.volume.file_range_now(0, BLOCK) is None
    await pair.connect()
    await asyncio.gather(claim, return_exceptions=True)
    await pair.quiet()
    for site in in_doubt:
        assert site.volume.read_now(0, BLOCK) is not None


@pytest.fixture
async def with_intent(pair: Pair) -> Pair:
    """A pair in PAIR whose first region has a durable dirty bit."""
    await pair.mirror()
    assert await pair.a.write(0, "first")
    return pair


def submit_text(pair: Pair, text: str) -> Awaitable[bool] | None:
    return submit_write(pair.a.volume, 0, block(text))


@in_both_cache_modes
async def test_fast_path_write_is_applied_locally_and_waits_only_for_peer(with_intent: Pair) -> None:
    pair = with_intent
    pair.b.disk.volume.hold("write")
    completion = submit_text(pair, "second")
    assert completion is not None
    ended = asyncio.ensure_future(completion)
    await pair.quiet()
    assert pair.a.volume.read_now(0, BLOCK) == block("second")
    assert not ended.done() and pair.a.replica.host_gate.in_flight == 1
    assert submit_text(pair, "over the first") is None, "its blocks are locked"
    pair.b.disk.volume.release("write")
    assert await ended is True
    assert pair.b.disk.volume.read_now(0, BLOCK) == block("second")
    assert not pair.a.replica.host_gate.in_flight and not len(pair.a.replica.dirty)


@in_both_cache_modes
async def test_single_write_is_sent_before_it_is_applied_locally(
    with_intent: Pair, monkeypatch: pytest.MonkeyPatch, is_cached: bool
) -> None:
    """This lets both arrays write in parallel."""
    order: list[str] = []
    send_request = with_intent.a.replica.link.send_request

    def sent(*arguments: Any) -> None:
        order.append("sent")
        send_request(*arguments)

    monkeypatch.setattr(with_intent.a.replica.link, "send_request", sent)
    with_intent.a.disk.volume.on_call = lambda call: order.append(call.operation)
    with_intent.b.disk.volume.on_call = lambda call: order.append(f"{call.operation} at the peer")
    completion = submit_text(with_intent, "second")
    assert completion is not None and await completion is True
    if is_cached:
        assert order == ["sent", "write", "write at the peer"]
    else:  # each disk writes in a task
        assert order[0] == "sent" and sorted(order[1:]) == ["write", "write at the peer"]


@pytest.mark.parametrize("without", ["pair", "link"])
async def test_fast_path_write_is_not_started_without_its_preconditions(pair: Pair, without: str) -> None:
    if without == "link":
        await pair.mirror()
        assert await pair.a.write(0, "first")
        await pair.disconnect()
    before = pair.a.volume.read_now(0, BLOCK)
    assert submit_text(pair, "second") is None
    assert pair.a.volume.read_now(0, BLOCK) == before
    assert not pair.a.replica.host_gate.in_flight and not has_locked_range(pair.a.replica)


async def test_fast_path_write_reaches_no_disk_before_its_write_intent(pair: Pair) -> None:
    await pair.mirror()
    before = pair.a.stored(0)
    pair.a.state_dir.error = MediumFailure("EIO")
    completion = submit_text(pair, "second")
    assert completion is not None
    with pytest.raises(MediumFailure):
        await completion
    assert pair.a.stored(0) == pair.b.stored(0) == before
    assert not pair.a.replica.host_gate.in_flight and not has_locked_range(pair.a.replica)


async def test_fast_path_write_that_fails_locally_suspends_pair(with_intent: Pair) -> None:
    """The write may be partly applied. The host may not retry, and a successful retry would not clear the dirty bit."""

    replica = with_intent.a.replica
    with_intent.a.disk.volume.fail("write")
    completion = submit_text(with_intent, "second")
    assert completion is not None
    with pytest.raises(MediumFailure):
        await completion
    assert replica.state is PairState.PSUE and replica.dirty.is_out_of_sync(0)
    assert not replica.host_gate.in_flight and not has_locked_range(replica)


async def test_fast_path_write_that_cannot_be_sent_suspends_pair(
    with_intent: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = with_intent.a.replica
    send_request = replica.link.send_request

    def fails(frame: Frame, on_reply: Callable[[Frame | LinkDown], None]) -> None:
        if frame.type is FrameType.WRITE:
            raise MemoryError
        send_request(frame, on_reply)

    monkeypatch.setattr(replica.link, "send_request", fails)
    completion = submit_text(with_intent, "second")
    assert completion is not None and await completion is True, "fence level never"
    assert replica.state is PairState.PSUE and replica.dirty.is_out_of_sync(0), "only this replica has the write"
    assert not replica.host_gate.in_flight and not has_locked_range(replica)


async def test_fast_path_write_whose_reply_is_lost_suspends_pair(with_intent: Pair) -> None:
    pair = with_intent
    completion = submit_text(pair, "second")
    assert completion is not None
    pair.wire.cut()
    assert await completion is True, "fence level never"
    assert pair.a.replica.state is PairState.PSUE and pair.a.replica.dirty.is_out_of_sync(0)
    assert not pair.a.replica.host_gate.in_flight and not has_locked_range(pair.a.replica)


async def test_link_loss_suspends_pair_even_if_write_waiter_was_cancelled(with_intent: Pair) -> None:
    pair = with_intent
    completion = submit_text(pair, "second")
    assert completion is not None
    waiter = asyncio.ensure_future(completion)
    await asyncio.sleep(0)
    waiter.cancel()
    await pair.disconnect()
    assert waiter.cancelled() and pair.a.replica.state is PairState.PSUE and pair.a.replica.dirty.is_out_of_sync(0)
    assert not pair.a.replica.host_gate.in_flight and not has_locked_range(pair.a.replica)


async def test_fast_path_write_can_be_awaited_after_completion(with_intent: Pair) -> None:
    completion = submit_text(with_intent, "second")
    await with_intent.quiet()
    assert completion is not None and await completion is True


async def test_write_waits_for_range_lock(pair: Pair) -> None:
    """The fast path falls back to the general path, which preserves the hosts' write order."""
    await pair.mirror()
    assert await pair.a.write(0, "first")  # sets the region's dirty bit
    held = [(0, BLOCK)]
    assert pair.a.replica.range_lock.try_acquire(held)
    second = asyncio.create_task(pair.a.write(0, "second"))
    await pair.quiet()
    assert pair.a.volume.read_now(0, BLOCK) == block("first")
    pair.a.replica.range_lock.release(held)
    assert await second
    for site in (pair.a, pair.b):
        assert site.disk.volume.read_now(0, BLOCK) == block("second")


async def test_write_waits_at_closed_gate(pair: Pair) -> None:
    await pair.mirror()
    assert await pair.a.write(0, "first")
    await pair.a.replica.host_gate.close()
    second = asyncio.create_task(pair.a.write(0, "second"))
    await pair.quiet()
    assert not second.done()
    pair.a.replica.host_gate.open()
    assert await second
    assert not len(pair.a.replica.dirty)


def replicated(pair: Pair, **fields: Any) -> Frame:
    """Return a WRITE frame from the P-VOL's array, with ``fields`` overridden."""
    data = block("replicated")
    frame = Frame(FrameType.WRITE, 10, 1, pair.b.replica.record.committed.epoch, 0, len(data), payload=data)
    return replace(frame, **fields)


async def test_s_vol_applies_simple_write_synchronously(pair: Pair) -> None:
    await pair.mirror()
    assert pair.b.control.pair.s_vol.try_apply_write(replicated(pair))
    assert pair.b.disk.volume.read_now(0, BLOCK) == block("replicated")


@pytest.mark.parametrize(
    "fields",
    [
        {"flags": WriteFlag.FUA},
        {"flags": WriteFlag.ZEROS, "payload": b""},
        {"length_bytes": BLOCK - 1},
        {"length_bytes": 0, "payload": b""},
        {"offset_bytes": REGIONS * REGION_BYTES},
        {"offset_bytes": REGIONS * REGION_BYTES - BLOCK + 1},
    ],
    ids=str,
)
async def test_s_vol_fast_path_declines_flagged_or_invalid_write(pair: Pair, fields: dict[str, Any]) -> None:
    await pair.mirror()
    assert not pair.b.control.pair.s_vol.try_apply_write(replicated(pair, **fields))
    assert await pair.b.volume.read(0, BLOCK) == bytes(BLOCK)


async def test_s_vol_applies_long_write_in_pieces(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """A volume limits the length of a write that it executes without a worker thread."""
    await pair.mirror()
    monkeypatch.setattr(s_vol, "_MAX_INLINE_WRITE_BYTES", BLOCK)
    volume = pair.b.disk.volume
    payload = b"".join(map(block, "abc"))[: 2 * BLOCK + 512]
    frame = replicated(pair, offset_bytes=BLOCK, length_bytes=len(payload), payload=payload)
    assert pair.b.control.pair.s_vol.try_apply_write(frame)
    assert volume.calls[-3:] == [Call("write", lba * BLOCK, BLOCK) for lba in (1, 2, 3)]
    assert volume.contents(BLOCK, len(payload)) == payload


@pytest.mark.parametrize("ahead", [-1, 1])
async def test_s_vol_fast_path_declines_write_of_another_epoch(pair: Pair, ahead: int) -> None:
    await pair.mirror()
    epoch = pair.b.replica.record.committed.epoch + ahead
    assert not pair.b.control.pair.s_vol.try_apply_write(replicated(pair, epoch=epoch))


async def test_suspended_s_vol_declines_replicated_write(pair: Pair) -> None:
    await pair.mirror()
    await pair.split()
    assert not pair.b.control.pair.s_vol.try_apply_write(replicated(pair))


async def test_p_vol_declines_replicated_write(pair: Pair) -> None:
    await pair.mirror()
    assert not pair.a.control.pair.s_vol.try_apply_write(replicated(pair))


async def test_s_vol_fast_path_declines_write_at_closed_gate(pair: Pair) -> None:
    await pair.mirror()
    await pair.b.replica.peer_gate.close()
    assert not pair.b.control.pair.s_vol.try_apply_write(replicated(pair))
    pair.b.replica.peer_gate.open()
    assert pair.b.control.pair.s_vol.try_apply_write(replicated(pair))
