"""A restarted primary waits for its peer, and after a power loss gets its unflushed writes back."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

import pytest

from storage_model.pair.states import PairRole, PairState, PairVerb, Refusal
from storage_model.pair.timeouts import RECONNECT_GRACE_SECONDS
from storage_model.protocol.link_frames import FrameType
from target.replication.replica import divergence, failover_state
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import TEST_UNIT_READY, read_cdb
from tests.support.two_sites.array import SERIALS, Array, sleep
from tests.support.two_sites.hosts import execute, read, write
from tests.support.two_sites.link import is_type
from tests.support.two_sites.pairs import Group, Pair, refusal

TIEBREAK_SECONDS = 5
in_every_mode = pytest.mark.parametrize("mode", ["manual", "auto-failover", "active-active"])
with_auto_failover = pytest.mark.parametrize("mode", ["auto-failover", "active-active"])
after_any_stop = pytest.mark.parametrize("loses_power", [False, True])


@asynccontextmanager
async def written_group(mode: str = "manual", *, has_witness: bool = False) -> AsyncIterator[Group]:
    """Yield two pairs in sync, with the P-VOLs at A. Both arrays have a write to each, and have not flushed it."""
    group = Group({"data": False, "log": False}, active_active=mode == "active-active")
    for member in group.members:
        member.identity = replace(member.identity, has_auto_failover=mode == "auto-failover")
        member.array.enable_auto_resync()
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
    async with written_group(mode) as group:
        await group.disconnect()
        await wait_until(
            lambda: failover_state.is_standalone(group.a.members["data"].replica), what="the tiebreak", interval=0.001
        )
        await group.quiet()
        await restart(group.a, loses_power=True)
        assert await read_all(group.a) == {"new"}


@in_every_mode
async def test_secondary_that_has_taken_over_serves_the_mirrored_writes_after_a_power_loss(mode: str) -> None:
    async with written_group(mode, has_witness=True) as group:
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
