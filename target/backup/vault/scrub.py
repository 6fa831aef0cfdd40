"""The scheduled scrub, which finds the damage of a vault's data while its sources can still repair it. [IO]"""

import asyncio
import logging
from collections.abc import Callable, Sequence

from storage_model.errors import UserError
from storage_model.volume import VolumeError
from target.backup.data_path.copier import Copier
from target.backup.data_path.transfer import verify_points
from target.backup.model.protocol import RecoveryPoint
from target.backup.vault.vault import Vault

log = logging.getLogger("pairvol.backup")

SCRUB_SECONDS = 7 * 86400
"""The time after which all data of a backup is verified again."""
POLL_SECONDS = 600.0


class Scrubber:
    """The scrubs of ``vault``, of one backup at a time. ``clock`` returns the Unix time."""

    def __init__(self, vault: Vault, clock: Callable[[], float]) -> None:
        self._vault = vault
        self._clock = clock
        self.running: dict[str, Copier] = {}
        """The progress of the running scrub, by the name of its backup."""

    async def run(self) -> None:
        while True:
            await asyncio.sleep(POLL_SECONDS)
            for name in self._vault.list_points():
                points = self._vault.list_points().get(name)  # an earlier scrub may have taken hours
                if points and abs(self._clock() - self._vault.find_last_scrub(name)) >= SCRUB_SECONDS:
                    await self._scrub(name, points)
                    await asyncio.sleep(POLL_SECONDS)  # spreads the backups that were added together

    async def _scrub(self, name: str, points: Sequence[RecoveryPoint]) -> None:
        self.running[name] = Copier()
        try:
            await verify_points(self._vault, points, self.running[name])
            log.info("vault: scrubbed the %d recovery points of %s", len(points), name)
            await self._vault.note_scrub(name)
        except (UserError, VolumeError) as error:
            log.error("vault: the scrub of %s has failed: %s", name, error)
        finally:
            del self.running[name]
