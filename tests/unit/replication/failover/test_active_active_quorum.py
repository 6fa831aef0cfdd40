"""An active/active quorum volume has one owner at either array, who must defend it after a reset."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from storage_model.pair.states import PairRole, PairState, Refusal
from storage_model.pair.timeouts import QUORUM_DEFENCE_SECONDS
from storage_model.protocol.link_frames import FrameType
from storage_model.protocol.pair_cdb import PairControlOut, PairOut, encode_claim
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction
from target.replication.replica import quorum_state
from target.testing.harness.waiting import wait_until
from tests.support.two_sites import array
from tests.support.two_sites.array import Site
from tests.support.two_sites.hosts import execute, read, release, reserve, write, write_with_retry
from tests.support.two_sites.link import is_type
from tests.support.two_sites.pairs import ActiveActive, active_active_pair

pytestmark = pytest.mark.sample("one case")

SITES = pytest.mark.parametrize("names", ["ab", "ba"], ids=["owner at the P-VOL", "owner at the S-VOL"])


@pytest.fixture
def timers(monkeypatch: pytest.MonkeyPatch) -> list[asyncio.Event]:
    """Return the list of defence periods that have begun. Each lasts until the test sets its event."""
    started: list[asyncio.Event] = []
    original = array.sleep

    async def sleep(seconds: float) -> None:
        if seconds is not QUORUM_DEFENCE_SECONDS:
            return await original(seconds)
        started.append(asyncio.Event())
        await started[-1].wait()

    monkeypatch.setattr(array, "sleep", sleep)
    return started


@pytest.fixture
async def pair(timers: list[asyncio.Event]) -> AsyncIterator[ActiveActive]:
    async with active_active_pair(quorum=True) as pair:
        yield pair


def sites(pair: ActiveActive, names: str) -> list[Site]:
    return [getattr(pair, name) for name in names]


def owners(pair: ActiveActive) -> set[tuple[object, str]]:
    """Return the owners that the two arrays report, each with the serial number of its array."""
    return {(site.control.status().owner, site.control.status().owner_serial) for site in (pair.a, pair.b)}


async def reset(pair: ActiveActive, site: Site, function: TaskFunction = TaskFunction.LOGICAL_UNIT_RESET) -> None:
    await site.server.manage_tasks(site.nexus(), function, 0, 0)
    await pair.quiet()


async def test_exactly_one_of_two_concurrent_reserves_wins(pair: ActiveActive) -> None:
    won = await asyncio.gather(reserve(pair.a), reserve(pair.b))
    assert sorted(won) == [False, True]
    winner, loser = (pair.a, pair.b) if won[0] else (pair.b, pair.a)
    assert await write(winner, 1, "owner") and not await write(loser, 1, "other")
    assert owners(pair) == {(winner.nexus(), winner.serial)}


@SITES
async def test_other_host_wins_after_release(pair: ActiveActive, names: str) -> None:
    owner, other = sites(pair, names)
    assert await reserve(owner) and await reserve(owner) and not await reserve(other)
    await release(owner)
    assert owners(pair) == {(None, "")}
    assert await reserve(other)
    assert owners(pair) == {(other.nexus(), other.serial)} and pair.a.replica.state is PairState.PAIR


@SITES
async def test_owner_whose_session_has_ended_loses_the_volume(pair: ActiveActive, names: str) -> None:
    owner, other = sites(pair, names)
    assert await reserve(owner)
    await owner.server.nexus_lost(owner.nexus())
    assert await reserve(other)


@SITES
@pytest.mark.parametrize("reset_at", "ab")
@pytest.mark.parametrize("function", [TaskFunction.LOGICAL_UNIT_RESET, TaskFunction.TARGET_WARM_RESET])
async def test_owner_keeps_the_volume_only_if_it_renews_after_a_reset(
    pair: ActiveActive, timers: list[asyncio.Event], names: str, reset_at: str, function: TaskFunction
) -> None:
    owner, other = sites(pair, names)
    assert await reserve(owner)
    await reset(pair, getattr(pair, reset_at), function)
    assert timers, "the reset must start the defence timer"
    assert not await reserve(other) and await reserve(owner)
    timers.pop().set()
    await pair.quiet()
    assert not await reserve(other)

    await reset(pair, getattr(pair, reset_at), function)
    timers.pop().set()
    await pair.quiet()
    assert await reserve(other)
    assert not await reserve(owner) and not await write(owner, 1, "late")


async def test_repeated_resets_do_not_extend_the_defence_period(
    pair: ActiveActive, timers: list[asyncio.Event]
) -> None:
    assert await reserve(pair.a)
    await reset(pair, pair.b)
    await reset(pair, pair.b)
    timers[0].set()
    await pair.quiet()
    assert await reserve(pair.b)


@SITES
async def test_owners_array_wins_a_partition(pair: ActiveActive, names: str) -> None:
    owner, other = sites(pair, names)
    assert await reserve(owner)
    pair.wire.cut()
    assert await reserve(owner) and await write(owner, 1, "owner")
    assert not await reserve(other)


@SITES
async def test_renewal_survives_a_link_loss_during_its_commit(pair: ActiveActive, names: str) -> None:
    owner, _ = sites(pair, names)
    assert await reserve(owner)
    pair.wire.cut_at(is_type(FrameType.RESERVATION), delivered=True)
    assert await reserve(owner)


@SITES
async def test_host_at_surviving_site_wins_at_its_first_attempt(pair: ActiveActive, names: str) -> None:
    owner, other = sites(pair, names)
    assert await reserve(owner) and await write(owner, 1, "first")
    await owner.crash()
    await wait_until(
        lambda: quorum_state.get_owner(other.replica) is None, what="the release of the lost owner's reservation"
    )
    assert await reserve(other) and await write(other, 1, "second")
    await owner.start()
    await pair.connect()
    await pair.until_failover_ready()
    assert not await reserve(owner) and not await write(owner, 1, "first")
    assert await read(other, 1) == "second"


@pytest.mark.parametrize("lost", ["array", "link"])
async def test_owner_keeps_volume_after_its_disk_fails(pair: ActiveActive, lost: str) -> None:
    """The P-VOL moves to the peer, and the ownership ends only when the owner's array is lost too."""
    assert await reserve(pair.a) and await write(pair.a, 1, "before")
    pair.a.disk.volume.fail("write")
    await write_with_retry(pair, pair.a, 1, "after")
    assert pair.b.replica.role is PairRole.P_VOL
    assert await reserve(pair.a) and not await reserve(pair.b)
    assert not await write(pair.b, 1, "other") and await read(pair.a, 1) == "after"
    if lost == "array":
        await pair.a.crash()
    else:
        pair.wire.cut()
    await wait_until(lambda: reserve(pair.b), what="the other host wins")
    assert await read(pair.b, 1) == "after" and await write(pair.b, 1, "b")


async def test_claim_is_rejected_and_reserves_nothing(pair: ActiveActive) -> None:
    claim = encode_claim(pair.b.nexus())
    command = PairControlOut(PairOut.SWAP_RESYNC, parameter_list_length=len(claim))
    outcome = await execute(pair.b, command.encode(), claim)
    assert outcome.status is ScsiStatus.CHECK_CONDITION
    assert int.from_bytes(outcome.sense[12:14]) == Refusal.NOT_QUORUM.asc_ascq
    assert not pair.b.lu.reservation.is_in_use
