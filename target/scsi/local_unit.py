"""A paired logical unit and its hosts, as its replica sees them. [C]"""

from collections.abc import Collection, Mapping

from storage_model.nexus import ITNexus
from target.catalog.tuning import Tuning
from target.scsi.device_server import DeviceServer
from target.scsi.unit.activity import VolumeActivity
from target.scsi.unit.alua_report import announce_changes
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity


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

    def on_resized(self) -> None:
        self._lu.on_capacity_changed()
