"""The checks after the failure, which query the arrays and the nodes."""

import asyncio
from dataclasses import replace

from initiator_shim.initiator.session_errors import SessionError
from scripts.failover_drill import checks
from scripts.failover_drill.checks import Check, Statuses, owner_site
from scripts.failover_drill.disk import CommandFailed, Disk, describe
from scripts.failover_drill.node_protocol import Event, Fields, Order
from scripts.failover_drill.records import RECORD_BYTES, Record, records_in
from scripts.failover_drill.scenario import (
    DATA_PAIRS,
    EXPECTATIONS,
    QUORUM,
    Failure,
    PairedVolume,
    Site,
)
from scripts.failover_drill.stage import Stage

_READ_BLOCKS = 512
_INTRUDER_BLOCK = 2
"""A block of the quorum volume that the nodes do not write."""


class Proof:
    """The checks for one failure.

    ``before`` is the quorum pair's status in Figure 11. ``event_counts`` is each node's number of events at the
    failure.
    """

    def __init__(
        self, stage: Stage, failure: Failure, owner: Site, before: Statuses, event_counts: dict[Site, int]
    ) -> None:
        self.expectation = EXPECTATIONS[failure, owner]
        self.event_counts = event_counts
        self._stage = stage
        self._owner = owner
        self._before = before
        self._before_counts = {volume: len(numbers) for volume, numbers in stage.acknowledged().items()}
        self._quiesced: dict[Site, Fields] = {}

    def _good(self) -> list[Site]:
        """Return the sites whose RESERVE after the failure completed with GOOD."""
        return [
            site
            for site, node in self._stage.nodes.items()
            if any(
                event["event"] == Event.RESERVE and event["good"] for event in node.events[self.event_counts[site] :]
            )
        ]

    async def quiesce(self) -> None:
        """Stop the applications, so that the records on the volumes can be counted."""
        deadline = self._stage.timing.step_deadline
        living = [site for site in Site if self._stage.is_host_running(site)]
        answers = await asyncio.gather(*(self._stage.nodes[site].order(Order.QUIESCE, deadline) for site in living))
        self._quiesced = dict(zip(living, answers, strict=True))

    async def checks(self) -> list[Check]:
        """Run all checks of the state after the failure, in report order."""
        good = self._good()
        after = await self._stage.statuses(QUORUM)
        winner = good[0] if len(good) == 1 else None
        found = [checks.failure_outcome(self.expectation, self._owner, good)]
        found.append(checks.ownership_after(self.expectation, self._before, after, winner))
        if all(self._stage.is_array_running(site) for site in Site):
            found.append(checks.arrays_agree(after))
        found += self._node_states(winner)
        found += await self._writes_refused(owner_site(after))
        found.append(checks.states_are("after the failure, quorum0", frozenset({self.expectation.quorum}), after))
        for pair in DATA_PAIRS:
            statuses = await self._stage.statuses(pair)
            name = f"after the failure, {pair.name}"
            found.append(checks.states_are(name, frozenset({self.expectation.data}), statuses))
        found += await self._records(winner)
        return found

    def _node_states(self, winner: Site | None) -> list[Check]:
        """Check that the winner runs its applications and renews its reservation, and that other nodes have left."""
        found = []
        for site, answer in self._quiesced.items():
            host = site.host
            if site is not winner:
                detail = f"node state: {answer['part']}"
                found.append(
                    Check(f"{host} stopped its applications and left the cluster", answer["part"] == "retired", detail)
                )
                continue
            detail = f"{answer['renewals']} renewals since the race; node state: {answer['part']}"
            found.append(
                Check(
                    f"{host} is still the owner and renews its reservation",
                    answer["part"] == "owner" and answer["renewals"] > 0,
                    detail,
                )
            )
            found.append(self._applications_running(site))
        return found

    def _applications_running(self, winner: Site) -> Check:
        """Check for new acknowledged records: on both volumes after a takeover, otherwise on the winner's own."""
        counts = {volume: len(numbers) for volume, numbers in self._stage.acknowledged().items()}
        pairs = [pair for pair in DATA_PAIRS if self.expectation.takeover or pair.home is winner]
        new = {pair.name: counts.get(pair.p_volume, 0) - self._before_counts.get(pair.p_volume, 0) for pair in pairs}
        what = "both applications" if self.expectation.takeover else "its own application"
        detail = ", ".join(f"{count} new records on {name}" for name, count in new.items())
        return Check(f"{winner.host} runs {what}", all(count > 0 for count in new.values()), detail)

    async def _writes_refused(self, owner: Site | None) -> list[Check]:
        """Check that the quorum volume rejects writes from the loser and from an initiator that bypasses the shims."""
        found = []
        deadline = self._stage.timing.step_deadline
        for site in self._quiesced:
            if site is not owner and self._stage.is_array_running(site):
                answer = await self._stage.nodes[site].order(Order.WRITE_QUORUM, deadline)
                found.append(checks.refused(site.host, answer["status"]))
        intruder = Record(QUORUM.p_volume, 0, 0).encode()
        for site in filter(self._stage.is_array_running, Site):
            outcome = await self._stage.views[site].disks[QUORUM.lun].try_write(_INTRUDER_BLOCK, intruder)
            found.append(checks.refused(f"another initiator, directly to {site.array},", describe(outcome)))
        return found

    async def _records(self, winner: Site | None) -> list[Check]:
        """Read back every acknowledged record: at the winner's array after a takeover, otherwise at the pair's home."""
        acknowledged = self._stage.acknowledged()
        found = []
        for pair in DATA_PAIRS:
            numbers = acknowledged.get(pair.p_volume, set())
            where = winner if self.expectation.takeover and winner is not None else pair.home
            if self._stage.is_array_running(where):
                found.append(await self._readable_at(where, pair, numbers))
            else:
                found.append(self._surviving_copy(pair, numbers))
        return found

    async def checks_after_repair(self, quorum: Statuses) -> list[Check]:
        """Check that the arrays agree, that the owner is unchanged, and that each array has every record."""
        found = [checks.arrays_agree(quorum)]
        owner = owner_site(quorum)
        found.append(Check("the owner is unchanged", owner is self._owner, checks.format_owner(owner)))
        acknowledged = self._stage.acknowledged()
        found += [
            await self._readable_at(site, pair, acknowledged.get(pair.p_volume, set()))
            for pair in DATA_PAIRS
            for site in Site
        ]
        return [replace(check, name=f"after the repair: {check.name}") for check in found]

    async def _readable_at(self, site: Site, pair: PairedVolume, numbers: set[int]) -> Check:
        disk = self._stage.views[site].disks[pair.lun]
        records = await read_records(disk, pair.p_volume, max(numbers, default=0))
        return checks.records_readable(pair.name, numbers, records, site.array)

    def _surviving_copy(self, pair: PairedVolume, acknowledged: set[int]) -> Check:
        """Check that the S-VOL has every acknowledged record after the P-VOL's array has died.

        Hosts cannot read an S-VOL in PSUE until an operator makes it the resync source. This reads the backing file
        instead, as an operator might before that decision.
        """
        survivor = pair.home.other
        data = self._stage.volume_file(survivor, pair).read_bytes()[: (max(acknowledged, default=0) + 1) * RECORD_BYTES]
        records = {record.sequence for record in records_in(data, pair.p_volume, 0) if record is not None}
        source = f"the backing file of data-{pair.number_at(survivor)} on {survivor.array}"
        return checks.records_readable(pair.name, acknowledged, records, source)


async def read_records(disk: Disk, volume: int, last: int) -> set[int]:
    """Return the numbers of the valid records in blocks 0 to ``last`` of the volume."""
    found: set[int] = set()
    for first in range(0, last + 1, _READ_BLOCKS):
        try:
            data = await disk.read(first, min(_READ_BLOCKS, last + 1 - first))
        except (CommandFailed, SessionError):
            continue  # unreadable records count as missing, and the check lists them
        found |= {record.sequence for record in records_in(data, volume, first) if record is not None}
    return found
