"""A paired logical unit and its hosts, as its replica sees them. [C]"""

from asyncio import Event
from collections.abc import Collection, Mapping

from storage_model.nexus import ITNexus
from target.catalog.tuning import Tuning
from target.scsi.commands.table import find_row
from target.scsi.device_server import DeviceServer
from target.scsi.unit.aborts import abort_for_sender
from target.scsi.unit.activity import VolumeActivity
from target.scsi.unit.alua_report import announce_changes
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.scsi.unit.task import ScsiTask


class LocalUnit:
    """One LU at this array. Implements ``ReplicaUnit``, which documents the methods."""

    def __init__(self, server: DeviceServer, lu: LogicalUnit) -> None:
        self._server = server
        self._lu = lu
        self.activity = VolumeActivity(server.activity, lu.activity)
        lu.write_fence.scope = server.faults

    def is_busy(self) -> bool:
        return self._lu.operation is not None or self._lu.is_restoring

    def get_tuning(self) -> Tuning:
        return self._lu.tuning

    def is_cache_allowed(self) -> bool:
        return self._lu.is_cache_allowed

    def has_peer_paths(self) -> bool:
        """Return True if the peer has port groups of its own, or has not reported them since this array started."""
        peer_groups = self._server.peer_port_groups
        return not peer_groups or peer_groups.has_groups_outside(self._server.port_groups)

    def list_nexuses(self) -> Collection[ITNexus]:
        return self._server.attachments.list_users(self._lu)

    def list_attached_hosts(self) -> Collection[str]:
        return self._server.attachments.list_hosts(self._lu.lun)

    def has_write_access(self, nexus: ITNexus) -> bool:
        return self._server.nexuses.has_write_access(nexus, self._lu)

    async def ping(self, nexus: ITNexus) -> bool:
        return await self._server.transports.ping_nexus(nexus)

    def list_attachments(self) -> dict[str, str]:
        return self._server.attachments.list_for_peer(self._lu)

    def set_peer_attachments(self, wwids: Mapping[str, str]) -> None:
        self._server.stale_hosts.set_peer_attachments(self._lu, wwids)

    def presume_attached(self) -> None:
        self._server.stale_hosts.presume_attached(self._lu)

    def set_wwid(self, wwid: str, *, is_regained: bool) -> None:
        self._server.stale_hosts.set_identity(self._lu, UnitIdentity(wwid), is_regained=is_regained)

    def on_access_changed(self) -> None:
        announce_changes(self._server, self._lu)

    def set_winner(self, initiator_name: str) -> None:
        lu = self._lu
        fence = lu.write_fence
        if initiator_name == fence.winner:
            return
        fence.set_winner(initiator_name)

        # The admission check stops the losers' later writes. It has already passed those that are in the task set.
        writes = [task for task in lu.tasks.all() if _is_write(task)]
        losers = {nexus for nexus in self._server.nexuses.logged_in if fence.excludes(nexus)}
        aborted = [task for task in writes if fence.excludes(task.nexus)]
        for task in aborted:
            fence.note_change(task.nexus)
        abort_for_sender(self._server.transports, lu, aborted, losers, None)

        # A write that an earlier win has aborted may still be running. A dormant one will never start.
        fence.drained = Event()
        running = [task for task in writes if task.is_aborted and not lu.tasks.is_dormant(task)]
        lu.tasks.call_when_ended(running, fence.drained.set)

    @property
    def losers_drained(self) -> Event:
        return self._lu.write_fence.drained

    @property
    def former_winner(self) -> str:
        return self._lu.write_fence.former

    def seal_fence(self, *, is_sealed: bool) -> None:
        self._lu.write_fence.is_sealed = is_sealed

    def on_resized(self) -> None:
        self._lu.on_capacity_changed()


def _is_write(task: ScsiTask) -> bool:
    """Return True for a command that changes the medium. The writes of an EXTENDED COPY are tasks of their own."""
    row = find_row(task.cdb.ljust(16, b"\0"))
    return row is not None and row.writes
