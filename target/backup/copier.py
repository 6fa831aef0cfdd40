"""The copy from one image to another, which sends only the regions whose digests differ. [C]

Backups, their resumption, restores and promotions are all this one copy, and differ only in the images and in the
regions that it compares.
"""

from asyncio import FIRST_COMPLETED, Task, create_task, gather, wait
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence

from storage_model.pair.dirty_bitmap import REGION_BYTES, DirtyBitmap
from target.backup.images import Image, SourceImage
from target.model.backup.protocol import BATCH_REGIONS, MAX_SCAN_REGIONS
from target.replication.replica.throttle import Throttle

MAX_BATCHES = 16
"""The batches in progress. Some compare their digests while the others send, so that the link does not idle."""
_MIN_SCAN_REGIONS = 1024
"""A shorter run is hashed sooner than a round trip could show its holes."""
_ZERO_REGION = bytes(REGION_BYTES)


def select_all(size_bytes: int) -> DirtyBitmap:
    """Return all regions of a volume."""
    return DirtyBitmap.from_ranges(size_bytes, [(0, size_bytes)])


class Copier:
    """The copies of one transfer, and their progress. The methods raise the errors of the images."""

    def __init__(self, throttle: Throttle | None = None) -> None:
        self._throttle = throttle or Throttle()
        self.total_bytes = 0
        """The size of all regions to compare, which the owner sets."""
        self.done_bytes = 0

    async def copy(
        self, source: SourceImage, target: Image, regions: DirtyBitmap, *, is_source_local: bool = False
    ) -> None:
        """Make ``regions`` of ``target`` equal to those of ``source``. Neither may change otherwise meanwhile.

        The digests of a local source cost more than its data, so they are omitted if the target has none to compare.
        """

        async def copy_batch(batch: list[int]) -> None:
            present = await target.hash(batch)
            if is_source_local and not present:
                await self._write_unless_zeros(target, batch, await source.read(batch))
                return
            wanted = await source.hash(batch)
            if zeros := [each for each in batch if each in present and each not in wanted]:
                await target.write(zeros, None)
            if changed := [each for each in batch if each in wanted and wanted[each] != present.get(each)]:
                await self._throttle.acquire(len(changed) * REGION_BYTES)
                await target.write(changed, await source.read(changed))

        await self._run_batches(copy_batch, (source, target), regions)

    async def _write_unless_zeros(self, target: Image, regions: list[int], data: bytes) -> None:
        offsets = {region: index * REGION_BYTES for index, region in enumerate(regions)}
        offsets = {region: each for region, each in offsets.items() if not data.startswith(_ZERO_REGION, each)}
        if len(offsets) < len(regions):
            data = b"".join(data[each : each + REGION_BYTES] for each in offsets.values())
        if offsets:
            await self._throttle.acquire(len(data))
            await target.write(list(offsets), data)

    async def _run_batches(
        self,
        work: Callable[[list[int]], Coroutine[None, None, None]],
        images: Sequence[SourceImage],
        regions: DirtyBitmap,
    ) -> None:
        """Run ``work`` on several batches at a time. The first error cancels the others."""
        running: dict[Task[None], int] = {}  # with the number of regions

        async def wait_for_any() -> None:
            await wait(running, return_when=FIRST_COMPLETED)
            for task in [each for each in running if each.done()]:
                task.result()
                self.done_bytes += running.pop(task) * REGION_BYTES

        try:
            async for batch in self._list_batches(images, regions):
                running[create_task(work(batch))] = len(batch)
                if len(running) == MAX_BATCHES:
                    await wait_for_any()
            while running:
                await wait_for_any()
        finally:
            for task in running:
                task.cancel()
            await gather(*running, return_exceptions=True)

    async def _list_batches(self, images: Sequence[SourceImage], regions: DirtyBitmap) -> AsyncIterator[list[int]]:
        """Yield ``regions`` in batches, without the long holes that all ``images`` have."""
        batch: list[int] = []
        run = range(0)
        while run := regions.next_run(run.stop, MAX_SCAN_REGIONS):
            mapped = run if len(run) < _MIN_SCAN_REGIONS else await _find_data(images, run)
            self.done_bytes += (len(run) - len(mapped)) * REGION_BYTES
            for region in mapped:
                batch.append(region)
                if len(batch) == BATCH_REGIONS:
                    yield batch
                    batch = []
        if batch:
            yield batch


async def measure_data(image: SourceImage, size_bytes: int) -> int:
    """Return an upper limit for the bytes of ``image`` that are not holes."""
    regions = range(DirtyBitmap(size_bytes).region_count)
    runs = (regions[first : first + MAX_SCAN_REGIONS] for first in regions[::MAX_SCAN_REGIONS])
    return REGION_BYTES * sum([len(await _find_data([image], run)) for run in runs])


async def _find_data(images: Sequence[SourceImage], run: range) -> DirtyBitmap:
    mapped = DirtyBitmap(run.stop * REGION_BYTES)
    for image in images:
        for first, end in await image.scan(run):
            mapped.set_range(range(max(first, run.start), min(end, run.stop)))
    return mapped
