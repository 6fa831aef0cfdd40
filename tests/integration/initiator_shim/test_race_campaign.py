"""Races and challenges for a quorum disk between two hosts at each site, with real processes, TLS and CHAP.

Everything is set up by the commands with their defaults, and the hosts send only standard SCSI commands. For the full
campaign, set PAIRVOL_RACES=200 and PAIRVOL_CHALLENGES=50, and pass ``-s`` to see the figures.
"""

import asyncio
import os
import random
import signal
import statistics
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from itertools import cycle, islice
from pathlib import Path

import pytest

from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.transport import IscsiSession
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import RELEASE_6, RESERVE_6, read_cdb, write_cdb
from tests.support.managed_sites import TIMEOUT_SECONDS
from tests.support.operated_array import BLOCK
from tests.support.quorum_sites import QUORUM_LUN, QuorumHost, QuorumSites, quorum_sites, send

pytestmark = pytest.mark.sample("none")

RACES = int(os.environ.get("PAIRVOL_RACES", "12"))
CHALLENGES = int(os.environ.get("PAIRVOL_CHALLENGES", "3"))
RENEWAL_SECONDS = 3.0
CHALLENGE_SECONDS = 10.0
DATA_LUN = 1
_MAX_HEAD_START_SECONDS = 0.01
_MAX_RETRY_SECONDS = 0.2


class Fate(StrEnum):
    """The behaviour of the owner during a challenge."""

    RENEWS = "renews"
    SILENT = "silent"
    """Its cluster software hangs, but its initiator still responds to pings."""
    CLOSED = "closed"
    FROZEN = "frozen"
    """Its whole machine stops, with the connections open."""


@dataclass(eq=False)
class Node:
    """A cluster node, with a session through its shim."""

    site: str
    host: QuorumHost
    session: IscsiSession

    async def reserve(self, delay_seconds: float = 0.0) -> bool:
        await asyncio.sleep(delay_seconds)
        status = await send(self.session, RESERVE_6)
        assert status in (ScsiStatus.GOOD, ScsiStatus.RESERVATION_CONFLICT)
        return status == ScsiStatus.GOOD

    async def reset(self) -> None:
        await self.session.task_management(TaskFunction.LOGICAL_UNIT_RESET, QUORUM_LUN, timeout=TIMEOUT_SECONDS)

    async def write(self, record: bytes, lun: int = QUORUM_LUN) -> int:
        return await send(self.session, write_cdb(0, 1), record, lun)

    async def read(self, lun: int) -> bytes:
        outcome = await execute_with_ua_retry(self.session, lun, read_cdb(0, 1), b"", BLOCK, TIMEOUT_SECONDS)
        return bytes(outcome.data_in)


class RacingNodes:
    """Four nodes, and the record that the latest owner has written to the quorum disk and to the data volume."""

    def __init__(self, running: QuorumSites, nodes: Sequence[Node]) -> None:
        self.nodes = nodes
        self._sites = running.sites
        self._record = bytes(BLOCK)

    async def until_armed(self) -> None:
        async def is_ready() -> bool:
            for site in (self._sites.berlin, self._sites.paris):
                if not (await site.status(QUORUM_LUN)).is_armed or not (await site.status(DATA_LUN)).is_settled:
                    return False
            return True

        await wait_until(is_ready, within=TIMEOUT_SECONDS, what="an armed quorum disk")

    async def check_only_owner(self, owner: Node) -> None:
        """Check that no other node can write the disk, and that ``owner`` finds its predecessor's record."""
        for node in self.nodes:
            if node is not owner:
                assert await node.write(b"!" * BLOCK) == ScsiStatus.RESERVATION_CONFLICT
        previous = self._record
        self._record = random.randbytes(BLOCK)
        for lun in (QUORUM_LUN, DATA_LUN):
            assert await owner.read(lun) == previous
            assert await owner.write(self._record, lun) == ScsiStatus.GOOD

    async def defend(self, owner: Node, challenge: asyncio.Task[list[Node]]) -> None:
        """Renew the reservation and write, starting at a random phase, until ``challenge`` has ended."""
        due = time.monotonic() + random.uniform(0, RENEWAL_SECONDS)
        while not challenge.done():
            await asyncio.wait([challenge], timeout=due - time.monotonic())
            due += RENEWAL_SECONDS
            assert await owner.reserve(), "the owner's renewal was refused"
            assert await owner.write(self._record) == ScsiStatus.GOOD


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[RacingNodes]:
    async with quorum_sites(tmp_path, "--group cluster") as running:
        await running.run("volume add data 1M --active-passive --group cluster")
        nodes = []
        for number, site in enumerate(("berlin", "berlin", "paris", "paris"), 1):
            host = await running.add_host(f"node{number}", site, "--group cluster")
            nodes.append(Node(site, host, await host.log_in()))
        yield RacingNodes(running, nodes)


async def list_winners(challengers: Sequence[Node], deadline: float) -> list[Node]:
    """Let each challenger repeat RESERVE until one has won, or until ``deadline`` on the monotonic clock."""
    winners: list[Node] = []

    async def repeat(node: Node) -> None:
        while not winners and time.monotonic() < deadline:
            if await node.reserve(random.uniform(0, _MAX_RETRY_SECONDS)):
                winners.append(node)

    await asyncio.gather(*map(repeat, challengers))
    return winners


