"""The copy from one image to another, which sends only the regions whose digests differ. [C]

Backups, their resumption, restores and promotions are all this one copy. They differ in the images, in the regions
that it compares, and in whether the source supplies its digests.
"""

import asyncio
from asyncio import FIRST_COMPLETED, Lock, Task, create_task, gather, wait
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from itertools import islice

from storage_model.pair.digests import compute_digests
from storage_model.pair.dirty_bitmap import REGION_BYTES, DirtyBitmap
from storage_model.snapshot import BATCH_REGIONS, MAX_SCAN_REGIONS
from target.backup.data_path.images import Image, SourceImage
from target.replication.replica.throttle import RateMeter, Throttle
from target.runtime.background_tasks import Offload
from target.runtime.pacer import PacedJob

MAX_BATCHES = 16
"""The batches in progress. Some compare their digests while the others send, so that the link does not idle."""
_MIN_SCAN_REGIONS = 1024
"""A shorter run is hashed sooner than a round trip could show its holes."""
_RUNS_PER_TURN = 1024
_ROUND_TRIPS = 2
"""The requests of one batch to the vault: one for digests, and one for data."""
_ZERO_REGION = bytes(REGION_BYTES)
_NOT_HASHED = b""
"""The placeholder for the digest of a region with data, which differs anyway because the target has zeros there."""


def select_all(size_bytes: int) -> DirtyBitmap:
    """Return all regions of a volume."""
    return DirtyBitmap.from_ranges(size_bytes, [(0, size_bytes)])


class Copier:
    """The copies of one transfer, and their progress. The methods raise the errors of the images.

    Without ``pacing`` the copies do not yield to hosts, which suits a restore that hosts are waiting for.
    """

    def __init__(self, throttle: Throttle | None = None, pacing: PacedJob | None = None) -> None:
        self._throttle = throttle or Throttle()
        self._pacing = pacing
        self._speed = RateMeter(self._throttle.clock())
        self.total_bytes = 0
        """The size of all regions to compare, which :meth:`plan` has found."""
        self.done_bytes = 0

    def measure_speed(self) -> int:
        """Return the recent speed in bytes per second, without skipped holes. It needs the clock of a throttle."""
        return int(self._speed.per_second(self._throttle.clock()))

    async def plan(self, source: SourceImage, target: Image, regions: DirtyBitmap) -> DirtyBitmap:
        """Return ``regions`` without the long holes that both images have, and add them to ``total_bytes``.

        Plan all copies of a transfer before the first starts, so that the progress shows the amount of work.
        """
        planned = regions.copy()
        run = range(0)
        turns = 0
        while run := regions.next_run(run.stop, MAX_SCAN_REGIONS):
            if len(run) >= _MIN_SCAN_REGIONS:
                planned.subtract(await _release_holes((source, target), run))

            turns += 1
            if not turns % _RUNS_PER_TURN:
                await asyncio.sleep(0)  # scattered writes leave millions of short runs

        self.total_bytes += len(planned) * REGION_BYTES
        return planned

    async def copy(self, source: SourceImage, target: Image, regions: DirtyBitmap) -> None:
        """Make ``regions`` of ``target`` equal to those of ``source``. Neither may change otherwise meanwhile.

        The source supplies its digests, so only the differing regions are read from it.
        """

        async def copy_batch(batch: list[int]) -> None:
            present = await target.hash(batch)
            wanted = await source.hash(batch)
            if changed := await _clear_and_compare(target, batch, present, wanted):
                await self._throttle.acquire(len(changed) * REGION_BYTES)
                await target.write(changed, await source.read(changed))

        await self._run_batches(copy_batch, regions)

    async def upload(self, source: SourceImage, target: Image, regions: DirtyBitmap, offload: Offload) -> None:
        """Copy those of ``regions`` that differ from a local ``source`` to ``target``.

        Unlike :meth:`copy`, this requests no digests from the source, which would then read its data twice. Each region
        is read once, and then released, so that the source need not preserve it. ``offload`` hashes the data outside
        the event loop, but only if the target has a digest to compare.
        """
        hashing = Lock()  # more threads would take the CPUs, and the GIL, from the event loop

        async def upload_batch(batch: list[int]) -> None:
            target_digests = await target.hash(batch)
            data = await source.read(batch)
            source.release(_select(batch))

            # A region of zeros has no digest, and data over a hole differs without being hashed.
            pieces = _find_data_regions(batch, data)
            source_digests = dict.fromkeys(pieces, _NOT_HASHED)
            if compared := {region: piece for region, piece in pieces.items() if region in target_digests}:
                async with hashing:
                    source_digests |= await offload(partial(_hash_pieces, compared))

            if changed := await _clear_and_compare(target, batch, target_digests, source_digests):
                if len(changed) < len(batch):
                    data = b"".join(pieces[region] for region in changed)
                await self._throttle.acquire(len(data))
                await target.write(changed, data)

        await self._run_batches(upload_batch, regions)

    async def _run_batches(
        self, work: Callable[[list[int]], Coroutine[None, None, None]], regions: DirtyBitmap
    ) -> None:
        """Run ``work`` on several batches at a time. The first error cancels the others."""
        running: dict[Task[None], int] = {}  # with the number of regions

        async def run_step(batch: list[int]) -> None:
            length = len(batch) * REGION_BYTES
            step = await self._pacing.begin_step(length, round_trips=_ROUND_TRIPS) if self._pacing else nullcontext()
            with step:
                await work(batch)
            self._speed.add(length, self._throttle.clock())

        async def wait_for_any() -> None:
            await wait(running, return_when=FIRST_COMPLETED)
            for task in [each for each in running if each.done()]:
                task.result()
                self.done_bytes += running.pop(task) * REGION_BYTES

        remaining = iter(regions)
        try:
            while batch := list(islice(remaining, BATCH_REGIONS)):
                running[create_task(run_step(batch))] = len(batch)
                if len(running) == MAX_BATCHES:
                    await wait_for_any()
            while running:
                await wait_for_any()
        finally:
            for task in running:
                task.cancel()
            await gather(*running, return_exceptions=True)


