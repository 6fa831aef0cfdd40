"""LUN masking: the logical units that an I_T nexus may see, its permissions and the site of its host."""

from collections.abc import Collection, Container, Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import Any

from storage_model.protocol.pair_cdb import name_shim
from target.scsi.unit.logical_unit import LogicalUnit


class Role(Enum):
    """The control over the array that an I_T nexus has, in addition to I/O."""

    HOST = "admitted by an access rule without admin = true: no pair control, except to arbitrate a quorum disk"
    ANONYMOUS = "the array has no access rules: pair control"
    ADMIN = "admitted by an access rule with admin = true: pair control"


class Privilege(Enum):
    """A class of operator commands."""

    MONITOR = "read the state and configuration of the whole array"
    CONTROL_PAIRS = "PAIR CONTROL OUT"


@dataclass(frozen=True, slots=True)
class LunMask:
    """The access rights of one I_T nexus.

    ``luns`` None allows all LUNs, including those added later. ``is_local_host`` is whether the host is at this array's
    site, or None if that is not configured.
    """

    luns: frozenset[int] | None = None
    read_only: bool = False
    is_local_host: bool | None = None
    role: Role = Role.HOST
    shim: str = ""
    """The initiator name of the host's own shim, or "" if the access rule leaves the choice of a shim to the host."""
    is_relayed: bool = False
    """True if that shim relays the session or, if the host has none, a shim without a token does."""
    needs_shim: bool = True
    """False if the access rule allows a RESERVE of a quorum disk that no shim arbitrates."""
    can_see_exports: bool = True
    """False if the initiator's name, which anybody can claim, must not give it the snapshots exported to that name."""
    session_luns: frozenset[int] | None = None
    """The only LUNs that this session shows, if its host uses other sessions for the rest of its ``luns``."""
    visible_luns: frozenset[int] | None = field(init=False, repr=False, compare=False)
    """The LUNs that the session shows, or None for all. It is no property, because the fast path reads it."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "visible_luns", self.luns if self.session_luns is None else self.session_luns)

    def limit_session(self, luns: frozenset[int]) -> LunMask:
        """Return the mask of a session that shows only those ``luns`` which the host may use."""
        return replace(self, session_luns=luns if self.luns is None else luns & self.luns, can_see_exports=False)

    @property
    def can_reserve_quorum(self) -> bool:
        """True if the session may reserve an active/passive quorum disk. That reservation is local to this array."""
        return self.is_relayed or not self.needs_shim

    @property
    def bypasses_shim(self) -> bool:
        """True if the host has its own shim, but that would not arbitrate a RESERVE of this session."""
        return bool(self.shim) and not self.is_relayed

    def permits(self, privilege: Privilege) -> bool:
        """Return True if the nexus may run the operator commands of class ``privilege``."""
        return self.role is not Role.HOST and (privilege is Privilege.MONITOR or not self.read_only)

    def revokes_access(self, old: LunMask, luns: Collection[int]) -> bool:
        """Return True if this mask becomes read-only, or hides all of ``luns`` that the ``old`` mask showed."""
        if self.read_only and not old.read_only:
            return True
        had = luns if old.luns is None else old.luns.intersection(luns)
        return bool(had) and self.luns is not None and self.luns.isdisjoint(had)


NO_RULES = LunMask(role=Role.ANONYMOUS)
"""The rights of every nexus at an array without access rules."""


@dataclass(slots=True)
class InitiatorLuns:
    """The LUNs that ``initiator`` may see at an array that has private LUNs, if its mask allows ``luns``.

    ``owners`` has the only host that sees each private LUN. Its shim sees the LUN too, because it inspects every LUN
    that the host reserves. The masks do not apply to those LUNs.
    """

    initiator: str
    luns: frozenset[int] | None
    owners: Mapping[int, str]

    def __contains__(self, lun: Any) -> bool:
        if lun in self.owners:
            owner = self.owners[lun]
            return self.initiator == owner or self.initiator == name_shim(owner)
        return self.luns is None or lun in self.luns


class MaskedUnits(Mapping[int, LogicalUnit]):
    """A live view of ``units``, restricted to ``luns``. It reflects LUs that are added or removed later."""

    __slots__ = ("_luns", "_units")

    def __init__(self, units: Mapping[int, LogicalUnit], luns: Container[int]) -> None:
        self._units = units
        self._luns = luns

    def __getitem__(self, lun: int) -> LogicalUnit:
        if lun not in self._luns:
            raise KeyError(lun)
        return self._units[lun]

    def __iter__(self) -> Iterator[int]:
        return (lun for lun in self._units if lun in self._luns)

    def __len__(self) -> int:
        return sum(lun in self._luns for lun in self._units)
