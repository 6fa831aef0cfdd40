"""Which disk each I_T nexus takes for the one at a LUN.

An initiator looks at a disk once, and then uses its LUN for ever: Linux compares no identity after a unit attention, a
reset or a new login of its own. Whoever has used a LUN must not write to another disk there before it has looked anew.
"""

from collections.abc import Callable, Iterable, Mapping

from storage_model.nexus import ITNexus
from storage_model.standards.scsi_pages import VpdPage
from target.scsi.unit.logical_unit import LogicalUnit

_IDENTITY_PAGES = (VpdPage.UNIT_SERIAL_NUMBER, VpdPage.DEVICE_IDENTIFICATION)
MAX_LOST_NEXUSES = 4096
"""Nexuses that were lost without a logout and are remembered; the oldest make room."""


class LunIdentities:
    """The disks that each nexus has found, by LUN; a disk is the first designator of its VPD page 83h.

    That outlives a lost connection, since the initiator comes back by itself and goes on. One that logs out has given
    its disks up. ``changed`` hears of each nexus whose knowledge has changed.
    """

    def __init__(self) -> None:
        self.on_change: Callable[[ITNexus], None] = lambda nexus: None
        self._active: dict[ITNexus, dict[int, str]] = {}
        self._lost: dict[ITNexus, dict[int, str]] = {}  # lost without a logout, oldest first

    def restore(self, known: Iterable[tuple[ITNexus, Mapping[int, str]]]) -> None:
        """What nexuses knew when the array ended."""
        self._lost = {nexus: dict(units) for nexus, units in known}

    def get_wwids(self, nexus: ITNexus) -> Mapping[int, str]:
        """Disks by LUN; empty for a nexus that knows none."""
        return self._active.get(nexus) or self._lost.get(nexus, {})

    def on_nexus_established(self, nexus: ITNexus) -> None:
        self._active[nexus] = self._lost.pop(nexus, {})

    def on_nexus_lost(self, nexus: ITNexus, *, logged_out: bool) -> None:
        units = self._active.pop(nexus, {})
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
        """A command of a nexus that may not have looked: it takes what is there."""
        if unit.lun not in self._active.get(nexus, {}):
            self._record_wwid(nexus, unit)

    def record_inquiry(self, nexus: ITNexus, unit: LogicalUnit, page: int | None) -> None:
        """INQUIRY has told a VPD page; None: standard data, which are the same for all disks, and read all the time.

        A search for disks begins with standard data. Linux' rescan of a disk that it has begins with the list of pages,
        reads the identity as well, and compares nothing; ``iscsiadm -m session --rescan`` does that to every disk.
        """
        rescan = unit.stale_nexuses.get(nexus)
        if rescan is None and nexus in unit.stale_nexuses:
            rescan = unit.stale_nexuses[nexus] = page == VpdPage.SUPPORTED_PAGES
        if page in _IDENTITY_PAGES and not rescan:
            unit.stale_nexuses.pop(nexus, None)
            self._record_wwid(nexus, unit)
        else:
            self.record_use(nexus, unit)

    def _record_wwid(self, nexus: ITNexus, unit: LogicalUnit) -> None:
        units, disk = self._active.get(nexus), _get_wwid(unit)
        if units is not None and units.get(unit.lun) != disk:
            units[unit.lun] = disk
            self.on_change(nexus)

    def verify(self, nexus: ITNexus, unit: LogicalUnit) -> bool:
        """They meet for the first time since the login, or the unit has changed. False: the nexus knows another one."""
        known = self._active.get(nexus, {}).get(unit.lun)
        if known is None or known == _get_wwid(unit):
            return True
        unit.stale_nexuses[nexus] = None
        return False


def _get_wwid(unit: LogicalUnit) -> str:
    """Its first designator, the one that hosts name it by: others may come with a new version."""
    return unit.identity.unit_designators()[0].value.hex()
