"""The view that a pair has of the I_T nexuses at its logical unit. [C]"""

from storage_model.nexus import ITNexus
from target.scsi.unit.command_context import CommandServer
from target.scsi.unit.logical_unit import LogicalUnit


class ActiveNexuses:
    """The interface through which a pair checks whether a nexus still uses an LU, and reserves the LU for a nexus.

    Implements ``owner_nexus.UnitNexuses``.
    """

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
        """Try to give ``nexus`` the SCSI-2 reservation, because it has inherited the ownership of a quorum volume.

        Has no effect while the LU's reservation lock is held. The holder of that lock is changing the reservation and
        assumes that the LU stays unreserved.
        """
        if not self._lu.aptpl.lock.locked():
            self._lu.reservation.reserve(nexus)

    def ping(self, nexus: ITNexus) -> None:
        self._server.probe_nexus(nexus)
