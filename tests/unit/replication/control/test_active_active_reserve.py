"""SCSI-2 RESERVE of an active/active non-quorum volume applies to hosts at both arrays (SPC-2 5.5.1, 7.21)."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest
import pytest_asyncio

from storage_model.pair.states import PairRole, PairVerb, Refusal
from storage_model.protocol.link_frames import FrameType
from storage_model.standards.scsi_sense import SenseKey
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import RELEASE_6, RELEASE_10, RESERVE_6, RESERVE_10, read_cdb, write_cdb
from tests.support.two_sites.array import Site
from tests.support.two_sites.link import is_type
from tests.support.two_sites.pairs import ActiveActive, active_active_pair, refusal
from tests.support.two_sites.reserving_hosts import (
    CONFLICT,
    GOOD,
    UNREACHABLE,
    Answer,
    Host,
    agreed_reservations,
    check_reservation_updates,
    host,
)

pytestmark = pytest.mark.sample("one case")

READ_KEYS = bytes.fromhex("5e0000000000000fff")


async def execute(initiator: Host, cdb: bytes) -> Answer:
    """Execute a command, retrying on BUSY and unit attentions as a host does."""
    async with asyncio.timeout(10):
        while True:
            answer = await initiator.answer(cdb, bytes(512) if cdb == write_cdb(0) else b"")
            if answer is not ScsiStatus.BUSY and not (
                isinstance(answer, tuple) and answer[0] == SenseKey.UNIT_ATTENTION
            ):
                return answer
            await asyncio.sleep(0)  # let the arrays make progress


@dataclass
class Setting:
    """Two hosts at each array."""

    pair: ActiveActive
    hosts: list[Host]

    async def holder(self) -> int | None:
        """Return the index of the only host that can read and write, or None if all can."""
        reads = [await execute(each, read_cdb(0)) for each in self.hosts]
        writes = [await execute(each, write_cdb(0)) for each in self.hosts]
        assert reads == writes
        if reads == [GOOD] * 4:
            return None
        assert sorted(reads, key=str) == sorted([GOOD, CONFLICT, CONFLICT, CONFLICT], key=str)
        return reads.index(GOOD)

    async def log_out(self, number: int) -> None:
        each = self.hosts[number]
        await each.site.server.nexus_lost(each.nexus)

    async def restart(self, *sites: Site) -> None:
        """Crash and restart ``sites``. Their hosts log in again at once with the same nexuses."""
        for site in sites:
            await site.crash()
        for site in sites:
            await site.start()
            for each in self.hosts:
                if each.site is site:
                    each.log_in()
        await self.pair.connect()
        await self.pair.until_failover_ready()


@pytest_asyncio.fixture
async def at() -> AsyncIterator[Setting]:
    async with active_active_pair() as pair:
        sites = (pair.a, pair.a, pair.b, pair.b)
        yield Setting(pair, [host(site, f"host-{number}", number + 1) for number, site in enumerate(sites)])
        check_reservation_updates(pair)


A, A2, B, B2 = range(4)
EITHER = pytest.mark.parametrize(("mine", "other"), [(A, B), (B, A)], ids=["at the P-VOL", "at the S-VOL"])
"""Runs a test with the reserving host at each array in turn."""


@EITHER
@pytest.mark.parametrize(("reserve", "release"), [(RESERVE_6, RELEASE_6), (RESERVE_10, RELEASE_10)], ids=["6", "10"])
async def test_reservation_applies_at_both_arrays_until_released(
    at: Setting, mine: int, other: int, reserve: bytes, release: bytes
) -> None:
    assert await execute(at.hosts[mine], reserve) is GOOD
    assert await at.holder() == mine
    assert await execute(at.hosts[other], reserve) is CONFLICT
    assert await execute(at.hosts[other], release) is GOOD, "without effect"
    assert await execute(at.hosts[mine], reserve) is GOOD
    assert await at.holder() == mine
    assert await execute(at.hosts[mine], release) is GOOD
    assert await at.holder() is None


async def test_exactly_one_of_two_concurrent_reserves_succeeds(at: Setting) -> None:
    answers = await asyncio.gather(execute(at.hosts[A], RESERVE_6), execute(at.hosts[B], RESERVE_6))
    assert set(answers) == {GOOD, CONFLICT}
    assert await at.holder() == (A, B)[answers.index(GOOD)]
    agreed_reservations(at.pair)


@EITHER
async def test_logout_releases_reservation(at: Setting, mine: int, other: int) -> None:
    assert await execute(at.hosts[mine], RESERVE_6) is GOOD
    await at.log_out(mine)
    assert await at.hosts[other].answer(write_cdb(0), bytes(512)) is GOOD, "at once"
    assert await execute(at.hosts[other], RESERVE_6) is GOOD


@EITHER
@pytest.mark.parametrize("function", [TaskFunction.LOGICAL_UNIT_RESET, TaskFunction.TARGET_WARM_RESET])
async def test_reset_at_either_array_releases_reservation(
    at: Setting, mine: int, other: int, function: TaskFunction
) -> None:
    for number in (mine, other):
        assert await execute(at.hosts[mine], RESERVE_6) is GOOD
        await at.hosts[number].site.server.manage_tasks(at.hosts[number].nexus, function, 0, 0)
        assert await at.holder() is None


@EITHER
async def test_late_release_does_not_affect_later_reserve(at: Setting, mine: int, other: int) -> None:
    """After a reset, a host may reserve the unit again while the peer is still releasing the old reservation."""
    assert await execute(at.hosts[mine], RESERVE_6) is GOOD
    before = at.pair.a.control.reservations.record.scsi2_reserve_update
    assert before is not None
    assert await execute(at.hosts[mine], RESERVE_6) is GOOD
    for site in (at.pair.a, at.pair.b):
        assert site.control.pair.reserve_holder is not None
        await site.control.pair.reserve_holder.release(before)
    assert await at.holder() == mine


@EITHER
async def test_reserve_and_registrations_exclude_each_other(at: Setting, mine: int, other: int) -> None:
    assert await execute(at.hosts[mine], RESERVE_6) is GOOD
    for each in at.hosts:
        await each.take_unit_attentions()
        assert await each.register() is CONFLICT and await execute(each, READ_KEYS) is CONFLICT, "the holder, too"
    assert await execute(at.hosts[mine], RELEASE_6) is GOOD
    assert await at.hosts[other].register() is GOOD
    for each in at.hosts:
        assert await execute(each, RESERVE_6) is CONFLICT and await execute(each, RELEASE_6) is CONFLICT
    assert await at.hosts[other].reserve() is GOOD
    assert await execute(at.hosts[other], RESERVE_6) is GOOD, "without effect (SPC-4 5.13.3)"
    assert at.pair.a.lu.reservation.scsi2_holder is None


@EITHER
async def test_surviving_array_releases_reservation_of_lost_site(at: Setting, mine: int, other: int) -> None:
    assert await execute(at.hosts[mine], RESERVE_6) is GOOD
    await at.hosts[mine].site.crash()

    async def writes() -> bool:
        return await execute(at.hosts[other], write_cdb(0)) is GOOD

    await wait_until(writes, what="the other host's write")
    assert await execute(at.hosts[other], RESERVE_6) is GOOD
    await at.restart(at.hosts[mine].site)
    assert await at.holder() == other


@EITHER
async def test_holder_at_fenced_array_loses_reservation_and_gets_unit_attention(
    at: Setting, mine: int, other: int
) -> None:
    """The holder's session survives the partition, but its array loses the tiebreak."""
    at.pair.witness.set_reachable_from(at.hosts[other].site)
    assert await execute(at.hosts[mine], RESERVE_6) is GOOD
    at.pair.wire.cut()

    async def reserves() -> bool:
        return await execute(at.hosts[other], RESERVE_6) is GOOD

    await wait_until(reserves, what="the other host's RESERVE")
    at.pair.witness.set_reachable_from(at.pair.a, at.pair.b)
    assert await execute(at.hosts[mine], RESERVE_6) == UNREACHABLE
    await at.pair.connect()
    await at.pair.until_failover_ready()
    assert await at.hosts[mine].answer(write_cdb(0), bytes(512)) is CONFLICT
    assert await execute(at.hosts[other], RELEASE_6) is GOOD
    assert 0x2A03 in await at.hosts[mine].take_unit_attentions()


