"""The wait of ``pairctl takeover`` for the restore of a resync image, which runs in the array. [IO]"""

import asyncio
from collections.abc import Sequence
from datetime import datetime

from initiator_shim.initiator.command_executor import CommandExecutor
from initiator_shim.pairctl.display import PairUnit
from initiator_shim.pairctl.exit_codes import EX_VOLCUR, OK
from initiator_shim.pairctl.operations import Reporter, find_pairs
from storage_model.health.report import list_names
from storage_model.protocol.pair_status import ImageState, PairStatus

_POLL_SECONDS = 0.2


async def wait_for_restore(
    executor: CommandExecutor, before: Sequence[PairUnit], timeout: float, report: Reporter
) -> int:
    """Show the progress of the restore that a takeover has started, until it ends. Return OK or the exit status.

    ``before`` has the status of the selected pairs before the takeover. Their whole groups may be restored.
    """
    images = [image for unit in before if (image := unit.status.image) and image.state.is_restore_due]
    if not images:
        return OK
    selected = {unit.status.pair_name for unit in before}
    groups, shown = {unit.status.group_name for unit in before}, ""
    while True:
        pairs = [unit.status for unit in await find_pairs(executor, timeout) if unit.status.group_name in groups]
        running = [each.image for each in pairs if each.image and each.image.state is ImageState.RESTORING]
        if not running:
            break
        done, total = sum(each.restored_bytes for each in running), sum(each.restore_bytes for each in running)
        line = f"restoring the resync image: {100 * done // total} %" if total else "checking the resync image"
        if line != shown:
            report(f"takeover: {line}")
            shown = line
        await asyncio.sleep(_POLL_SECONDS)
    if failed := list(filter(_has_failed, pairs)):
        problem = failed[0].image.problem if failed[0].image else ""
        names = list_names([each.pair_name for each in failed])
        report(f"takeover {names}: cannot restore the resync image: {problem}; see pairctl status")
        return EX_VOLCUR
    if any(each.image and each.image.state is ImageState.RESTORABLE for each in pairs if each.pair_name in selected):
        return OK  # no forced takeover was needed
    taken_at = datetime.fromtimestamp(images[0].created_at).isoformat(" ")
    report(
        f"takeover: restored the data from before the resync of {taken_at}; the WWIDs are new, so rescan the hosts"
        " (see recovery.md#site-loss-during-a-resync)"
    )
    return OK


def _has_failed(status: PairStatus) -> bool:
    """Return True for a pair whose takeover has committed, but whose restore has failed."""
    return status.image is not None and status.image.state.has_restore_failed
