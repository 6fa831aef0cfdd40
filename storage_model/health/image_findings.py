"""The findings on the resync image of the local replica."""

from collections.abc import Iterator

from storage_model.health.report import Finding, Fix, Kind, Level
from storage_model.health.volume_view import VolumeView
from storage_model.options.sizes import format_bytes
from storage_model.protocol.pair_status import ImageState, StatusFlag


def check_resync_image(view: VolumeView) -> Iterator[Finding]:
    """Yield a finding that says what a forced takeover would do with a replica that a resync has partly overwritten."""
    if view.status is None or (image := view.status.image) is None or view.is_armed:
        return
    site, name = view.site, view.status.group_name or view.status.pair_name
    if image.state is ImageState.RESTORABLE:
        detail = f"it uses {format_bytes(image.used_bytes)}; a forced takeover would restore it, under a new WWID"
        text = f"{site} keeps a resync image of its earlier data"
        yield view.report(Kind.RESYNC_IMAGE, text, detail, site=site, since=image.created_at)
    elif image.state is ImageState.DROPPED:
        detail = f"{image.problem}; {site} has no consistent copy until a resync reaches PAIR"
        yield view.report(Kind.IMAGE_DROPPED, f"the resync image at {site} was dropped", detail, site=site)
    elif image.state is ImageState.RESTORING:
        done = f"{format_bytes(image.restored_bytes)} of {format_bytes(image.restore_bytes)} done"
        detail = done if image.restore_bytes else "its checksums are being checked"
        text = f"{site} is restoring its resync image"
        yield view.report(Kind.RESYNC_IMAGE, text, detail, site=site, level=Level.NO_SERVICE)
    elif image.state.has_restore_failed:
        fixes = []
        if view.has(StatusFlag.LINK_UP):
            fixes.append(Fix(f"To keep the data of {view.peer}", f"pairctl resync {name} --good s --force"))
        elif image.state is ImageState.RESTORE_FAILED:
            fixes.append(Fix("After fixing the cause", f"pairctl takeover {name} --force"))
        text = f"{site} cannot restore its resync image"
        yield view.report(Kind.IMAGE_DROPPED, text, image.problem, *fixes, site=site, level=Level.NO_SERVICE)
