"""The rejection of hosts that may have another disk cached at a LUN, because its WWID has changed. [C]"""

import logging
from collections.abc import Callable, Collection, Iterable, Mapping

from storage_model.nexus import ITNexus
from storage_model.shell import format_command
from target.scsi.unit.attachments import Attachments
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.scsi.unit.nexus_table import NexusTable

log = logging.getLogger("pairvol.scsi")


class StaleHosts:
    """Derives each LU's ``stale_nexuses`` from the attachments, after a login and after a change of either.

    ``list_allowed_hosts`` returns the hosts that an access rule admits to a LUN, given all known hosts.
    """

    def __init__(
        self,
        nexuses: NexusTable,
        attachments: Attachments,
        list_allowed_hosts: Callable[[int, Collection[str]], Iterable[str]],
    ) -> None:
        self._nexuses = nexuses
        self._attachments = attachments
        self._list_allowed_hosts = list_allowed_hosts

    def set_identity(self, lu: LogicalUnit, identity: UnitIdentity, *, is_regained: bool = False) -> None:
        """Change the identity of an LU. The hosts that are attached to its old WWID become stale.

        ``is_regained`` is True if a rebuilt array gets back the WWID that its predecessor served at this LUN.
        """
        lu.identity = identity
        if is_regained:
            self._attachments.rebind(lu)
        self._update_unit(lu)

    def set_peer_attachments(self, lu: LogicalUnit, wwids: Mapping[str, str]) -> None:
        """Take note of the WWIDs to which hosts are attached at the peer's replica of ``lu``, by initiator name."""
        self._attachments.record_peer_report(lu, wwids)
        self._update_unit(lu)

    def presume_attached(self, lu: LogicalUnit) -> None:
        """Attach each known host that an access rule admits to the LU, because its record may be incomplete."""
        for host in self._list_allowed_hosts(lu.lun, self._attachments.list_known_hosts()):
            self._attachments.presume_attached(host, lu)

    def reattach(self, lu: LogicalUnit, host: str) -> None:
        """Admit the stale initiator ``host`` to the LU. An operator must have confirmed that it has no old cache."""
        self._attachments.reattach(host, lu)
        self._update_unit(lu)

    def _update_unit(self, lu: LogicalUnit) -> None:
        for nexus in sorted(self._nexuses.logged_in):
            if self._nexuses.visible_units(nexus).get(lu.lun) is lu:
                self.update_nexus(lu, nexus)

    def update_nexus(self, lu: LogicalUnit, nexus: ITNexus) -> None:
        """Reject or admit the nexus at the LU, according to whether its host may have another disk cached there."""
        host = nexus.initiator_name
        is_stale = self._attachments.is_stale(host, lu)
        if is_stale and nexus not in lu.stale_nexuses:
            lu.stale_nexuses.add(nexus)
            log.warning(
                "LUN %d: the WWID changed since %s last used this LUN; its commands are rejected until you detach the"
                " old disk on that host, and run %s",
                lu.lun,
                nexus,
                format_command("pairvol host reattach {}", host),
            )
        elif not is_stale and nexus in lu.stale_nexuses:
            lu.stale_nexuses.remove(nexus)
            self._attachments.record_use(nexus, lu)  # no unit attention may be left to mark its first command
            log.info("LUN %d: %s: stale -> admitted", lu.lun, nexus)
