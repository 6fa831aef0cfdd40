"""Reads and writes of a paired volume that end at once: only where nothing has to be asked, fetched or marked."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from typing import Any

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import PairRole, PairState, PairVerb
from storage_model.protocol.link_frames import Frame, FrameType, WriteFlag
from storage_model.volume import FileRange, MediumFailure
from target.link.interface import LinkDown
from target.remote_copy import s_vol
from tests.support.fake_volumes import DirectHeldVolume
from tests.support.pair_in_memory import BLOCK, REGIONS, Pair, block, is_type


@pytest.fixture
async def pair() -> AsyncIterator[Pair]:
    pair = Pair(quorum=False)
    for site in (pair.a, pair.b):
        site.disk.volume = DirectHeldVolume()
    await pair.start()
    yield pair
    await pair.stop()


def written_now(pair: Pair, text: str) -> bool:
    volume, data = pair.a.volume, block(text)
    if volume.can_write_now(0, data):
        volume.write_now(0, data)
        return True
    return False


async def test_without_a_pair_the_volume_is_as_direct_as_its_own(pair: Pair) -> None:
    assert written_now(pair, "simplex")
    assert pair.a.volume.read_now(0, BLOCK) == block("simplex")
    assert pair.a.volume.file_range_now(0, BLOCK) == FileRange(-1, 0, BLOCK)


async def test_a_mirrored_write_is_never_made_without_the_other_array(pair: Pair) -> None:
    await pair.mirror()
    assert not written_now(pair, "here only")
    assert pair.a.volume.read_now(0, BLOCK) == bytes(BLOCK)


async def test_a_suspended_pair_marks_before_it_writes(pair: Pair) -> None:
    await pair.mirror()
    await pair.a.do(PairVerb.SPLIT)
    await pair.until(PairState.PSUS)
    assert not written_now(pair, "unmarked")


async def test_nothing_passes_a_closed_gate(pair: Pair) -> None:
    await pair.a.replica.host_gate.close()
    assert not written_now(pair, "past the gate")
    pair.a.replica.host_gate.open()
    assert written_now(pair, "after it")


async def test_what_only_the_other_half_has_is_not_read_from_this_one(pair: Pair) -> None:
    await pair.mirror()
    await pair.a.do(PairVerb.SPLIT)
    await pair.until(PairState.PSUS)
    assert await pair.a.write(1, "newer")
    pair.a.disk.volume.hold_reads.clear()  # what the new P-VOL lacks does not come yet
    await pair.b.do(PairVerb.SWAP_RESYNC)
    await pair.quiet()
    assert (pair.b.replica.role, pair.b.replica.state) == (PairRole.P_VOL, PairState.COPY)
    assert pair.b.volume.read_now(BLOCK, BLOCK) is None
    assert pair.b.volume.file_range_now(BLOCK, BLOCK) is None
    pair.a.disk.volume.hold_reads.set()
    await pair.until(PairState.PAIR)
    assert pair.b.volume.read_now(BLOCK, BLOCK) == block("newer")


async def test_a_vote_that_is_out_ends_direct_reads(pair: Pair) -> None:
    """The P-VOL may have moved, and newer data with it: from the vote until its outcome is known."""
    await pair.mirror()
    await pair.a.do(PairVerb.SPLIT)
    await pair.until(PairState.PSUS)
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
async def marked(pair: Pair) -> Pair:
    """In PAIR, with the mark of the first region on the medium."""
    await pair.mirror()
    assert await pair.a.write(0, "first")
    return pair


def soon(pair: Pair, text: str) -> Awaitable[str] | None:
    return pair.a.volume.submit_write(0, block(text), "written")


async def test_a_settled_write_is_made_here_at_once_and_waits_for_the_other_array_only(marked: Pair) -> None:
    pair = marked
    pair.b.disk.volume.hold.clear()
    rest = soon(pair, "second")
    assert rest is not None and pair.a.volume.read_now(0, BLOCK) == block("second")
    ended = asyncio.ensure_future(rest)
    await pair.quiet()
    assert not ended.done() and pair.a.replica.host_gate.in_flight == 1
    assert soon(pair, "over the first") is None, "its blocks are taken"
    pair.b.disk.volume.hold.set()
    assert await ended == "written"
    assert pair.b.volume.read_now(0, BLOCK) == block("second")
    assert not pair.a.replica.host_gate.in_flight and not len(pair.a.replica.dirty)


async def test_a_write_that_is_alone_is_on_its_way_before_it_is_made_here(
    marked: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both arrays write it at the same time."""
    order: list[str] = []
    ask, write_now = marked.a.replica.link.send_request, DirectHeldVolume.write_now

    def written(volume: DirectHeldVolume, *write: Any) -> None:
        order.append("made" if volume is marked.a.disk.volume else "made there")
        write_now(volume, *write)

    def sent(*asked: Any) -> None:
        order.append("sent")
        ask(*asked)

    monkeypatch.setattr(marked.a.replica.link, "send_request", sent)
    monkeypatch.setattr(DirectHeldVolume, "write_now", written)
    rest = soon(marked, "second")
    assert rest is not None and order == ["sent", "made"]
    assert await rest == "written"


