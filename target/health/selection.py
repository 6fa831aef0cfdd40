"""The part of a health report that concerns the volumes that a command names. [C]"""

from collections.abc import Iterable
from dataclasses import replace

from storage_model.errors import list_names
from target.api.advice import Fix
from target.api.health_report import Health, VolumeHealth
from target.health.headline import add_headline
from target.management.pair_control.access import PairAccess
from target.management.pair_control.selection import Selection, find_selected, index_volumes


async def select_health(pairs: PairAccess, health: Health, selection: Selection) -> Health:
    """Return the part of ``health`` that concerns the selection, which may also have local volumes."""
    if not selection.names:
        return health
    members = index_volumes(health).select(selection.name or "")
    members = tuple(each for each in members if each.volume == selection.name or not selection.is_single)
    if not all(each.pair for each in members):
        return select_volumes(health, (each.volume for each in members))
    return select_volumes(health, (unit.status.volume_name for unit in await find_selected(pairs, selection)))


def select_volumes(health: Health, selection: Iterable[str]) -> Health:
    """Return ``health`` for only the volumes named in ``selection``, and for the sites as a whole."""
    wanted = set(selection)
    volumes = tuple(volume for volume in health.volumes if volume.name in wanted)
    names = {volume.name for volume in volumes}

    findings = []
    shown = _command_names(volumes)
    hidden = _command_names(health.volumes) - shown
    for finding in health.findings:
        if selected := tuple(name for name in finding.volumes if name in names):
            fixes = tuple(fix for fix in finding.fixes if _is_shown(fix, shown, hidden))
            findings.append(replace(finding, subject=list_names(selected), volumes=selected, fixes=fixes))
        elif not finding.volumes:
            findings.append(finding)

    schedules = tuple(each for each in health.schedules if each.status.name not in hidden)
    groups = {volume.group for volume in volumes}
    clusters = tuple(each for each in health.clusters if each.group in groups)
    sites = tuple(replace(site, other_volumes=()) for site in health.sites)
    return add_headline(
        Health(findings=tuple(findings), sites=sites, volumes=volumes, schedules=schedules, clusters=clusters)
    )


def _is_shown(fix: Fix, shown: set[str], hidden: set[str]) -> bool:
    """Return False for a fix that concerns only volumes that are not selected."""
    return bool(fix.operands & shown) or not fix.operands & hidden


def _command_names(volumes: Iterable[VolumeHealth]) -> set[str]:
    return {name for volume in volumes for name in (volume.name, volume.pair, volume.group)}
