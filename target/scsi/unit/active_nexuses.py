"""The view that a pair has of the I_T nexuses at its logical unit. [C]"""

from storage_model.nexus import ITNexus
from target.scsi.unit.command_context import CommandServer
from target.scsi.unit.logical_unit import LogicalUnit


class ActiveNexuses:
    """Implementation of ``owner_nexus.UnitNexuses`` for one logical unit."""

    def __init__(self, server: CommandServer, lu: LogicalUnit) -> None:
        self._server = server
        self._lu = lu

    def is_active(self, nexus: ITNexus) -> bool:
        """Return True if the nexus is attached to the LU or still has tasks in it.

        An EXTENDED COPY sent to another LU may still write to this LU after the nexus was detached from it.
        """
        return nexus in self._lu.unit_attentions.nexuses or bool(self._lu.tasks.find_by_nexus(nexus))

    def is_draining(self, nexus: ITNexus) -> bool:
        return self.is_active(nexus) and not self._server.is_logged_in(nexus)

    def reserve_for(self, nexus: ITNexus) -> None:
        """Give the nexus a SCSI-2 reservation, unless the reservation lock is held.

        The holder of the lock is changing the reservation and assumes that the LU stays unreserved.
        """
        if not self._lu.aptpl.lock.locked():
            self._lu.reservation.reserve(nexus)

    def ping(self, nexus: ITNexus) -> None:
        self._server.probe_nexus(nexus)
