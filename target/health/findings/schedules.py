"""The findings on snapshot schedules and backups, at their source and at a vault.

Both sites report every schedule. The report of the site that runs it counts, so both reach the same verdict.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from storage_model.errors import list_names
from target.api.advice import Fix, advise
from target.api.health_report import Finding, Kind, ScheduleSummary, suggest_backup_repair
from target.api.plan import LossKind
from target.api.schedule_status import ScheduleKind, ScheduleStatus
from target.api.site_facts import AbandonedRestore, DamagedBackup, SiteFacts, VaultFacts
from target.catalog.periods import format_interval
from target.runtime.output.times import format_duration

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


def check_schedules(sites: Sequence[SiteFacts], diverged: Collection[str], now: float) -> Iterator[Finding]:
    """Yield a finding for each schedule that fails, is overdue, or has a damaged recovery point.

    ``diverged`` names the pairs and groups whose connected replicas have a split brain. ``now`` is a Unix time.
    """
    for reports in _group_reports(sites):
        site, status = reports[0]  # from the site that runs the schedule, if any does
        # If the only report is from a site that does not run the schedule, a disconnected site may be running it.
        may_run_unseen = not status.is_active and len(reports) == 1
        if not status.has_volumes and not may_run_unseen:
            continue  # check_conflicts reports a schedule without volumes

        if promoted := next((each for each in reports if each.status.promotion), None):
            yield _report_promotion(*promoted)
        if failed := next((each for each in reports if each.status.problem and each.status.has_volumes), None):
            yield _report_failure(*failed)
        if _is_overdue(status, now) and not (may_run_unseen and status.kind is ScheduleKind.SNAPSHOT):
            yield _report_overdue(site, status, now)

        if newer := next((each for each in reports if each.status.newer), None):
            yield _report_newer(*newer, is_diverged=status.name in diverged)

        latest = max((each.status for each in reports), key=lambda each: each.damaged_point)
        if latest.damaged_point:
            damage = DamagedBackup(status.name, (latest.damaged_point,), "", site, latest.is_repairable)
            yield _report_damage(status.vault, damage)

    for facts in sites:
        if facts.vault is not None:
            yield from _check_vault(facts.name, facts.vault)


def _check_vault(site: str, vault: VaultFacts) -> Iterator[Finding]:
    """Yield the problems of the backups that ``site`` stores as a vault."""
    for damage in vault.damaged:
        finding = _report_damage(site, damage)
        condition = f"If it stays damaged, and you do not need its other data, run at {site}"
        deletions = []
        if damage.points:
            deletions.append(Fix.of(condition, advise("backup delete", damage.name, damage.points[-1])))
        yield replace(finding, site=site, fixes=(*finding.fixes, *deletions))

    for name in vault.unreadable_policies:
        text = f"{site} cannot read the record of its holds"
        detail = "none of its recovery points expires, and each transfer reads the record again"
        fix = Fix.of("To replace it with one that holds all existing points", advise("backup hold", name, "latest"))
        yield Finding(Kind.BACKUP_DAMAGED, name, text, detail, site=site, fixes=(fix,))

    for restore in vault.abandoned_restores:
        yield _report_abandoned(site, restore)


def _report_abandoned(vault: str, restore: AbandonedRestore) -> Finding:
    text = f"{vault} holds recovery point {restore.point} for a restore at {restore.site}, which has not continued"
    release = advise("backup release", restore.name, restore.point)
    release = release.accepting(LossKind.SNAPSHOTS, restore.name).accepting(LossKind.DATA, restore.name)
    fix = Fix.of(f"If that restore has ended or was given up, run at {vault}", release)
    return Finding(Kind.RESTORE_UNFINISHED, restore.name, text, site=vault, since=restore.since, fixes=(fix,))


def _report_damage(vault: str, damage: DamagedBackup) -> Finding:
    name = damage.name
    if not damage.points:
        return Finding(Kind.BACKUP_DAMAGED, name, f"{vault} cannot read its recovery points", damage.problem)
    text = f"recovery point {damage.points[-1]} at {vault} is damaged"
    if earlier := len(damage.points) - 1:
        text += f", and so {'is one earlier point' if earlier == 1 else f'are {earlier} earlier points'}"
    repairs = [suggest_backup_repair(name, damage.source_site)] if damage.is_repairable else []
    fixes = (*repairs, Fix.of("To find all damaged points and blocks", advise("backup verify", name)))
    return Finding(Kind.BACKUP_DAMAGED, name, text, damage.problem, fixes=fixes)


def check_missing_backups(sites: Sequence[SiteFacts]) -> Iterator[Finding]:
    """Yield a finding for each volume that was recovered from a vault, and is not backed up again."""
    for site in sites:
        for volume in site.volumes:
            if name := volume.missing_backup:
                fixes = (
                    Fix.of(f"If another machine is a vault, run at {site.name}", advise("backup add", name, "TOKEN")),
                    Fix.of(f"If {name} needs no backup, run at {site.name}", advise("backup remove", name)),
                )
                text = "recovered from a vault, and not backed up"
                yield Finding(
                    Kind.BACKUP_MISSING, volume.name, text, site=site.name, volumes=(volume.name,), fixes=fixes
                )


def check_unfinished_points(sites: Sequence[SiteFacts]) -> Iterator[Finding]:
    """Yield a finding for each new volume that cannot get the remaining data of its recovery point."""
    for site in sites:
        for volume in site.volumes:
            if (unfinished := volume.unfinished_point) is None:
                continue

            name = volume.name
            if unfinished.is_hidden:
                kind = Kind.RESTORE_UNFINISHED
                text = f"hidden from hosts until the restore of {unfinished.point} can continue"
                fix = Fix.of(f"To give it up, run at {site.name}", advise("volume remove", name, erase=True))
            else:
                kind = Kind.NOT_FLATTENED
                text = f"still depends on {unfinished.point}"
                fix = Fix.of(f"To end that, run at {site.name}", advise("volume flatten", name))
            yield Finding(kind, name, text, unfinished.problem, site=site.name, volumes=(name,), fixes=(fix,))


def _is_overdue(status: ScheduleStatus, now: float) -> bool:
    """A recovery point dates from the start of its transfer, so the next transfer gets a second interval to finish."""
    allowed_seconds = status.every_seconds * (1 if status.kind is ScheduleKind.SNAPSHOT else 2)
    if status.newest_at is not None:
        # A time from before the clock was set back must not silence the alarm. At a site, it may be the peer's.
        age_seconds = abs(now - status.newest_at) if status.kind is ScheduleKind.VAULT else now - status.newest_at
        return age_seconds > allowed_seconds + GRACE_SECONDS and abs(now - status.since) > GRACE_SECONDS
    is_first_transfer = status.total_bytes is not None or status.kind is ScheduleKind.VAULT  # it sends all data
    return not is_first_transfer and now > status.since + allowed_seconds + GRACE_SECONDS


def _describe_age(status: ScheduleStatus, now: float) -> str:
    if status.newest_at is None:
        return f"no {status.kind.product} is known"
    if status.newest_at > now + GRACE_SECONDS:
        return (
            f"the newest {status.kind.product} is dated {format_duration(status.newest_at - now)} ahead of this clock"
        )
    return f"the newest {status.kind.product} is {format_duration(now - status.newest_at)} old"


def _report_failure(site: str, status: ScheduleStatus) -> Finding:
    """Return a finding without a command. The problem has the advice for its cause, and the schedule retries itself."""
    text = f"the snapshot schedule fails at {site}"
    if status.kind is ScheduleKind.BACKUP and status.is_active:
        text = f"the backup from {site} to {status.vault} fails"
    elif status.kind is ScheduleKind.BACKUP:
        text = f"{site} could not continue the backups after a failover"
    return Finding(Kind.SCHEDULE_FAILED, status.name, text, status.problem, site=site)


def _report_newer(site: str, status: ScheduleStatus, *, is_diverged: bool) -> Finding:
    """Return the finding for a recovery point that may have newer data than the volume that is backed up.

    The operator must either restore that point or release the vault's hold on it. A vault advises only the release. A
    source advises both, unless it does not run the backup or ``is_diverged`` from its peer by a split brain.
    """
    newer = status.newer
    assert newer is not None
    release = advise("backup release", newer.name_at_vault, newer.point)
    release = release.accepting(LossKind.SNAPSHOTS, newer.name_at_vault)

    if status.kind is ScheduleKind.VAULT:
        text = f"the points after {newer.point} do not continue its history"
        detail = f"{site} holds that point; see pairvol health at its source"
        fixes = [Fix.of(f"If the later data is the one to keep, run at {site}", release)]
        return Finding(Kind.BACKUP_NEWER, status.name, text, detail, site=site, fixes=tuple(fixes))

    if is_diverged or not status.is_active:  # a restore would also revert the other site, whose data is newer still
        detail = "this matters only if the other site is lost, because a resync from there brings the newest data"
        return Finding(Kind.BACKUP_NEWER, status.name, newer.describe(site), detail, site=site)

    restore = newer.restore.accepting(LossKind.DATA, newer.name)
    condition = f"If {site} lacks data that the point has, and you give up all writes after that point, run at {site}"
    fixes = [Fix.of(condition, restore)]

    keep = f"If the data at {site} is the one to keep"
    if newer.is_held:
        fixes.append(Fix.of(f"{keep}, run at {newer.vault}", release))
    else:
        fixes.append(Fix.of(f"{keep}, first back it up", advise("backup run", status.name)))
        fixes.append(Fix.of(f"{keep}, then run at {newer.vault}", release))
    return Finding(Kind.BACKUP_NEWER, status.name, newer.describe(site), site=site, fixes=tuple(fixes))


def _report_promotion(site: str, status: ScheduleStatus) -> Finding:
    """Return the finding for a backup that a vault has promoted to volumes, while its source is still running."""
    promotion = status.promotion
    assert promotion is not None
    name = status.name
    vault = promotion.vault

    text = f"its backup was promoted, and vault {vault} serves {list_names(promotion.volumes)} too"
    condition = f"If the data at {vault} is the one to keep, stop the hosts of {site}, and run at {site}"
    fix = Fix.of(condition, advise("backup remove", name).accepting(LossKind.REDUNDANCY, name))

    if status.kind is ScheduleKind.VAULT:
        text = f"its backup was promoted at {vault}, but {promotion.site or 'its source'} has sent a point since"
        condition = f"If the data at {vault} is the one to keep, and the old sites are off, run at {vault}"
        fix = Fix.of(condition, advise("backup remove", name, received=True))

    detail = "the writes at the two places cannot be merged, so choose one"
    detail += " (see restoring.md#the-old-sites-return-after-a-promotion)"
    return Finding(Kind.BACKUP_PROMOTED, name, text, detail, site=site, fixes=(fix,))


def _report_overdue(site: str, status: ScheduleStatus, now: float) -> Finding:
    """Return the finding for a late snapshot or recovery point, with advice for a vault, or else the likely cause."""
    detail = f"{_describe_age(status, now)}, and one is due every {format_interval(status.every_seconds)}"
    fixes = []
    if status.kind is ScheduleKind.VAULT:
        detail += "; see pairvol health at its source"
        if status.announced_seconds > status.every_seconds:
            interval = format_interval(status.announced_seconds)
            request = advise("backup expect", status.name, every=interval).accepting(LossKind.REDUNDANCY, status.name)
            fixes.append(Fix.of(f"If you have raised its interval to {interval}, run at {site}", request))
        request = advise("backup remove", status.name, received=True)
        fixes.append(Fix.of(f"If the backups from its source have ended, run at {site}", request))
    elif not status.is_active:
        detail += "; the schedule runs only at a primary site that serves hosts"
    elif status.total_bytes is not None:
        detail += "; if transfers stay this slow, raise --every or --rate with pairvol backup add"

    text = f"a {status.kind.product} is overdue"
    return Finding(Kind.SCHEDULE_OVERDUE, status.name, text, detail, site=site, fixes=tuple(fixes))
