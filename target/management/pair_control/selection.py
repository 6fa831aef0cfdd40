"""The selection of pairs and volumes by name, and the reports about a selection. [C]"""

from collections.abc import Sequence
from dataclasses import dataclass

from storage_model.errors import UnknownName, UserError, list_names, suggest_name
from storage_model.pair.states import PairState
from storage_model.protocol.pair_status import StatusFlag
from storage_model.shell import format_command
from target.api.array_report import ArrayReport, UnitReport
from target.api.health_report import Health
from target.catalog.groups import Groups, Member
from target.management.pair_control.access import PairAccess
from target.management.pair_control.display import PairUnit, select_by_name, select_group


@dataclass(frozen=True, slots=True)
class Selection:
    """The ``name`` of a volume, a pair or a group, or else CCI's ``group`` and ``pair``. The default selects all."""

    name: str | None = None
    is_single: bool = False
    group: str | None = None
    pair: str | None = None
    site_option: str = ""
    """The option with which the command takes a site, if it has one."""
    local_fix: str = ""
    """The advice if ``name`` is a local volume or group. The default is to replicate it."""

    @property
    def names(self) -> list[str]:
        return [name for name in (self.name, self.group, self.pair) if name is not None]

    def apply(self, units: Sequence[PairUnit]) -> list[PairUnit]:
        """Return the selected ``units``. Raises UserError if a name matches none."""
        if self.name is not None:
            return select_by_name(units, self.name, is_single=self.is_single)
        return select_group(units, self.group, self.pair) if self.names else list(units)


def index_volumes(health: Health) -> Groups:
    """Return the names and groups of the reported volumes, without their settings."""
    return Groups(Member(each.name, each.lun, group=each.group, pair=each.pair) for each in health.volumes)


async def find_selected(pairs: PairAccess, selection: Selection) -> list[PairUnit]:
    """Return the selected pairs. Raises UserError, which is an UnknownName if the peer may have the volume."""
    units = await pairs.find(selection.names)
    try:
        return selection.apply(units)
    except UserError:
        # Retry with all pairs, because the name may be that of a volume whose pair has another name. If the retry fails
        # too, its error can list all pairs.
        units = await pairs.find()

    try:
        return selection.apply(units)
    except UserError as error:
        if (name := selection.name) is None:
            raise
        groups = index_volumes((await pairs.report_array()).health)
        if name in groups.members or (name in groups.by_name and not selection.is_single):
            kind = "volume" if name in groups.members else "group"
            command = format_command("pairvol volume set {} --active-active", name)
            fix = selection.local_fix or f"to replicate it, run {command} or --active-passive"
            raise UserError(f"{kind} {name} is local", fix=fix) from None
        _check_not_a_site(units, name, selection.site_option)
        raise UnknownName(str(error), name) from None


def _check_not_a_site(units: Sequence[PairUnit], name: str, site_option: str) -> None:
    if name and any(name in (unit.status.site, unit.status.peer_site) for unit in units):
        groups = list_names(sorted({unit.status.group_name for unit in units}))
        option = f", followed by {site_option} {name}" if site_option else ""
        raise UserError(f"{name} is a site", fix=f"give a volume or a group ({groups}){option}")


def find_volume(report: ArrayReport, name: str) -> UnitReport:
    """Return the volume that has this name, or else this LUN. Raises UserError."""
    units = report.units
    by_name = {str(unit.lun): unit for unit in units} | {unit.volume: unit for unit in units}
    if name not in by_name:
        index_volumes(report.health).check_not_a_group(name)
        raise UnknownName(f"there is no volume {name}{suggest_name(name, (unit.volume for unit in units))}", name)
    return by_name[name]


async def fetch_problems(pairs: PairAccess, units: Sequence[PairUnit]) -> tuple[str, ...]:
    """Return the array's problems if they can explain a failure: a pair is disconnected, unpaired or can fail over."""
    for status in (unit.status for unit in units):
        if StatusFlag.LINK_UP not in status.flags or status.state is PairState.SMPL or status.has_auto_failover:
            return (await pairs.report_array()).problems
    return ()
