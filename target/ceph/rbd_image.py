"""The librados and librbd calls for one open RBD image and its metadata objects. [IO]

Each image has its own connection, because breaking a gateway's lock blocklists the whole connection.
"""

import asyncio
import ctypes
import errno
import json
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple

from storage_model.pair.extents import Extents
from storage_model.shell import format_command
from storage_model.volume import MediumFailure, VolumeError
from target.ceph.connection import CephConnection, ImageName, ImageUnusable, name_record_object
from target.ceph.record import GatewayHeartbeat, GatewayRecord
from target.migrations.ceph_record import convert_heartbeat
from target.runtime.shielding import shield
from target.runtime.worker_threads import WorkerThreads
from target.volumes.network.network_volume import DoneCallback, ServerLost
from target.volumes.system_modules import NATIVE_CALLBACK_SOURCES

_HEARTBEAT_PREFIX = "~beat."  # sorts after the record's keys, so that these are always within _MAX_OMAP_KEYS
_MAX_OMAP_KEYS = 256
_BLOCKLIST_SECONDS = 365 * 86400.0
"""The blocklist duration. Ceph's default of one hour could expire before a paused machine resumes its writes."""
_NOTIFY_TIMEOUT_MS = 1000
"""The notify timeout. Ceph rounds down to whole seconds and treats 0 as its default of 30 s."""
_MAX_UNDO_BYTES = 2 << 20
_SNAPSHOT_READERS = 4
_MAX_QUERIED_OBJECTS = 64
"""The most objects, normally 256 MiB, that one block status query examines at the OSDs. Each costs a round trip."""
_MAX_MAP_OBJECTS = 4096
"""The most objects that one block status query looks up in the object map."""
_COALESCE_DIVISOR = 3
_COALESCE_SECONDS = 0.002
"""Completion coalescing: wake the loop when a third of the requests have completed, or after 2 ms.

Waking the loop and then the host costs more than a request does.
"""


class _LibrbdThreadState(threading.local):
    """A way to keep the Python thread state of a librbd callback thread alive between callbacks.

    Otherwise Python creates and destroys that state for every callback, which costs an mmap each time.
    """

    is_pinned = False

    def pin(self) -> None:
        """Keep the calling thread's Python state permanently. This leaks about 20 KiB when the thread exits."""
        ctypes.pythonapi.PyGILState_Ensure()
        self.is_pinned = True


_THREAD = _LibrbdThreadState()


class MappedRanges(NamedTuple):
    """The (offset, length) of the ranges that may have data, and the byte offset at which the search has ended."""

    ranges: list[tuple[int, int]]
    end: int


