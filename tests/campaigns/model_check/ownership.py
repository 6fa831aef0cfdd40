"""Ghost state for the invariants S5 and F5: the hosts that are entitled to keep a quorum volume."""

from collections.abc import Collection
from typing import NamedTuple


class Ownership(NamedTuple):
    """Host numbers, by the standing of their RESERVE.

    A host can rightly lose the volume after a reset that it has not answered with a new RESERVE, after a crash of its
    array, or if the other array is standalone. :meth:`expose` records these events.
    """

    secure: frozenset[int] = frozenset()
    """The hosts that got GOOD, and have not been exposed since they sent that RESERVE."""
    pending: frozenset[int] = frozenset()
    """The hosts with a RESERVE in flight that have not been exposed since they sent it."""
    late: frozenset[int] = frozenset()
    """The hosts that sent their RESERVE while another host was secure."""

    def on_sent(self, host: int) -> Ownership:
        late = self.late | {host} if self.secure - {host} else self.late
        return self._replace(pending=self.pending | {host}, late=late)

    def rivals(self, host: int) -> frozenset[int]:
        """Return the secure hosts that forbid GOOD for the RESERVE that ``host`` has in flight.

        There are none if the GOOD may only be a delayed response, from before ``host`` lost the volume.
        """
        return self.secure - {host} if host in self.pending | self.late else frozenset()

    def on_answered(self, host: int, *, is_good: bool) -> Ownership:
        won = self.pending & {host} if is_good else frozenset()
        return Ownership(self.secure | won, self.pending - {host}, self.late - {host})

    def expose(self, hosts: Collection[int]) -> Ownership:
        return self._replace(secure=self.secure.difference(hosts), pending=self.pending.difference(hosts))


class ClusterState(NamedTuple):
    """Ghost state of the hosts of an active/passive quorum disk with automatic failover."""

    position: int = 0
    """The index of the next action in ``Scope.script``."""
    entitled: frozenset[int] = frozenset()
    """The hosts that got GOOD and have not released, until their array restarts or commits another owner."""
    restarted: frozenset[int] = frozenset()
    """The sites whose arrays have restarted."""
    wins: frozenset[tuple[int, int]] = frozenset()
    """The epoch and the host of each claim that an array has committed."""
    has_preempted: bool = False
    """Whether a PREEMPT of the first owner's key has completed with GOOD."""
