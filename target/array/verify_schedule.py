"""The schedule of verifies, which find the differences that content samples have missed. [IO]

The primary site of a pair starts its verify, one pair at a time, and records the result of each verify and full copy.
The sites exchange their records with their health facts, so the schedule continues after a swap or a failover.
"""

import asyncio
import logging
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from storage_model.pair.states import PairRole
from storage_model.volume import VolumeError
from target.api.verification import Outcome, Verification, VerifyResult, is_verify_due
from target.array.health_source import HealthSource
from target.array.volumes import ServedVolumes
from target.replication.replica import divergence
from target.replication.replica.throttle import CopyProgress, VerifyProgress
from target.runtime.background_tasks import BackgroundTasks
from target.state.verifications import Verifications

if TYPE_CHECKING:
    from target.replication.control.control import PairControl
    from target.replication.replica.replica import Replica

log = logging.getLogger("pairvol.pair")

TICK_SECONDS = 1.0
RESTART_SECONDS = 60.0
"""The pause after a pair change has interrupted a verify. The next one starts from the beginning."""


@dataclass(slots=True)
class _Seen:
    """The last copy and the last verify of a pair whose ends have been handled."""

    copy: CopyProgress | None = None
    verify: VerifyProgress | None = None
    paused_until: float = 0.0  # monotonic
    running: VerifyProgress | None = None
    doubts: tuple[float, ...] = ()
    """Those of both sites when the verify ``running`` was first seen. It may have passed the cause of a later one."""

    def note_running(self, verify: VerifyProgress, doubts: tuple[float, ...]) -> None:
        if verify is not self.running:
            self.running, self.doubts = verify, doubts