@pytest.mark.parametrize("without", ["mark", "pair", "link", "medium"])
async def test_a_write_that_has_more_to_wait_for_is_not_begun(
    pair: Pair, without: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if without != "pair":
        await pair.mirror()
    if without not in ("pair", "mark"):
        assert await pair.a.write(0, "first")
    if without == "link":
        pair.wire.cut()
        await pair.quiet()
    if without == "medium":
        monkeypatch.setattr(DirectHeldVolume, "can_write_now", lambda *ignored: False)
    before = pair.a.volume.read_now(0, BLOCK)
    assert soon(pair, "second") is None
    assert pair.a.volume.read_now(0, BLOCK) == before
    assert not pair.a.replica.host_gate.in_flight and not pair.a.replica.range_lock.exclusive


async def test_a_settled_write_that_the_medium_refuses_suspends_the_pair(
    marked: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Some of it may be there, and whoever asked need not try again: a retry that succeeds would leave the mark."""

    def fails(*ignored: object) -> bool:
        raise MediumFailure("simulated")

    replica = marked.a.replica
    with monkeypatch.context() as medium:
        medium.setattr(DirectHeldVolume, "write_now", fails)
        rest = soon(marked, "second")
    assert rest is not None
    with pytest.raises(MediumFailure):
        await rest
    assert replica.state is PairState.PSUE and replica.dirty.is_out_of_sync(0)
    assert not replica.host_gate.in_flight and not replica.range_lock.exclusive


async def test_a_settled_write_that_cannot_be_sent_suspends_the_pair(
    marked: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    replica = marked.a.replica
    ask = replica.link.send_request

    def fails(frame: Frame, heard: Callable[[Frame | LinkDown], None]) -> None:
        if frame.type is FrameType.WRITE:
            raise MemoryError
        ask(frame, heard)

    monkeypatch.setattr(replica.link, "send_request", fails)
    rest = soon(marked, "second")
    assert rest is not None and await rest == "written", "fence level never"
    assert replica.state is PairState.PSUE and replica.dirty.is_out_of_sync(0), "it is at this half only"
    assert not replica.host_gate.in_flight and not replica.range_lock.exclusive


async def test_a_settled_write_whose_answer_is_lost_suspends_the_pair(marked: Pair) -> None:
    pair = marked
    rest = soon(pair, "second")
    assert rest is not None
    pair.wire.cut()
    assert await rest == "written", "fence level never"
    assert pair.a.replica.state is PairState.PSUE and pair.a.replica.dirty.is_out_of_sync(0)
    assert not pair.a.replica.host_gate.in_flight and not pair.a.replica.range_lock.exclusive


async def test_a_settled_write_that_nobody_waits_for_any_more_suspends_the_pair_all_the_same(marked: Pair) -> None:
    pair = marked
    rest = soon(pair, "second")
    assert rest is not None
    waiter = asyncio.ensure_future(rest)
    await asyncio.sleep(0)
    waiter.cancel()
    pair.wire.cut()
    await pair.quiet()
    assert waiter.cancelled() and pair.a.replica.state is PairState.PSUE and pair.a.replica.dirty.is_out_of_sync(0)
    assert not pair.a.replica.host_gate.in_flight and not pair.a.replica.range_lock.exclusive


async def test_a_settled_write_keeps_its_result_for_who_comes_late(marked: Pair) -> None:
    rest = soon(marked, "second")
    await marked.quiet()
    assert rest is not None and await rest == "written"


async def test_a_settled_write_waits_for_whoever_has_its_blocks(pair: Pair) -> None:
    """The quick way of a mirrored write gives way to the slow one; order and data are those of the hosts."""
    await pair.mirror()
    assert await pair.a.write(0, "first")  # marks the region
    held = pair.a.replica.range_lock.try_acquire_exclusive(0, BLOCK)
    assert held is not None
    second = asyncio.create_task(pair.a.write(0, "second"))
    await pair.quiet()
    assert pair.a.volume.read_now(0, BLOCK) == block("first")
    pair.a.replica.range_lock.release(held)
    assert await second
    for site in (pair.a, pair.b):
        assert site.volume.read_now(0, BLOCK) == block("second")


async def test_a_settled_write_waits_at_a_closed_gate(pair: Pair) -> None:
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
    """A WRITE as the P-VOL's array sends it."""
    data = block("replicated")
    frame = Frame(FrameType.WRITE, 10, 1, pair.b.replica.record.committed.epoch, 0, len(data), payload=data)
    return replace(frame, **fields)


async def test_the_s_vol_takes_a_write_at_once(pair: Pair) -> None:
    await pair.mirror()
    assert pair.b.control.pair.s_vol.try_apply_write(replicated(pair))
    assert pair.b.volume.read_now(0, BLOCK) == block("replicated")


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
async def test_the_s_vol_takes_at_once_what_needs_no_second_look(pair: Pair, fields: dict[str, Any]) -> None:
    await pair.mirror()
    assert not pair.b.control.pair.s_vol.try_apply_write(replicated(pair, **fields))
    assert await pair.b.volume.read(0, BLOCK) == bytes(BLOCK)


async def test_the_s_vol_takes_a_long_write_in_pieces(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """A volume takes no more than that without a thread."""
    await pair.mirror()
    monkeypatch.setattr(s_vol, "_MAX_INLINE_WRITE_BYTES", BLOCK)
    volume, payload = pair.b.disk.volume, b"".join(map(block, "abc"))[: 2 * BLOCK + 512]
    assert isinstance(volume, DirectHeldVolume)
    frame = replicated(pair, offset_bytes=BLOCK, length_bytes=len(payload), payload=payload)
    assert pair.b.control.pair.s_vol.try_apply_write(frame)
    assert volume.taken[-3:] == [(BLOCK, BLOCK), (2 * BLOCK, BLOCK), (3 * BLOCK, 512)]
    assert volume.contents[BLOCK : BLOCK + len(payload)] == payload


@pytest.mark.parametrize("ahead", [-1, 1])
async def test_the_s_vol_takes_no_write_of_another_epoch(pair: Pair, ahead: int) -> None:
    await pair.mirror()
    epoch = pair.b.replica.record.committed.epoch + ahead
    assert not pair.b.control.pair.s_vol.try_apply_write(replicated(pair, epoch=epoch))


async def test_a_suspended_s_vol_takes_no_write(pair: Pair) -> None:
    await pair.mirror()
    await pair.a.do(PairVerb.SPLIT)
    await pair.until(PairState.PSUS)
    assert not pair.b.control.pair.s_vol.try_apply_write(replicated(pair))


async def test_a_p_vol_takes_no_write_of_the_other_array(pair: Pair) -> None:
    await pair.mirror()
    assert not pair.a.control.pair.s_vol.try_apply_write(replicated(pair))


async def test_the_s_vol_takes_no_write_past_a_closed_gate(pair: Pair) -> None:
    await pair.mirror()
    await pair.b.replica.peer_gate.close()
    assert not pair.b.control.pair.s_vol.try_apply_write(replicated(pair))
    pair.b.replica.peer_gate.open()
    assert pair.b.control.pair.s_vol.try_apply_write(replicated(pair))
