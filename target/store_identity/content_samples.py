"""Content samples: digests of a few blocks of a store, which show whether it still has its data when it reopens. [C]

The ID of a block device, an NBD export or an RBD image can outlive its data. The samples are the blocks that were
written last, because every older copy lacks the last change, and further blocks that have data.

**Every stored sample matches the store, at all times.** A sample is stored only after a flush, and is durably dropped
before its block changes. A difference therefore proves a change that the array has not made, also after a crash, and
nothing that a host writes is suspicious.
"""

from asyncio import Lock
from bisect import bisect_left, bisect_right
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from storage_model.volume import MediumFailure, Writes
from target.state.content_record import ZEROS_DIGEST, ContentRecord
from target.store_identity.sampling import SAMPLE_BYTES, compute_digest, spread_samples
from target.volume import Volume
from target.volumes.durability.unflushed_writes import Range
from target.volumes.scattered_reads import read_ranges

MAX_RECENT_SAMPLES = 32
"""The most samples of the latest writes. They may be zeros."""
MAX_DATA_SAMPLES = 32
"""The most further samples, all of which have data."""
_BEYOND_END = 1 << 64
"""A byte offset above that of every write."""


@dataclass(frozen=True, slots=True)
class Comparison:
    """The result of comparing a store with ``record``. ``differing`` has the byte offsets of the changed samples."""

    record: ContentRecord
    differing: Sequence[int] = ()
    has_read_data: bool = False
    """True if a sample was readable, and is not zeros."""


async def compare_samples(store: Volume, record: ContentRecord) -> Comparison:
    """Read the samples of ``store`` again. An unreadable one does not differ. Raises VolumeError."""
    inside = [offset for offset in record.offsets if offset + SAMPLE_BYTES <= store.size_bytes]
    found = {offset: ZEROS_DIGEST for offset in record.offsets if offset not in inside}
    found |= await _read_digests(store, inside)
    return Comparison(record, record.list_differing(found), any(each != ZEROS_DIGEST for each in found.values()))


