"""Detection of stale LUN mappings: the WWID that each I_T nexus last saw at each LUN.

An initiator identifies a disk once and then keeps using its LUN. Linux does not compare the identity after a unit
attention, a reset or an automatic re-login. If a different disk appears at a LUN, an initiator that used the old disk
must not write to the new one until it has read the new identity.
"""

from collections.abc import Callable, Iterable, Mapping

from storage_model.nexus import ITNexus
from storage_model.protocol.pair_cdb import is_shim_name
from storage_model.standards.scsi_pages import VpdPage
from target.scsi.unit.logical_unit import LogicalUnit

_IDENTITY_PAGES = (VpdPage.UNIT_SERIAL_NUMBER, VpdPage.DEVICE_IDENTIFICATION)
MAX_LOST_NEXUSES = 4096
"""Maximum number of remembered nexuses that were lost without a logout. The oldest is evicted first."""
_EARLIER_WWID = "earlier"  # the record of a nexus whose initiator is stale at the peer


class LunIdentities:
    """The WWIDs that each nexus has seen, by LUN. A WWID is the first designator in VPD page 83h.

    The record survives connection loss, because the initiator reconnects and continues with the same disks. A logout
    discards the record. ``on_change`` is called with each nexus whose record has changed.
    """

    def __init__(self) -> None:
        self.on_change: Callable[[ITNexus], None] = lambda nexus: None
        self._active: dict[ITNexus, dict[int, str]] = {}
        self._lost: dict[ITNexus, dict[int, str]] = {}  # lost without a logout, oldest first
        self._unread: dict[ITNexus, set[int]] = {}  # the LUNs that an active nexus uses without having read their WWIDs
        self.stale_at_peer: dict[int, set[str]] = {}
        """The initiators with a stale mapping at the peer, by LUN. They are stale here too until they read the WWID."""

    def restore(self, known: Iterable[tuple[ITNexus, Mapping[int, str]]]) -> None:
        """Load the records that were persisted before the array restarted."""
        self._lost = {nexus: dict(units) for nexus, units in known}

    def get_wwids(self, nexus: ITNexus) -> Mapping[int, str]:
        """Return the WWIDs that the nexus has seen, by LUN. The mapping is empty for an unknown nexus."""
        return self._active.get(nexus) or self._lost.get(nexus, {})

    def list_known_luns(self, initiator_name: str | None = None) -> set[int]:
        """Return the LUNs at which an initiator, or any, may still have a disk, because it has not logged out since."""
        records = (*self._active.items(), *self._lost.items())
        return {lun for nexus, wwids in records if initiator_name in (None, nexus.initiator_name) for lun in wwids}

    def list_users(self, unit: LogicalUnit) -> list[ITNexus]:
        """Return the logged-in nexuses of hosts that have used or identified the LU under its current WWID."""
        return _find_users(self._active, unit)

    def list_lost_users(self, unit: LogicalUnit) -> list[ITNexus]:
        """Like :meth:`list_users`, but return the nexuses that were lost without a logout, and may reconnect."""
        return _find_users(self._lost, unit)

    def list_stale_initiators(self, unit: LogicalUnit) -> list[str]:
        """Return the initiators that remember another disk at the LU's LUN, and have not found the present one."""
        records = (*self._active.items(), *self._lost.items())
        wwid = _get_wwid(unit)
        known = {(nexus.initiator_name, wwids[unit.lun]) for nexus, wwids in records if unit.lun in wwids}
        return sorted({name for name, _ in known if (name, wwid) not in known})

    def on_nexus_established(self, nexus: ITNexus) -> None:
        self._active[nexus] = self._lost.pop(nexus, {})
        self._unread[nexus] = set()

    def on_nexus_lost(self, nexus: ITNexus, *, logged_out: bool) -> None:
        units = self._active.pop(nexus, {})
        self._unread.pop(nexus, None)
        if not units:
            return
        if logged_out:
            self.on_change(nexus)
            return
        self._lost[nexus] = units
        if len(self._lost) > MAX_LOST_NEXUSES:
            oldest = next(iter(self._lost))
            del self._lost[oldest]
            self.on_change(oldest)

    def record_use(self, nexus: ITNexus, unit: LogicalUnit) -> None:
        """Record the current WWID for a nexus that uses the LU, unless a WWID is already recorded for that LUN."""
        if unit.lun not in self._active.get(nexus, {}):
            self._record_wwid(nexus, unit)
            self._unread.get(nexus, set()).add(unit.lun)

    def rebind(self, unit: LogicalUnit) -> None:
        """Record the LU's new WWID for the nexuses that never read its old one.

        Call this when the LU of a rebuilt array regains its WWID. Those hosts know the disk from the lost array.
        """
        for nexus, luns in self._unread.items():
            if unit.lun in luns:
                self._record_wwid(nexus, unit)

    def record_inquiry(self, nexus: ITNexus, unit: LogicalUnit, page: int | None) -> None:
        """Note that ``nexus`` sent an INQUIRY, and clear its stale LUN mapping if it has now identified the new disk.

        ``page`` is the VPD page, or None for standard data. Only a page that carries the disk's identity clears the
        stale mapping; standard data is the same for all disks and is read frequently.

        A Linux rescan of a known disk (``iscsiadm -m session --rescan``) does not clear it, because Linux reads the
        identity without comparing it. A rescan is recognised by its first INQUIRY, which is for the Supported VPD Pages
        page. Discovery of a new disk starts with standard data instead.
        """
        rescan = unit.stale_nexuses.get(nexus)
        if rescan is None and nexus in unit.stale_nexuses:
            rescan = unit.stale_nexuses[nexus] = page == VpdPage.SUPPORTED_PAGES
        if page in _IDENTITY_PAGES and not rescan:
            unit.stale_nexuses.pop(nexus, None)
            self.stale_at_peer.get(unit.lun, set()).discard(nexus.initiator_name)
            self._unread.get(nexus, set()).discard(unit.lun)
            self._record_wwid(nexus, unit)
        else:
            self.record_use(nexus, unit)

    def _record_wwid(self, nexus: ITNexus, unit: LogicalUnit) -> None:
        units = self._active.get(nexus)
        wwid = _get_wwid(unit)
        if units is not None and units.get(unit.lun) != wwid:
            units[unit.lun] = wwid
            self.on_change(nexus)

    def verify(self, nexus: ITNexus, unit: LogicalUnit) -> bool:
        """Check that ``nexus`` does not remember a different WWID at this LUN. If it does, flag it and return False.

        A flagged nexus has a stale LUN mapping, and its I/O is rejected until it rescans. Called when the LU becomes
        visible to the nexus and when the identity of the LU changes.
        """
        units = self._active.get(nexus, {})
        unread = self._unread.get(nexus, set())
        is_stale_at_peer = nexus.initiator_name in self.stale_at_peer.get(unit.lun, ())
        if is_stale_at_peer and (unit.lun not in units or unit.lun in unread):
            units[unit.lun] = _EARLIER_WWID
            unread.discard(unit.lun)
            self.on_change(nexus)
        known = units.get(unit.lun)
        if known is None or known == _get_wwid(unit):
            return True
        unit.stale_nexuses[nexus] = None
        return False


def _find_users(known: Mapping[ITNexus, Mapping[int, str]], unit: LogicalUnit) -> list[ITNexus]:
    if not (seen := [(nexus, units[unit.lun]) for nexus, units in known.items() if unit.lun in units]):
        return []
    wwid = _get_wwid(unit)
    users = (nexus for nexus, known_wwid in seen if known_wwid == wwid)
    return [nexus for nexus in users if not is_shim_name(nexus.initiator_name)]


def _get_wwid(unit: LogicalUnit) -> str:
    """Return the WWID of the logical unit: its first designator in VPD page 83h, in hexadecimal.

    Hosts identify the disk by that designator. Any others are ignored, so that adding one does not change the WWID.
    """
    return unit.identity.unit_designators()[0].value.hex()
