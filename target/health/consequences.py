"""The findings that follow from a full disk.

They keep their place in the report, and their level. They lose their advice, because only free space can end them.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.snapshot import compute_reserve_bytes
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.standards.scsi_sense_codes import format_sense
from target.api.health_report import Finding, Kind
from target.api.site_facts import FileSystemFacts, SiteFacts
from target.health.findings.sites import describe_space_risk

_FULL_BYTES = 16 * REGION_BYTES
"""The free space below which a file system without snapshots counts as full."""
_NO_SPACE = format_sense(SenseKey.DATA_PROTECT, AscAscq.SPACE_ALLOCATION_FAILED_WRITE_PROTECT)
_NAMED_EFFECTS = (Kind.HOST_CANNOT_WRITE, Kind.STALE, Kind.SUSPENDED)


def mark_consequences(findings: Iterable[Finding], sites: Sequence[SiteFacts]) -> Iterator[Finding]:
    """Yield the ``findings``, each of which is about one volume, with the ``cause`` that explains it, if any."""
    full_sites = _find_full_sites(sites)
    for finding in findings:
        is_explained = any(
            _follows_from_full_disk(finding, site, sites) for site in full_sites.get(finding.subject, ())
        )
        yield replace(finding, cause=Kind.LOW_SPACE, fixes=()) if is_explained else finding


def name_effects(findings: Sequence[Finding], sites: Sequence[SiteFacts]) -> Iterator[Finding]:
    """Yield the ``findings``. That of a full disk names its effects, because the text omits their own findings."""
    full_sites = _find_full_sites(sites)
    effects = [each for each in findings if each.cause is not None and each.kind in _NAMED_EFFECTS]
    for finding in findings:
        own = [each for each in effects if finding.site in full_sites[each.volumes[0]]]
        if finding.kind is Kind.LOW_SPACE and own:
            more = f", and {len(own) - 1} more" if own[1:] else ""
            yield replace(finding, detail=f"{finding.detail}; this affects {own[0].subject} ({own[0].text}){more}")
        else:
            yield finding


def _find_full_sites(sites: Sequence[SiteFacts]) -> Mapping[str, set[str]]:
    """Return the sites at which a volume's disk is full, by volume name. A group is suspended as a whole."""
    found: dict[str, set[str]] = {}
    for site in sites:
        full = (each for each in site.file_systems if _is_full(each) and describe_space_risk(site, each))
        names = {name for each in full for name in (*each.volumes, *each.snapshot_volumes)}
        groups = {each.group for each in site.volumes if each.name in names and each.group}
        for name in names.union(each.name for each in site.volumes if each.group in groups):
            found.setdefault(name, set()).add(site.name)
    return found


def _is_full(file_system: FileSystemFacts) -> bool:
    reserve_bytes = compute_reserve_bytes(file_system.total_bytes) if file_system.snapshot_volumes else 0
    return file_system.free_bytes < reserve_bytes + _FULL_BYTES


def _follows_from_full_disk(finding: Finding, full_site: str, sites: Sequence[SiteFacts]) -> bool:
    if finding.kind is Kind.HOST_CANNOT_WRITE:
        return finding.detail == _NO_SPACE
    if len(sites) < 2:  # without the link, free space would start no resync
        return False
    if finding.kind is Kind.ONLY_REPLICA:
        return finding.site != full_site
    return finding.kind is Kind.SUSPENDED or (finding.kind is Kind.STALE and finding.site == full_site)
