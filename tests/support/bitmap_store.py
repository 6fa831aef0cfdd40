"""An in-memory store for the pages of a write-intent log."""

import asyncio
from collections.abc import Mapping

from storage_model.pair.dirty_bitmap import PAGE_BYTES, DirtyBitmap
from storage_model.volume import MediumFailure
from target.replication.replica.dirty_regions import DirtyRegions


class BitmapStore:
    """A bitmap store that counts its saves and stalls them while ``running`` is clear."""

    def __init__(self) -> None:
        self.pages: dict[int, bytes] = {}
        self.saves = 0
        self.running = asyncio.Event()
        self.running.set()
        self.fails = False

    async def save(self, pages: Mapping[int, bytes]) -> None:
        await asyncio.sleep(0)
        await self.running.wait()
        self.saves += 1
        if self.fails:
            raise MediumFailure("full")
        self.pages.update(pages)

    def restarted(self, size_bytes: int) -> DirtyRegions:
        bitmap = DirtyBitmap(size_bytes)
        saved = bytearray(bitmap.to_bytes())
        for page, data in self.pages.items():
            saved[page * PAGE_BYTES : (page + 1) * PAGE_BYTES] = data
        bitmap.load(bytes(saved))
        return DirtyRegions(bitmap, self)
