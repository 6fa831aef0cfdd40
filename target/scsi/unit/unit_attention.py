"""Unit attention conditions of one logical unit, per I_T nexus (SAM-5 5.14)."""

from storage_model.nexus import ITNexus
from storage_model.standards.scsi_sense import AscAscq

RESET_CONDITIONS = frozenset(
    {
        AscAscq.POWER_ON_RESET_OR_BUS_DEVICE_RESET_OCCURRED,
        AscAscq.POWER_ON_OCCURRED,
        AscAscq.SCSI_BUS_RESET_OCCURRED,
        AscAscq.BUS_DEVICE_RESET_FUNCTION_OCCURRED,
        AscAscq.DEVICE_INTERNAL_RESET,
        AscAscq.I_T_NEXUS_LOSS_OCCURRED,
    }
)
"""The reset conditions. Only these take precedence over RESERVATION CONFLICT (SAM-5 5.3.3)."""


class UnitAttentions:
    """A FIFO queue of pending unit attentions per I_T nexus. Duplicates are dropped, which bounds each queue.

    ``pending`` has entries only for nexuses with a pending condition, so the data path only tests whether it is empty.
    """

    __slots__ = ("nexuses", "pending")

    def __init__(self) -> None:
        self.nexuses: set[ITNexus] = set()
        self.pending: dict[ITNexus, list[AscAscq]] = {}

    def add_nexus(self, nexus: ITNexus) -> None:
        """Add a nexus with the unit attention POWER ON, RESET, OR BUS DEVICE RESET OCCURRED (6/29/00).

        The nexus may have missed a power on, a reset or its own loss. SAM-5 5.14 allows this general code if the device
        server does not distinguish them.
        """
        self.nexuses.add(nexus)
        self.pending[nexus] = [AscAscq.POWER_ON_RESET_OR_BUS_DEVICE_RESET_OCCURRED]

    def remove_nexus(self, nexus: ITNexus) -> None:
        self.nexuses.discard(nexus)
        self.pending.pop(nexus, None)

    def establish(self, condition: AscAscq, *, only: ITNexus | None = None, but: ITNexus | None = None) -> None:
        """Queue a condition for all known nexuses, for the nexus ``only``, or for all except ``but``."""
        for nexus in self.nexuses if only is None else self.nexuses & {only}:
            if nexus == but:
                continue
            queue = self.pending.setdefault(nexus, [])
            if condition in RESET_CONDITIONS:
                queue.clear()  # a reset supersedes earlier conditions (SAM-5 5.14.2)
            if condition not in queue:
                queue.append(condition)

    def peek(self, nexus: ITNexus) -> AscAscq | None:
        queue = self.pending.get(nexus)
        return queue[0] if queue else None

    def take(self, nexus: ITNexus) -> AscAscq | None:
        """Remove and return the oldest pending condition of the nexus, or None (SAM-5 5.14.5)."""
        queue = self.pending.get(nexus)
        if not queue:
            return None
        condition = queue.pop(0)
        if not queue:
            del self.pending[nexus]
        return condition

    def clear(self, nexus: ITNexus, condition: AscAscq) -> None:
        """Clear a pending condition without reporting it, because the initiator already has the information."""
        queue = self.pending.get(nexus, [])
        if condition in queue:
            queue.remove(condition)
            if not queue:
                del self.pending[nexus]
