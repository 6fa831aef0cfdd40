"""The findings that follow from a full disk.

They keep their place in the report, and their level. They lose their advice, because only free space can end them.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.snapshot import compute_reserve_bytes
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.standards.scsi_sense_codes import format_sense
from target.api.health_report import Finding, Kind
from target.api.site_facts import FileSystemFacts, SiteFacts
from target.health.findings.sites import check_space

_FULL_BYTES = 16 * REGION_BYTES
"""The free space below which writes fail. A volume with snapshots also leaves their reserve free."""
_NO_SPACE = format_sense(SenseKey.DATA_PROTECT, AscAscq.SPACE_ALLOCATION_FAILED_WRITE_PROTECT)
_SUSPENSIONS = (Kind.STALE, Kind.SUSPENDED)


def mark_consequences(findings: Sequence[Finding], sites: Sequence[SiteFacts]) -> list[Finding]:
    """Return the ``findings``, each of which is about one volume, with the ``cause`` that explains it, if any."""
    marked = list(findings)
    for cause, names in _list_full_disks(sites):
        # Without the link, free space would start no resync.
        suspensions = (each for each in findings if each.kind in _SUSPENSIONS and sites[1:])
        suspended = names.intersection(each.subject for each in suspensions if each.site in ("", cause.site))
        for index, each in enumerate(marked):
            is_refusal = each.kind is Kind.HOST_CANNOT_WRITE and each.detail == _NO_SPACE and each.subject in names
            if is_refusal or (each.kind in (*_SUSPENSIONS, Kind.ONLY_REPLICA) and each.subject in suspended):
                marked[index] = replace(each, cause=each.cause or cause.summarize(), fixes=())
    return marked


def _list_full_disks(sites: Sequence[SiteFacts]) -> Iterator[tuple[Finding, set[str]]]:
    """Yield the finding of each full disk, with the volumes that it can stop. A group is suspended as a whole."""
    for site in sites:
        for file_system in site.file_systems:
            if (names := _list_blocked_volumes(file_system)) and (finding := check_space(site, file_system)):
                groups = {each.group for each in site.volumes if each.name in names and each.group}
                yield finding, names.union(each.name for each in site.volumes if each.group in groups)


def _list_blocked_volumes(file_system: FileSystemFacts) -> set[str]:
    if file_system.free_bytes < _FULL_BYTES:
        return {*file_system.volumes, *file_system.snapshot_volumes}
    is_at_reserve = file_system.free_bytes < compute_reserve_bytes(file_system.total_bytes) + _FULL_BYTES
    return set(file_system.snapshot_volumes if is_at_reserve else ())


def name_effects(findings: Sequence[Finding]) -> Iterator[Finding]:
    """Yield the ``findings`` with their ``effects``, because the text omits the findings that have a cause."""
    effects = [each for each in findings if each.cause and each.kind is not Kind.ONLY_REPLICA]
    for finding in findings:
        own = [each for each in effects if each.cause == finding.summarize()]
        more = f", and {len(own) - 1} more" if own[1:] else ""
        text = f"this affects {own[0].subject} ({own[0].text}){more}" if own else ""
        yield finding if text == finding.effects else replace(finding, effects=text)
