"""A disk loses acknowledged writes and reports it once: both arrays record the replica as failed until a resync."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from unittest.mock import patch

import pytest

from storage_model.errors import CheckCondition
from storage_model.pair.states import FenceLevel, PairRole, PairState, PairVerb, Refusal, Side
from storage_model.protocol.link_frames import FrameType
from storage_model.protocol.pair_status import StatusFlag
from storage_model.volume import Buffer, MediumFailure, NotReady, ReplicationRefused, VolumeError
from target.replication.data_path.host_access import AccessCase, classify_access
from target.replication.replica import local_disk
from target.volumes.durability.unflushed_writes import UnflushedWrites
from target.volumes.memory_volume import MemoryVolume
from tests.support.fake_disk import FakeDisk
from tests.support.health import health_text, suggested_commands
from tests.support.two_sites.array import BLOCK, Site, block
from tests.support.two_sites.link import is_type
from tests.support.two_sites.pairs import Group, Pair, refusal

pytestmark = pytest.mark.sample("one case")


class LosingDisk(FakeDisk):
    """A disk whose flush, while ``bad`` is set, fails and loses all writes since the previous flush.

    ``error_pending`` simulates a past writeback error that only the next flush reports.
    """

    def __init__(self, size_bytes: int) -> None:
        super().__init__(size_bytes)
        self.bad = self.error_pending = False
        self._writes = UnflushedWrites()

    @property
    def has_lost_writes(self) -> bool:
        return bool(self._writes.lost_ranges)

    def clear_lost_writes(self) -> bool:
        had_lost_writes = self.has_lost_writes or self.error_pending
        self.error_pending = False
        self._writes.clear_lost()
        return had_lost_writes

    def fail_writeback(self) -> None:
        """Fail a background writeback. Its data stays readable, in pages that count as clean."""
        self._unflushed = []
        self.error_pending = True

    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        await super().write(offset_bytes, data)
        self._writes.record_write(offset_bytes, len(data))
        if fua:
            await self.flush()

    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        await super().unmap(offset_bytes, length_bytes)
        self._writes.record_write(offset_bytes, length_bytes)

    async def flush(self) -> None:
        if self.bad or self.error_pending:
            self.error_pending = False
            self._writes.mark_all_lost(self.size_bytes)
            self.power_cut()  # evict the lost data from the page cache at once
            raise MediumFailure("simulated")
        number = self._writes.begin_flush()
        await super().flush()
        self._writes.end_flush(number)
        if self.has_lost_writes:
            raise MediumFailure("lost before")


def losing(site: Site) -> LosingDisk:
    volume = LosingDisk(site.disk.volume.size_bytes)
    site.disk.volume = volume
    return volume


class LosingPair(Pair):
    """A pair in which both disks can lose writes, because the write cache is on."""

    def __init__(self, fence: FenceLevel) -> None:
        super().__init__(fence, quorum=False)
        self.volumes = {site.name: losing(site) for site in (self.a, self.b)}
        self.enable_write_cache()


@pytest.fixture(params=[FenceLevel.DATA, FenceLevel.NEVER])
async def pair(request: pytest.FixtureRequest) -> AsyncIterator[LosingPair]:
    async with LosingPair(request.param) as pair:
        yield pair


async def outcome(work: Awaitable[object]) -> type[Exception] | None:
    try:
        await work
    except VolumeError as error:
        return type(error)
    return None


FLUSH_TRIGGERS: dict[str, Callable[[LosingPair], Awaitable[object]]] = {
    "a host at the S-VOL's array flushes": lambda pair: pair.b.volume.flush(),
    "a host at the P-VOL's array flushes": lambda pair: pair.a.volume.flush(),
    "a host writes with FUA": lambda pair: pair.a.volume.write(0, block("with FUA"), fua=True),
    "a bitmap checkpoint runs": lambda pair: pair.a.control.pair.p_vol.checkpoint(),
    "an operator splits the pair": lambda pair: refusal(pair.a.do(PairVerb.SPLIT)),
    "the bad array stops": lambda pair: next(
        outcome(local_disk.flush(pair.site(name).replica)) for name, volume in pair.volumes.items() if volume.bad
    ),
}


@pytest.mark.parametrize("trigger", FLUSH_TRIGGERS)
@pytest.mark.parametrize("bad", ["a", "b"])
async def test_replica_that_lost_writes_is_failed_whichever_flush_detects_it(
    pair: LosingPair, bad: str, trigger: str
) -> None:
    await pair.mirror()
    assert await pair.a.write(7, "acknowledged")
    pair.volumes[bad].bad = True
    await outcome(FLUSH_TRIGGERS[trigger](pair))
    pair.volumes[bad].bad = False  # after one error the disk appears to work again
    await pair.quiet()
    assert (pair.a.replica.state, pair.b.replica.state) == (PairState.PSUE, PairState.PSUE)
    lost = (pair.site(bad).serial,)
    assert pair.a.replica.record.disk_failed == pair.b.replica.record.disk_failed == lost
    assert pair.a.disk.record.disk_failed == pair.b.disk.record.disk_failed == lost
    assert 0 in pair.a.replica.dirty.bitmap
    good = Side.S_VOL if bad == "a" else Side.P_VOL
    for site in (pair.a, pair.b):
        assert await refusal(site.do(PairVerb.SPLIT)) is Refusal.SUSPENDED_BY_ERROR
        assert await refusal(site.do(PairVerb.SWAP_RESYNC)) is Refusal.SUSPENDED_BY_ERROR
        bad_side = Side.P_VOL if bad == "a" else Side.S_VOL
        assert await refusal(site.do(PairVerb.RECOVER, good_side=bad_side)) is Refusal.STALE
    await pair.a.do(PairVerb.RECOVER, good_side=good)
    await pair.until(PairState.PAIR)
    assert not pair.a.replica.record.disk_failed and not pair.b.replica.record.disk_failed
    await pair.a.volume.flush()
    await pair.b.volume.flush()
    assert pair.a.stored(7) == pair.b.stored(7) == "acknowledged"


@pytest.mark.parametrize("bad", ["a", "b"])
async def test_failed_flush_without_data_loss_suspends_pair_at_both_arrays(pair: LosingPair, bad: str) -> None:
    """Without host writes, the peer would not detect the failure itself."""
    await pair.mirror()
    await pair.a.volume.flush()
    pair.volumes[bad].bad = True
    assert await outcome(local_disk.flush(pair.site(bad).replica)) is MediumFailure
    pair.volumes[bad].bad = False
    await pair.quiet()
    assert pair.a.replica.state is pair.b.replica.state is PairState.PSUE
    assert not pair.a.replica.record.disk_failed and not pair.b.replica.record.disk_failed


async def test_flush_after_s_vol_disk_error_follows_fence_level(pair: LosingPair) -> None:
    await pair.mirror()
    assert await pair.a.write(7, "acknowledged")
    pair.volumes["b"].bad = True
    assert await outcome(pair.b.volume.flush()) is MediumFailure
    pair.volumes["b"].bad = False
    fenced = pair.a.replica.record.committed.fence is FenceLevel.DATA
    assert await outcome(pair.a.volume.flush()) is (ReplicationRefused if fenced else None)


@pytest.mark.parametrize("bad", ["a", "b"])
async def test_replica_that_lost_writes_stays_failed_after_restart(pair: LosingPair, bad: str) -> None:
    await pair.mirror()
    assert await pair.a.write(7, "acknowledged")
    site = pair.site(bad)
    pair.volumes[bad].bad = True
    await pair.disconnect()
    assert await outcome(site.volume.flush()) is MediumFailure
    pair.volumes[bad].bad = False
    await site.crash()
    pair.volumes[bad].clear_lost_writes()  # the lost ranges were only in the memory of the crashed process
    await site.start()
    assert await refusal(site.do(PairVerb.TAKEOVER)) is Refusal.STALE
    await pair.connect()
    assert site.control.status().flags & StatusFlag.DISK_FAILED
    other = pair.a if site is pair.b else pair.b
    assert other.control.status().flags & StatusFlag.PEER_DISK_FAILED
    await pair.a.do(PairVerb.RECOVER, good_side=Side.S_VOL if bad == "a" else Side.P_VOL)
    await pair.until(PairState.PAIR)
    assert await pair.a.read(7) == pair.b.stored(7) == "acknowledged"


@pytest.mark.parametrize("bad", ["a", "b"])
async def test_first_resync_after_disk_repair_ignores_old_writeback_error(pair: LosingPair, bad: str) -> None:
    await pair.mirror()
    assert await pair.a.write(7, "acknowledged")
    volume = pair.volumes[bad]
    volume.bad = True
    assert await outcome(pair.site(bad).volume.flush()) is MediumFailure
    # the disk failed again, and no flush has reported it
    volume.bad = False
    volume.error_pending = True
    await pair.quiet()
    await pair.a.do(PairVerb.RECOVER, good_side=Side.S_VOL if bad == "a" else Side.P_VOL)
    await pair.quiet()
    assert pair.a.replica.state is pair.b.replica.state is PairState.PAIR
    assert pair.a.stored(7) == pair.b.stored(7) == "acknowledged"


async def test_forced_resync_still_detects_unreported_loss(pair: LosingPair) -> None:
    await pair.mirror()
    assert await pair.a.write(7, "acknowledged")
    await pair.disconnect()
    await pair.connect()
    pair.volumes["a"].error_pending = True
    await pair.a.do(PairVerb.RECOVER, good_side=Side.P_VOL, force=True)
    await pair.quiet()
    assert pair.a.replica.state is pair.b.replica.state is PairState.PSUE
    assert pair.a.replica.record.disk_failed == (pair.a.serial,)


async def test_forced_resync_from_failed_replica_is_accepted(pair: LosingPair) -> None:
    await pair.mirror()
    assert await pair.a.write(7, "acknowledged")
    pair.volumes["a"].bad = True
    assert await outcome(pair.a.volume.flush()) is MediumFailure
    pair.volumes["a"].bad = False
    await pair.quiet()
    await pair.a.do(PairVerb.RECOVER, good_side=Side.P_VOL, force=True)
    await pair.until(PairState.PAIR)
    assert await pair.a.read(7) == pair.b.stored(7) == ""
    await pair.a.volume.flush()


@pytest.mark.parametrize("source", ["a", "b"])
async def test_data_copied_from_failed_replica_is_rewritten_to_its_disk(pair: LosingPair, source: str) -> None:
    """The data may come from a page cache that wrongly treats it as written."""
    await pair.mirror()
    assert await pair.a.write(7, "acknowledged")
    volume = pair.volumes[source]
    site = pair.site(source)
    volume.bad = True
    assert await outcome(site.volume.flush()) is MediumFailure
    volume.bad = False
    await pair.quiet()
    await MemoryVolume.write(volume, 7 * BLOCK, block("in the page cache"))
    await site.do(PairVerb.RECOVER, good_side=Side.P_VOL if source == "a" else Side.S_VOL, force=True)
    await pair.until(PairState.PAIR)
    volume.power_cut()
    assert pair.a.stored(7) == pair.b.stored(7) == "in the page cache"


@pytest.mark.parametrize("source", ["a", "b"])
@pytest.mark.parametrize("sender", ["a", "b"])
async def test_status_from_before_the_end_of_a_copy_does_not_fail_the_disk_again(
    pair: LosingPair, source: str, sender: str
) -> None:
    """A status waits for the locks of the whole group, so the end of one pair's copy can overtake it."""
    await pair.mirror()
    assert await pair.a.write(7, "acknowledged")
    pair.volumes[source].bad = True
    assert await outcome(pair.site(source).volume.flush()) is MediumFailure
    pair.volumes[source].bad = False
    await pair.quiet()

    await pair.a.do(PairVerb.RECOVER, good_side=Side.P_VOL if source == "a" else Side.S_VOL, force=True)
    replica = pair.site(sender).replica
    assert replica.state is PairState.COPY and replica.record.disk_failed
    with patch.object(replica.link, "send") as send:
        replica.group.send_status()
    await pair.until(PairState.PAIR)

    replica.link.send(*send.call_args.args)
    await pair.quiet()
    assert not pair.a.replica.record.disk_failed and not pair.b.replica.record.disk_failed


