"""The last step of a restore as new volumes, after which hosts see either all volumes of the group or none. [IO]

Each volume changes by itself, so this is a two-phase commit: all change from RESTORE to RESTORED, and only then is
the first one shown.
"""

import logging
from collections.abc import Sequence

from storage_model.errors import UserError
from storage_model.volume import VolumeError
from target.configuration.volumes import RESTORING, Pending
from target.management.reconcile.site_volume import SiteVolume

log = logging.getLogger("pairvol.backup")


async def show_volumes(volumes: Sequence[SiteVolume]) -> None:
    """Show the complete and durable ``volumes`` to hosts. Raises UserError."""
    for pending in (Pending.RESTORED, None):
        for volume in volumes:
            await volume.set_pending(pending)


async def settle_volumes(volumes: Sequence[SiteVolume]) -> None:
    """Complete an interrupted restore if it has passed the first phase, and otherwise erase its ``volumes``."""
    marks = {each: each.config.pending for each in volumes if each.config and each.config.pending in RESTORING}
    try:
        if Pending.RESTORE not in marks.values():
            await show_volumes(list(marks))
            return
        for volume in sorted(marks, key=lambda each: marks[each] is Pending.RESTORE):  # a crash must not change that
            log.warning("volume %s: its restore was interrupted; erasing it, so repeat the command", volume.name)
            await volume.set_pending(Pending.REMOVE)
            await volume.remove(should_erase=True)
    except (UserError, VolumeError, OSError) as error:
        log.error("an interrupted restore has left hidden volumes, which pairvol volume list shows: %s", error)
