"""Through which of its I_T nexuses a host owns the quorum volume at this array. [C]

An epoch names the nexus that won. It stands for the host, which comes back as another one: open-iscsi counts its ISID
up with each login, libiscsi draws one. Only the array that the host logs in to can tell whether the old one is gone.
"""

import logging
from typing import Protocol

from storage_model.nexus import ITNexus
from storage_model.standards.scsi_task import ScsiStatus

log = logging.getLogger("pairvol.pair")

_GOOD = ScsiStatus.GOOD


class UnitNexuses(Protocol):
    """The I_T nexuses of the logical unit that belongs to the local half."""

    def is_active(self, nexus: ITNexus) -> bool:
        """True until its session is over and its last command has ended."""
        ...

    def is_draining(self, nexus: ITNexus) -> bool:
        """True from the end of its session until :meth:`has` is False."""
        ...

    def reserve_for(self, nexus: ITNexus) -> None:
        """Reserve the unit for ``nexus`` as its RESERVE would, unless somebody holds it."""
        ...

    def ping(self, nexus: ITNexus) -> None:
        """Whether its initiator is still there; without an answer its session ends."""
        ...


class _NoNexuses:
    """Before the unit is there: nobody takes anybody's place."""

    def is_active(self, nexus: ITNexus) -> bool:
        return True

    def is_draining(self, nexus: ITNexus) -> bool:
        return False

    def reserve_for(self, nexus: ITNexus) -> None:
        """Nobody writes yet."""

    def ping(self, nexus: ITNexus) -> None:
        """Nobody is logged in yet."""


class OwnerNexus:
    """``won`` is the nexus by which epochs name the owner, None while it is not at this array; ``current`` acts for it.

    There is one at a time: two machines may have the same name by mistake, and one that has rebooted may have left
    commands behind. So the next nexus of that name takes the place only when the one before is gone with all of them.
    """

    def __init__(self, pair: str) -> None:
        self.recorded: ITNexus | None = None
        self.current: ITNexus | None = None
        self._nexuses: UnitNexuses = _NoNexuses()
        self._pair_name = pair

    def attach(self, nexuses: UnitNexuses) -> None:
        """Attach the nexuses of the logical unit, before hosts are served."""
        self._nexuses = nexuses

    def set_owner(self, won: ITNexus | None) -> None:
        """``won`` owns the volume from now on, or still does."""
        if won != self.recorded:
            self.recorded = self.current = won

    def resolve(self, nexus: ITNexus) -> ITNexus | None:
        """By which nexus epochs name the host that asks as ``nexus``, and so may take the place of one that is gone.

        None: by this very one, but another one acts for the host now.
        """
        if nexus == self.current or self._try_inherit(nexus):
            return self.recorded
        return None if nexus == self.recorded else nexus

    def write_status(self, nexus: ITNexus) -> ScsiStatus:
        """GOOD for the owner. Who takes the place by a write has the unit reserved, as the one before had it."""
        present = self.current
        if nexus == present:
            return _GOOD
        if self._try_inherit(nexus):
            self._nexuses.reserve_for(nexus)
            return _GOOD
        if present is not None and _is_same_host(present, nexus) and self._nexuses.is_draining(present):
            return ScsiStatus.BUSY  # again in a moment: a file system takes the conflict for the loss of its disk
        return ScsiStatus.RESERVATION_CONFLICT

    def _try_inherit(self, nexus: ITNexus) -> bool:
        present = self.current
        if present is None or not _is_same_host(present, nexus):
            return False
        if self._nexuses.is_active(present):
            self._nexuses.ping(present)
            return False
        if not self._nexuses.is_active(nexus):
            return False  # what comes late of a session that is over takes nothing from the next one
        log.info("pair %s: its owner is back, as %s", self._pair_name, nexus)
        self.current = nexus
        return True


def _is_same_host(one: ITNexus, other: ITNexus) -> bool:
    return one.initiator_name == other.initiator_name