async def test_fetched_data_lost_by_new_p_vol_is_not_read_locally(pair: LosingPair) -> None:
    """The former P-VOL has a flushed copy."""
    await pair.mirror()
    await pair.a.do(PairVerb.SPLIT)
    await pair.quiet()
    assert await pair.a.write(7, "flushed")
    await pair.a.volume.flush()
    pair.volumes["b"].bad = True
    await pair.b.do(PairVerb.SWAP_RESYNC)
    await pair.until(PairState.PSUE)
    pair.volumes["b"].bad = False
    with pytest.raises(NotReady):
        await pair.b.read(7)
    await pair.b.do(PairVerb.RECOVER, good_side=Side.S_VOL)
    await pair.until(PairState.PAIR)
    assert await pair.b.read(7) == "flushed"


async def test_unforced_resync_from_replica_with_unannounced_loss_suspends_pair(pair: LosingPair) -> None:
    """The S-VOL's array has detected the loss but not yet sent its status to the peer."""
    await pair.mirror()
    await pair.disconnect()
    await pair.connect()
    assert pair.a.replica.state is PairState.PSUE
    pair.b.replica.group.send_status = lambda: None  # type: ignore[method-assign]  # to withhold the status
    await pair.volumes["b"].write(0, block("not flushed"))
    pair.volumes["b"].bad = True
    assert await outcome(pair.b.volume.flush()) is MediumFailure
    pair.volumes["b"].bad = False
    await pair.a.do(PairVerb.RECOVER, good_side=Side.S_VOL)
    await pair.until(PairState.PSUE)
    assert pair.b.replica.record.disk_failed == (pair.b.serial,)


