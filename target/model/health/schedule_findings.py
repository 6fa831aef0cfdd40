"""The findings on snapshot schedules and backups, at their source and at a vault.

Both sites report every schedule. The report of the site that runs it counts, so both reach the same verdict.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from target.model.backup.periods import format_age, format_interval
from target.model.health.facts import SiteFacts
from target.model.health.report import Finding, Fix, Kind, ScheduleSummary
from target.model.management.backup import ScheduleKind, ScheduleStatus

GRACE_SECONDS = 30.0
"""The delay that a restart or a failover may cause before a schedule is overdue."""


class _Report(NamedTuple):
    site: str
    status: ScheduleStatus


def _group_reports(sites: Sequence[SiteFacts]) -> Iterator[list[_Report]]:
    """Yield the reports on each schedule, starting with the one that counts."""
    reports: dict[tuple[str, ScheduleKind], list[_Report]] = {}
    for site in sites:
        for status in site.schedules:
            reports.setdefault((status.name, status.kind), []).append(_Report(site.name, status))
    for key in sorted(reports):
        yield sorted(reports[key], key=lambda each: (not each.status.is_active, not each.status.has_volumes))


def summarize_schedules(sites: Sequence[SiteFacts], now: float) -> Iterator[ScheduleSummary]:
    for (site, status), *_ in _group_reports(sites):
        age_seconds = None if status.newest_at is None else max(0.0, now - status.newest_at)
        texts = status.describe_settings(), _describe_age(status, now), status.describe_progress()
        yield ScheduleSummary(status, site if status.is_active else "", age_seconds, _is_overdue(status, now), *texts)


def check_schedules(sites: Sequence[SiteFacts], now: float) -> Iterator[Finding]:
    """Yield a finding for each schedule that fails, is overdue, or has a damaged recovery point."""
    for reports in _group_reports(sites):
        site, status = reports[0]
        may_run_unseen = not status.is_active and len(reports) == 1
        if not status.has_volumes and not may_run_unseen:
            continue  # that is a conflict
        if failed := next((each for each in reports if each.status.problem and each.status.has_volumes), None):
            yield _report_failure(*failed)
        if _is_overdue(status, now) and not (may_run_unseen and status.kind is ScheduleKind.SNAPSHOT):
            yield _report_overdue(site, status, now)
        if point := max(each.status.damaged_point for each in reports):
            text = f"recovery point {point} at {status.vault} is damaged"
            fix = Fix(f"To delete it, run at {status.vault}", f"pairvol snapshot delete {status.name} {point} --force")
            yield Finding(Kind.BACKUP_DAMAGED, status.name, text, fixes=(fix,))


def check_missing_backups(sites: Sequence[SiteFacts]) -> Iterator[Finding]:
    """Yield a finding for each volume that was recovered from a vault, and is not backed up again."""
    for site in sites:
        for volume in site.volumes:
            if name := volume.missing_backup:
                fixes = (
                    Fix(f"If another machine is a vault, run at {site.name}", f"pairvol backup add {name} TOKEN"),
                    Fix(f"If {name} needs no backup, run at {site.name}", f"pairvol backup remove {name}"),
                )
                text = "recovered from a vault, and not backed up"
                yield Finding(
                    Kind.BACKUP_MISSING, volume.name, text, site=site.name, volumes=(volume.name,), fixes=fixes
                )


def _is_overdue(status: ScheduleStatus, now: float) -> bool:
    """A recovery point dates from the start of its transfer, so the next transfer gets a second interval to finish."""
    allowed_seconds = status.every_seconds * (1 if status.kind is ScheduleKind.SNAPSHOT else 2)
    if status.newest_at is not None:
        return now > max(status.newest_at + allowed_seconds, status.since) + GRACE_SECONDS
    is_first_transfer = status.total_bytes is not None or status.kind is ScheduleKind.VAULT  # it sends all data
    return not is_first_transfer and now > status.since + allowed_seconds + GRACE_SECONDS


def _describe_age(status: ScheduleStatus, now: float) -> str:
    if status.newest_at is None:
        return f"no {status.kind.product} is known"
    return f"the newest {status.kind.product} is {format_age(now - status.newest_at)} old"


def _report_failure(site: str, status: ScheduleStatus) -> Finding:
    text = f"the snapshot schedule fails at {site}"
    fixes: list[Fix] = []
    if status.kind is ScheduleKind.BACKUP and status.is_active:
        text = f"the backup from {site} to {status.vault} fails"
        fixes.append(Fix("To retry now", f"pairvol backup run {status.name}"))
    elif status.kind is ScheduleKind.BACKUP:
        text = f"{site} could not continue the backups after a failover"
    return Finding(Kind.SCHEDULE_FAILED, status.name, text, status.problem, site=site, fixes=tuple(fixes))


def _report_overdue(site: str, status: ScheduleStatus, now: float) -> Finding:
    detail = f"{_describe_age(status, now)}, and one is due every {format_interval(status.every_seconds)}"
    fixes = []
    if status.kind is ScheduleKind.VAULT:
        detail += "; see pairvol health at its source"
        fixes.append(Fix(f"If its backups have ended, run at {site}", f"pairvol backup remove {status.name}"))
    elif not status.is_active:
        detail += "; the schedule runs only at a primary site that serves hosts"
    elif status.total_bytes is not None:
        detail += "; if transfers stay this slow, raise --every or --rate with pairvol backup add"
    text = f"a {status.kind.product} is overdue"
    return Finding(Kind.SCHEDULE_OVERDUE, status.name, text, detail, site=site, fixes=tuple(fixes))
