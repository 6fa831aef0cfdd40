"""A commit takes one round trip. A survivor with a write cache writes through while its peer may use an early reply."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from unittest.mock import patch

import pytest

from initiator_shim.named_commands import build_command
from storage_model.errors import CheckCondition
from storage_model.options.write_cache import CacheSetting
from storage_model.pair.states import PairState, PairVerb
from storage_model.protocol.link_frames import FlushFlag, Frame, FrameType
from storage_model.protocol.pair_json import pair_as_json
from storage_model.protocol.pair_status import PairStatus
from storage_model.standards.scsi_pages import unmap_parameter_list
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import MediumFailure, VolumeError, Writes
from target.catalog.tuning import Tuning
from target.management.pair_control.display import PairUnit, format_owners
from target.replication.control import votes
from target.replication.data_path.early_flush import MAX_FLUSH_ROUND_TRIPS, MAX_REPLY_AGE_SECONDS
from target.replication.failover import monitor
from target.replication.replica import failover_state
from target.scsi.local_unit import LocalUnit
from target.testing.harness.waiting import wait_until
from target.volumes.flush_predictor import MIN_CONFIDENCE
from tests.support.cdbs import write_cdb
from tests.support.two_sites.array import BLOCK, Site, block, sleep
from tests.support.two_sites.hosts import execute, write, write_with_retry
from tests.support.two_sites.link import answers_proposal
from tests.support.two_sites.pairs import ActiveActive, Pair

ROUND_TRIP_SECONDS = 0.01
LBA = 5
CHANGES = {
    "WRITE": (write_cdb(LBA), block("new")),
    "UNMAP": (build_command("UNMAP", parameter_list_length=24).cdb, unmap_parameter_list([(LBA, 1)])),
    "WRITE SAME": (build_command("WRITE SAME(16)", lba=LBA, blocks=2).cdb, block("new")),
    "WRITE SAME of zeros": (build_command("WRITE SAME(16)", lba=LBA, blocks=2).cdb, bytes(BLOCK)),
    "COMPARE AND WRITE": (build_command("COMPARE AND WRITE", lba=LBA, blocks=1).cdb, block("old") + block("new")),
}
"""The commands that change the block ``LBA``, which has the text "old", with their Data-Out."""


@pytest.fixture
async def pair(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Pair]:
    """An active/active pair whose primary A has learnt that its host flushes after each write."""
    monkeypatch.setattr(LocalUnit, "get_tuning", lambda unit: Tuning(write_cache=CacheSetting.ON))
    monkeypatch.setattr(monitor, "IDLE_FLUSH_SECONDS", 1e6)  # only hosts flush
    pair = ActiveActive()
    pair.enable_fast_path()
    async with pair:
        await pair.mirror()
        await learn_commits(pair)
        yield pair


async def learn_commits(pair: Pair) -> None:
    pair.a.replica.link.scheduler.get_round_trip = lambda: ROUND_TRIP_SECONDS  # type: ignore[method-assign]
    await commit(pair.a, times=2 * MIN_CONFIDENCE)


async def commit(site: Site, *, times: int = 1) -> None:
    for _ in range(times):
        assert await write(site, LBA, "old")
        await site.volume.flush()


def list_flushes(pair: Pair) -> list[FlushFlag]:
    """Return the kinds of the FLUSH frames that were delivered since the last call."""
    frames = [FlushFlag(frame.flags) for frame in pair.wire.delivered if frame.type is FrameType.FLUSH]
    pair.wire.delivered.clear()
    return frames


def read_after_power_cut(site: Site, lba: int = LBA) -> str:
    site.disk.volume.power_cut()
    return site.stored(lba)


async def fail_over(pair: Pair, survivor: Site) -> None:
    """Cut the link, and let ``survivor`` win the tiebreak."""
    await pair.quiet()
    pair.witness.set_reachable_from(survivor)
    pair.wire.cut()
    await until_standalone(pair, survivor)


async def until_standalone(pair: Pair, site: Site) -> None:
    await wait_until(lambda: failover_state.is_standalone(site.replica), what="the takeover")
    await pair.quiet()


async def writes_through(pair: Pair, site: Site) -> bool:
    """Return True if a write at ``site`` is durable before its GOOD. The status must say the same."""
    await pair.quiet()
    await write_with_retry(pair, site, 9, "first")
    site.disk.volume.calls.clear()
    await write_with_retry(pair, site, 9, "second")

    is_durable = site.disk.volume.calls_of("write")[-1].fua
    assert site.control.status().is_writing_through == is_durable
    return is_durable


# The gain


@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_flush_of_a_commit_needs_no_frame(pair: Pair, has_snapshot: bool) -> None:
    if has_snapshot:
        for site in (pair.a, pair.b):
            await site.array.snapshots.create([site.identity.volume_name], site.identity.volume_name, "nightly")
        await commit(pair.a)
    list_flushes(pair)

    assert await write(pair.a, 300, "in a new region")
    with pair.wire.delay_frames_from("a"):
        await asyncio.wait_for(pair.a.volume.flush(), 0.01)
    assert list_flushes(pair) == [FlushFlag.EARLY]
    assert [read_after_power_cut(site, 300) for site in (pair.a, pair.b)] == ["in a new region"] * 2


async def test_no_write_waits_for_a_wrong_guess(pair: Pair) -> None:
    pair.b.disk.volume.hold("flush")
    for lba in (LBA, LBA, 7):
        assert await asyncio.wait_for(write(pair.a, lba, "new"), 0.001)
    assert len(pair.b.disk.volume.held("flush")) == 1


# Rule 1: an early flush follows all earlier writes.


@pytest.mark.parametrize("host", ["a", "b"])
@pytest.mark.parametrize("name", CHANGES)
async def test_early_flush_waits_for_a_slow_change(pair: Pair, name: str, host: str) -> None:
    disk = pair.b.disk.volume
    disk.hold("write")
    disk.hold("unmap")
    list_flushes(pair)
    changing = asyncio.create_task(execute(pair.site(host), *CHANGES[name]))
    await pair.quiet()
    assert list_flushes(pair) == [FlushFlag.EARLY] and not changing.done()

    disk.release()
    assert (await changing).status is ScsiStatus.GOOD
    await pair.a.volume.flush()
    assert list_flushes(pair) == []
    assert read_after_power_cut(pair.b) == pair.a.stored(LBA) != "old"


async def test_early_flush_does_not_overtake_a_blocked_fast_path_write(pair: Pair) -> None:
    """While a write blocks its thread, another thread runs the event loop, and handles the next frame."""
    await end_the_pattern(pair)  # which also clears the clean flag
    s_vol = pair.b.control.pair.s_vol
    frame = pair.a.replica.make_frame(FrameType.WRITE, LBA * BLOCK, BLOCK, payload=block("new"))
    flushing = s_vol.receive(pair.a.replica.make_frame(FrameType.FLUSH, flags=FlushFlag.EARLY))

    def block_thread(writes: Writes) -> bool:
        assert asyncio.isfuture(flushing.send(None))
        return pair.b.disk.volume.write_now(writes)

    with patch.object(pair.b.replica.volume, "write_now", side_effect=block_thread) as write_now:
        assert s_vol.try_apply_write(frame)
    assert write_now.called

    with pytest.raises(StopIteration):
        flushing.send(None)
    assert read_after_power_cut(pair.b) == "new"


# Rule 2: a reply is used only while it covers all mirrored writes.


@pytest.mark.parametrize("host", ["a", "b"])
@pytest.mark.parametrize("name", CHANGES)
async def test_early_reply_is_not_used_after_a_later_change(pair: Pair, name: str, host: str) -> None:
    assert await write(pair.a, 1, "expected to end a commit")
    await pair.quiet()
    assert (await execute(pair.site(host), *CHANGES[name])).status is ScsiStatus.GOOD
    await pair.a.volume.flush()
    assert read_after_power_cut(pair.b) == pair.a.stored(LBA) != "old"


async def test_early_reply_is_not_used_after_a_link_loss(pair: Pair) -> None:
    assert await write(pair.a, 1, "expected to end a commit")
    await fail_over(pair, pair.b)
    assert pair.a.replica.state is PairState.PAIR
    flush = asyncio.create_task(pair.a.volume.flush())
    await pair.quiet()
    assert not flush.done()

    pair.witness.set_reachable_from(pair.a, pair.b)
    with pytest.raises((CheckCondition, VolumeError)):
        await flush


async def test_early_reply_is_not_used_in_a_later_epoch(pair: Pair) -> None:
    assert await write(pair.a, 1, "expected to end a commit")
    with patch.object(votes, "_needs_flush", return_value=False):  # as for the renewal of a quorum disk
        await pair.lose_witness()
    list_flushes(pair)
    await pair.a.volume.flush()
    assert list_flushes(pair) == [FlushFlag.NONE]


async def test_failed_early_flush_suspends_the_pair_before_the_flush_ends() -> None:
    async with Pair(quorum=False) as pair:
        await pair.mirror()
        await learn_commits(pair)
        pair.b.disk.volume.fail("flush", MediumFailure("EIO"), times=1)
        list_flushes(pair)
        await commit(pair.a)
        assert list_flushes(pair) == [FlushFlag.EARLY]
        assert pair.a.replica.state is PairState.PSUE and pair.a.replica.dirty.bitmap


async def test_write_of_a_failed_wrong_guess_is_flushed_again(pair: Pair) -> None:
    pair.b.disk.volume.fail("flush", MediumFailure("EIO"), times=1)
    assert await write(pair.a, LBA, "new") and await write(pair.a, 1, "more")
    await pair.a.volume.flush()
    assert pair.a.replica.state is PairState.PAIR and read_after_power_cut(pair.b) == "new"


# Rule 3: a survivor writes through.


@pytest.mark.parametrize("name", CHANGES)
async def test_change_at_a_survivor_is_durable(pair: Pair, name: str) -> None:
    await fail_over(pair, pair.b)
    assert (await execute(pair.b, *CHANGES[name])).status is ScsiStatus.GOOD
    assert read_after_power_cut(pair.b) != "old"


async def test_unmap_at_a_survivor_fails_if_its_flush_fails(pair: Pair) -> None:
    await fail_over(pair, pair.b)
    pair.b.disk.volume.fail("flush", times=1)
    assert (await execute(pair.b, *CHANGES["UNMAP"])).status is ScsiStatus.CHECK_CONDITION


async def test_survivor_of_a_forced_takeover_writes_through(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LocalUnit, "get_tuning", lambda unit: Tuning(write_cache=CacheSetting.ON))
    async with Pair(quorum=False) as pair:
        await pair.mirror()
        await learn_commits(pair)
        await pair.disconnect()
        await pair.b.do(PairVerb.TAKEOVER)
        assert await writes_through(pair, pair.b)


async def test_early_flush_that_arrives_before_the_end_of_its_swap_counts(pair: Pair) -> None:
    """The new primary has committed the swap, and mirrors a commit while the old one is still saving it."""
    await pair.b.do(PairVerb.SWAP_RESYNC)
    await commit(pair.b)
    await pair.a.do(PairVerb.SWAP_RESYNC)
    await commit(pair.a, times=MIN_CONFIDENCE)
    await pair.b.do(PairVerb.SWAP_RESYNC)

    is_vote = answers_proposal(pair.wire)

    def stall_at_vote(frame: Frame) -> bool:
        if is_vote(frame):
            pair.b.state_dir.running.clear()
        return False

    pair.wire.cut_at(stall_at_vote, delivered=True)
    epoch = pair.a.control.epoch
    swap = asyncio.create_task(pair.a.do(PairVerb.SWAP_RESYNC))
    await wait_until(lambda: pair.a.control.epoch > epoch, what="the vote", interval=0)
    await pair.quiet()
    frame = pair.a.replica.make_frame(FrameType.FLUSH, flags=FlushFlag.EARLY)
    reply = pair.a.replica.link.request(frame)
    await pair.quiet()
    assert pair.b.control.epoch == epoch

    pair.b.state_dir.running.set()
    await asyncio.gather(swap, reply)
    await fail_over(pair, pair.b)
    assert await writes_through(pair, pair.b)


@pytest.mark.parametrize("when", ["before", "after"])
async def test_array_that_restarts_around_its_takeover_writes_through(pair: Pair, when: str) -> None:
    if when == "after":
        await fail_over(pair, pair.b)
    pair.witness.set_reachable_from(pair.b)
    await pair.b.array.restart()
    await until_standalone(pair, pair.b)
    assert await writes_through(pair, pair.b)


@pytest.mark.parametrize("is_committing", [False, True])
async def test_reloaded_survivor_writes_through_if_it_did_before(pair: Pair, is_committing: bool) -> None:
    if not is_committing:
        await end_the_pattern(pair)
    await fail_over(pair, pair.b)
    before = pair.b.control
    await pair.b.array.restart()
    pair.b.control.inherit_from(before)
    assert await writes_through(pair, pair.b) == is_committing


async def test_resync_ends_the_write_through(pair: Pair) -> None:
    await fail_over(pair, pair.b)
    assert await writes_through(pair, pair.b)
    pair.witness.set_reachable_from(pair.a, pair.b)
    await pair.connect()
    await pair.until_failover_ready()
    assert not pair.b.control.status().is_writing_through

    await fail_over(pair, pair.b)
    assert not await writes_through(pair, pair.b)


async def test_write_through_is_logged_once_and_shown(pair: Pair, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "pairvol.pair")
    await fail_over(pair, pair.b)
    assert await writes_through(pair, pair.b)
    assert caplog.text.count("writing through") == 1

    status = PairStatus.decode(pair.b.control.status().encode())
    assert pair_as_json(status)["write_through"] is True
    assert "quorum0: writing through" in format_owners([PairUnit(0, status)])

    await pair.b.array.restart()
    assert caplog.text.count("writing through") == 2


# No price without a gain


async def end_the_pattern(pair: Pair) -> None:
    assert await write(pair.a, 1, "expected to end a commit") and await write(pair.a, 2, "but does not")


async def end_the_pattern_behind_a_slow_write(pair: Pair) -> None:
    """The cancellation arrives while the early flush is still waiting."""
    pair.b.disk.volume.hold("write")
    writes = asyncio.gather(write(pair.a, 1, "slow"), write(pair.a, 300, "next"))
    await pair.quiet()
    assert list_flushes(pair)[-2:] == [FlushFlag.EARLY, FlushFlag.CANCEL]
    pair.b.disk.volume.release()
    assert all(await writes)


async def become_idle(pair: Pair) -> None:
    for _ in range(2):
        pair.a.control.pair.intent_cleaner.end_period()
        await pair.quiet()


async def commit_at_the_secondary(pair: Pair) -> None:
    await commit(pair.b, times=2 * MIN_CONFIDENCE)


async def flush_after_fua_writes(pair: Pair) -> None:
    """Such a flush is fast even on a slow disk, because it has nothing to write."""
    for _ in range(2 * MIN_CONFIDENCE):
        assert (await execute(pair.a, write_cdb(LBA, fua=True), block("new"))).status is ScsiStatus.GOOD
        await pair.a.volume.flush()


async def flush_after_the_reply_has_expired(pair: Pair) -> None:
    for _ in range(2 * MIN_CONFIDENCE):
        assert await write(pair.a, LBA, "new")
        await sleep(1.5 * MAX_REPLY_AGE_SECONDS)
        await pair.a.volume.flush()


async def restart_the_secondary(pair: Pair) -> None:
    await pair.b.array.restart()
    await pair.connect()
    await pair.until_failover_ready()


async def swap_and_swap_back(pair: Pair) -> None:
    await pair.b.do(PairVerb.SWAP_RESYNC)
    await pair.a.do(PairVerb.SWAP_RESYNC)


@pytest.mark.parametrize(
    "step",
    [
        end_the_pattern,
        end_the_pattern_behind_a_slow_write,
        become_idle,
        commit_at_the_secondary,
        flush_after_fua_writes,
        flush_after_the_reply_has_expired,
        restart_the_secondary,
        swap_and_swap_back,
    ],
)
async def test_survivor_of_a_primary_without_commits_does_not_write_through(
    pair: Pair, step: Callable[[Pair], Awaitable[None]]
) -> None:
    await step(pair)
    await fail_over(pair, pair.b)
    assert not await writes_through(pair, pair.b)


async def test_survivor_of_a_planned_stop_does_not_write_through(pair: Pair) -> None:
    assert await pair.a.control.group.hand_over()
    await pair.a.crash()
    assert not await writes_through(pair, pair.b)

    await pair.b.array.restart()
    assert not await writes_through(pair, pair.b)


@pytest.mark.parametrize("is_swapped", [False, True])
async def test_primary_that_loses_the_secondary_does_not_write_through(pair: Pair, is_swapped: bool) -> None:
    if is_swapped:
        await pair.b.do(PairVerb.SWAP_RESYNC)
    primary = pair.p_vol
    await fail_over(pair, primary)
    assert not await writes_through(pair, primary)


async def test_primary_that_restarts_alone_does_not_write_through(pair: Pair) -> None:
    pair.witness.set_reachable_from(pair.a)
    await asyncio.gather(pair.a.crash(), pair.b.crash())
    await pair.a.start()
    await until_standalone(pair, pair.a)
    assert not await writes_through(pair, pair.a)


def set_flush_time(site: Site, round_trips: float) -> None:
    """Make the flushes of ``site`` take that many round trips of the link."""

    async def flush_slowly() -> None:
        await sleep(round_trips * ROUND_TRIP_SECONDS)
        await site.disk.volume.flush()

    site.replica.volume.flush = flush_slowly  # type: ignore[method-assign]


@pytest.mark.parametrize(("round_trips", "is_early"), [(MAX_FLUSH_ROUND_TRIPS - 1, True), (5, False)])
async def test_site_with_slow_flushes_does_not_write_through(pair: Pair, round_trips: int, is_early: bool) -> None:
    set_flush_time(pair.b, round_trips)
    await commit(pair.a, times=2)
    list_flushes(pair)
    await commit(pair.a, times=100)
    assert set(list_flushes(pair)) == {FlushFlag.EARLY if is_early else FlushFlag.NONE}

    await fail_over(pair, pair.b)
    assert await writes_through(pair, pair.b) == is_early


async def test_early_flushes_resume_after_a_slow_flush(pair: Pair) -> None:
    set_flush_time(pair.b, 5)
    await commit(pair.a)
    set_flush_time(pair.b, 0)
    await commit(pair.a, times=20)
    assert list_flushes(pair)[-2:] == [FlushFlag.EARLY] * 2