async def test_swap_in_doubt_does_not_let_a_disk_serve_that_has_failed_since(pair: LosingPair) -> None:
    await pair.mirror()
    assert await pair.a.write(7, "acknowledged")
    pair.wire.cut_at(is_type(FrameType.PROPOSE), delivered=False)
    assert await refusal(pair.b.do(PairVerb.SWAP_RESYNC, no_copy=True)) is Refusal.NO_VOTE
    await pair.quiet()
    await pair.volumes["b"].write(0, block("not flushed"))
    pair.volumes["b"].bad = True
    assert await outcome(pair.b.volume.flush()) is MediumFailure
    pair.volumes["b"].bad = False
    await pair.connect()
    await pair.quiet()
    assert pair.b.replica.role is PairRole.P_VOL and pair.b.replica.record.disk_failed == (pair.b.serial,)
    assert classify_access(pair.b.replica) is AccessCase.FENCED
    for site in (pair.a, pair.b):
        assert suggested_commands(site.control.status()) == [
            f"pairvol pair resync quorum0 --from {pair.a.serial}",
            f"pairvol volume move quorum0 --site {pair.b.serial}",
        ]

    wwid = pair.a.replica.record.committed.wwid
    await pair.b.do(PairVerb.RECOVER, good_side=Side.S_VOL)
    await pair.until(PairState.PAIR)
    assert await pair.b.read(7) == "acknowledged" and await pair.b.write(8, "new")
    assert pair.b.replica.record.committed.wwid == wwid


