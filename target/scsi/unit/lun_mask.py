"""LUN masking: which logical units one I_T nexus may see, and whether it may write; and where its host is."""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass

from target.scsi.unit.logical_unit import LogicalUnit


@dataclass(frozen=True, slots=True)
class LunMask:
    """``luns`` None: all of them, also those that come later. ``near``: the host is at this array's site, or is not;
    None: nobody has said."""

    luns: frozenset[int] | None = None
    read_only: bool = False
    is_local_host: bool | None = None

    @property
    def is_restrictive(self) -> bool:
        """True unless it lets everything through."""
        return self.luns is not None or self.read_only

    def revokes_access(self, old: "LunMask", luns: Collection[int]) -> bool:
        """Whether a nexus that had the ``old`` mask may do less with one of ``luns``."""
        if self.read_only and not old.read_only:
            return True
        had = luns if old.luns is None else old.luns.intersection(luns)
        return self.luns is not None and not self.luns.issuperset(had)


class MaskedUnits(Mapping[int, LogicalUnit]):
    """The units that ``luns`` lets through, as they are at the moment: units come and go while an array serves."""

    __slots__ = ("_luns", "_units")

    def __init__(self, units: Mapping[int, LogicalUnit], luns: frozenset[int]) -> None:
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
