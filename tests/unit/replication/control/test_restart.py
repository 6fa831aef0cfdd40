"""A restarted primary waits for its peer, and after a power loss or a remount gets its unflushed writes back."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import pytest

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import PairRole, PairState, PairVerb, Refusal, Side
from storage_model.pair.timeouts import RECONNECT_GRACE_SECONDS, RESYNC_RETRY_SECONDS
from storage_model.protocol.link_frames import FrameType
from storage_model.volume import MediumFailure
from target.replication.control.restart import needs_handshake, wait_until_resumed
from target.replication.control.unclean_stop import MAX_FLUSH_ATTEMPTS
from target.replication.data_path.status_report import describe_restart_fence
from target.replication.replica import divergence, failover_state, record_changes
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import TEST_UNIT_READY, read_cdb
from tests.support.two_sites.array import SERIALS, Array, sleep
from tests.support.two_sites.hosts import execute, read, write
from tests.support.two_sites.link import is_type, when_exhausted
from tests.support.two_sites.pairs import Group, Pair, refusal

pytestmark = pytest.mark.sample("one case")

TIEBREAK_SECONDS = 5
in_every_mode = pytest.mark.parametrize("mode", ["manual", "auto-failover", "active-active"])
with_auto_failover = pytest.mark.parametrize("mode", ["auto-failover", "active-active"])
after_any_stop = pytest.mark.parametrize("loses_power", [False, True])


@asynccontextmanager
async def written_group(
    mode: str = "manual", *, has_witness: bool = False, has_cache: bool = True
) -> AsyncIterator[Group]:
    """Yield two pairs in sync, with the P-VOLs at A. Both arrays have a write to each, and have not flushed it."""
    group = Group({"data": False, "log": False}, active_active=mode == "active-active")
    for member in group.members:
        member.identity = replace(member.identity, has_auto_failover=mode == "auto-failover")
        member.array.enable_auto_resync()
    if has_cache:
        group.enable_write_cache()
    if not has_witness:
        group.witness.is_configured = False
        group.witness.set_reachable_from()

    async with group:
        await group.a.do(PairVerb.CREATE)
        await until_in_sync(group)
        for member in group.a.members.values():
            assert await write(member, 1, "new")
        yield group


async def until_in_sync(group: Group) -> None:
    await wait_until(
        lambda: all(
            each.state is PairState.PAIR and not failover_state.awaits_arbiter(each) for each in group.replicas
        ),
        what="PAIR",
    )
    await group.quiet()


async def restart(array: Array, *, loses_power: bool = False) -> None:
    await array.crash()
    for member in array.members.values() if loses_power else ():
        member.disk.volume.power_cut()
    await array.start(has_lost_power=loses_power)


async def remount(array: Array) -> None:
    """Kill the array, and drop the cache of its file system without a reboot."""
    await array.crash()
    for member in array.members.values():
        member.disk.volume.power_cut()
    await array.start()


async def read_all(array: Array) -> set[str | None]:
    return {await read(member, 1) for member in array.members.values()}


async def resync(group: Group) -> set[str]:
    """Connect the arrays, and return the data of all replicas once they are in sync."""
    await group.connect()
    await until_in_sync(group)
    return {member.stored(1) for member in group.members}


@in_every_mode
@after_any_stop
async def test_primary_waits_for_the_handshake_and_loses_no_write(mode: str, loses_power: bool) -> None:
    async with written_group(mode) as group:
        await restart(group.a, loses_power=loses_power)
        await restart(group.a)  # neither the fence nor the power loss is forgotten
        await sleep(TIEBREAK_SECONDS)
        assert await read_all(group.a) == {None}
        assert not await write(group.a.members["data"], 1, "alone")

        assert await resync(group) == {"new"}
        group.check_p_vols(group.a)


@in_every_mode
@after_any_stop
async def test_primary_follows_a_takeover_during_its_restart(mode: str, loses_power: bool) -> None:
    async with written_group(mode) as group:
        await restart(group.a, loses_power=loses_power)
        await group.quiet()
        await group.b.do(PairVerb.TAKEOVER)
        for member in group.b.members.values():
            assert await write(member, 1, "at b")

        assert await resync(group) == {"at b"}


@pytest.mark.parametrize("has_written_alone", [False, True])
async def test_resync_of_a_former_primary_loses_writes_only_if_it_has_acknowledged_some_alone(
    has_written_alone: bool,
) -> None:
    async with written_group() as group:
        await group.disconnect()
        assert not has_written_alone or await write(group.a.members["data"], 2, "alone")
        assert await write(group.a.members["log"], 2, "alone")  # this split brain keeps the group suspended
        await restart(group.a)
        await group.b.do(PairVerb.TAKEOVER)
        await group.connect()

        replica = group.a.members["data"].replica
        assert replica.role is PairRole.S_VOL and divergence.has_unsynced_data(replica)
        assert divergence.may_lose_writes(replica) is has_written_alone


@in_every_mode
@after_any_stop
async def test_forced_takeover_ends_the_fence_for_good_and_keeps_the_wwid(mode: str, loses_power: bool) -> None:
    async with written_group(mode) as group:
        await restart(group.a, loses_power=loses_power)
        await group.a.do(PairVerb.TAKEOVER)
        await restart(group.a)

        for member in group.a.members.values():
            assert await write(member, 1, "alone")
            assert not member.replica.record.committed.has_new_wwid
        assert await resync(group) == {"alone"}


async def test_owner_renews_only_after_the_forced_takeover() -> None:
    async with Pair() as pair:
        await pair.arm()
        await pair.a.claim()
        await pair.until(PairState.PAIR)
        await restart(pair.a.array)
        assert await refusal(pair.a.claim()) is Refusal.SUSPENDED_BY_ERROR

        await pair.a.do(PairVerb.TAKEOVER)
        assert pair.a.owner == pair.a.nexus()
        assert await refusal(pair.a.claim()) is None


async def test_hosts_retry_at_first_but_the_path_is_never_ready() -> None:
    async with written_group() as group:
        await restart(group.a)
        site = group.a.members["data"]
        site.replica.peer.grace_seconds = RECONNECT_GRACE_SECONDS

        async def list_codes() -> list[str]:
            return [(await execute(site, cdb)).sense[12:14].hex() for cdb in (read_cdb(1), TEST_UNIT_READY)]

        assert await list_codes() == ["040a", "040c"]
        await sleep(RECONNECT_GRACE_SECONDS + 1)
        assert await list_codes() == ["040c", "040c"]


@with_auto_failover
@after_any_stop
async def test_witness_decides_unless_unflushed_writes_are_lost(mode: str, loses_power: bool) -> None:
    async with written_group(mode, has_witness=True) as group:
        await group.b.crash()
        await restart(group.a, loses_power=loses_power)
        await sleep(TIEBREAK_SECONDS)
        assert await read_all(group.a) == {None if loses_power else "new"}


@with_auto_failover
async def test_winner_of_a_tiebreak_serves_the_mirrored_writes_after_a_power_loss(mode: str) -> None:
    async with written_group(mode, has_cache=False) as group:
        await group.disconnect()
        await wait_until(
            lambda: failover_state.is_standalone(group.a.members["data"].replica), what="the tiebreak", interval=0.001
        )
        await group.quiet()
        await restart(group.a, loses_power=True)
        assert await read_all(group.a) == {"new"}


@in_every_mode
async def test_secondary_that_has_taken_over_serves_the_mirrored_writes_after_a_power_loss(mode: str) -> None:
    async with written_group(mode, has_witness=True, has_cache=False) as group:
        await group.a.crash()
        await group.quiet()
        if mode == "manual":
            await group.b.do(PairVerb.TAKEOVER)
        await wait_until(lambda: group.b.states == {(PairRole.P_VOL, PairState.PSUE)}, what="takeover", interval=0.001)
        await group.quiet()

        await restart(group.b, loses_power=True)
        assert await read_all(group.b) == {"new"}


@pytest.mark.parametrize("is_split", [False, True])
async def test_group_that_only_the_primary_has_is_not_fenced(is_split: bool) -> None:
    async with written_group() as group:
        if is_split:
            await group.a.members["log"].do(PairVerb.SPLIT)
        else:
            await group.disconnect()
            assert await write(group.a.members["log"], 2, "alone")
        await restart(group.a)
        assert await read_all(group.a) == {"new"}


async def test_secondary_that_has_lost_power_too_does_not_overwrite_flushed_writes() -> None:
    async with written_group() as group:
        await restart(group.b, loses_power=True)
        await restart(group.b)
        for member in group.a.members.values():
            await member.volume.flush()
        await restart(group.a, loses_power=True)

        assert await resync(group) == {"new"}


async def test_secondary_is_flushed_before_it_becomes_the_source() -> None:
    async with written_group() as group:
        await restart(group.a, loses_power=True)
        group.b.members["log"].disk.volume.hold("flush")
        await group.connect()
        assert group.a.states == {(PairRole.P_VOL, PairState.PSUE)}
        assert not group.a.in_doubt


@pytest.mark.parametrize("damage", [{"quarantined": (SERIALS["b"],)}, {"disk_failed": (SERIALS["b"],)}], ids=str)
async def test_primary_keeps_its_own_data_if_one_secondary_is_damaged(damage: dict[str, Any]) -> None:
    async with written_group() as group:
        await restart(group.a, loses_power=True)
        await group.b.crash()
        disk = group.b.members["log"].disk
        disk.record = replace(disk.record, **damage)
        await group.b.start()

        await group.connect()
        assert await read_all(group.a) == {""}


async def test_status_from_a_peer_that_is_saving_a_takeover_lifts_no_fence() -> None:
    async with written_group() as group:
        await restart(group.a)
        await group.quiet()
        group.b.state_dir.running.clear()
        takeover = asyncio.create_task(group.b.do(PairVerb.TAKEOVER))
        await group.quiet()

        await group.connect()
        assert await read_all(group.a) == {None}
        group.b.state_dir.running.set()
        await takeover
        await until_in_sync(group)
        group.check_p_vols(group.b)


@in_every_mode
async def test_primary_with_a_change_in_doubt_is_fenced(mode: str) -> None:
    async with written_group(mode) as group:
        group.wire.cut_at(is_type(FrameType.PROPOSE), delivered=False)
        assert await refusal(group.a.do(PairVerb.SPLIT))
        await restart(group.a, loses_power=True)
        await sleep(TIEBREAK_SECONDS)
        assert group.a.in_doubt and await read_all(group.a) == {None}

        await group.connect()
        await group.until(PairState.PSUS)
        assert await read_all(group.a) == {"new"}


# An unclean stop without a reboot


def list_sources(group: Group) -> set[Side]:
    """Return the source of the latest resync of each pair."""
    copies = ([each for each in site.disk.records if each.state is PairState.COPY] for site in group.a.members.values())
    return {records[-1].committed.source for records in copies}


@in_every_mode
@pytest.mark.parametrize("has_witness", [False, True])
@pytest.mark.parametrize("second_stop", ["none", "killed", "clean"])
async def test_remounted_primary_is_resynced_from_its_running_peer(
    mode: str, has_witness: bool, second_stop: str
) -> None:
    async with written_group(mode, has_witness=has_witness) as group:
        wwids = [each.wwid for each in group.replicas]
        await remount(group.a)
        if second_stop != "none":
            await (group.a.restart() if second_stop == "killed" else group.a.restart_cleanly())

        assert await resync(group) == {"new"}
        assert list_sources(group) == {Side.S_VOL} and [each.wwid for each in group.replicas] == wwids
        group.check_p_vols(group.a)


@in_every_mode
@pytest.mark.parametrize("has_witness", [False, True])
async def test_remounted_secondary_is_resynced_from_its_running_peer(mode: str, has_witness: bool) -> None:
    async with written_group(mode, has_witness=has_witness) as group:
        await remount(group.b)
        assert await resync(group) == {"new"}


async def test_unclean_stop_counts_without_the_write_cache_too() -> None:
    async with written_group(has_cache=False) as group:
        await restart(group.a)
        assert await resync(group) == {"new"} and list_sources(group) == {Side.S_VOL}


@in_every_mode
async def test_primary_stays_the_source_after_a_clean_stop(mode: str) -> None:
    async with written_group(mode) as group:
        await group.a.restart_cleanly()
        assert await resync(group) == {"new"} and list_sources(group) == {Side.P_VOL}


@with_auto_failover
async def test_killed_primary_that_is_marked_as_clean_stays_the_source(mode: str) -> None:
    async with written_group(mode) as group:
        for member in group.a.members.values():
            await member.volume.flush()
        await remount(group.a)
        assert await resync(group) == {"new"} and list_sources(group) == {Side.P_VOL}


@in_every_mode
@pytest.mark.parametrize("has_witness", [False, True])
@pytest.mark.parametrize("peer_stop", ["remounted", "clean"])
async def test_killed_primary_stays_the_source_if_the_peer_has_stopped_too(
    mode: str, has_witness: bool, peer_stop: str
) -> None:
    async with written_group(mode, has_witness=has_witness) as group:
        await restart(group.a)
        await (remount(group.b) if peer_stop == "remounted" else group.b.restart_cleanly())
        assert await resync(group) == {"new"} and list_sources(group) == {Side.P_VOL}


async def test_choice_is_made_again_if_the_peer_restarts_before_the_resync() -> None:
    async with written_group() as group:
        await restart(group.a)
        await group.wire.connect()
        group.wire.cut_at(is_type(FrameType.DISK_PROBE), delivered=False)
        await group.quiet()
        assert await read_all(group.a) == {None}

        await remount(group.b)
        assert await resync(group) == {"new"}


@in_every_mode
@pytest.mark.parametrize("frames", range(16))
async def test_link_loss_at_any_step_keeps_the_peer_as_the_source(mode: str, frames: int) -> None:
    async with written_group(mode) as group:
        await remount(group.a)
        await group.wire.connect()
        group.wire.cut_at(when_exhausted(iter(range(frames))), delivered=False)
        await sleep(TIEBREAK_SECONDS)
        assert not group.wire.up and await read_all(group.a) <= {None, "new"}
        assert await resync(group) == {"new"}


@in_every_mode
async def test_primary_that_has_served_alone_stays_the_source(mode: str) -> None:
    async with written_group(mode) as group:
        await group.disconnect()
        await sleep(TIEBREAK_SECONDS)
        assert await write(group.a.members["log"], 2, "alone")
        await restart(group.a)

        assert await resync(group) == {"new"} and list_sources(group) == {Side.P_VOL}
        assert group.b.members["log"].stored(2) == "alone"


@with_auto_failover
async def test_killed_primary_that_wins_the_tiebreak_stays_the_source(mode: str) -> None:
    async with written_group(mode, has_witness=True) as group:
        group.witness.set_reachable_from(group.a.members["log"])
        await restart(group.a)
        await sleep(TIEBREAK_SECONDS)
        assert await read_all(group.a) == {"new"}

        await restart(group.a)
        assert await write(group.a.members["log"], 2, "alone")
        assert await resync(group) == {"new"} and group.b.members["log"].stored(2) == "alone"


async def test_source_of_an_interrupted_copy_stays_the_source() -> None:
    async with written_group() as group:
        await group.a.do(PairVerb.SPLIT)
        assert await write(group.a.members["log"], 2, "split")
        disk = group.b.members["log"].disk.volume
        disk.hold("write")
        await group.a.do(PairVerb.RESYNC)
        await disk.until_held("write")
        await restart(group.a)
        disk.release("write")

        assert await resync(group) == {"new"} and group.b.members["log"].stored(2) == "split"


@pytest.mark.parametrize("fault", ["flush fails", "flush hangs", "dirty mismatch", "sanitize"])
async def test_killed_primary_serves_hosts_if_the_resync_from_its_peer_cannot_start(fault: str) -> None:
    async with written_group() as group:
        peer = group.b.members["log"]
        if fault == "dirty mismatch":
            await record_changes.save_mismatches(group.a.members["log"].replica, lambda _: ((0, REGION_BYTES),))
        await restart(group.a)
        if fault == "sanitize":
            group.a.members["data"].replica.unit.is_busy = lambda: True
        if fault == "flush fails":
            peer.disk.volume.fail("flush", MediumFailure("EIO"))
        if fault == "flush hangs":
            await peer.replica.peer_gate.enter()  # as the flush of an earlier connection does

        await group.connect()
        await sleep(MAX_FLUSH_ATTEMPTS * RESYNC_RETRY_SECONDS)
        assert await write(group.a.members["log"], 2, "served")
        if fault == "flush hangs":
            peer.replica.peer_gate.leave()


async def test_slow_flush_of_the_peer_is_awaited_by_all_attempts() -> None:
    async with written_group() as group:
        await remount(group.a)
        disk = group.b.members["log"].disk.volume
        disk.hold("flush")
        await group.connect()
        group.a.group.start_auto_resync()
        await sleep(2 * MAX_FLUSH_ATTEMPTS * RESYNC_RETRY_SECONDS)
        assert await read_all(group.a) == {None}

        disk.release("flush")
        await until_in_sync(group)
        assert await read_all(group.a) == {"new"}


async def test_peer_that_is_briefly_busy_with_an_earlier_frame_is_still_the_source() -> None:
    async with written_group() as group:
        await remount(group.a)
        gate = group.b.members["log"].replica.peer_gate
        await gate.enter()
        await group.connect()
        await sleep(RESYNC_RETRY_SECONDS)
        gate.leave()

        await until_in_sync(group)
        assert await read_all(group.a) == {"new"}


@in_every_mode
@pytest.mark.parametrize("has_witness", [False, True])
async def test_hold_of_a_starting_array_lasts_until_the_killed_primary_serves(mode: str, has_witness: bool) -> None:
    async with written_group(mode, has_witness=has_witness) as group:
        await remount(group.a)
        replicas = [member.replica for member in group.a.members.values()]
        assert all(map(needs_handshake, replicas))
        assert "power" not in describe_restart_fence(replicas[0])

        connecting = asyncio.create_task(group.connect())
        await wait_until_resumed(replicas)
        assert await read_all(group.a) == {"new"}
        await connecting


async def test_remounted_quorum_disk_keeps_its_owner_and_its_fence() -> None:
    async with Pair().enable_write_cache() as pair:
        await pair.arm()
        await pair.a.claim()
        await pair.until(PairState.PAIR)
        assert await pair.a.write(1, "new")
        pair.a.array.enable_auto_resync()
        await remount(pair.a.array)
        await pair.connect()
        await pair.until(PairState.PAIR)

        assert pair.a.owner == pair.b.owner == pair.a.nexus()
        assert {each.group.winner for each in pair.replicas} == {pair.a.nexus().initiator_name}
        assert await pair.a.read(1) == "new" and not await pair.a.write(1, "rival", host="rival")
