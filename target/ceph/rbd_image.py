"""One connection with Ceph, for one image and the objects beside it: all that touches librados and librbd. [IO]

Each image has a connection of its own, as a gateway whose lock is broken loses all that it has opened by that one.
"""

import asyncio
import ctypes
import errno
import hashlib
import json
import os
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple, TypeVar

from storage_model.volume import MediumFailure, VolumeError
from target.ceph.record import GatewayHeartbeat, GatewayRecord
from target.volumes.network_volume import DoneCallback, ServerLost, error_from_errno
from target.volumes.system_modules import NATIVE_CALLBACK_SOURCES, import_system_module
from target.volumes.worker_threads import WorkerThreads

T = TypeVar("T")

MONITOR_TIMEOUT_SECONDS = 10
_REQUIRED_SETTINGS = {
    "rbd_cache": "false",  # with it a write to a full cluster succeeds, and is lost
    "rbd_blocklist_on_break_lock": "true",  # which is the fence
    "rbd_blocklist_expire_seconds": "0",  # with any other number librbd 16 breaks no lock
    "rados_osd_op_timeout": "0",  # a write that has timed out may land all the same
    "client_mount_timeout": str(MONITOR_TIMEOUT_SECONDS),  # instead of 300 s
}
_PREFERRED_SETTINGS = {
    "err_to_stderr": "false",
    "ms_async_op_threads": "1",  # more than one interpreter can keep busy only wake each other
}
_HEARTBEAT_PREFIX = "~beat."  # behind the record, however many there are
_MAX_OMAP_KEYS = 256
_BLOCKLIST_SECONDS = 365 * 86400.0
"""Ceph's own hour may be over when a paused machine wakes up, with writes under way."""
_NOTIFY_TIMEOUT_MS = 1000
"""Ceph counts whole seconds, and takes less than one for its default of 30."""
_MAX_UNDO_BYTES = 2 << 20
_COALESCE_DIVISOR, _COALESCE_SECONDS = 3, 0.002
"""The loop is woken when a third of the requests have ended, or after this time. To wake it, and the host after it,
costs more than a request does."""


class _LibrbdThreadState(threading.local):
    """One of librbd's. For each call back Python would make its state anew, with a mapping of memory, and end it."""

    is_pinned = False

    def pin(self) -> None:
        """For good: some 20 KiB stay when the thread ends."""
        ctypes.pythonapi.PyGILState_Ensure()
        self.is_pinned = True


_THREAD = _LibrbdThreadState()


class ImageName(NamedTuple):
    """``spec`` is ``POOL/IMAGE`` or ``POOL/NAMESPACE/IMAGE``. ``conf`` and ``user`` None: as Ceph's own tools."""

    spec: str
    conf: str | None = None
    user: str | None = None

    def __str__(self) -> str:
        return f"rbd image {self.spec}"


class ImageUnusable(MediumFailure):
    """The image is not there, or not what it has to be: waiting does not help."""


