"""Simulated disk for an array's volumes, metadata and bitmaps, with realistic crash behaviour.

A write goes to the page cache and becomes durable on a flush or with FUA. A power loss keeps an arbitrary subset of the
unflushed blocks; a metadata transaction or bitmap page is atomic. Killing the process keeps the page cache. A failed
flush also loses an arbitrary subset: as in Linux, those blocks count as clean and remain readable from the page cache
until they are evicted.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any

from storage_model.nexus import ITNexus
from storage_model.pair.dirty_bitmap import PAGE_BYTES, REGION_BYTES, DirtyBitmap
from storage_model.pair.generation import Generation
from storage_model.pair.record import PairRecord
from storage_model.pair.states import PairState
from storage_model.reservations.persistent import PersistentReservation
from storage_model.reservations.replicated import ReservationRecord
from storage_model.volume import Extent, MediumFailure, SpaceExhausted, VolumeError
from target.configuration.pair_parameters import PairParameters, StoredPair
from target.runtime.state_watchdog import StateWatchdog
from target.scsi.unit.sanitize_state import MediumOperation
from target.volumes.unflushed_writes import UnflushedWrites
from tests.simulation.event_loop import PROCESS
from tests.simulation.journal import Journal

BLOCK = 4096  # whole pages, so that fast-path commands are batched


def numbered(value: int, count: int) -> bytes:
    """Return ``count`` blocks that each contain the write number ``value``."""
    return value.to_bytes(8).ljust(BLOCK, b"\0") * count


def number_of(block: bytes) -> int:
    """Return the write number that a block contains."""
    return int.from_bytes(block[:8])


@dataclass
class _Save:
    """A pending metadata transaction or bitmap write."""

    apply: Callable[[], None]
    torn: Callable[[Random], None]
    done: "asyncio.Future[None]"
    begun: bool = False


@dataclass(frozen=True)
class Image:
    """A snapshot of a disk's durable contents."""

    volumes: Mapping[str, bytes]
    bitmaps: Mapping[str, bytes]
    records: Mapping[str, PairRecord]
    reservations: Mapping[str, ReservationRecord]
    peers: Mapping[str, str]
    counts: Generation


class Disk:
    """One array's disk. It outlives the array's processes."""

    def __init__(self, name: str, random: Random, journal: Journal) -> None:
        self.name = name
        self.random = random
        self.journal = journal
        self.volumes: dict[str, SimulatedVolume] = {}
        self.bitmaps: dict[str, bytearray] = {}
        self.records: dict[str, PairRecord] = {}
        self.reservations: dict[str, ReservationRecord] = {}
        self.peers: dict[str, str] = {}
        self.counts = Generation()
        self.witness_mark = 0
        self.running: int | None = None
        """The machine's boot count when the array last started; None after a clean shutdown."""
        self.identity = f"{random.getrandbits(64):016x}"
        self.writers: list[_Writer] = []
        self.stalled_until = 0.0
        self.failing = False
        self.flush_fails = False
        """Whether the next flush fails. That flush resets the flag."""
        self.slowness = 1.0
        self.tardy = 0.0
        """Probability that a write is delayed by retries in the drive, so that later writes overtake it."""
        self.saved: Callable[[Mapping[str, PairRecord]], None] = lambda records: None
        """Called with the pair records of each transaction when it becomes durable."""
        self.saved_table: Callable[[str, ReservationRecord], None] = lambda pair, record: None
        """Called with each persistent reservation record when it becomes durable."""
        self.landed: Callable[[str, int], None] = lambda volume, value: None
        """Called with the volume name and write number when a host's write reaches the page cache."""
        self.lost: Callable[[str], None] = lambda volume: None
        """Called with the volume name when a flush fails."""

    @property
    def stalled(self) -> bool:
        return self.stalled_until > self.journal.clock()

    def delay(self, seconds: float) -> float:
        """Return a random duration for an operation with a nominal mean of ``seconds``, including any stall."""
        now = self.journal.clock()
        return max(0.0, self.stalled_until - now) + seconds * self.slowness * self.random.expovariate(1.0)

    def image(self) -> Image:
        """Return a snapshot for :meth:`restore`."""
        volumes = {name: volume.durable for name, volume in self.volumes.items()}
        bitmaps = {name: bytes(pages) for name, pages in self.bitmaps.items()}
        return Image(volumes, bitmaps, {**self.records}, {**self.reservations}, {**self.peers}, self.counts)

    def restore(self, image: Image) -> None:
        """Restore a snapshot. The array's machine must be powered off."""
        for name, volume in self.volumes.items():
            volume.restore(image.volumes.get(name, bytes(volume.size_bytes)))
        self.bitmaps = {name: bytearray(pages) for name, pages in image.bitmaps.items()}
        self.records, self.reservations = dict(image.records), dict(image.reservations)
        self.peers, self.counts = dict(image.peers), image.counts

    def crash(self, *, power: bool) -> None:
        """Apply the effects of a process crash and, with ``power``, the loss of the page cache."""
        for writer in self.writers:
            writer.crash()
        self.writers.clear()
        for volume in self.volumes.values():
            volume.crash(power=power)


