"""The I_T nexuses that one logical unit has now, for the pair that it belongs to. [C]"""

from storage_model.nexus import ITNexus
from target.scsi.unit.command_context import CommandServer
from target.scsi.unit.logical_unit import LogicalUnit


class ActiveNexuses:
    """Implements ``owner_nexus.UnitNexuses``."""

    def __init__(self, server: CommandServer, lu: LogicalUnit) -> None:
        self._server = server
        self._lu = lu

    def is_active(self, nexus: ITNexus) -> bool:
        """A copy from another unit may still write here when the nexus is lost to this one."""
        return nexus in self._lu.unit_attentions.nexuses or bool(self._lu.tasks.find_by_nexus(nexus))

    def is_draining(self, nexus: ITNexus) -> bool:
        return self.is_active(nexus) and not self._server.is_logged_in(nexus)

    def reserve_for(self, nexus: ITNexus) -> None:
        """Not while a change of the reservation is under way, which would take it for free."""
        if not self._lu.aptpl.lock.locked():
            self._lu.reservation.reserve(nexus)

    def ping(self, nexus: ITNexus) -> None:
        self._server.probe_nexus(nexus)
