"""The stored ``Verification`` of each pair. [IO]"""

import time
from contextlib import suppress
from dataclasses import replace

from storage_model.volume import VolumeError
from target.api.verification import Verification
from target.state.metadata_store import MetadataStore


class Verifications:
    """The records of all pairs, by pair name. A change applies at once, also if its save then fails."""

    def __init__(self, metadata: MetadataStore) -> None:
        self._metadata = metadata
        self.records = metadata.load_verifications()

    def get(self, pair: str) -> Verification:
        return self.records.get(pair) or Verification()

    async def save(self, pair: str, record: Verification) -> None:
        """Durably replace the record of ``pair``. An empty one deletes it. Raises MediumFailure."""
        if record == self.get(pair):
            return
        if record == Verification():
            del self.records[pair]
        else:
            self.records[pair] = record
        await self._metadata.save_verification(pair, self.records.get(pair))

    async def doubt(self, pair: str) -> None:
        """Durably demand a full comparison of the local replica with its peer. Raises MediumFailure."""
        await self.save(pair, replace(self.get(pair), doubted_at=time.time(), is_precaution=False))

    async def request_verify(self, pair: str) -> None:
        """Like :meth:`doubt`, but let no resync overwrite the differences. Raises MediumFailure.

        Both replicas lose their samples to the same writes, so the source of a resync is no more trustworthy.
        """
        if not self.is_doubted(pair):
            await self.save(pair, replace(self.get(pair), doubted_at=time.time(), is_precaution=True))

    async def soften_doubt(self, pair: str) -> None:
        """Turn the effect of :meth:`doubt` into that of :meth:`request_verify`. Raises MediumFailure."""
        if self.is_doubted(pair):
            await self.save(pair, replace(self.get(pair), is_precaution=True))

    def is_doubted(self, pair: str) -> bool:
        """Return True if a resync to the local replica must cover all regions."""
        record = self.get(pair)
        return record.doubted_at is not None and not record.is_precaution

    async def end_doubt(self, pair: str) -> None:
        """Note that a resync compares or overwrites the whole local replica."""
        with suppress(VolumeError):  # a restart then compares it once more
            await self.save(pair, replace(self.get(pair), doubted_at=None))