class RbdImage:
    """Raises UserError without the bindings. Its methods raise VolumeError, and wait as long as Ceph does."""

    def __init__(self, name: ImageName) -> None:
        self.name = name
        self._rados, self._rbd = (
            import_system_module(each, str(name), "python3-rbd and python3-rados") for each in ("rados", "rbd")
        )
        self.on_notify: Callable[[], None] = lambda: None
        """Called when a gateway has something new in the record, most of the time."""
        self._loop = asyncio.get_running_loop()
        self._exit_stack = ExitStack()
        self._closing: asyncio.Future[None] | None = None
        # Apart, so that a beat never waits behind an image that does not answer, or a gateway that does not listen.
        self._record_threads, self._image_threads = WorkerThreads(1, "record"), WorkerThreads(4, "rbd")
        self._notify_threads = WorkerThreads(1, "notify")
        self._is_notify_pending = self._is_wakeup_pending = False
        self._in_flight = self._coalesce_count = 0
        self._coalesce_timer: asyncio.TimerHandle | None = None
        self._completions: deque[tuple[DoneCallback, bytes | VolumeError | None]] = deque()

    async def open(self) -> None:
        """Nothing is written. From now on it has ``client``, ``identity`` and ``size_bytes``."""
        NATIVE_CALLBACK_SOURCES.add(self)
        await self._image_threads.run(self._open)

    def _open(self) -> None:
        pool, *namespace, image = self.name.spec.split("/")
        user = f"client.{self.name.user or 'admin'}"
        conf = self.name.conf or os.environ.get("CEPH_CONF", "/etc/ceph/ceph.conf")
        with self._translate_errors(
            dict.fromkeys((errno.ENOENT, errno.EINVAL, errno.EACCES), f"{conf} cannot be read")
        ):
            cluster = self._rados.Rados(
                name=user, conffile=self.name.conf or "", conf=_REQUIRED_SETTINGS | _PREFERRED_SETTINGS
            )
        self._cluster = cluster
        self._exit_stack.callback(cluster.shutdown)
        wrong_key = dict.fromkeys((errno.EPERM, errno.EACCES), f"Ceph does not accept the key of {user}")
        with self._translate_errors({errno.ENOENT: f"{conf} names no monitor, or no keyring for {user}", **wrong_key}):
            cluster.connect()
        with self._translate_errors({errno.ENOENT: f"there is no pool {pool}"}):
            self._pool = self._exit_stack.enter_context(cluster.open_ioctx(pool))
        self._pool.set_namespace("".join(namespace))
        self._pool.set_osdmap_full_try()  # else writes to a full cluster wait for ever
        rights = f"{user} needs mon 'profile rbd' and osd 'profile rbd pool={pool}'"
        with self._translate_errors({errno.ENOENT: "it is not there (rbd create makes one)", errno.EPERM: rights}):
            self._image = self._rbd.Image(self._pool, image)
            self._exit_stack.callback(self._image.close)
            self._check_settings()
            self.client, self.size_bytes = str(cluster.get_addrs()), int(self._image.refresh_size())
            self.object_bytes = int(self._image.stat()["obj_size"])
            known_as = f"{cluster.get_fsid()} {self._pool.get_pool_id()} {self._image.id()}"
            self.volume_id = hashlib.sha256(known_as.encode()).hexdigest()[:32]
            self._record_object = f"pairvol.{self._image.id()}"

    def _check_settings(self) -> None:
        """Those of an image or its pool win over a client's own."""
        if not self._image.features() & self._rbd.RBD_FEATURE_EXCLUSIVE_LOCK:
            raise ImageUnusable(f"{self.name}: it cannot be locked: rbd feature enable {self.name.spec} exclusive-lock")
        for setting in self._image.config_list():
            key, value = setting["name"], setting["value"]
            if _REQUIRED_SETTINGS.get(key, value) != value:
                mend = f"rbd config image set {self.name.spec} {key} {_REQUIRED_SETTINGS[key]}"
                raise ImageUnusable(f"{self.name}: with {key} = {value} it is not safe: {mend}")

    @contextmanager
    def _translate_errors(self, causes: Mapping[int, str]) -> Iterator[None]:
        """Errors of the bindings become ours; ``causes`` by error number."""
        try:
            yield
        except (self._rados.Error, self._rbd.Error) as error:
            number = abs(getattr(error, "errno", None) or errno.EIO)
            if number in causes:
                raise ImageUnusable(f"{self.name}: {causes[number]}") from None
            if number == errno.ETIMEDOUT:
                raise ServerLost(
                    f"{self.name}: no monitor of Ceph answers within {MONITOR_TIMEOUT_SECONDS} s"
                ) from None
            raise self._to_volume_error(number) from None

    def _to_volume_error(self, number: int) -> VolumeError:
        if number in (errno.ESHUTDOWN, errno.EROFS):
            return ServerLost(f"{self.name}: Ceph has shut this gateway out")
        return error_from_errno(str(self.name), number)

    def _call(self, threads: WorkerThreads, work: Callable[[], T]) -> "asyncio.Future[T]":
        if self._closing is not None:
            raise ServerLost(f"{self.name} is closed")
        return threads.run(self._translate_errors({})(work))

    async def close(self) -> None:
        """Gives the lock back. The caller has waited for all that :meth:`begin` has begun."""

        def close() -> None:
            for threads in (self._record_threads, self._image_threads, self._notify_threads):
                threads.shut_down()
            with suppress(self._rados.Error, self._rbd.Error):
                self._exit_stack.close()
            NATIVE_CALLBACK_SOURCES.discard(self)

        if self._closing is None:
            closer = WorkerThreads(1, "close")  # unlike asyncio's threads it does not keep the process from ending
            self._closing = closer.run(close)
            self._closing.add_done_callback(lambda _: closer.shut_down())
        await asyncio.shield(self._closing)

    # ------------------------------------------------------------------------------------------------------- blocks

    def submit(self, command: str, first: int | bytes, second: int, done: DoneCallback) -> None:
        """Send one of librbd's ``aio_`` commands: with offset and length, or with data and offset."""
        try:
            getattr(self._image, command)(first, second, partial(self._on_complete, done, second))
        except self._rbd.Error as error:
            raise self._to_volume_error(getattr(error, "errno", None) or errno.EIO) from None
        self._in_flight += 1

    def _on_complete(self, done: DoneCallback, length_bytes: int, completion: Any, data: bytes | None = None) -> None:
        """In any of librbd's threads."""
        if not _THREAD.is_pinned:
            _THREAD.pin()
        result: bytes | VolumeError | None = data
        if (code := completion.get_return_value()) < 0:
            result = self._to_volume_error(-code)
        elif data is not None and len(data) != length_bytes:
            result = MediumFailure(f"{self.name} has shrunk")
        self._completions.append((done, result))
        # Looked at after the append, and set before the queue is emptied: none is left behind.
        if not self._is_wakeup_pending and len(self._completions) >= self._coalesce_count:
            self._is_wakeup_pending = True
            self._loop.call_soon_threadsafe(self._deliver_completions)

    def _deliver_completions(self) -> None:
        """While many requests are under way their ends are gathered, as a disk controller gathers interrupts."""
        if self._coalesce_timer is not None:
            self._coalesce_timer.cancel()
        self._coalesce_count = (
            (self._in_flight - len(self._completions)) // _COALESCE_DIVISOR if self._completions else 0
        )
        self._coalesce_timer = (
            self._loop.call_later(_COALESCE_SECONDS, self._deliver_completions) if self._coalesce_count > 1 else None
        )
        self._is_wakeup_pending = False
        while self._completions:
            done, result = self._completions.popleft()
            self._in_flight -= 1
            done(result)

    async def refresh_size(self) -> int:
        """Ask for ``size_bytes`` anew."""
        self.size_bytes = await self._call(self._image_threads, lambda: int(self._image.refresh_size()))
        return self.size_bytes

    def read_mapped_ranges(self, offset_bytes: int, length_bytes: int) -> "asyncio.Future[list[tuple[int, int]]]":
        """Offsets and lengths of what has data in the range. It costs a round trip for each object that is there."""

        def ask() -> list[tuple[int, int]]:
            found: list[tuple[int, int]] = []
            self._image.diff_iterate(offset_bytes, length_bytes, None, lambda at, length, _: found.append((at, length)))
            return found

        return self._call(self._image_threads, ask)

    def write_undo(self, note: bytes) -> "asyncio.Future[None]":
        """Put a note on an atomic write in the place of the one before; an empty one says that none is under way."""
        return self._call(self._image_threads, lambda: self._pool.write_full(f"{self._record_object}.undo", note))

    def read_undo(self) -> "asyncio.Future[bytes]":
        """What :meth:`write_undo` was last given, by any gateway."""

        def read() -> bytes:
            with suppress(self._rados.ObjectNotFound):
                return bytes(self._pool.read(f"{self._record_object}.undo", _MAX_UNDO_BYTES))
            return b""

        return self._call(self._image_threads, read)

    # --------------------------------------------------------------------------------------------------------- lock

    async def read_lock_owner(self) -> str:
        """The client that has the image's lock; "" for nobody. ``list_lockers`` tells who had it earlier."""
        owners = await self._call(self._image_threads, lambda: list(self._image.lock_get_owners()))
        return str(owners[0]["owner"]) if owners else ""

    async def break_lock(self, client: str) -> None:
        """Ceph takes nothing more from that client, and the lock is free, unless it had gone to another one."""

        def break_lock() -> None:
            command = {"prefix": "osd blocklist", "blocklistop": "add", "addr": client, "expire": _BLOCKLIST_SECONDS}
            self._cluster.mon_command(json.dumps(command), b"")  # before librbd's entry, which could not be prolonged
            with suppress(self._rbd.ImageBusy, self._rbd.ImageNotFound):
                self._image.lock_break(self._rbd.RBD_LOCK_MODE_EXCLUSIVE, client)

        await self._call(self._image_threads, break_lock)

    async def lock(self) -> None:
        """Take the lock, and give it to nobody who asks for it."""
        await self._call(self._image_threads, lambda: self._image.lock_acquire(self._rbd.RBD_LOCK_MODE_EXCLUSIVE))

    async def unlock(self) -> None:
        await self._call(self._image_threads, lambda: self._image.lock_release())

    # ------------------------------------------------------------------------------------------------------- record

    async def create_record(self) -> None:
        """Make an empty one if there is none."""

        def make() -> None:
            with self._rados.WriteOpCtx() as change, suppress(self._rados.ObjectExists):
                change.new(self._rados.LIBRADOS_CREATE_EXCLUSIVE)
                self._pool.set_omap(change, ("version", "record"), (b"0", GatewayRecord().encode().encode()))
                self._pool.operate_write_op(change, self._record_object)

        await self._call(self._record_threads, make)

    async def watch(self) -> None:
        """Hear of the record's changes from now on."""

        def watch() -> None:
            watching = self._exit_stack.enter_context(self._pool.watch(self._record_object, heard))
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(watching))  # its finalizer has crashed the process (16.2.15)

        def heard(notice: int, client: object, watch: int, data: bytes) -> None:
            self._loop.call_soon_threadsafe(self.on_notify)

        await self._call(self._record_threads, watch)

    async def read_record(self) -> tuple[GatewayRecord, dict[str, GatewayHeartbeat]]:
        """The record and the gateways' beats, of one moment."""

        def read() -> dict[str, bytes]:
            with self._rados.ReadOpCtx() as reading:
                values, _ = self._pool.get_omap_vals(reading, "", "", _MAX_OMAP_KEYS)
                self._pool.operate_read_op(reading, self._record_object)
                return dict(values)

        found = await self._call(self._record_threads, read)
        try:
            beats = {
                key[len(_HEARTBEAT_PREFIX) :]: GatewayHeartbeat(*json.loads(text))
                for key, text in found.items()
                if key.startswith(_HEARTBEAT_PREFIX)
            }
            return GatewayRecord.decode(found["record"].decode()), beats
        except (KeyError, TypeError, ValueError) as error:
            raise ImageUnusable(
                f"{self.name}: object {self._record_object} beside it cannot be read: {error}"
            ) from None

    async def write_record(self, record: GatewayRecord, gone: Mapping[str, GatewayHeartbeat | None]) -> bool:
        """Put it in the place of the version before. False: that is no longer there, or who is ``gone`` has beaten."""

        def write() -> bool:
            with self._rados.WriteOpCtx() as change:
                change.omap_cmp("version", str(record.version - 1))
                for client, beat in gone.items():
                    change.omap_cmp(_HEARTBEAT_PREFIX + client, json.dumps(beat) if beat else "")
                    self._pool.remove_omap_keys(change, (_HEARTBEAT_PREFIX + client,))
                self._pool.set_omap(change, ("version", "record"), (b"%d" % record.version, record.encode().encode()))
                try:
                    self._pool.operate_write_op(change, self._record_object)
                except self._rados.OSError as error:
                    if error.errno != errno.ECANCELED:
                        raise
                    return False
                return True

        return await self._call(self._record_threads, write)

    async def write_heartbeat(self, beat: GatewayHeartbeat) -> None:
        def write() -> None:
            with self._rados.WriteOpCtx() as change:
                change.omap_cmp("version", "", self._rados.LIBRADOS_CMPXATTR_OP_GT)  # it does not make the object
                self._pool.set_omap(change, (_HEARTBEAT_PREFIX + self.client,), (json.dumps(beat).encode(),))
                self._pool.operate_write_op(change, self._record_object)

        await self._call(self._record_threads, write)

    def notify(self) -> None:
        """Have all gateways look at the record now; who does not hear it looks at its next beat."""

        def notify() -> None:
            self._is_notify_pending = False
            with suppress(self._rados.Error):
                self._pool.notify(self._record_object, "", _NOTIFY_TIMEOUT_MS)

        if not self._is_notify_pending:
            self._is_notify_pending = True
            _ = self._call(self._notify_threads, notify)