def _select(regions: Sequence[int]) -> DirtyBitmap:
    """Return the ascending ``regions`` as a bitmap."""
    selected = DirtyBitmap((regions[-1] + 1) * REGION_BYTES)
    selected.set_each(regions)
    return selected


def _find_data_regions(regions: list[int], data: bytes) -> dict[int, memoryview]:
    """Split the ``data`` of ``regions``, and omit those that are all zeros."""
    view = memoryview(data)
    offsets = zip(regions, range(0, len(data), REGION_BYTES), strict=True)
    return {region: view[at : at + REGION_BYTES] for region, at in offsets if not data.startswith(_ZERO_REGION, at)}


def _hash_pieces(pieces: Mapping[int, memoryview]) -> dict[int, bytes]:
    digests = compute_digests([(region * REGION_BYTES, data) for region, data in pieces.items()], REGION_BYTES)
    return {offset // REGION_BYTES: digest for offset, digest in digests.items()}


async def _clear_and_compare(
    target: Image, regions: list[int], present: Mapping[int, bytes], wanted: Mapping[int, bytes]
) -> list[int]:
    """Deallocate the ``regions`` that only ``target`` has a digest for. Return the other ones that differ."""
    if zeros := [each for each in regions if each in present and each not in wanted]:
        await target.write(zeros, None)
    return [each for each in regions if each in wanted and wanted[each] != present.get(each)]


async def _release_holes(images: Sequence[SourceImage], run: range) -> DirtyBitmap:
    """Release and return the regions of ``run`` in which none of ``images`` has data."""
    holes = _select(run)
    holes.subtract(await _find_data(images, run))
    for image in images:
        image.release(holes)
    return holes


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
