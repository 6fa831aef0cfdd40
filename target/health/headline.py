"""The headline of a health report."""

from collections.abc import Iterable
from dataclasses import replace

from storage_model.errors import list_names
from target.api.health_report import Finding, Health, Kind, Level
from target.health.consequences import name_effects

_VOLUME_CAUSES = (Kind.SPLIT_BRAIN, Kind.DISK_FAILED, Kind.DISK_STALLED, Kind.ROLLED_BACK)
_SITE_CAUSES = (
    Kind.ISOLATED,
    Kind.RETIRED,
    Kind.PEER_LOST_STATE,
    Kind.NOT_JOINED,
    Kind.LINK_REFUSED,
    Kind.INCOMPATIBLE,
    Kind.LINK_DOWN,
)


def add_headline(health: Health) -> Health:
    """Return ``health`` with the level, title, summary and effects that follow from its findings.

    The summary names the cause of the worst finding first, although the cause alone may have a lower level.
    """
    if all(finding.level is Level.HEALTHY for finding in health.findings):
        return replace(health, summary=_describe_healthy(health))

    # The findings are sorted, with the worst first.
    first = health.findings[0]
    worst = [finding for finding in health.findings if finding.level is first.level]
    title = first.level.label
    summary = first.summarize()
    since = first.since

    if first.level is Level.NO_SERVICE:
        title += f" at {' and '.join(dict.fromkeys(finding.site for finding in worst))}"
        names = list_names(list(dict.fromkeys(name for finding in worst for name in finding.volumes)))
        summary = f"not served: {names}"
        since = find_start(worst)

    if first.cause:
        summary = f"{first.cause}; {summary}" if first.level is Level.NO_SERVICE else first.cause
    elif cause := _describe_cause(health, first):
        summary = f"{cause}; {summary}"
    findings = tuple(name_effects(health.findings))
    return replace(health, level=first.level, title=title, summary=summary, since=since, findings=findings)


def _describe_cause(health: Health, effect: Finding) -> str:
    """Return the reason why the volumes of ``effect`` are not served, or "" if it is another kind of finding."""
    if effect.kind is Kind.OFFLINE:
        return effect.detail
    if effect.kind is Kind.NOT_LISTENING and effect.volumes:
        return effect.text
    if effect.kind in (Kind.DISK_FAILED, Kind.DISK_UNREADABLE) and effect.level is Level.NO_SERVICE:
        return effect.text
    if effect.kind in (Kind.HOST_CANNOT_WRITE, Kind.HOST_CANNOT_READ) and effect.level is Level.NO_SERVICE:
        return f"{effect.text}: {effect.detail}"
    if effect.kind is not Kind.NOT_SERVED:
        return ""

    # A cause in the volumes themselves comes first. The link or the peer can explain only the outage of a pair.
    names = set(effect.volumes)
    causes = [each for each in health.findings if each.kind in _VOLUME_CAUSES and names.intersection(each.volumes)]
    if any(volume.pair for volume in health.volumes if volume.name in names):
        causes += (each for each in health.findings if each.kind in _SITE_CAUSES)
    if not causes:
        return effect.detail
    return causes[0].text if causes[0].volumes else f"{causes[0].subject}: {causes[0].text}"


def _describe_healthy(health: Health) -> str:
    count = len(health.volumes) + sum(len(site.other_volumes) for site in health.sites)
    sites = " and ".join(site.name for site in health.sites)
    volumes = "no volumes" if not count else "1 volume" if count == 1 else f"{count} volumes"
    return f"{volumes} at {sites}" if len(health.sites) < 2 else f"{sites} are connected; {volumes}"


def find_start(findings: Iterable[Finding]) -> float | None:
    """Return the time of the earliest finding, if any is known."""
    return min((finding.since for finding in findings if finding.since), default=None)
