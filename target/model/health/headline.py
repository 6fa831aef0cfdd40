"""The headline of a health report, for all volumes or for some."""

from collections.abc import Iterable
from dataclasses import replace

from target.model.health.report import Finding, Health, Level, VolumeHealth, list_names


def add_headline(health: Health) -> Health:
    """Return ``health`` with the level, title and summary that follow from its findings."""
    if all(finding.level is Level.HEALTHY for finding in health.findings):
        return replace(health, summary=_describe_healthy(health))
    first = health.findings[0]
    worst = [finding for finding in health.findings if finding.level is first.level]
    title = first.level.label
    summary = f"{first.subject}: {first.text}"
    since = first.since
    if first.level is Level.NO_SERVICE:
        title += f" at {' and '.join(dict.fromkeys(finding.site for finding in worst))}"
        summary = list_names(list(dict.fromkeys(name for finding in worst for name in finding.volumes)))
        since = find_start(worst)
    return replace(health, level=first.level, title=title, summary=summary, since=since)


def _describe_healthy(health: Health) -> str:
    count = len(health.volumes)
    sites = " and ".join(site.name for site in health.sites)
    volumes = "no volumes" if not count else "1 volume" if count == 1 else f"{count} volumes"
    return f"{volumes} at {sites}" if len(health.sites) < 2 else f"{sites} are connected; {volumes}"


def find_start(findings: Iterable[Finding]) -> float | None:
    """Return the time of the earliest finding, if any is known."""
    return min((finding.since for finding in findings if finding.since), default=None)


def select_volumes(health: Health, selection: Iterable[str]) -> Health:
    """Return ``health`` for only the volumes named in ``selection``, and for the sites as a whole."""
    wanted = set(selection)
    volumes = tuple(volume for volume in health.volumes if volume.name in wanted)
    names = {volume.name for volume in volumes}
    findings = []
    hidden = _command_names(health.volumes) - _command_names(volumes)
    for finding in health.findings:
        if selected := tuple(name for name in finding.volumes if name in names):
            fixes = tuple(fix for fix in finding.fixes if hidden.isdisjoint(fix.command.split()[3:5]))
            findings.append(replace(finding, subject=list_names(selected), volumes=selected, fixes=fixes))
        elif not finding.volumes:
            findings.append(finding)
    schedules = tuple(each for each in health.schedules if each.status.name not in hidden)
    return add_headline(Health(findings=tuple(findings), sites=health.sites, volumes=volumes, schedules=schedules))


def _command_names(volumes: Iterable[VolumeHealth]) -> set[str]:
    return {name for volume in volumes for name in (volume.name, volume.pair, volume.group)}