class ContentSampler:
    """Keeps the stored ``record`` of the open ``store`` exact. ``save`` durably replaces it.

    A change of the store may start only while its range :meth:`is_free`. ``on_foreign_write`` is awaited before the
    samples that another program has changed are dropped.
    """

    def __init__(
        self,
        store: Volume,
        record: ContentRecord,
        save: Callable[[ContentRecord], Awaitable[None]],
        on_foreign_write: Callable[[], Awaitable[None]],
        check_store: Callable[[], Awaitable[None]],
    ) -> None:
        self._check_store = check_store
        self._store = store
        self.record = record
        self._save = save
        self._on_foreign_write = on_foreign_write

        self._read_lock = Lock()
        self._save_lock = Lock()

        self._saved: ContentRecord | None = record  # None while the result of a save is unknown
        self._stored = set(record.offsets)  # the samples that may be in the saved record
        self._candidates: set[int] = set()  # the blocks of a running update that no write has touched
        self._newest = set(record.offsets)  # the samples that the last update has added
        self._rebuild_guarded()

    def _rebuild_guarded(self) -> None:
        """Rebuild the sorted offsets that writes must not touch. The last is a sentinel for the bisection."""
        self._guarded = sorted({*self.record.offsets, *self._stored, *self._candidates, _BEYOND_END})

    def is_free(self, offset_bytes: int, length_bytes: int) -> bool:
        """Return True if a range can be changed without :meth:`release`."""
        guarded = self._guarded
        return guarded[bisect_right(guarded, offset_bytes - SAMPLE_BYTES)] >= offset_bytes + length_bytes

    def are_free(self, writes: Writes) -> bool:
        """Return True if each write :meth:`is_free`."""
        guarded = self._guarded
        for offset, data in writes:  # a generator would cost a Python call for each write
            if guarded[bisect_right(guarded, offset - SAMPLE_BYTES)] < offset + len(data):
                return False
        return True

    async def release(self, ranges: Sequence[Range]) -> None:
        """Durably drop the samples in ``ranges``. Concurrent callers share a save. Raises VolumeError."""
        if not all(self.is_free(*each) for each in ranges):
            await self._check_store()  # a write to a dead store must not cost the samples that identify it
        guarded = self._guarded
        hit: set[int] = set()
        for offset, length in ranges:
            hit.update(guarded[bisect_right(guarded, offset - SAMPLE_BYTES) : bisect_left(guarded, offset + length)])
        if not hit:
            return

        self._candidates -= hit
        if dropped := hit.intersection(self.record.offsets):
            self.record = self.record.without(dropped.union(self._predict_writes(dropped)))
        self._rebuild_guarded()
        if hit & self._stored:
            await self._save_record()

    def _predict_writes(self, written: set[int]) -> list[int]:
        """Return the neighbours to drop with the ``written`` samples, so that hot blocks do not cost a save each.

        Their number doubles with each save, up to half of the rest. A sample that has outlasted an update is cold.
        """
        remaining = self._newest.intersection(self.record.offsets)
        dropped_count = len(self._newest) - len(remaining)
        position = max(written)
        nearest = sorted(remaining - written, key=lambda offset: abs(offset - position))
        return nearest[: min(dropped_count, len(nearest) // 2)]

    async def update(self, recent: Sequence[Range], drain: Callable[[], Awaitable[None]]) -> None:
        """Sample the blocks of the ``recent`` writes and save the record, while hosts write. Raises VolumeError.

        A sample is the digest of one block. The samples show at the next open whether the store still has its data.
        ``recent`` is ordered oldest first. ``drain`` waits for the writes that are in flight when it is called.
        """
        async with self._read_lock:
            # Read the first and last block of each recent write, and the blocks that are already sampled. If all
            # samples so far are zeros, also search for data in blocks that are spread over the store.
            ends = (edge for offset, length in reversed(recent) for edge in (offset + length - 1, offset))
            written = self._list_blocks(ends)[:MAX_RECENT_SAMPLES]
            known = self._list_blocks([*written, *self.record.offsets])
            spread = () if self.record.has_data else await self._spread()
            offsets = self._list_blocks([*known, *spread])

            # A block that changes during the update must not become a sample. A write that starts from now on removes
            # its blocks from the candidates, and ``drain`` waits for those that started earlier.
            self._candidates = set(offsets)
            self._rebuild_guarded()
            try:
                await drain()
                with self._store.unacknowledged(()):  # a writeback error may drop data that was read, and lose none
                    digests = await self._read(offsets)
                    if has_changed := self._select(known, digests) != self.record:
                        await self._store.flush()  # after the read, so that a power loss cannot remove the sampled data

                if has_changed:
                    record = self._select(known, digests)  # again, because hosts may have written during the flush
                    self._newest = set(record.offsets).difference(self.record.offsets)
                    self.record = record
            finally:
                self._candidates = set()
                self._rebuild_guarded()

            await self._save_record()

    def _select(self, known: Sequence[int], found: Mapping[int, str]) -> ContentRecord:
        """Return the record with the ``found`` digests that are still valid. ``known`` has offsets, newest first.

        An unreadable sample keeps its digest, because a failing disk is the one that is likely to be recreated.
        """
        untouched = {offset: digest for offset, digest in found.items() if offset in self._candidates}
        digests = untouched | dict(self.record.samples)
        latest = [offset for offset in known if offset in digests][:MAX_RECENT_SAMPLES]
        further = [offset for offset, digest in digests.items() if digest != ZEROS_DIGEST and offset not in latest]
        samples = tuple((offset, digests[offset]) for offset in (*latest, *further[:MAX_DATA_SAMPLES]))

        record = replace(self.record, samples=samples, is_depleted=False)
        is_erased = self.record.is_depleted and untouched == found
        return record if record.has_data or is_erased else self.record  # further zeros are not worth a flush

    async def check(self) -> None:
        """Await ``on_foreign_write`` if samples differ, and then drop those. Raises VolumeError."""
        async with self._read_lock:
            await self._read(self._list_blocks(self.record.offsets))
            await self._save_record()

    async def has_differences(self) -> bool:
        """Return True if a sample differs. Unlike :meth:`check`, keep it for the next open. Raises VolumeError."""
        async with self._read_lock:
            found = await _read_digests(self._store, self._list_blocks(self.record.offsets))
            return bool(self.record.list_differing(found))

    async def _read(self, offsets: Sequence[int]) -> dict[int, str]:
        """Return the digests of blocks, and report and drop the samples that differ from them."""
        found = await _read_digests(self._store, offsets)
        if differing := self.record.list_differing(found):
            await self._on_foreign_write()
            self.record = self.record.without(differing)
        return found

    async def note_foreign_write(self, now: float) -> None:
        """Store that another program has changed a local volume. ``now`` is a Unix time."""
        self.record = replace(self.record, foreign_write_at=self.record.foreign_write_at or now)
        await self.set_emptied(was_emptied=True)

    async def accept_foreign_write(self) -> None:
        """Drop the samples that differ, so that the next open accepts the store too. Raises VolumeError."""
        await self.check()
        self.record = replace(self.record, foreign_write_at=None)
        await self._save_record()

    async def set_emptied(self, *, was_emptied: bool) -> None:
        """Store ``was_emptied``."""
        self.record = replace(self.record, was_emptied=was_emptied)
        await self._save_record()

    async def _save_record(self) -> None:
        async with self._save_lock:
            record = self.record
            if record != self._saved:
                # Until the save has succeeded, a restart may find either record, so the samples of both stay guarded.
                self._saved = None
                self._stored.update(record.offsets)
                await self._save(record)
                self._saved = record
                self._stored = set(record.offsets)
                self._rebuild_guarded()

    def _list_blocks(self, offsets: Iterable[int]) -> list[int]:
        """Return the offsets of the whole blocks that contain the bytes at ``offsets``, without repetitions."""
        blocks = dict.fromkeys(offset - offset % SAMPLE_BYTES for offset in offsets)
        return [each for each in blocks if each + SAMPLE_BYTES <= self._store.size_bytes]

    async def _spread(self) -> Iterable[int]:
        """Return evenly spaced byte offsets, at which to search for the data that a store has brought along."""
        size_bytes = self._store.size_bytes
        first = (await self._store.block_status(0, min(size_bytes, 1 << 30), limit=1))[0]
        start = 0 if first.is_mapped else first.length_bytes
        return spread_samples(start, size_bytes)


async def _read_digests(store: Volume, offsets: Sequence[int]) -> dict[int, str]:
    """Return the digest of each readable block, by byte offset and in the order of ``offsets``."""
    try:
        blocks = await read_ranges(store, [(offset, SAMPLE_BYTES) for offset in offsets])
    except MediumFailure:
        if len(offsets) <= 1:
            return {}

        # Read the blocks one by one, to find those that are readable.
        readable: dict[int, str] = {}
        for offset in offsets:
            readable |= await _read_digests(store, [offset])
        return readable

    zeros = bytes(SAMPLE_BYTES)
    digests = (ZEROS_DIGEST if zeros.startswith(block) else compute_digest(block) for block in blocks)
    return dict(zip(offsets, digests, strict=True))
