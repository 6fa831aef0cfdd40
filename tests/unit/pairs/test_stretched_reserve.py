"""RESERVE of a stretched volume that is no quorum: as of one disk, for hosts at both arrays (SPC-2 5.5.1, 7.21)."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest
import pytest_asyncio

from scripts.harness.waiting import wait_until
from storage_model.pair.states import PairRole, PairVerb, Refusal
from storage_model.protocol.link_frames import FrameType
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction
from tests.support.pair_in_memory import Site, is_type, refusal
from tests.support.reserving_hosts import (
    CONFLICT,
    GOOD,
    READ,
    UNIT_ATTENTION,
    UNREACHABLE,
    WRITE,
    Answer,
    Host,
    check_entries,
    equal_tables,
    host,
)
from tests.support.stretched_in_memory import Stretched, stretched_pair

RESERVE, RELEASE = bytes.fromhex("160000000000"), bytes.fromhex("170000000000")
RESERVE_10, RELEASE_10 = bytes.fromhex("56000000000000000000"), bytes.fromhex("57000000000000000000")
READ_KEYS = bytes.fromhex("5e0000000000000fff")


async def ask(who: Host, cdb: bytes) -> Answer:
    """As a host does it, which gives a command again after BUSY or a unit attention."""
    async with asyncio.timeout(10):
        while True:
            answer = await who.answer(cdb, bytes(512) if cdb == WRITE else b"")
            if answer is not ScsiStatus.BUSY and not (isinstance(answer, tuple) and answer[0] == UNIT_ATTENTION):
                return answer
            await asyncio.sleep(0)  # what it waits for goes on


@dataclass
class Setting:
    """Two hosts at each array."""

    pair: Stretched
    hosts: list[Host]

    async def holder(self) -> int | None:
        """The only one that may read and write, at whichever array; None: all may."""
        reads = [await ask(each, READ) for each in self.hosts]
        writes = [await ask(each, WRITE) for each in self.hosts]
        assert reads == writes
        if reads == [GOOD] * 4:
            return None
        assert sorted(reads, key=str) == sorted([GOOD, CONFLICT, CONFLICT, CONFLICT], key=str)
        return reads.index(GOOD)

    async def log_out(self, number: int) -> None:
        each = self.hosts[number]
        await each.site.server.nexus_lost(each.nexus)

    async def restart(self, *sites: Site) -> None:
        """All of the hosts there log in again at once, as the same nexuses."""
        for site in sites:
            await site.crash()
        for site in sites:
            await self.pair.start_one(site)
            for each in self.hosts:
                if each.site is site:
                    each.log_in()
        await self.pair.connect()
        await self.pair.armed()


@pytest_asyncio.fixture
async def at() -> AsyncIterator[Setting]:
    async with stretched_pair() as pair:
        sites = (pair.a, pair.a, pair.b, pair.b)
        yield Setting(pair, [host(site, f"host-{number}", number + 1) for number, site in enumerate(sites)])
        check_entries(pair)


A, A2, B, B2 = range(4)
EITHER = pytest.mark.parametrize(("mine", "other"), [(A, B), (B, A)], ids=["at the P-VOL", "at the S-VOL"])
"""Whose array the hosts are at."""


@EITHER
@pytest.mark.parametrize(("reserve", "release"), [(RESERVE, RELEASE), (RESERVE_10, RELEASE_10)], ids=["6", "10"])
async def test_it_holds_at_both_until_it_is_released(
    at: Setting, mine: int, other: int, reserve: bytes, release: bytes
) -> None:
    assert await ask(at.hosts[mine], reserve) is GOOD
    assert await at.holder() == mine
    assert await ask(at.hosts[other], reserve) is CONFLICT
    assert await ask(at.hosts[other], release) is GOOD, "without effect"
    assert await ask(at.hosts[mine], reserve) is GOOD
    assert await at.holder() == mine
    assert await ask(at.hosts[mine], release) is GOOD
    assert await at.holder() is None


async def test_of_two_at_once_one_has_it(at: Setting) -> None:
    answers = await asyncio.gather(ask(at.hosts[A], RESERVE), ask(at.hosts[B], RESERVE))
    assert set(answers) == {GOOD, CONFLICT}
    assert await at.holder() == (A, B)[answers.index(GOOD)]
    equal_tables(at.pair)


@EITHER
async def test_it_ends_with_the_session(at: Setting, mine: int, other: int) -> None:
    assert await ask(at.hosts[mine], RESERVE) is GOOD
    await at.log_out(mine)
    assert await at.hosts[other].answer(WRITE, bytes(512)) is GOOD, "at once"
    assert await ask(at.hosts[other], RESERVE) is GOOD


@EITHER
@pytest.mark.parametrize("function", [TaskFunction.LOGICAL_UNIT_RESET, TaskFunction.TARGET_WARM_RESET])
async def test_a_reset_at_either_array_ends_it(at: Setting, mine: int, other: int, function: TaskFunction) -> None:
    for number in (mine, other):
        assert await ask(at.hosts[mine], RESERVE) is GOOD
        await at.hosts[number].site.server.manage_tasks(at.hosts[number].nexus, function, 0, 0)
        assert await at.holder() is None


@EITHER
async def test_an_end_that_comes_late_leaves_a_later_reserve(at: Setting, mine: int, other: int) -> None:
    """A host that hears of a reset reserves the unit anew, while the other array ends the old one."""
    assert await ask(at.hosts[mine], RESERVE) is GOOD
    before = at.pair.a.reservations.record.scsi2_reserve_update
    assert before is not None
    assert await ask(at.hosts[mine], RESERVE) is GOOD
    for site in (at.pair.a, at.pair.b):
        assert site.control.pair.reserve_holder is not None
        await site.control.pair.reserve_holder.release(before)
    assert await at.holder() == mine


@EITHER
async def test_it_and_registrations_exclude_one_another(at: Setting, mine: int, other: int) -> None:
    assert await ask(at.hosts[mine], RESERVE) is GOOD
    for each in at.hosts:
        await each.hears()
        assert await each.register() is CONFLICT and await ask(each, READ_KEYS) is CONFLICT, "the holder, too"
    assert await ask(at.hosts[mine], RELEASE) is GOOD
    assert await at.hosts[other].register() is GOOD
    for each in at.hosts:
        assert await ask(each, RESERVE) is CONFLICT and await ask(each, RELEASE) is CONFLICT
    assert await at.hosts[other].reserve() is GOOD
    assert await ask(at.hosts[other], RESERVE) is GOOD, "without effect (SPC-4 5.13.3)"
    assert at.pair.a.lu.reservation.scsi2_holder is None


@EITHER
async def test_the_array_that_is_left_frees_it(at: Setting, mine: int, other: int) -> None:
    assert await ask(at.hosts[mine], RESERVE) is GOOD
    await at.hosts[mine].site.crash()

    async def writes() -> bool:
        return await ask(at.hosts[other], WRITE) is GOOD

    await wait_until(writes, what="the other host's write")
    assert await ask(at.hosts[other], RESERVE) is GOOD
    await at.restart(at.hosts[mine].site)
    assert await at.holder() == other


@EITHER
async def test_a_host_that_was_cut_off_hears_that_it_has_lost_it(at: Setting, mine: int, other: int) -> None:
    """Its session has outlasted the fault, and its array was not the one that went on."""
    at.pair.registers.reach(at.hosts[other].site)
    assert await ask(at.hosts[mine], RESERVE) is GOOD
    at.pair.wire.cut()

    async def reserves() -> bool:
        return await ask(at.hosts[other], RESERVE) is GOOD

    await wait_until(reserves, what="the other host's RESERVE")
    at.pair.registers.reach(at.pair.a, at.pair.b)
    assert await ask(at.hosts[mine], RESERVE) == UNREACHABLE
    await at.pair.connect()
    await at.pair.armed()
    assert await at.hosts[mine].answer(WRITE, bytes(512)) is CONFLICT
    assert await ask(at.hosts[other], RELEASE) is GOOD
    assert 0x2A03 in await at.hosts[mine].hears()


@EITHER
async def test_it_does_not_outlast_a_restart(at: Setting, mine: int, other: int) -> None:
    """The host logs in again at once, as the same nexus; what it reserves then is new."""
    for sites in ([at.hosts[mine].site], [at.pair.a, at.pair.b]):
        assert await ask(at.hosts[mine], RESERVE) is GOOD
        await at.restart(*sites)

        async def is_free() -> bool:
            return [await ask(host, READ) for host in at.hosts] == [GOOD] * 4

        await wait_until(is_free, what="the end of what was reserved before")
        assert await at.holder() is None
    assert await ask(at.hosts[mine], RESERVE) is GOOD
    at.pair.wire.cut()
    await at.pair.connect()
    await at.pair.armed()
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
async def test_the_link_is_lost_in_the_middle(
    at: Setting, mine: int, kind: FrameType, logs_out: bool, delivered: bool
) -> None:
    """GOOD counts. When the arrays have met they agree, and nobody holds it who has gone meanwhile."""
    at.pair.wire.cut_at(is_type(kind), delivered=delivered)
    answer = await ask(at.hosts[mine], RESERVE)
    if answer is GOOD:
        assert await ask(at.hosts[mine ^ 1], WRITE) is CONFLICT
    if logs_out:
        await at.log_out(mine)
    await at.pair.connect()
    await at.pair.armed()
    if logs_out:
        await wait_until(lambda: at.hosts[A2].let_in and at.hosts[B2].let_in, what="both others are let in")
    else:
        assert await ask(at.hosts[mine], RESERVE) is GOOD
        assert await at.holder() == mine
    equal_tables(at.pair)


async def test_a_pair_that_is_held_is_deleted_by_force_alone(at: Setting) -> None:
    assert await ask(at.hosts[B], RESERVE) is GOOD
    assert await refusal(at.pair.a.do(PairVerb.DELETE)) is Refusal.RESERVED
    assert await refusal(at.pair.a.do(PairVerb.DELETE, force=True)) is None
    assert at.pair.a.replica.role is PairRole.SMPL
    assert 0x2A03 in await at.hosts[B].hears()
    assert await ask(at.hosts[A], WRITE) is GOOD