@EITHER
async def test_restart_releases_reservation(at: Setting, mine: int, other: int) -> None:
    """This holds even if the host logs in again at once with the same nexus. Its next RESERVE is a new reservation."""
    for sites in ([at.hosts[mine].site], [at.pair.a, at.pair.b]):
        assert await execute(at.hosts[mine], RESERVE_6) is GOOD
        await at.restart(*sites)

        async def is_free() -> bool:
            return [await execute(host, read_cdb(0)) for host in at.hosts] == [GOOD] * 4

        await wait_until(is_free, what="the end of what was reserved before")
        assert await at.holder() is None
    assert await execute(at.hosts[mine], RESERVE_6) is GOOD
    at.pair.wire.cut()
    await at.pair.connect()
    await wait_until(lambda: not at.pair.a.replica.group.is_partitioned, what="the end of the tiebreak")
    await at.pair.until_failover_ready()
    assert await at.holder() == mine


@pytest.mark.parametrize("delivered", [False, True])
@pytest.mark.parametrize("logs_out", [False, True])
@pytest.mark.parametrize(
    ("mine", "kind"),
    [
        (A, FrameType.RESERVATION),
        (A, FrameType.ANSWER),
        (B, FrameType.RESERVE_OUT),
        (B, FrameType.RESERVATION),
        (B, FrameType.ANSWER),
    ],
)
async def test_link_loss_during_reserve_leaves_equal_state(
    at: Setting, mine: int, kind: FrameType, logs_out: bool, delivered: bool
) -> None:
    """A RESERVE that returned GOOD is enforced. After the reconnect, a host that has logged out is not the holder."""
    at.pair.wire.cut_at(is_type(kind), delivered=delivered)
    answer = await execute(at.hosts[mine], RESERVE_6)
    if answer is GOOD:
        assert await execute(at.hosts[mine ^ 1], write_cdb(0)) is CONFLICT
    if logs_out:
        await at.log_out(mine)
    await at.pair.connect()
    await at.pair.until_failover_ready()
    if logs_out:
        await wait_until(lambda: at.hosts[A2].has_access and at.hosts[B2].has_access, what="both others are let in")
    else:
        assert await execute(at.hosts[mine], RESERVE_6) is GOOD
        assert await at.holder() == mine
    agreed_reservations(at.pair)


async def test_delete_of_reserved_pair_requires_force(at: Setting) -> None:
    assert await execute(at.hosts[B], RESERVE_6) is GOOD
    assert await refusal(at.pair.a.do(PairVerb.DELETE)) is Refusal.RESERVED
    assert await refusal(at.pair.a.do(PairVerb.DELETE, force=True)) is None
    assert at.pair.a.replica.role is PairRole.SMPL
    assert 0x2A03 in await at.hosts[B].take_unit_attentions()
    assert await execute(at.hosts[A], write_cdb(0)) is GOOD
