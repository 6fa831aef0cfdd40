"""A simulated state directory: the real ``MetadataStore`` on an in-memory database, and the dirty bitmap files.

A metadata transaction or a bitmap page is atomic. A save that is interrupted by a crash may or may not be durable.
"""

import asyncio
import errno
import os
import sqlite3
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any
from unittest.mock import patch

import target.state.metadata_database
from storage_model.errors import UserError
from storage_model.pair.dirty_bitmap import PAGE_BYTES, DirtyBitmap
from storage_model.pair.generation import Generation
from storage_model.pair.record import PairRecord
from storage_model.reservations.replicated import ReservationRecord
from storage_model.snapshot import SnapshotRecord
from storage_model.volume import MediumFailure
from target.runtime.state_watchdog import StateWatchdog
from target.state.metadata_store import MetadataStore
from tests.campaigns.simulation.disks import HUNG_POLL_SECONDS, Device
from tests.campaigns.simulation.journal import Journal


class _Database(sqlite3.Connection):
    """An in-memory database that outlives the stores that use it."""

    def close(self) -> None:
        """Do nothing, because closing would discard the data."""


@dataclass(frozen=True)
class StateImage:
    """A backup of a state directory."""

    database: sqlite3.Connection
    bitmaps: Mapping[str, bytes]
    generation: Generation


class SimulatedStateDirectory:
    """One array's state directory. ``records`` holds the pair records that a restart would load."""

    def __init__(self, random: Random, journal: Journal) -> None:
        self.random = random
        self.device = Device(random, journal)
        self.bitmaps: dict[str, bytearray] = {}
        self.records: dict[str, PairRecord] = {}
        self.writers: list[_Writer] = []
        self.saved: Callable[[Mapping[str, PairRecord]], None] = lambda records: None
        """Called with the changed pair records of each transaction when it becomes durable."""
        self.saved_table: Callable[[str, ReservationRecord], None] = lambda pair, record: None
        """Called with each persistent reservation record when it becomes durable."""
        self.snapshots: list[SnapshotRecord] = []
        """The snapshot records that a restart would load."""
        self.stepped: Callable[[], None] = lambda: None
        """Called after each transaction."""
        self._database = sqlite3.connect(":memory:", factory=_Database)
        self._backups: list[sqlite3.Connection] = []
        self._rows: dict[str, set[tuple[Any, ...]]] = {"pair": set(), "pair_reservation": set()}
        self._snapshot_rows: list[tuple[Any, ...]] = []
        self._abandoned_pairs: dict[str, None] = {}
        self._abandoned_tables: dict[str, None] = {}
        self._store: MetadataStore

    def open_metadata(self, serial: str) -> MetadataStore:
        """Open the metadata store for a new process. Raises UserError if the device rejects writes."""
        if self.device.write_error_rate == 1:
            raise UserError("the state directory is not writable")
        with (
            patch.object(sqlite3, "connect", lambda *_, **__: self._database),
            patch.object(target.state.metadata_database, "WorkerThreads", lambda *_: _MetadataThread(self)),
        ):
            self._store = MetadataStore(None, serial)
        return self._store

    @property
    def generation(self) -> Generation:
        """The durable generation numbers."""
        peer = self._database.execute("SELECT serial FROM peer").fetchone()
        return self._store.load_generation(peer[0] if peer else "")

    def load_reservations(self, pair: str) -> ReservationRecord:
        """Return the reservation record that a restart would load."""
        return self._store.load_pair_reservation(pair)

    def on_committed(self) -> None:
        """Update ``records`` after a transaction, and report the changes.

        The array never acts on a save that its watchdog has abandoned, and overwrites it before it reconnects. Such a
        save is therefore reported only if a crash comes first.
        """
        pairs = self._changed_names("pair")
        tables = self._changed_names("pair_reservation")
        self.records.update({name: self._store.load_pair(name) for name in pairs})
        self._load_snapshots()
        if self._store.watchdog._is_stalled:
            self._abandoned_pairs |= dict.fromkeys(pairs)
            self._abandoned_tables |= dict.fromkeys(tables)
        else:
            self._report(pairs, tables)
        self.stepped()

    def _load_snapshots(self) -> None:
        if (rows := self._database.execute("SELECT * FROM snapshot").fetchall()) != self._snapshot_rows:
            self.snapshots = self._store.load_snapshots()
            self._snapshot_rows = rows

    def _report(self, pairs: list[str], tables: list[str]) -> None:
        for name in pairs:
            self._abandoned_pairs.pop(name, None)
        if pairs:
            self.saved({name: self.records[name] for name in pairs})
        for name in tables:
            self._abandoned_tables.pop(name, None)
            self.saved_table(name, self.load_reservations(name))

    def _changed_names(self, table: str) -> list[str]:
        """Return the names of the rows that were written since the last call. Each write gets a new rowid."""
        query = f"SELECT *, rowid FROM {table} ORDER BY rowid"  # noqa: S608 (a constant)
        rows = self._database.execute(query).fetchall()
        before = self._rows[table]
        self._rows[table] = set(rows)
        return [row[0] for row in rows if row not in before]

    def crash(self) -> None:
        """Apply the effects of a process crash to the saves in flight."""
        for writer in self.writers:
            writer.crash()
        self.writers.clear()
        self._report(list(self._abandoned_pairs), list(self._abandoned_tables))

    def image(self) -> StateImage:
        bitmaps = {name: bytes(pages) for name, pages in self.bitmaps.items()}
        self._backups.append(copy := sqlite3.connect(":memory:"))
        self._database.backup(copy)
        return StateImage(copy, bitmaps, self.generation)

    def restore(self, image: StateImage) -> None:
        """Restore a backup. The array must not be running."""
        image.database.backup(self._database)
        self.bitmaps = {name: bytearray(pages) for name, pages in image.bitmaps.items()}
        self.records.update({name: self._store.load_pair(name) for name in self._changed_names("pair")})
        self._changed_names("pair_reservation")
        self._load_snapshots()

    def erase(self) -> None:
        """Replace the directory with an empty one. The array must not be running."""
        sqlite3.Connection.close(self._database)
        self._database = sqlite3.connect(":memory:", factory=_Database)
        self.bitmaps = {}
        self.records = {}
        self.snapshots = []
        self._snapshot_rows = []

    def close(self) -> None:
        for database in (self._database, *self._backups):
            sqlite3.Connection.close(database)


