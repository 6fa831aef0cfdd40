"""A paired logical unit and its hosts, as its replica sees them. [C]"""

from asyncio import Event
from collections.abc import Collection, Mapping

from storage_model.nexus import ITNexus
from storage_model.standards.scsi_cdb import OperationCode
from storage_model.standards.scsi_mode import CONTROL_SWP, ModePage
from storage_model.standards.scsi_sense import AscAscq
from target.catalog.tuning import Tuning
from target.scsi.commands.table import find_row
from target.scsi.device_server import DeviceServer
from target.scsi.unit.aborts import abort_for_sender
from target.scsi.unit.activity import VolumeActivity
from target.scsi.unit.alua_report import announce_changes
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.scsi.unit.restriction import changes_unit, is_challenge
from target.scsi.unit.task import ScsiTask


class LocalUnit:
    """One LU at this array. Implements ``ReplicaUnit``, which documents the methods."""

    def __init__(self, server: DeviceServer, lu: LogicalUnit) -> None:
        self._server = server
        self._lu = lu
        self.activity = VolumeActivity(server.activity, lu.activity)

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

        # The admission check stops the losers' later changes. It has already passed those that are in the task set.
        changes = [task for task in lu.tasks.all() if _is_change(lu, task)]
        losers = {nexus for nexus in self._server.nexuses.logged_in if fence.excludes(nexus)}
        aborted = [task for task in changes if fence.excludes(task.nexus)]
        for task in aborted:
            fence.note_change(task.nexus)
        abort_for_sender(self._server.transports, lu, aborted, losers, None)
        if initiator_name:
            self._clear_obstacles()

        # A write that an earlier win has aborted may still be running. A dormant one will never start.
        fence.drained = Event()
        running = [task for task in changes if task.is_aborted and not lu.tasks.is_dormant(task)]
        lu.tasks.call_when_ended(running, fence.drained.set)

    def _clear_obstacles(self) -> None:
        """End a SCSI-2 reservation, a STOP UNIT and a software write protection from before the win.

        Each array does so itself, because a loser can no longer undo them. Its persistent reservation is void.
        """
        lu = self._lu
        is_quorum = lu.pair is not None and lu.pair.is_quorum  # its reservation is part of the arbitration
        holder = lu.reservation.holder
        if holder is not None and lu.write_fence.excludes(holder) and not is_quorum:
            lu.reservation.drop(holder)

        lu.is_started = True
        if lu.is_software_write_protected:
            byte, mask = CONTROL_SWP
            lu.mode_pages[ModePage.CONTROL][byte] &= ~mask
            lu.apply_mode_pages()
            if not is_quorum:  # a unit attention could make a RESERVE fail
                lu.unit_attentions.establish(AscAscq.MODE_PARAMETERS_CHANGED)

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


def _is_change(lu: LogicalUnit, task: ScsiTask) -> bool:
    """Return True for a command that a fenced host must not finish.

    The writes of an EXTENDED COPY are tasks of their own, so a win need not wait for a copy between other LUs.
    """
    cdb = task.cdb.ljust(16, b"\0")
    row = find_row(cdb)
    if row is None or row.operation_code == OperationCode.EXTENDED_COPY:
        return False
    return changes_unit(row, cdb) and not is_challenge(lu, cdb)
