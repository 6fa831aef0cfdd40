"""Detection of a state directory that is older than the incarnation in a volume file. [IO]

The WWIDs are in the metadata. A state directory from before a restore would therefore serve the restored data under its
old WWID. Each incarnation has an increasing number, which is durable in the metadata before it is written to the
file. A file with a higher number thus proves that the metadata is older, whatever a crash has interrupted. The stamps
of ``target.store_identity.closed_volumes`` do the reverse.

Only a file with extended attributes has room for the number.
"""

import time
from contextlib import suppress
from functools import partial
from pathlib import Path

from target.state.metadata_store import MetadataStore
from target.store_identity.file_attributes import Incarnation, read_incarnation, write_incarnation
from target.volumes.store_access import CHANGE_TIMEOUT_SECONDS, StoreUnresponsive, access_store


class Incarnations:
    """The number of the latest incarnation of each file, by volume ID."""

    def __init__(self, store: MetadataStore) -> None:
        self._store = store
        self._numbers = store.load_incarnations()

    async def find_unknown(self, volume_id: str, path: Path | None) -> Incarnation | None:
        """Return the incarnation in the regular file ``path`` if the metadata predates it. Raises StoreUnresponsive."""
        found = None if path is None else await access_store(path, partial(read_incarnation, path))
        if found is None or found.volume_id != volume_id:  # a copy that has got an ID of its own
            return None
        return found if found.number > self._numbers.get(volume_id, 0) else None

    async def record(self, incarnation: Incarnation) -> None:
        """Durably store the number of ``incarnation`` in the metadata. Raises MediumFailure."""
        await self._store.save_incarnation(incarnation.volume_id, incarnation.number)
        self._numbers[incarnation.volume_id] = incarnation.number

    async def start(self, volume_id: str, wwid: str, path: Path, inode: tuple[int, int]) -> None:
        """Make all present copies of the metadata recognizable as older than an open file. Raises MediumFailure.

        The number follows the clock if it can, so that it also exceeds those that a rollback has removed.
        """
        number = max(self._numbers.get(volume_id, 0) + 1, time.time_ns())
        incarnation = Incarnation(volume_id, number, wwid)
        await self.record(incarnation)
        with suppress(OSError, StoreUnresponsive):  # a restore must also work without extended attributes
            await access_store(path, partial(write_incarnation, path, inode, incarnation), CHANGE_TIMEOUT_SECONDS)
