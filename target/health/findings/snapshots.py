"""The findings on an operator's snapshots, their exports, and resync images."""

from collections.abc import Iterator

from storage_model.options.sizes import format_bytes
from storage_model.pair.states import PairState
from storage_model.protocol.pair_status import ImageState, StatusFlag
from target.api.advice import RESYNC, TAKEOVER, Advice, Fix, advise
from target.api.health_report import Finding, Kind, Level
from target.api.plan import LossKind
from target.api.site_facts import FileSystemFacts, SiteFacts, SnapshotFacts
from target.health.findings.volume_view import VolumeView

_MAX_NAMED_SNAPSHOTS = 5


def check_snapshots(site: SiteFacts) -> Iterator[Finding]:
    """Yield a finding for each snapshot that is invalid or damaged, and for each export that is not served."""
    for each in site.snapshots:
        if each.problem and not each.is_resync_image:
            text = f"snapshot {each.name} at {site.name} is invalid"
            risk = "To abort the restore (an unpaired volume is then served half restored)"
            fix = _suggest_deletion(site, each, risk if each.is_restore_failed else "To clear this finding")
            yield Finding(Kind.SNAPSHOT_INVALID, each.scope, text, each.problem, site=site.name, fixes=(fix,))
        elif each.lost and not each.is_resync_image:
            text = f"snapshot {each.name} at {site.name} is damaged"
            detail = f"bad blocks have cost it {each.lost}, and the rest is intact"
            fix = _suggest_deletion(site, each, "If it is no longer needed")
            yield Finding(Kind.SNAPSHOT_DAMAGED, each.scope, text, detail, site=site.name, fixes=(fix,))
        elif each.export_problem:
            text = f"the export of snapshot {each.name} at {site.name} is not served"
            fix = Fix.of("Before exporting it again", _advise_unexport(site, each))
            yield Finding(Kind.EXPORT_FAILED, each.scope, text, each.export_problem, site=site.name, fixes=(fix,))


def suggest_freeing_space(site: SiteFacts, file_system: FileSystemFacts) -> tuple[Fix, ...]:
    """Return the deletion of the oldest snapshot with data in ``file_system``.

    The older snapshots of its volumes come first, because they would take over that data.
    """
    own = [each for each in site.snapshots if not (each.is_resync_image or each.problem)]
    there = [each for each in own if not set(each.volumes).isdisjoint(file_system.snapshot_volumes)]
    if (holder := next((each for each in there if each.used_bytes), None)) is None:
        return ()

    needed = [each for each in there[: there.index(holder) + 1] if not set(each.volumes).isdisjoint(holder.volumes)]
    purpose = f"To free up to {format_bytes(holder.used_bytes)}"
    if len(needed) > _MAX_NAMED_SNAPSHOTS:
        purpose += f", delete the {len(needed)} snapshots up to {holder.name}, starting with"
    requests = (request for each in needed[:_MAX_NAMED_SNAPSHOTS] for request in _advise_deletion(site, each))
    return (Fix.of(purpose, *requests),)


def _suggest_deletion(site: SiteFacts, snapshot: SnapshotFacts, purpose: str) -> Fix:
    return Fix.of(purpose, *_advise_deletion(site, snapshot))


def _advise_deletion(site: SiteFacts, snapshot: SnapshotFacts) -> tuple[Advice, ...]:
    # With --site, the command works at either site. The other may have a snapshot of the same name.
    delete = advise("snapshot delete", snapshot.scope, snapshot.name, site=site.argument)
    if snapshot.is_restore_failed:
        delete = delete.accepting(LossKind.DATA, snapshot.scope)
    elif not snapshot.problem:
        delete = delete.accepting(LossKind.SNAPSHOTS, snapshot.scope)
    return (_advise_unexport(site, snapshot), delete) if snapshot.exported_to else (delete,)


def _advise_unexport(site: SiteFacts, snapshot: SnapshotFacts) -> Advice:
    unexport = advise("snapshot unexport", snapshot.scope, snapshot.name, site=site.argument)
    if snapshot.has_export_writes:
        return unexport.accepting(LossKind.DATA, f"{snapshot.scope}/{snapshot.name}")
    return unexport


def check_resync_image(view: VolumeView) -> Iterator[Finding]:
    """Yield a finding that says what a forced takeover would do with a replica that a resync has partly overwritten."""
    if view.status is None or (image := view.status.image) is None or view.is_armed:
        return

    site = view.site
    name = view.status.group_name or view.status.pair_name
    if image.state is ImageState.RESTORABLE:
        detail = f"it uses {format_bytes(image.used_bytes)}; a forced takeover would restore it, under a new WWID"
        text = f"{site} keeps a resync image of its earlier data"
        yield view.report(Kind.RESYNC_IMAGE, text, detail, site=site, since=image.created_at)
    elif image.state is ImageState.RESTORING:
        done = f"{format_bytes(image.restored_bytes)} of {format_bytes(image.restore_bytes)} done"
        detail = done if image.restore_bytes else "its checksums are being checked"
        text = f"{site} is restoring its resync image"
        yield view.report(Kind.RESYNC_IMAGE, text, detail, site=site, level=Level.NO_SERVICE)
    elif image.state.has_restore_failed:
        fixes = []
        if view.has(StatusFlag.LINK_UP):
            resync = advise(RESYNC, name, from_=view.link.peer_argument, incomplete=True)
            fixes.append(Fix.of(f"To keep the data of {view.peer}", resync))
        elif image.state is ImageState.RESTORE_FAILED:
            fixes.append(Fix.of("After fixing the cause", advise(TAKEOVER, name)))
        text = f"{site} cannot restore its resync image"
        yield view.report(Kind.IMAGE_RESTORE_FAILED, text, image.problem, *fixes, site=site, level=Level.NO_SERVICE)


def check_dropped_image(view: VolumeView) -> Iterator[Finding]:
    """Yield a finding for each replica of a pair that is being resynced without a resync image."""
    if view.status is None or view.status.replication_state is PairState.PAIR:  # the peer's report can be old
        return
    image = view.status.image  # it shows a loss before the pair record does
    local = image.problem if image is not None and image.state is ImageState.DROPPED else view.volume.image_problem
    fixes = [Fix("To follow the resync", "pairvol status --watch")] if view.is_replicating else []
    for site, problem in ((view.site, local), (view.peer, "" if view.remote is None else view.remote.image_problem)):
        if problem:
            detail = f"{problem}; {site} has no consistent copy until the resync has finished"
            text = f"the resync image at {site} was dropped"
            yield view.report(Kind.RESYNC_IMAGE_DROPPED, text, detail, *fixes, site=site)