class VerifySchedule:
    """The verifies of the pairs of ``volumes``. Unless one runs, it examines them only as often as ``health`` does."""

    def __init__(self, volumes: ServedVolumes, records: Verifications, health: HealthSource) -> None:
        self._volumes = volumes
        self._records = records
        self._health = health
        self._seen: dict[str, _Seen] = {}
        self._is_verifying = False
        self._tasks = BackgroundTasks("verify schedule")

    def start(self) -> None:
        self._tasks.add(asyncio.create_task(self._run()))

    async def stop(self) -> None:
        await self._tasks.stop()

    async def _run(self) -> None:
        last_sample = 0
        while True:
            await asyncio.sleep(TICK_SECONDS)
            if self._is_verifying or self._health.sample_count != last_sample:
                last_sample = self._health.sample_count
                with suppress(VolumeError):  # the change applies in memory
                    await self._tick()

    async def _tick(self) -> None:
        """Forget deleted pairs, record the new results of both sites, and start a verify if none is running."""
        facts = self._health.decode_peer_facts()
        at_peer = {} if facts is None else {each.pair: each.verification for each in facts.volumes}
        pairs = self._list_pairs()
        self._seen = {name: self._seen.get(name) or _Seen() for name in pairs}

        for name in self._records.records.keys() - pairs.keys() - self._volumes.offline.pairs.keys():
            await self._records.save(name, Verification())
        for name, control in pairs.items():
            reported = at_peer.get(name) or Verification()
            if (verify := control.replica.copy.verify_progress) is not None:
                self._seen[name].note_running(verify, _list_doubts(self._records.get(name), reported))
            if self._has_news(name, control.replica, reported):
                await self._records.save(name, self._update(control.replica, reported))

        self._is_verifying = any(_is_verifying(each.replica) for each in pairs.values())
        if not self._is_verifying:
            self._start_next(at_peer)

    def _start_next(self, at_peer: Mapping[str, Verification]) -> None:
        pairs = self._list_pairs()  # again, after the saves
        for rank, (name, control) in enumerate(pairs.items()):
            if name in at_peer and self._is_due(control.replica, at_peer[name], rank / len(pairs)):
                log.info("pair %s: starting a scheduled verify", name)
                self._seen[name].note_running(control.verify(), _list_doubts(self._records.get(name), at_peer[name]))
                self._is_verifying = True
                return

    def _list_pairs(self) -> dict[str, PairControl]:
        controls = filter(None, (volume.control for volume in self._volumes.values()))
        return {each.replica.identity.name: each for each in controls if each.replica.role is not PairRole.SMPL}

    def _has_news(self, name: str, replica: Replica, at_peer: Verification) -> bool:
        """Return False if :meth:`_update` would leave the record as it is."""
        own = self._records.get(name)
        seen = self._seen[name]
        if own.last is None or own.doubted_at is not None or at_peer.last not in (None, own.last):
            return True
        return seen.verify is not replica.copy.verify_progress or seen.copy is not replica.copy.progress

    def _update(self, replica: Replica, at_peer: Verification) -> Verification:
        """Return the record of a pair with the newest result of either site."""
        own = self._records.get(replica.identity.name)
        last = max(filter(None, (own.last, at_peer.last)), key=lambda each: (each.number, each.ended_at), default=None)

        following = VerifyResult(1 if last is None else last.number + 1, time.time(), Outcome.COPIED)
        if (verify := self._take_ended_verify(replica)) is not None:
            outcome = _classify(verify)
            problem = verify.abort_reason if outcome is Outcome.FAILED else ""
            last = replace(following, outcome=outcome, problem=problem, doubts=self._seen[replica.identity.name].doubts)
        elif _can_verify(replica) and (self._take_full_copy(replica) or last is None):
            last = replace(following, doubts=() if last is None else last.ended_doubts)

        is_compared = last is not None and own.doubted_at in last.ended_doubts
        return Verification(last) if is_compared else replace(own, last=last)

    def _take_ended_verify(self, replica: Replica) -> VerifyProgress | None:
        """Return a verify that has ended since the last call, unless a pair change has interrupted it."""
        seen = self._seen[replica.identity.name]
        verify = replica.copy.verify_progress
        if verify is None or verify is seen.verify or not verify.is_done:
            return None
        seen.verify = verify
        if verify.is_interrupted:
            seen.paused_until = time.monotonic() + RESTART_SECONDS
            return None
        return verify

    def _take_full_copy(self, replica: Replica) -> bool:
        """Return True, once, if the last copy of a pair that is in sync has covered all regions."""
        seen = self._seen[replica.identity.name]
        copy = replica.copy.progress
        if copy is None or copy is seen.copy:
            return False
        seen.copy = copy
        return copy.total_regions == replica.dirty.bitmap.region_count

    def _is_due(self, replica: Replica, at_peer: Verification, position: float) -> bool:
        """Return True if the pair's verify can start. ``position`` is its place among the pairs, from 0 to 1."""
        own = self._records.get(replica.identity.name)
        seen = self._seen.get(replica.identity.name)
        if own.last is None or seen is None:
            return False
        if seen.verify is not replica.copy.verify_progress or time.monotonic() < seen.paused_until:
            return False

        every_seconds = self._volumes[replica.identity.volume_name].config.tuning.verify_every
        if every_seconds is None:
            every_seconds = self._volumes.config.verify_every
        if own.last.outcome is Outcome.COPIED:
            # Pairs are often created together, so their first verifies are spread over the interval's second half.
            every_seconds -= int(every_seconds * position / 2)
        return is_verify_due(own.last, _list_doubts(own, at_peer), every_seconds, time.time()) and _can_verify(replica)


def _can_verify(replica: Replica) -> bool:
    """Return True for a P-VOL that is in sync, and whose pair is not about to change."""
    is_settled = replica.is_connected and (replica.is_failover_ready or not replica.has_auto_failover)
    return replica.role is PairRole.P_VOL and divergence.can_verify(replica) and is_settled


def _is_verifying(replica: Replica) -> bool:
    return (verify := replica.copy.verify_progress) is not None and not verify.is_done


def _list_doubts(own: Verification, at_peer: Verification) -> tuple[float, ...]:
    return tuple(filter(None, (own.doubted_at, at_peer.doubted_at)))


def _classify(verify: VerifyProgress) -> Outcome:
    if verify.is_cancelled:
        return Outcome.CANCELLED
    if verify.abort_reason:
        return Outcome.FAILED
    return Outcome.DIFFERENT if verify.differing else Outcome.EQUAL
