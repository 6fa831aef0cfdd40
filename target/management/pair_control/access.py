"""The interface through which the operations on pairs reach an array, and the one through which they report. [C]

``pairvol cci`` implements :class:`PairAccess` with the vendor CDBs (``target/command_framework/scsi_pairs.py``). The
commands that run in the array call its pairs directly (``target/management/commands/array_pairs.py``).
"""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from typing import Protocol

from storage_model.pair.states import Refusal
from storage_model.protocol.pair_cdb import PairControlOut
from storage_model.protocol.pair_status import PairStatus
from storage_model.site_names import SiteNames
from target.api.array_report import ArrayReport
from target.api.commands.pair import PairUsage
from target.api.progress import Progress
from target.management.pair_control.display import PairUnit
from target.management.pair_control.exit_codes import exit_code_text


@dataclass(frozen=True, slots=True)
class Rejection:
    """The reason why an array has rejected a command: a ``refusal`` of the pair, or else the ``text`` of an error."""

    refusal: Refusal | None
    text: str = ""

    def describe(self, sites: SiteNames) -> str:
        return self.text if self.refusal is None else self.refusal.describe(sites)


class PairAccess(Protocol):
    """The pairs of one array. Each method raises PairvolError if the array or the volume is unavailable."""

    async def find(self, names: Collection[str] = ()) -> list[PairUnit]:
        """Return the LUNs that have a pair configured, in any state including SMPL.

        If ``names`` is given, pairs may be left out unless they or their groups have one of those names.
        """

    async def read_status(self, lun: int) -> PairStatus: ...

    async def send(self, lun: int, command: PairControlOut, parameter_list: bytes = b"") -> Rejection | None:
        """Execute ``command`` once, and return None if it has succeeded."""

    async def report_array(self, luns: Collection[int] | None = None) -> ArrayReport:
        """Return the array's report. With ``luns``, it may omit all other volumes and the array's own findings."""

    async def fetch_usage(self, units: Sequence[PairUnit]) -> PairUsage:
        """Return the hosts and the unreplicated writes of the pairs, at each site that reports them."""


async def refresh_status(pairs: PairAccess, units: Sequence[PairUnit]) -> list[PairUnit]:
    """Return ``units`` with their present status."""
    refreshed = []
    for unit in units:
        status = await pairs.read_status(unit.lun)
        refreshed.append(replace(unit, status=replace(status, is_name_shared=unit.status.is_name_shared)))
    return refreshed


@dataclass(frozen=True, slots=True)
class Reporter:
    """The messages of one operation, such as ``resync``, to the operator. Its exit statuses are CCI's."""

    verb: str
    show: Callable[[Progress], None]

    def note(self, name: str, text: str) -> None:
        """Report ``text`` about the pair or group ``name``."""
        self.show(Progress(f"{self.verb} {name}: {text}", is_note=True))

    def fail(self, name: str, exit_code: int, text: str) -> int:
        """Report a failure, and return its ``exit_code``."""
        self.note(name, f"{exit_code} {exit_code_text(exit_code)}: {text}")
        return exit_code