class _Writer:
    """A simulated writer thread that makes saves durable one at a time."""

    def __init__(self, disk: Disk, seconds: float) -> None:
        self._disk = disk
        self._seconds = seconds
        self._queue: deque[_Save] = deque()
        disk.writers.append(self)

    async def save(self, apply: Callable[[], None], torn: Callable[[Random], None]) -> None:
        save = _Save(apply, torn, asyncio.get_running_loop().create_future())
        self._queue.append(save)
        if len(self._queue) == 1:
            self._begin()
        await save.done

    def _begin(self) -> None:
        while self._queue and self._queue[0].done.cancelled():
            self._queue.popleft()
        if self._queue:
            self._queue[0].begun = True
            asyncio.get_running_loop().call_later(self._disk.delay(self._seconds), self._end)

    def _end(self) -> None:
        save = self._queue.popleft()
        if self._disk.failing and self._disk.random.random() < 0.3:
            if not save.done.done():
                save.done.set_exception(MediumFailure("simulated"))
        else:
            save.apply()
            if not save.done.done():
                save.done.set_result(None)
        self._begin()

    def crash(self) -> None:
        for save in self._queue:
            if save.begun:
                save.torn(self._disk.random)


class SimulatedVolume:
    """A simulated ``Volume`` and ``CachedVolume`` that also takes about half of all writes synchronously.

    Eligibility alternates every eight write numbers, so that concurrent writes are mirrored as one batch.
    """

    def __init__(self, disk: Disk, name: str, size_bytes: int) -> None:
        self._disk = disk
        self._name = name
        self.size_bytes = size_bytes
        self.block_length = BLOCK
        self.live = bytearray(size_bytes)
        self._durable = bytearray(size_bytes)
        self._mapped = [False] * -(-size_bytes // REGION_BYTES)
        self._unflushed: deque[tuple[int, int, bytes]] = deque()
        self._in_flight: dict[int, tuple[int, bytes]] = {}
        self._count = 0
        self._writes = UnflushedWrites()

    @property
    def has_lost_writes(self) -> bool:
        """Whether a failed flush has lost writes, tracked as in ``FileVolume``."""
        return bool(self._writes.lost_ranges)

    def clear_lost_writes(self) -> None:
        """Clear the record of lost writes, as ``FileVolume`` does."""
        self._writes.clear_lost()

    def rewrite_in_place(self) -> None:
        """Make the whole volume durable, as if a host had read it, rewritten it and flushed."""
        self._durable[:] = self.live
        self._unflushed.clear()
        self._writes.clear_lost()

    @property
    def durable(self) -> bytes:
        """The contents that would be certain to survive a power loss."""
        return bytes(self._durable)

    def restore(self, data: bytes) -> None:
        """Replace both the durable and the cached contents with ``data``."""
        self._durable[:] = self.live[:] = data
        self._find_mapped()

    @property
    def idle(self) -> bool:
        """Whether no write is in flight."""
        return not self._in_flight

    async def read(self, offset_bytes: int, length_bytes: int) -> bytes:
        if self._disk.random.random() < 0.3 or self._disk.stalled:
            await asyncio.sleep(self._disk.delay(0.0003))
        self._may_fail()
        return bytes(memoryview(self.live)[offset_bytes : offset_bytes + length_bytes])

    async def write(self, offset_bytes: int, data: Any, *, fua: bool = False) -> None:
        await self._write(offset_bytes, bytes(data), fua=fua)

    def can_write_now(self, offset_bytes: int, data: Any) -> bool:
        disk, count = self._disk, len(data)
        waits = disk.stalled or disk.tardy
        return not (waits or disk.failing or count >= REGION_BYTES or number_of(bytes(data[:BLOCK])) >> 3 & 1)

    def write_now(self, offset_bytes: int, data: Any) -> None:
        self._put(offset_bytes, bytes(data))
        self._count += 1
        self._unflushed.append((self._count, offset_bytes, bytes(data)))

    def readv_now(self, offset_bytes: int, places: list[memoryview]) -> bool:
        if self._disk.failing or self._disk.stalled:
            return False
        for place in places:
            place[:] = self.live[offset_bytes : offset_bytes + len(place)]
            offset_bytes += len(place)
        return True

    def writev_now(self, offset_bytes: int, parts: list[memoryview]) -> bool:
        data = b"".join(parts)
        if not self.can_write_now(offset_bytes, data):
            return False
        self.write_now(offset_bytes, data)
        return True

    def read_now(self, offset_bytes: int, length_bytes: int) -> None:
        """Return None, so that reads take the asynchronous path."""

    def file_range_now(self, offset_bytes: int, length_bytes: int) -> None:
        """Return None, because there is no backing file."""

    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        await self._write(offset_bytes, bytes(length_bytes), fua=False)

    async def _write(self, offset: int, data: bytes, *, fua: bool) -> None:
        self._count += 1
        number = self._count
        self._in_flight[number] = (offset, data)
        try:
            late = self._disk.random.random() < self._disk.tardy
            await asyncio.sleep(self._disk.delay(0.0002) + (2.0 * self._disk.random.random() if late else 0.0))
            self._may_fail()
            self._put(offset, data)
            self._count += 1
            self._unflushed.append((self._count, offset, data))
        finally:
            self._in_flight.pop(number, None)
        if fua:
            await self.flush()

    def _put(self, offset: int, data: bytes, whole_bytes: int = 0) -> None:
        """Write to the page cache. ``whole_bytes`` is the size of the whole write if ``data`` is only part of it."""
        if max(len(data), whole_bytes) < REGION_BYTES:  # a host's write; a resync copies whole regions
            self._disk.landed(self._name, number_of(data))
        self.live[offset : offset + len(data)] = data
        self._writes.record_write(offset, len(data))
        if any(data):
            for region in range(offset // REGION_BYTES, (offset + len(data) - 1) // REGION_BYTES + 1):
                self._mapped[region] = True

    async def flush(self) -> None:
        last, number = self._count, self._writes.begin_flush()
        await asyncio.sleep(self._disk.delay(0.002))
        try:
            if self._disk.flush_fails:
                self._disk.flush_fails = False
                raise MediumFailure("simulated")
            self._may_fail()
        except VolumeError:
            self._lose()
            raise
        while self._unflushed and self._unflushed[0][0] <= last:
            _, offset, data = self._unflushed.popleft()
            self._durable[offset : offset + len(data)] = data
        self._writes.end_flush(number)
        if self.has_lost_writes:
            raise MediumFailure("simulated: lost before")

    def _lose(self) -> None:
        """Simulate a failed writeback: lose some unflushed blocks, and possibly evict the page cache."""
        self._flush_in_part()
        if self._disk.random.random() < 0.5:
            self._evict()
        self._writes.mark_all_lost(self.size_bytes)
        self._disk.lost(self._name)

    def _flush_in_part(self) -> None:
        """Make a random subset of the unflushed blocks durable and discard the rest."""
        random = self._disk.random
        for _, offset, data in self._unflushed:
            for start in range(0, len(data), BLOCK):
                if random.random() < 0.5:
                    self._durable[offset + start : offset + start + BLOCK] = data[start : start + BLOCK]
        self._unflushed.clear()

    def _evict(self) -> None:
        """Drop the page cache, so that reads return the durable contents."""
        self.live[:] = self._durable
        for region in range(len(self._mapped)):
            self._mapped[region] = any(self.live[region * REGION_BYTES : (region + 1) * REGION_BYTES])

    def _may_fail(self) -> None:
        if self._disk.failing and self._disk.random.random() < 0.3:
            raise SpaceExhausted("simulated") if self._disk.random.random() < 0.3 else MediumFailure("simulated")

    async def block_status(self, offset_bytes: int, length_bytes: int) -> Sequence[Extent]:
        extents = []
        end = offset_bytes + length_bytes
        for region in range(offset_bytes // REGION_BYTES, (end - 1) // REGION_BYTES + 1):
            start, stop = max(offset_bytes, region * REGION_BYTES), min(end, (region + 1) * REGION_BYTES)
            extents.append(Extent(start, stop - start, self._mapped[region]))
        return extents

    async def close(self) -> None:
        await self.flush()

    def crash(self, *, power: bool) -> None:
        """Apply random blocks of in-flight writes. With ``power``, also lose random unflushed blocks."""
        random = self._disk.random
        for offset, data in self._in_flight.values():
            for start in range(0, len(data), BLOCK):
                if random.random() < 0.5:
                    piece = data[start : start + BLOCK]
                    self._put(offset + start, piece, len(data))
                    self._unflushed.append((self._count, offset + start, piece))
        self._in_flight.clear()
        if power:
            self._flush_in_part()
            self._evict()
        self._writes = UnflushedWrites()  # this state lived in the process

    def _find_mapped(self) -> None:
        for region in range(len(self._mapped)):
            self._mapped[region] = any(self.live[region * REGION_BYTES : (region + 1) * REGION_BYTES])


@dataclass(frozen=True)
class Place:
    """A path on a simulated disk, used in place of ``Path``."""

    disk: Disk
    parts: tuple[str, ...] = field(default=())

    def __truediv__(self, name: str) -> "Place":
        return Place(self.disk, (*self.parts, name))


class SimulatedBitmapFile:
    """A simulated ``target.volumes.bitmap_file.BitmapFile``."""

    def __init__(self, place: Place, watchdog: StateWatchdog) -> None:
        self._watchdog = watchdog
        self._disk = place.disk
        self._name = "/".join(place.parts)
        self._writer = _Writer(place.disk, 0.001)

    def load(self, bitmap: DirtyBitmap, *, paired: bool, new_from: int | None = None) -> bool:
        saved = self._disk.bitmaps.get(self._name)
        if saved is None:
            assert not paired, "the simulator never loses a bitmap"
            self._disk.bitmaps[self._name] = bytearray(len(bitmap.to_bytes()))
            return False
        bitmap.load(bytes(saved))
        return True

    async def save(self, pages: Mapping[int, bytes]) -> None:
        saved = self._disk.bitmaps.setdefault(self._name, bytearray())

        def apply() -> None:
            for page in sorted(pages):
                saved[page * PAGE_BYTES : (page + 1) * PAGE_BYTES] = pages[page]

        def torn(random: Random) -> None:
            for page in sorted(pages):
                if random.random() < 0.5:
                    saved[page * PAGE_BYTES : (page + 1) * PAGE_BYTES] = pages[page]

        if pages:
            await self._watchdog.run(lambda: asyncio.create_task(self._writer.save(apply, torn)))

    def close(self) -> None:
        """Do nothing, because no file is open."""


class SimulatedMetadata:
    """The subset of ``target.state.metadata_store.MetadataStore`` that an array with pairs uses, simulated."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._writer = _Writer(disk, 0.003)
        self.identity = disk.identity
        self.watchdog = StateWatchdog()

    def load_peer_identity(self, serial: str) -> str | None:
        return self._disk.peers.get(serial)

    async def save_peer_identity(self, serial: str, identity: str) -> None:
        await self._commit(lambda: self._disk.peers.__setitem__(serial, identity))

    def load_generation(self, peer_serial: str) -> Generation:
        return self._disk.counts

    async def save_generation(self, peer_serial: str, counts: Generation) -> None:
        await self._commit(lambda: setattr(self._disk, "counts", counts))

    def record_startup(self, boot: str) -> bool:
        process = PROCESS.get()
        assert process is not None
        before, self._disk.running = self._disk.running, process.machine.boots
        return before not in (None, process.machine.boots)

    def record_clean_shutdown(self) -> None:
        self._disk.running = None

    def load_witness_generation(self) -> int:
        return self._disk.witness_mark

    async def save_witness_generation(self, mark: int) -> None:
        await self._commit(lambda: setattr(self._disk, "witness_mark", mark))

    def load_known_pairs(self) -> dict[str, StoredPair]:
        return {}

    def save_pair_parameters(self, name: str, terms: PairParameters, turned_back: tuple[str, ...]) -> None:
        """Do nothing, because the configuration never changes in a simulation."""

    def wwid_for(self, medium: str) -> str:
        return medium

    def load_operations(self) -> dict[str, MediumOperation]:
        return {}

    async def save_operation(self, medium: str, operation: MediumOperation | None) -> None:
        raise AssertionError("the simulator never sends SANITIZE")

    def load_pair(self, name: str) -> PairRecord:
        return self._disk.records.get(name, PairRecord())

    async def save_pairs(self, records: Mapping[str, PairRecord]) -> None:
        stored = {name: PairRecord.decode(record.encode()) for name, record in records.items()}

        def apply() -> None:
            self._disk.records.update(stored)
            for name, record in stored.items():
                if record.state is PairState.SMPL:
                    self._disk.reservations.pop(name, None)
            self._disk.saved(stored)

        await self._commit(apply)

    def load_pair_reservation(self, name: str) -> ReservationRecord:
        return self._disk.reservations.get(name, ReservationRecord())

    async def save_pair_reservation(self, name: str, record: ReservationRecord) -> None:
        def apply() -> None:
            self._disk.reservations[name] = record
            self._disk.saved_table(name, record)

        await self._commit(apply)

    async def _commit(self, apply: Callable[[], None]) -> None:
        def torn(random: Random) -> None:
            if random.random() < 0.5:
                apply()

        await self.watchdog.run(lambda: asyncio.create_task(self._writer.save(apply, torn)))

    async def probe(self) -> None:
        await self._commit(lambda: None)

    def load_reservation(self, medium: str) -> PersistentReservation:
        return PersistentReservation()

    async def save_reservation(self, medium: str, reservation: PersistentReservation | None) -> None:
        raise AssertionError("the simulator has no persistent reservations on unpaired volumes")

    def load_lun_identities(self) -> list[tuple[ITNexus, dict[int, str]]]:
        return []

    async def save_lun_identities(self, known: Mapping[ITNexus, Mapping[int, str]]) -> None:
        """Do nothing, because LUNs never change in a simulation."""

    def load_files(self) -> dict[str, bool]:
        return {}

    async def save_files(self, served: Mapping[str, bool]) -> None:
        assert not served, "volumes have no files here"

    def load_file_stats(self) -> dict[str, tuple[int, int]]:
        return {}

    async def save_file_stats(self, media: Mapping[str, tuple[int, int] | None]) -> None:
        assert not media, "volumes have no files here"

    def close(self) -> None:
        """Do nothing, because no file is open."""


def as_path(place: Place) -> Path:
    """Cast a ``Place`` to ``Path``. This is safe because the array only appends names to it."""
    path: Any = place
    result: Path = path
    return result