@dataclass(frozen=True)
class _Save:
    """A pending metadata transaction or bitmap write. ``tear`` applies the part that survives a crash."""

    apply: Callable[[], Any]
    tear: Callable[[], Any]
    done: asyncio.Future[Any]


class _Writer:
    """A simulated thread that makes saves durable one at a time, also after their callers were cancelled."""

    def __init__(self, directory: SimulatedStateDirectory, seconds: float) -> None:
        self._device = directory.device
        self._seconds = seconds
        self._queue: deque[_Save] = deque()
        directory.writers.append(self)

    def submit(self, apply: Callable[[], Any], tear: Callable[[], Any]) -> asyncio.Future[Any]:
        """Queue a save, and return a future for the result of ``apply``. It raises OSError if the device fails."""
        save = _Save(apply, tear, asyncio.get_running_loop().create_future())
        self._queue.append(save)
        if len(self._queue) == 1:
            self._begin()
        return save.done

    def _begin(self) -> None:
        seconds = self._device.delay(self._seconds) + self._device.write_seconds
        asyncio.get_running_loop().call_later(seconds, self._end)

    def _end(self) -> None:
        if self._device.is_hung:
            self._device.fault_count += 1
            asyncio.get_running_loop().call_later(HUNG_POLL_SECONDS, self._end)
            return
        save = self._queue.popleft()
        if self._queue:
            self._begin()
        if not self._device.fails(self._device.write_error_rate):
            result = save.apply()
            if not save.done.done():
                save.done.set_result(result)
        elif not save.done.done():
            save.done.set_exception(OSError(errno.EIO, os.strerror(errno.EIO)))

    def crash(self) -> None:
        if self._queue and self._device.write_error_rate < 1:
            self._queue[0].tear()


class _MetadataThread:
    """A stand-in for the ``WorkerThreads`` of the metadata store."""

    def __init__(self, directory: SimulatedStateDirectory) -> None:
        self._directory = directory
        self._writer = _Writer(directory, 0.003)

    def run(self, work: Callable[[], Any]) -> asyncio.Future[Any]:
        def commit() -> Any:
            result = work()
            self._directory.on_committed()
            return result

        return self._writer.submit(commit, lambda: self._directory.random.random() < 0.5 and commit())

    def shut_down(self) -> None:
        """Do nothing, because there is no thread."""


class SimulatedBitmapFile:
    """A simulated ``target.volumes.bitmaps.bitmap_file.BitmapFile``."""

    def __init__(self, directory: SimulatedStateDirectory, name: str, watchdog: StateWatchdog) -> None:
        self._directory = directory
        self._name = name
        self._watchdog = watchdog
        self._writer = _Writer(self._directory, 0.001)

    def load(self, bitmap: DirtyBitmap, *, paired: bool) -> bool:
        saved = self._directory.bitmaps.get(self._name)
        if saved is None:
            assert not paired, "the simulator never loses a bitmap without its pair record"
            self._directory.bitmaps[self._name] = bytearray(len(bitmap.to_bytes()))
            return False
        bitmap.load(bytes(saved))
        return True

    def reserve(self, size_bytes: int) -> None:
        """Do nothing, because one page covers any simulated volume."""

    async def reserve_in_thread(self, size_bytes: int) -> None:
        await self._directory.device.wait(0.001)

    async def save(self, pages: Mapping[int, bytes]) -> None:
        saved = self._directory.bitmaps.setdefault(self._name, bytearray())

        def write(share: float) -> None:
            for page in sorted(pages):
                if self._directory.random.random() < share:
                    saved[page * PAGE_BYTES : (page + 1) * PAGE_BYTES] = pages[page]

        try:
            if pages:
                await self._watchdog.run(lambda: self._writer.submit(partial(write, 1.0), partial(write, 0.5)))
        except OSError as error:
            raise MediumFailure(f"{self._name}: {error.strerror}") from error

    def close(self) -> None:
        """Do nothing, because no file is open."""