class RbdImage(CephConnection):
    """An RBD image with its own cluster connection. The constructor raises UserError if the bindings are missing.

    Methods raise VolumeError and have no timeout of their own.
    """

    def __init__(self, name: ImageName) -> None:
        super().__init__(name)
        self.on_notify: Callable[[], None] = lambda: None
        """Called when a gateway announces that it has changed the gateway record. Notifications can be lost."""
        self._loop = asyncio.get_running_loop()
        self._closing: asyncio.Future[None] | None = None
        self._stored_heartbeats: dict[tuple[str, GatewayHeartbeat], bytes] = {}  # those of the last read, by client

        # Separate pools, so that a heartbeat never queues behind stalled image I/O or an unacknowledged notify.
        self._record_threads = WorkerThreads(1, "record")
        self._image_threads = WorkerThreads(4, "rbd")
        self._notify_threads = WorkerThreads(1, "notify")
        # Calls that wait for a monitor, and long scans, must not delay each other or the calls above.
        self._monitor_threads = WorkerThreads(3, "monitor")
        self._snapshot_threads = WorkerThreads(_SNAPSHOT_READERS, "snapshot")
        self._monitor_probe: asyncio.Future[None] | None = None

        self._readers: list[tuple[str, Any]] = []  # idle open snapshots, by name, least recently used first
        self._readers_lock = threading.Lock()
        self._is_notify_pending = self._is_wakeup_pending = False
        self._in_flight = self._coalesce_count = 0
        self._coalesce_timer: asyncio.TimerHandle | None = None
        self._completions: deque[tuple[DoneCallback, bytes | VolumeError | None]] = deque()

    async def open(self) -> None:
        """Connect and open the image without writing to it. Sets ``client``, ``volume_id`` and ``size_bytes``."""
        NATIVE_CALLBACK_SOURCES.add(self)
        await self._image_threads.run(self._open)

    def _open(self) -> None:
        self._connect()
        with self._translate_errors({errno.ENOENT: "no such image; create it with rbd create"} | self._denial):
            self._image = self._rbd.Image(self._pool, self.name.image)
            self._exit_stack.callback(self._image.close)
            self._exit_stack.callback(self._close_readers, 0)
            self._check_settings()

            self.client = str(self._cluster.get_addrs())
            self.size_bytes = int(self._image.size())
            self.volume_id = self._identify(self._image)
            self.object_bytes = int(self._image.stat()["obj_size"])
            self._image_id = str(self._image.id())
            self.record_object = name_record_object(self._image_id)

    def _check_settings(self) -> None:
        """Raise ImageUnusable if the image's settings are unsafe for a gateway.

        The exclusive-lock feature must be on, and neither the image nor its pool may override a required client
        setting.
        """
        if not self._image.features() & self._rbd.RBD_FEATURE_EXCLUSIVE_LOCK:
            command = format_command("rbd feature enable {} exclusive-lock", self.name.spec)
            raise ImageUnusable(f"{self.name}: exclusive-lock is off; run {command}")

        if problem := self._find_unsafe_setting(self._image):
            raise ImageUnusable(problem)

    def _call[T](
        self, threads: WorkerThreads, work: Callable[[], T], causes: Mapping[int, str] | None = None
    ) -> asyncio.Future[T]:
        if self._closing is not None:
            raise ServerLost(f"{self.name} is closed")
        return threads.run(self._translate_errors(causes or {})(work))

    async def close(self) -> None:
        """Release the image's lock and disconnect from Ceph. All requests from :meth:`submit` must have completed."""

        def close() -> None:
            pools = self._record_threads, self._image_threads, self._notify_threads
            for threads in (*pools, self._monitor_threads, self._snapshot_threads):
                threads.shut_down()
            with suppress(self._rados.Error, self._rbd.Error):
                self._exit_stack.close()
            NATIVE_CALLBACK_SOURCES.discard(self)

        if self._closing is None:
            closer = WorkerThreads(1, "close")  # a daemon thread, so that a hung close cannot block process exit
            self._closing = closer.run(close)
            self._closing.add_done_callback(lambda _: closer.shut_down())
        await shield(self._closing)

    def submit(self, command: str, first: int | bytes, second: int, done: DoneCallback) -> None:
        """Start asynchronous I/O by calling the librbd method ``command``, such as ``aio_read``.

        ``first`` and ``second`` are the offset and length, or for a write the data and offset. ``done`` receives the
        result.
        """
        try:
            getattr(self._image, command)(first, second, partial(self._on_complete, done, second))
        except self._rbd.Error as error:
            raise self._to_volume_error(getattr(error, "errno", None) or errno.EIO) from None
        self._in_flight += 1

    def _on_complete(self, done: DoneCallback, length_bytes: int, completion: Any, data: bytes | None = None) -> None:
        """Queue a completion for the event loop. Runs in a librbd thread."""
        if not _THREAD.is_pinned:
            _THREAD.pin()

        result: bytes | VolumeError | None = data
        if (code := completion.get_return_value()) < 0:
            result = self._to_volume_error(-code)
        elif data is not None and len(data) != length_bytes:
            result = MediumFailure(f"{self.name} has shrunk: a read of the RBD image returned less data than requested")

        self._completions.append((done, result))
        # The flag is read after the append and cleared before the queue is drained, so no completion is missed.
        if not self._is_wakeup_pending and len(self._completions) >= self._coalesce_count:
            self._is_wakeup_pending = True
            self._loop.call_soon_threadsafe(self._deliver_completions)

    def _deliver_completions(self) -> None:
        """Call the callbacks of the completed librbd requests on the event loop.

        Also set how many completions must accumulate before the loop is woken again, as in interrupt coalescing.
        """
        if self._coalesce_timer is not None:
            self._coalesce_timer.cancel()

        # An empty queue means that the wait has gained nothing, so the next completion wakes the loop at once.
        if self._completions:
            self._coalesce_count = (self._in_flight - len(self._completions)) // _COALESCE_DIVISOR
        else:
            self._coalesce_count = 0
        self._coalesce_timer = None
        if self._coalesce_count > 1:
            self._coalesce_timer = self._loop.call_later(_COALESCE_SECONDS, self._deliver_completions)

        self._is_wakeup_pending = False
        while self._completions:
            done, result = self._completions.popleft()
            self._in_flight -= 1
            done(result)

    async def refresh_size(self) -> int:
        """Reread the image size, update ``size_bytes`` and return it."""
        self.size_bytes = await self._call(self._image_threads, lambda: int(self._image.size()))
        return self.size_bytes

    def resize(self, size_bytes: int) -> asyncio.Future[None]:
        """Enlarge the image, unless it already has ``size_bytes``. Call this only with the image's lock."""

        def resize() -> None:
            if self._image.size() < size_bytes:
                self._image.resize(size_bytes, allow_shrink=False)

        return self._call(self._image_threads, resize)

    def read_mapped_ranges(self, offset_bytes: int, length_bytes: int) -> asyncio.Future[MappedRanges]:
        """Return the parts of a range that may have data. Call this only with the image's lock."""

        def query() -> MappedRanges:
            ranges, reached = self._find_mapped(self._image, offset_bytes, length_bytes)
            end = offset_bytes + length_bytes
            if reached < end and not self._has_object_map(self._image):
                # The rest counts as data, because hosts may be waiting for the caller's search.
                return MappedRanges([*ranges, (reached, end - reached)], end)
            return MappedRanges(ranges, reached)

        return self._call(self._image_threads, query)

    def _find_mapped(self, image: Any, offset_bytes: int, length_bytes: int) -> MappedRanges:
        """Search the start of a range for data, at the OSDs or, if the range is long, in the object map."""
        queried_bytes = min(length_bytes, _MAX_QUERIED_OBJECTS * self.object_bytes)
        if queried_bytes == length_bytes or not self._has_object_map(image):
            ranges = _list_ranges(image, offset_bytes, queried_bytes, None, whole_object=False)
            return MappedRanges(ranges, offset_bytes + queried_bytes)

        # The map knows only whole objects. The first object is still queried, so that its blocks are exact.
        second_object = offset_bytes - offset_bytes % self.object_bytes + self.object_bytes
        end = min(offset_bytes + length_bytes, second_object + _MAX_MAP_OBJECTS * self.object_bytes)
        ranges = _list_ranges(image, offset_bytes, second_object - offset_bytes, None, whole_object=False)
        ranges += _list_ranges(image, second_object, end - second_object, None, whole_object=True)
        return MappedRanges(ranges, end)

    def _has_object_map(self, image: Any) -> bool:
        """Return True if ``image`` can list its objects without querying each, and an absent one is a hole."""
        invalid = self._rbd.RBD_FLAG_OBJECT_MAP_INVALID | self._rbd.RBD_FLAG_FAST_DIFF_INVALID
        is_valid = bool(image.features() & self._rbd.RBD_FEATURE_FAST_DIFF) and not image.flags() & invalid
        return is_valid and image.stripe_count() == 1 and not image.overlap()  # with the parent of a clone

    async def probe_monitors(self) -> None:
        """Wait for a round trip to the monitors. Concurrent and abandoned calls share one thread."""
        if self._monitor_probe is None or self._monitor_probe.done():
            self._monitor_probe = self._call(self._monitor_threads, self._cluster.wait_for_latest_osdmap)
        await shield(self._monitor_probe)

    def create_snapshot(self, name: str) -> asyncio.Future[None]:
        """Create a snapshot. Call this only with the image's lock, because librbd would otherwise take that."""
        flags = self._rbd.RBD_SNAP_CREATE_SKIP_QUIESCE  # a frozen standby gateway would delay the quiesce request
        return self._call(self._monitor_threads, lambda: self._image.create_snap(name, flags))

    def remove_snapshot(self, name: str) -> asyncio.Future[None]:
        """Remove a snapshot, if it exists. Call this only with the image's lock."""

        def remove() -> None:
            with suppress(self._rbd.ImageNotFound):
                self._image.remove_snap(name)

        command = format_command("rbd snap unprotect {}@{}", self.name.spec, name)
        protected = f"snapshot {name} is protected; run {command}"
        return self._call(self._monitor_threads, remove, {errno.EBUSY: protected})

    async def list_snapshots(self) -> list[str]:
        """Return the names of the image's snapshots, oldest first."""

        def query() -> list[str]:
            with self._open_view(None) as view:  # an image that is already open learns of changes with a delay
                return [each["name"] for each in sorted(view.list_snaps(), key=lambda each: each["id"])]

        return await self._call(self._snapshot_threads, query)

    async def read_snapshot(self, name: str, offset_bytes: int, length_bytes: int) -> bytes:
        """Read from a snapshot. Raises ImageUnusable if it does not exist."""

        def read() -> bytes:
            with self._borrow_reader(name) as reader:
                data = bytes(reader.read(offset_bytes, length_bytes))
                self._check_snapshot_exists(name, reader)
                return data

        return await self._call(self._snapshot_threads, read, {errno.ENOENT: f"there is no snapshot {name}"})

    async def list_snapshot_ranges(self, name: str, offset_bytes: int, length_bytes: int) -> MappedRanges:
        """Return the parts of a snapshot's range that may have data. Raises ImageUnusable if it is gone."""

        def query() -> MappedRanges:
            with self._borrow_reader(name) as reader:
                found = self._find_mapped(reader, offset_bytes, length_bytes)
                self._check_snapshot_exists(name, reader)
                return found

        return await self._call(self._snapshot_threads, query, {errno.ENOENT: f"there is no snapshot {name}"})

    async def list_objects(self, name: str, offsets: range) -> Sequence[int]:
        """Return those byte ``offsets`` of adjacent objects at which a snapshot or the image may have data.

        Raises ImageUnusable if there is no such snapshot.
        """

        def query() -> Sequence[int]:
            with self._borrow_reader(name) as reader, self._open_view(None) as view:
                if not (self._has_object_map(reader) and self._has_object_map(view)):
                    return offsets

                found: set[int] = set()
                for image in (reader, view):
                    ranges = _list_ranges(image, offsets.start, offsets.stop - offsets.start, None, whole_object=True)
                    found.update(at for start, length in ranges for at in range(start, start + length, offsets.step))
                self._check_snapshot_exists(name, reader)
                return sorted(found)

        return await self._call(self._snapshot_threads, query, {errno.ENOENT: f"there is no snapshot {name}"})

    async def list_differences(self, name: str, extents: Extents) -> list[tuple[int, int]]:
        """Return (offset, length) of the parts of ``extents`` that may differ from a snapshot.

        This queries every object instead of trusting fast-diff. Raises ImageUnusable if there is no such snapshot.
        """
        ranges = [(start, end - start) for start, end in extents]

        def query() -> list[tuple[int, int]]:
            with self._borrow_reader(name) as reader, self._open_view(None) as view:
                with suppress(self._rbd.ImageNotFound):
                    reader.parent_id()  # raises unless the image is a clone
                    return ranges  # a clone can also change through its link to the parent
                found = [part for each in ranges for part in _list_ranges(view, *each, name, whole_object=False)]
                self._check_snapshot_exists(name, reader)
                return found

        return await self._call(self._snapshot_threads, query, {errno.ENOENT: f"there is no snapshot {name}"})

    async def estimate_snapshot_bytes(self, name: str, successor: str | None) -> int:
        """Return the size of a snapshot's objects that differ in the next snapshot, or if that is None in the image."""

        def query() -> int:
            with self._open_view(name) as old, self._open_view(successor) as new:
                size_bytes = min(old.size(), new.size())
                allocated = _list_ranges(old, 0, size_bytes, None, whole_object=True)
                changes = _list_ranges(new, 0, size_bytes, name, whole_object=True)
                changed = {at // self.object_bytes for at, _ in changes}
                return sum(length for at, length in allocated if at // self.object_bytes in changed)

        return await self._call(self._snapshot_threads, query)

    def _open_view(self, snapshot: str | None) -> Any:
        """Open a snapshot or the current image read-only. The view does not follow later changes of the metadata."""
        return self._rbd.Image(self._pool, image_id=self._image_id, snapshot=snapshot, read_only=True)

    @contextmanager
    def _borrow_reader(self, name: str) -> Iterator[Any]:
        """Lend an open snapshot to one thread, and keep it for later calls, because opening takes ten round trips."""
        with self._readers_lock:
            index = next((index for index, each in enumerate(self._readers) if each[0] == name), None)
            reader = None if index is None else self._readers.pop(index)[1]
        if reader is None:  # not a view, because the snapshot of a clone must notice rbd flatten
            reader = self._rbd.Image(self._pool, image_id=self._image_id, snapshot=name)

        try:
            yield reader
        finally:
            with self._readers_lock:
                self._readers.append((name, reader))
            self._close_readers(_SNAPSHOT_READERS)

    def _close_readers(self, kept_count: int) -> None:
        with self._readers_lock:
            surplus = [self._readers.pop(0) for _ in range(len(self._readers) - kept_count)]
        for _, reader in surplus:
            reader.close()

    def _check_snapshot_exists(self, name: str, reader: Any) -> None:
        """Raise librados's ObjectNotFound unless the image's header still has the snapshot that ``reader`` has open.

        librbd returns zeros for a removed snapshot until it learns of the removal. Ceph renames a snapshot in the
        header before it frees any data, so a read that precedes this check was correct.
        """
        snapshot_id = int(reader.snap_get_id(name)).to_bytes(8, "little")
        _, reply = self._pool.execute(f"rbd_header.{self._image_id}", "rbd", "get_snapshot_name", snapshot_id)
        if reply[4:] != name.encode():  # after the length
            raise self._rados.ObjectNotFound(name, errno=errno.ENOENT)

    def write_undo(self, undo_record: bytes) -> asyncio.Future[None]:
        """Store the undo record, which holds the old data of an atomic write.

        An empty record means that no atomic write is in flight.
        """
        return self._call(self._image_threads, lambda: self._pool.write_full(f"{self.record_object}.undo", undo_record))

    def read_undo(self) -> asyncio.Future[bytes]:
        """Return the old data that a gateway saved for an unfinished atomic write (the undo record), or b""."""

        def read() -> bytes:
            with suppress(self._rados.ObjectNotFound):
                return bytes(self._pool.read(f"{self.record_object}.undo", _MAX_UNDO_BYTES))
            return b""

        return self._call(self._image_threads, read)

    async def read_lock_owner(self) -> str:
        """Return the address of the lock owner, or "". ``list_lockers`` is not used because its result can be stale."""
        owners = await self._call(self._image_threads, lambda: list(self._image.lock_get_owners()))
        return str(owners[0]["owner"]) if owners else ""

    async def break_lock(self, client: str) -> None:
        """Blocklist a client and break its lock, unless the lock has already passed to another client."""

        def break_lock() -> None:
            command = {"prefix": "osd blocklist", "blocklistop": "add", "addr": client, "expire": _BLOCKLIST_SECONDS}
            self._cluster.mon_command(json.dumps(command), b"")  # first: librbd's own entry cannot be extended
            with suppress(self._rbd.ImageBusy, self._rbd.ImageNotFound):
                self._image.lock_break(self._rbd.RBD_LOCK_MODE_EXCLUSIVE, client)

        await self._call(self._image_threads, break_lock)

    async def lock(self) -> None:
        """Acquire the image's exclusive lock, with automatic handover to other Ceph clients disabled."""
        await self._call(self._image_threads, lambda: self._image.lock_acquire(self._rbd.RBD_LOCK_MODE_EXCLUSIVE))

    async def unlock(self) -> None:
        await self._call(self._image_threads, lambda: self._image.lock_release())

    async def create_record(self) -> None:
        """Create the RADOS object that holds the image's gateway record, with an empty record, unless it exists."""

        def make() -> None:
            with self._rados.WriteOpCtx() as change, suppress(self._rados.ObjectExists):
                change.new(self._rados.LIBRADOS_CREATE_EXCLUSIVE)
                self._pool.set_omap(change, ("version", "record"), (b"0", GatewayRecord().encode().encode()))
                self._pool.operate_write_op(change, self.record_object)

        await self._call(self._record_threads, make)

    async def watch(self) -> None:
        """Subscribe to change notifications for the gateway record. Each one calls :attr:`on_notify`."""

        def watch() -> None:
            watching = self._exit_stack.enter_context(self._pool.watch(self.record_object, on_notify))
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(watching))  # its finalizer has crashed the process (16.2.15)

        def on_notify(notice: int, client: object, watch: int, data: bytes) -> None:
            self._loop.call_soon_threadsafe(self.on_notify)

        await self._call(self._record_threads, watch)

    async def read_omap(self) -> dict[str, bytes]:
        """Read the stored form of the gateway record and of the heartbeats, in one atomic operation."""

        def read() -> dict[str, bytes]:
            with self._rados.ReadOpCtx() as reading:
                values, _ = self._pool.get_omap_vals(reading, "", "", _MAX_OMAP_KEYS)
                self._pool.operate_read_op(reading, self.record_object)
                return dict(values)

        return await self._call(self._record_threads, read)

    async def read_record(self) -> tuple[GatewayRecord, dict[str, GatewayHeartbeat]]:
        """Read the gateway record and each gateway's heartbeat, keyed by Ceph client, in one atomic operation."""
        omap = await self.read_omap()
        try:
            # A paused gateway of an earlier release can still write one heartbeat after the record was converted.
            stored = {
                (client, GatewayHeartbeat.decode(convert_heartbeat(text))): text
                for client, text in _select_heartbeats(omap).items()
            }
            record = GatewayRecord.decode(omap["record"])
        except (KeyError, ValueError) as error:
            raise ImageUnusable(f"{self.name}: cannot read the gateway record {self.record_object}: {error}") from None
        self._stored_heartbeats = stored
        return record, dict(stored.keys())

    async def write_record(self, record: GatewayRecord, evicted: Mapping[str, GatewayHeartbeat | None]) -> bool:
        """Store the next version of the gateway record by compare-and-swap, and delete evicted gateways' heartbeats.

        Returns False if the stored version has changed, or if an evicted client has sent a new heartbeat.
        """
        texts = {
            client: self._stored_heartbeats.get((client, heartbeat), heartbeat.encode().encode()) if heartbeat else b""
            for client, heartbeat in evicted.items()
        }
        return await self._swap_record(record, texts)

    async def replace_omap(self, omap: Mapping[str, bytes], record: GatewayRecord) -> bool:
        """Like :meth:`write_record`, but delete all heartbeats. Returns False if one of them differs from ``omap``."""
        return await self._swap_record(record, dict.fromkeys(record.members, b"") | _select_heartbeats(omap))

    async def _swap_record(self, record: GatewayRecord, deleted_heartbeats: Mapping[str, bytes]) -> bool:
        def write() -> bool:
            with self._rados.WriteOpCtx() as change:
                change.omap_cmp("version", str(record.version - 1))
                for client, text in deleted_heartbeats.items():
                    change.omap_cmp(_HEARTBEAT_PREFIX + client, text.decode(errors="replace"))
                    self._pool.remove_omap_keys(change, (_HEARTBEAT_PREFIX + client,))
                self._pool.set_omap(change, ("version", "record"), (b"%d" % record.version, record.encode().encode()))

                try:
                    self._pool.operate_write_op(change, self.record_object)
                except self._rados.OSError as error:
                    if error.errno != errno.ECANCELED:  # the errno of a failed comparison
                        raise
                    return False
                return True

        return await self._call(self._record_threads, write)

    async def write_heartbeat(self, heartbeat: GatewayHeartbeat) -> None:
        def write() -> None:
            with self._rados.WriteOpCtx() as change:
                change.omap_cmp("version", "", self._rados.LIBRADOS_CMPXATTR_OP_GT)  # do not create the object
                self._pool.set_omap(change, (_HEARTBEAT_PREFIX + self.client,), (heartbeat.encode().encode(),))
                self._pool.operate_write_op(change, self.record_object)

        await self._call(self._record_threads, write)

    def notify(self) -> None:
        """Notify all gateways that the gateway record has changed.

        A gateway that misses the notification rereads the record at its next heartbeat.
        """

        def notify() -> None:
            self._is_notify_pending = False
            with suppress(self._rados.Error):
                self._pool.notify(self.record_object, "", _NOTIFY_TIMEOUT_MS)

        if not self._is_notify_pending:
            self._is_notify_pending = True
            _ = self._call(self._notify_threads, notify)


def _select_heartbeats(omap: Mapping[str, bytes]) -> dict[str, bytes]:
    prefix = _HEARTBEAT_PREFIX
    return {key.removeprefix(prefix): text for key, text in omap.items() if key.startswith(prefix)}


def _list_ranges(
    image: Any, offset_bytes: int, length_bytes: int, since: str | None, *, whole_object: bool
) -> list[tuple[int, int]]:
    """Return (offset, length) of the ranges that were written or discarded since a snapshot, or since the creation."""
    found: list[tuple[int, int]] = []
    image.diff_iterate(
        offset_bytes, length_bytes, since, lambda at, length, _: found.append((at, length)), whole_object=whole_object
    )
    return found