async def test_resync_from_source_that_lost_writes_suspends_pair(pair: LosingPair) -> None:
    await pair.mirror()
    await pair.a.do(PairVerb.SPLIT)
    assert await pair.a.write(7, "acknowledged")
    pair.volumes["a"].bad = True
    assert await outcome(pair.a.volume.flush()) is MediumFailure
    pair.volumes["a"].bad = False
    await pair.a.do(PairVerb.RESYNC)
    await pair.until(PairState.PSUE)
    assert pair.b.replica.record.disk_failed == (pair.a.serial,)


@pytest.mark.parametrize("bad", ["a", "b"])
async def test_lost_writes_in_one_pair_suspend_whole_group(bad: str) -> None:
    group = Group({"data": False, "log": False}).enable_write_cache()
    site = group.a if bad == "a" else group.b
    volume = losing(site.members["log"])
    async with group:
        await group.mirror()
        assert await group.a.members["log"].write(7, "acknowledged")
        volume.bad = True
        assert await outcome(site.members["log"].volume.flush()) is MediumFailure
        volume.bad = False
        await group.quiet()
        assert group.a.states == {(PairRole.P_VOL, PairState.PSUE)}
        for each in (group.a, group.b):
            assert {pair: member.replica.record.disk_failed for pair, member in each.members.items()} == {
                "data": (),
                "log": (site.serial,),
            }


