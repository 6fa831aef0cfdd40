"""The results of each host's writes over time, from periodic samples of the logical units. Times are monotonic.

Both replicas can be in perfect order while a host cannot write, for example because it reaches only the secondary.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from math import inf

from storage_model.standards.scsi_cdb import OperationCode
from target.api.site_facts import SLOW_WRITE_SECONDS, HostWrites, WriteState
from target.scsi.unit.logical_unit import LogicalUnit
from target.scsi.unit.task import PEER_NEXUS

REJECTION_SECONDS = 20.0
"""How long all writes of a host must be rejected before that is reported. A longer pause ends the series."""

_WRITES = frozenset({OperationCode.WRITE_6, OperationCode.WRITE_10, OperationCode.WRITE_12, OperationCode.WRITE_16})
"""Other commands that write, such as UNMAP and EXTENDED COPY, can take long on a healthy volume."""


@dataclass(slots=True)
class _Timeline:
    """The times of the samples that have seen each event of one host at one logical unit."""

    admitted_at: float = -inf
    first_rejected_at: float = -inf
    last_rejected_at: float = -inf
    slow_since: float = inf

    def update(self, now: float, *, is_admitted: bool, is_rejected: bool, is_slow: bool) -> None:
        self.slow_since = min(self.slow_since, now) if is_slow else inf
        if is_admitted:
            self.admitted_at = now
            self.last_rejected_at = -inf
        elif is_rejected:
            if now - self.last_rejected_at > REJECTION_SECONDS:
                self.first_rejected_at = now
            self.last_rejected_at = now

    def assess(self, now: float) -> WriteState | None:
        """Return the state of the host's writes, or None if it has had none recently."""
        if now - self.slow_since >= SLOW_WRITE_SECONDS:
            return WriteState.STALLED
        if now - self.last_rejected_at <= REJECTION_SECONDS:
            is_lasting = self.last_rejected_at - self.first_rejected_at >= REJECTION_SECONDS
            return WriteState.REJECTED if is_lasting else WriteState.RETRYING
        if now - self.admitted_at <= REJECTION_SECONDS or self.slow_since <= now:
            return WriteState.ADMITTED
        return None


class WriteWatch:
    """The hosts that have recently written, or tried to, at each logical unit of one array."""

    def __init__(self) -> None:
        self._timelines: dict[int, dict[str, _Timeline]] = {}  # by LUN and initiator name
        self._sampled_at = 0.0

    def sample(self, units: Iterable[LogicalUnit], now: float) -> None:
        """Collect the results of the writes since the last call, and the age of those in flight."""
        self._sampled_at = now
        self._timelines = {unit.lun: hosts for unit in units if (hosts := self._sample_unit(unit, now))}

    def list_hosts(self, lun: int) -> list[HostWrites]:
        """Return the state of each host at the latest sample, sorted by name."""
        timelines = sorted(self._timelines.get(lun, {}).items())
        return [HostWrites(host, state) for host, each in timelines if (state := each.assess(self._sampled_at))]

    def _sample_unit(self, unit: LogicalUnit, now: float) -> dict[str, _Timeline]:
        results = unit.host_results
        known = self._timelines.get(unit.lun, {})
        if not (known or results.admitted or results.rejected or unit.tasks):
            return known

        slow = _list_slow_hosts(unit, now)
        timelines = {}
        for host in {*known, *results.admitted, *results.rejected, *slow}:
            timeline = known.get(host) or _Timeline()
            timeline.update(
                now, is_admitted=host in results.admitted, is_rejected=host in results.rejected, is_slow=host in slow
            )
            if timeline.assess(now) is not None:
                timelines[host] = timeline

        results.admitted.clear()
        results.rejected.clear()
        return timelines


def _list_slow_hosts(unit: LogicalUnit, now: float) -> set[str]:
    """Return the hosts with a slow write in flight. A forwarded write counts at the array that has its session."""
    hosts = set()
    for task in unit.tasks.all():
        if task.cdb[0] in _WRITES and task.nexus is not PEER_NEXUS:
            task.first_sampled_at = min(task.first_sampled_at, now)
            if now - task.first_sampled_at >= SLOW_WRITE_SECONDS:
                hosts.add(task.nexus.initiator_name)
    return hosts
