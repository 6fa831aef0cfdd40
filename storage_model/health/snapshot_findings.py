"""The findings on an operator's snapshots and their exports."""

from collections.abc import Iterator

from storage_model.health.facts import SiteFacts, SnapshotFacts
from storage_model.health.report import Finding, Fix, Kind, site_argument
from storage_model.options.sizes import format_bytes


def check_snapshots(site: SiteFacts) -> Iterator[Finding]:
    """Yield a finding for each snapshot that is invalid, and for each export that is not served."""
    for each in site.snapshots:
        if each.problem and not each.is_resync_image:
            text = f"snapshot {each.name} at {site.name} is invalid"
            risk = "To abandon the restore (an unpaired volume is then served half restored)"
            fix = _suggest_deletion(site, each, risk if each.is_restore_failed else "To clear this finding")
            yield Finding(Kind.SNAPSHOT_INVALID, each.scope, text, each.problem, site=site.name, fixes=(fix,))
        elif each.export_problem:
            text = f"the export of snapshot {each.name} at {site.name} is not served"
            fix = Fix("Before exporting it again", _format_command("unexport", site, each))
            yield Finding(Kind.EXPORT_FAILED, each.scope, text, each.export_problem, site=site.name, fixes=(fix,))


def suggest_freeing_space(site: SiteFacts) -> tuple[Fix, ...]:
    """Return the deletion of the oldest snapshot that uses space. No other snapshot depends on all of its data."""
    for each in site.snapshots:
        if each.used_bytes and not (each.is_resync_image or each.problem):
            return (_suggest_deletion(site, each, f"To free up to {format_bytes(each.used_bytes)}"),)
    return ()


def _suggest_deletion(site: SiteFacts, snapshot: SnapshotFacts, purpose: str) -> Fix:
    command = _format_command("delete", site, snapshot)
    if snapshot.exported_to:
        command = f"{_format_command('unexport', site, snapshot)} && {command}"
    return Fix(purpose, command)


def _format_command(verb: str, site: SiteFacts, snapshot: SnapshotFacts) -> str:
    """Return a command that works at either site. The other site may have a snapshot of the same name."""
    return f"pairctl snapshot {verb} {snapshot.scope} {snapshot.name} --site {site_argument(site.name)}"