async def lose_at_a(pair: LosingPair) -> None:
    assert await pair.a.write(7, "acknowledged")
    pair.volumes["a"].bad = True
    assert await outcome(pair.a.volume.flush()) is MediumFailure
    pair.volumes["a"].bad = False
    await pair.quiet()
    assert pair.a.replica.record.disk_failed == (pair.a.serial,)


@pytest.mark.parametrize("should_restart", [False, True])
async def test_failed_p_vol_serves_nothing_until_it_is_resynced(pair: LosingPair, should_restart: bool) -> None:
    await pair.mirror()
    await lose_at_a(pair)
    if should_restart:
        await pair.a.crash()
        pair.volumes["a"].clear_lost_writes()
        await pair.a.start()
        await pair.connect()

    assert not pair.a.replica.allows_all_access
    for command in pair.a.volume.read(7 * BLOCK, BLOCK), pair.a.volume.write(0, block("would outdate the peer")):
        with pytest.raises((CheckCondition, NotReady)):
            await command
    assert not pair.a.replica.record.ahead

    await pair.a.do(PairVerb.RECOVER, good_side=Side.S_VOL)
    assert await pair.a.read(7) == "acknowledged"


@pytest.mark.parametrize("bad", ["a", "b"])
async def test_read_before_the_loss_is_recorded_does_not_return_old_data(pair: LosingPair, bad: str) -> None:
    await pair.mirror()
    assert await pair.a.write(7, "acknowledged")
    pair.volumes[bad].bad = True
    assert await outcome(pair.volumes[bad].flush()) is MediumFailure

    site = pair.site(bad)
    site.control.pair.on_writes_lost()
    assert site.volume.read_now(7 * BLOCK, BLOCK) is None
    with pytest.raises((CheckCondition, NotReady)):
        await site.volume.read(7 * BLOCK, BLOCK)


async def test_failed_p_vol_continues_if_the_s_vol_is_stale() -> None:
    async with LosingPair(FenceLevel.NEVER) as pair:
        await pair.mirror()
        await pair.disconnect()
        assert await pair.a.write(8, "only here")
        await pair.a.volume.flush()
        await lose_at_a(pair)
        assert await pair.a.read(8) == "only here" and await pair.a.write(7, "again")


async def test_forced_takeover_ends_the_outage_of_a_failed_p_vol_whose_peer_is_lost(pair: LosingPair) -> None:
    await pair.mirror()
    await lose_at_a(pair)
    await pair.disconnect()
    assert classify_access(pair.a.replica) is AccessCase.P_VOL_FAILED
    await pair.a.do(PairVerb.TAKEOVER, force=True)
    assert await pair.a.read(0) == ""


@pytest.mark.parametrize("disconnected", [False, True])
async def test_replica_recovers_when_lost_ranges_are_rewritten(pair: LosingPair, disconnected: bool) -> None:
    """The peer is updated at once or in the next handshake, and must not restore the disk-failed flag."""
    await pair.mirror()
    await lose_at_a(pair)
    assert pair.b.replica.record.disk_failed == (pair.a.serial,)
    if disconnected:
        await pair.disconnect()
    await pair.volumes["a"].write(7 * BLOCK, block("again"))
    await pair.a.replica.dirty.mark_out_of_sync(range(1))
    await local_disk.flush(pair.a.replica)
    if disconnected:
        await pair.connect()
    await pair.quiet()
    for site in (pair.a, pair.b):
        assert not site.replica.record.disk_failed and not site.disk.record.disk_failed
        assert "disk failed" not in health_text(site.control.status())
    await pair.a.do(PairVerb.RECOVER, good_side=Side.P_VOL)
    await pair.until(PairState.PAIR)
    assert pair.a.stored(7) == pair.b.stored(7) == "again"


