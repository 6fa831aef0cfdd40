"""The I_T nexuses of an array, and what their LUN masks allow."""

from collections.abc import Callable, Iterable, Mapping

from storage_model.nexus import ITNexus
from target.scsi.unit.logical_unit import LogicalUnit
from target.scsi.unit.lun_mask import NO_RULES, InitiatorLuns, LunMask, MaskedUnits, Privilege


class NexusTable:
    """The nexuses that are logged in, and their view of ``logical_units``."""

    def __init__(self, logical_units: Mapping[int, LogicalUnit], is_read_only_host: Callable[[str], bool]) -> None:
        self.logical_units = logical_units
        self.is_read_only_host = is_read_only_host
        """A function that returns True if the access rules let an initiator only read, even if it is not logged in."""
        self.knows_rule: Callable[[ITNexus], bool] = lambda nexus: True
        """A function that returns False for a nexus of another array, if that array may have another rule for it."""
        self.private_luns: dict[int, str] = {}
        """The LUNs that only one initiator sees, whatever the masks allow, with the name of that initiator."""
        self.masks: dict[ITNexus, LunMask] = {}
        """A nexus without an entry has full access. An entry outlasts the session until its tasks have ended."""
        self.logged_in: set[ITNexus] = set()

    def is_logged_in(self, nexus: ITNexus) -> bool:
        """Return True while the nexus has a session. Its commands may still be in flight after the session ends."""
        return nexus in self.logged_in

    def visible_units(self, nexus: ITNexus) -> Mapping[int, LogicalUnit]:
        """Return the logical units that the LUN mask of the nexus allows, by LUN."""
        if self.private_luns:
            return MaskedUnits(self.logical_units, self.get_allowed_luns(nexus))
        if self.masks:
            mask = self.masks.get(nexus)
            if mask is not None and (luns := mask.visible_luns) is not None:
                return MaskedUnits(self.logical_units, luns)
        return self.logical_units

    def get_host_units(self, nexus: ITNexus) -> Mapping[int, LogicalUnit]:
        """Like :meth:`visible_units`, but include the volumes for which the host uses its other sessions."""
        mask = self.masks.get(nexus, NO_RULES)
        if mask.session_luns is None:
            return self.visible_units(nexus)
        return MaskedUnits(self.logical_units, InitiatorLuns("", mask.luns, self.private_luns))

    def list_luns(self, nexus: ITNexus) -> list[int]:
        """Return the LUNs that REPORT LUNS shows to the nexus, in ascending order."""
        return sorted(lun for lun, unit in self.visible_units(nexus).items() if not unit.is_hidden)

    def get_allowed_luns(self, nexus: ITNexus) -> InitiatorLuns:
        """Return the LUNs that the nexus may see, whether or not they have an LU."""
        mask = self.masks.get(nexus, NO_RULES)
        return InitiatorLuns(nexus.initiator_name if mask.can_see_exports else "", mask.visible_luns, self.private_luns)

    def has_lun_list(self, nexus: ITNexus) -> bool:
        """Return True if the LUN mask of the nexus allows only certain volumes."""
        return self.masks.get(nexus, NO_RULES).visible_luns is not None

    def hidden_units(self, nexus: ITNexus) -> Iterable[LogicalUnit]:
        """Return the logical units that the LUN mask hides from the nexus."""
        visible = self.visible_units(nexus)
        if visible is self.logical_units:
            return ()
        return [unit for lun, unit in self.logical_units.items() if lun not in visible]

    def is_read_only(self, nexus: ITNexus) -> bool:
        """Return True if every logical unit is write-protected for this nexus."""
        return nexus in self.masks and self.masks[nexus].read_only

    def has_write_access(self, nexus: ITNexus, unit: LogicalUnit) -> bool:
        """Return True if the nexus is logged in, is not stale at ``unit``, and has a LUN mask that allows writes."""
        is_admitted = nexus in self.logged_in and nexus not in unit.stale_nexuses
        return is_admitted and unit.lun in self.visible_units(nexus) and not self.is_read_only(nexus)

    def permits(self, nexus: ITNexus, privilege: Privilege) -> bool:
        """Return True if the access rules allow the nexus the operator commands of class ``privilege``."""
        return self.masks.get(nexus, NO_RULES).permits(privilege)

    def bypasses_shim(self, nexus: ITNexus) -> bool:
        """Return True if the host of the nexus has its own shim, which does not relay this session."""
        return self.masks.get(nexus, NO_RULES).bypasses_shim

    def can_reserve_quorum(self, nexus: ITNexus) -> bool:
        """Return True if a shim arbitrates a RESERVE of the nexus, or its access rule needs none."""
        return nexus not in self.masks or self.masks[nexus].can_reserve_quorum

    def is_local_host(self, nexus: ITNexus) -> bool | None:
        """Return whether the host of the nexus is at this array's site, or None if that is not configured."""
        return self.masks[nexus].is_local_host if nexus in self.masks else None