async def test_every_race_has_exactly_one_winner(cluster: RacingNodes) -> None:
    berlin1, berlin2, paris1, paris2 = cluster.nodes
    fields = (berlin1, paris1), (berlin1, berlin2), cluster.nodes, (paris1, paris2), (berlin2, paris2)
    wins: Counter[str] = Counter()
    for number, racers in enumerate(islice(cycle(fields), RACES)):
        await cluster.until_armed()
        if number % 2:
            await asyncio.gather(*(node.reset() for node in racers))
        spread_seconds = random.choice((0.0, _MAX_HEAD_START_SECONDS))
        results = await asyncio.gather(*(node.reserve(random.uniform(0, spread_seconds)) for node in racers))
        assert results.count(True) == 1, f"race {number}: {results}"
        winner = racers[results.index(True)]
        for late in cluster.nodes:
            assert await late.reserve() is (late is winner)
        await cluster.check_only_owner(winner)
        assert await send(winner.session, RELEASE_6) == ScsiStatus.GOOD
        wins[winner.site] += 1
    print(f"\n{RACES} races, each with one winner: {dict(wins)}")


async def challenge_owner(cluster: RacingNodes, owner: Node, fate: Fate, resetter: Node) -> tuple[Node, float]:
    """Return the owner after a challenge, and the seconds from the reset to the end of the challenge."""
    others = [node for node in cluster.nodes if node is not owner]
    if fate is Fate.CLOSED:
        owner.session.close()
    elif fate is Fate.FROZEN:
        owner.host.shim.process.send_signal(signal.SIGSTOP)
    reset_at = time.monotonic()
    await resetter.reset()
    challengers = others if fate is Fate.RENEWS else random.sample(others, random.randint(1, len(others)))
    async with asyncio.TaskGroup() as tasks:
        challenge = tasks.create_task(list_winners(challengers, reset_at + CHALLENGE_SECONDS))
        if fate is Fate.RENEWS:
            await cluster.defend(owner, challenge)
    seconds = time.monotonic() - reset_at
    winners = challenge.result()
    if fate is Fate.RENEWS:
        assert not winners
        return owner, seconds
    if fate is Fate.CLOSED:
        owner.session = await owner.host.log_in()
    elif fate is Fate.FROZEN:
        owner.host.shim.process.send_signal(signal.SIGCONT)
    assert len(winners) == 1 and seconds <= CHALLENGE_SECONDS, f"{fate}: {len(winners)} winners after {seconds:.1f} s"
    assert not await owner.reserve()
    return winners[0], seconds


@pytest.mark.slow
async def test_only_an_owner_that_renews_survives_a_challenge(cluster: RacingNodes) -> None:
    owner = cluster.nodes[0]
    assert await owner.reserve()
    durations: dict[str, list[float]] = defaultdict(list)
    for number, fate in enumerate(islice(cycle(Fate), CHALLENGES)):
        is_reset_at_owner = (number + number // len(Fate)) % 2 == 0  # each fate alternates between the arrays
        others = (node for node in cluster.nodes if node is not owner)
        resetter = next(node for node in others if (node.site == owner.site) is is_reset_at_owner)
        owner, seconds = await challenge_owner(cluster, owner, fate, resetter)
        await cluster.check_only_owner(owner)
        durations[f"owner {fate}, reset at {'its' if is_reset_at_owner else 'the other'} array"].append(seconds)
    for case, values in sorted(durations.items()):
        print(f"\n{case}: {len(values)} times, median {statistics.median(values):.2f} s, at most {max(values):.2f} s")


async def test_challenger_at_the_owners_site_cannot_make_a_renewal_fail(cluster: RacingNodes) -> None:
    """A reset clears the owner's reservation, so the challenger holds one until its shim has withdrawn it."""
    owner, challenger, *_ = cluster.nodes
    assert await owner.reserve()
    for _ in range(RACES):
        await challenger.reset()
        renewal = owner.reserve(random.uniform(0, _MAX_HEAD_START_SECONDS))
        assert list(await asyncio.gather(challenger.reserve(), renewal)) == [False, True]
    await cluster.check_only_owner(owner)


async def test_reset_by_the_loser_does_not_abort_the_claim_of_the_winner(cluster: RacingNodes) -> None:
    """The loser at the winner's array gets its conflict at once, and challenges while the arrays still vote."""

    async def reserve_or_reset(node: Node) -> bool:
        has_won = await node.reserve()
        if not has_won:
            await node.reset()
        return has_won

    for racers in islice(cycle((cluster.nodes[2:], cluster.nodes[:2])), RACES):
        await cluster.until_armed()
        results = await asyncio.gather(*map(reserve_or_reset, racers))
        assert results.count(True) == 1
        winner = racers[results.index(True)]
        await cluster.check_only_owner(winner)
        assert await send(winner.session, RELEASE_6) == ScsiStatus.GOOD