async def test_replica_that_loses_more_writes_during_recovery_stays_failed(pair: LosingPair) -> None:
    await pair.mirror()
    await lose_at_a(pair)
    replica = pair.a.replica
    volume = pair.volumes["a"]
    await volume.write(7 * BLOCK, block("again"))
    async with replica.saving.lock:
        healing = asyncio.create_task(local_disk.flush(replica))
        await pair.quiet()
        await volume.write(0, block("another one"))
        volume.bad = True
        losing_more = asyncio.create_task(outcome(local_disk.flush(replica)))
        await pair.quiet()
        volume.bad = False
    await healing
    assert await losing_more is MediumFailure
    await pair.quiet()
    assert replica.record.disk_failed == pair.b.replica.record.disk_failed == (pair.a.serial,)


async def test_loss_before_restart_is_not_repaired_by_later_writes(pair: LosingPair) -> None:
    """After the restart, the volume no longer has the lost ranges."""
    await pair.mirror()
    await lose_at_a(pair)
    await pair.a.crash()
    pair.volumes["a"].clear_lost_writes()
    await pair.a.start()
    await local_disk.flush(pair.a.replica)
    pair.volumes["a"].bad = True
    await pair.volumes["a"].write(0, block("another one"))
    assert await outcome(local_disk.flush(pair.a.replica)) is MediumFailure
    pair.volumes["a"].bad = False
    await pair.volumes["a"].write(0, block("another one"))
    await local_disk.flush(pair.a.replica)
    assert pair.a.replica.record.disk_failed == (pair.a.serial,)


@pytest.mark.parametrize("requester", ["a", "b"])
async def test_create_from_volume_with_lost_writes_is_rejected(pair: LosingPair, requester: str) -> None:
    volume = pair.volumes["a"]
    site = pair.site(requester)
    volume.bad = True
    await volume.write(0, block("not flushed"))
    assert await outcome(volume.flush()) is MediumFailure
    volume.bad = False
    assert await refusal(site.do(PairVerb.CREATE, remote_p_vol=requester == "b")) is Refusal.DISK_FAILED
    assert pair.a.replica.state is pair.b.replica.state is PairState.SMPL
    await site.do(PairVerb.CREATE, remote_p_vol=requester == "a")
    await pair.until(PairState.PAIR)
    await volume.flush()


async def test_recovery_hint_works_if_only_consistent_replica_lost_writes(
    pair: LosingPair,
) -> None:
    await pair.volumes["a"].write(0, block("not flushed"))
    pair.volumes["a"].bad = True
    await pair.a.do(PairVerb.CREATE)
    await pair.until(PairState.PSUE)
    pair.volumes["a"].bad = False
    await pair.quiet()
    for site in (pair.a, pair.b):
        (command,) = suggested_commands(site.control.status())
        assert "disk failed" in health_text(site.control.status()) and command.endswith("--from 30095 --incomplete")
    for side in (Side.P_VOL, Side.S_VOL):
        assert await refusal(pair.a.do(PairVerb.RECOVER, good_side=side)) in (Refusal.STALE, Refusal.INCONSISTENT)
    await pair.a.do(PairVerb.RECOVER, good_side=Side.P_VOL, force=True)
    await pair.until(PairState.PAIR)
    assert health_text(pair.a.control.status()).startswith("HEALTHY")


@pytest.mark.parametrize(("bad", "good"), [("a", Side.S_VOL), ("b", Side.P_VOL)])
async def test_resync_rewrites_data_that_its_target_lost_in_an_unreported_writeback(
    pair: LosingPair, bad: str, good: Side
) -> None:
    await pair.mirror()
    assert await pair.a.write(7, "acknowledged")
    pair.wire.cut()
    await pair.until(PairState.PSUE)
    pair.volumes[bad].fail_writeback()
    await pair.connect()
    await pair.a.do(PairVerb.RECOVER, good_side=good)
    await pair.until(PairState.PAIR)
    await pair.a.volume.flush()
    pair.volumes[bad].power_cut()
    assert pair.a.stored(7) == pair.b.stored(7) == "acknowledged"
