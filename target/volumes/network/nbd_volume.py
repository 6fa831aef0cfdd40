"""A volume on an NBD server, such as qemu-nbd (qcow2) or nbdkit (ssh and other plugins). [IO]

A server crash loses unflushed writes, and hosts would not notice because they see no power failure. All writes since
the last flush are therefore retained in memory and replayed after a reconnect, before any other request.

A failed flush causes such a replay too, and the writes that fail with it are not exempt: the client cannot evict a
server's stale pages, so only the replay makes the disk agree with them. No completed write is thus ever dropped, and
this store has neither lost writes nor a need for ``Volume.unacknowledged``.
"""

import asyncio
import errno
import hashlib
import logging
import os
import socket
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Any, NamedTuple, override

from storage_model.errors import UserError
from storage_model.volume import MAX_STATUS_EXTENTS, Buffer, Extent, InTransition, MediumFailure, VolumeError
from target.volume import Volume
from target.volumes.network.network_volume import (
    REQUEST_TIMEOUT_SECONDS,
    DoneCallback,
    NetworkVolume,
    ServerLost,
    build_extents,
    error_from_errno,
)
from target.volumes.system_modules import import_system_module

CONNECT_TIMEOUT_SECONDS = 10.0
_KEEPALIVE = {socket.TCP_KEEPIDLE: 10, socket.TCP_KEEPINTVL: 5, socket.TCP_KEEPCNT: 120}
"""TCP keepalive settings.

A rebooted server resets the connection at the first probe. An unresponsive one gets ten minutes, because it may still
be executing writes.
"""

log = logging.getLogger("pairvol.array")

MAX_UNFLUSHED_BYTES = 32 << 20
"""The amount of retained write data at which the next write waits for a flush."""
_ENTRY_OVERHEAD_BYTES = 256
_MAX_REQUEST_BYTES = 32 << 20
"""The request size that a server must accept if it advertises no limit (NBD protocol, "Size constraints")."""
_MAX_STATUS_BYTES = 1 << 31
_RECONNECT_DELAY_SECONDS = 0.5
_PROBE_TIMEOUT_SECONDS = 1.0
_FLUSH_FIX = "turn flush on at the server (nbd-server: flush = true in the export's section), and restart the server"


class NbdConnection:
    """One NBD connection. ``nbd`` is the libnbd module. ``on_disconnect`` is called when the connection is lost."""

    def __init__(self, nbd: Any, uri: str) -> None:
        self.nbd = nbd
        self.uri = uri
        self.handle = nbd.NBD()
        self.on_disconnect: Callable[[], None] = lambda: None
        self._loop = asyncio.get_running_loop()
        self._socket: socket.socket | None = None  # a duplicate, because libnbd closes its descriptor without notice
        self._is_sending = False

    @property
    def is_connected(self) -> bool:
        return self._socket is not None

    async def connect(self, timeout_seconds: float | None = None) -> None:
        """Connect and complete the NBD handshake. Raises ServerLost."""
        await asyncio.to_thread(self._handshake, timeout_seconds or CONNECT_TIMEOUT_SECONDS)
        self._socket = socket.socket(fileno=os.dup(self.handle.aio_get_fd()))
        if self._socket.family in (socket.AF_INET, socket.AF_INET6):
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in _KEEPALIVE.items():
                self._socket.setsockopt(socket.IPPROTO_TCP, option, value)
        self._loop.add_reader(self._socket, self._on_socket_ready, self.handle.aio_notify_read)

    def _handshake(self, timeout_seconds: float) -> None:
        handle = self.handle
        try:
            handle.add_meta_context(self.nbd.CONTEXT_BASE_ALLOCATION)
            handle.set_uri_allow_local_file(True)  # for TLS keys; the URI comes from the operator and is trusted
            handle.aio_connect_uri(self.uri)
            while handle.aio_is_connecting() and handle.poll(int(timeout_seconds * 1000)):
                pass
        except self.nbd.Error as error:
            raise ServerLost(f"{self.uri}: {error.string.partition(': ')[2]}") from None
        if not handle.aio_is_ready():
            raise ServerLost(f"{self.uri}: the NBD handshake timed out; some servers accept only one client at a time")

    def submit(self, command: str, *arguments: object, done: DoneCallback, flags: int = 0) -> None:
        """Send one of libnbd's ``aio_`` commands. Raises VolumeError."""

        def ended(error: Any) -> int:
            done(error_from_errno(self.uri, error.value) if error.value else None)
            return 1  # retire it

        if not self.is_connected:
            raise error_from_errno(self.uri, errno.ENOTCONN)
        try:
            getattr(self.handle, command)(*arguments, ended, flags)
        except self.nbd.Error as error:
            raise error_from_errno(self.uri, error.errnum or errno.EIO) from None
        finally:
            self._update_polling()

    def _on_socket_ready(self, notify: Callable[[], None]) -> None:
        with suppress(self.nbd.Error):  # on error, libnbd has already failed all commands
            notify()
        self._update_polling()

    def _update_polling(self) -> None:
        """Watch the socket for writing only while libnbd has data to send, and detect the end of the connection."""
        assert self._socket is not None
        direction = self.handle.aio_get_direction()
        if not direction:
            self.close()
            self.on_disconnect()
        elif bool(direction & self.nbd.AIO_DIRECTION_WRITE) is not self._is_sending:
            self._is_sending = not self._is_sending
            if self._is_sending:
                self._loop.add_writer(self._socket, self._on_socket_ready, self.handle.aio_notify_write)
            else:
                self._loop.remove_writer(self._socket)

    def close(self) -> None:
        """Disconnect. Idempotent."""
        if self._socket is not None:
            self._loop.remove_reader(self._socket)
            self._loop.remove_writer(self._socket)
            with suppress(self.nbd.Error):
                self.handle.aio_disconnect()
            with self._socket, suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)
            self._socket = None


class _Write(NamedTuple):
    """A write retained for replay. Empty ``data`` means write zeroes."""

    offset_bytes: int
    length_bytes: int
    data: bytes = b""


class _UngatedReader(Volume):
    """A read-only view of the export on a new connection, to which host requests have no access yet."""

    size_bytes: int

    def __init__(self, volume: Volume, read: Callable[[int, int], Awaitable[Buffer]]) -> None:
        self.size_bytes = volume.size_bytes
        self.block_length = volume.block_length
        self._read = read

    @override
    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        return await self._read(offset_bytes, length_bytes)

    @override
    async def write(self, *_: object, **options: object) -> None:
        raise AssertionError("the export must not change before the replay")

    unmap = flush = close = write


class NbdVolume(NetworkVolume):
    """A ``Volume`` on an NBD export, created by :meth:`open`."""

    def __init__(self, connection: NbdConnection, volume_id: str, block_length: int, *, read_only: bool) -> None:
        super().__init__(connection.uri, volume_id, connection.handle.get_size(), block_length)
        self._read_only = read_only
        self._needs_first_flush = not read_only  # a killed array may have left writes in the server's cache
        self._use_connection(connection)
        self._writes_in_flight: list[_Write] = []
        self._unflushed: deque[_Write] = deque()
        self._unflushed_bytes = 0
        self._flushed_count = 0  # total number of writes flushed
        self._flush_lock = asyncio.Lock()
        self.check_content: Callable[[Volume], Awaitable[None]] | None = None
        """Reads the export after a reconnect, before any write. If it raises VolumeError, the reconnect is repeated."""
        self._reconnect_task = asyncio.create_task(self._keep_connected())
        self.open_gate()

    @classmethod
    async def open(cls, uri: str, block_length: int, serial: str, *, read_only: bool) -> NbdVolume:
        """Connect to the export.

        NBD has no disk ID, so the volume ID hashes ``serial`` and ``uri``. Raises UserError.
        """
        connection = NbdConnection(import_system_module("nbd", uri, "nbd"), uri)
        try:
            await connection.connect()
            _check_export(connection, block_length, block_length)
            if connection.handle.is_read_only() and not read_only:
                raise MediumFailure(f"{uri} is read-only: make the volume write-protected")
        except VolumeError as error:
            connection.close()
            raise UserError(str(error), fix="check the URI, and that the NBD server is running") from None

        if not read_only and (problem := _find_flush_problem(connection)):
            connection.close()
            raise UserError(problem, fix=_FLUSH_FIX)
        volume_id = hashlib.sha256(f"{serial} {uri}".encode()).hexdigest()[:32]
        return cls(connection, volume_id, block_length, read_only=read_only)

    @property
    @override
    def needs_first_flush(self) -> bool:
        return self._needs_first_flush

    def _use_connection(self, connection: NbdConnection) -> None:
        handle = connection.handle
        nbd = connection.nbd
        self._connection = connection
        connection.on_disconnect = self.request_reconnect
        self.backing_bytes = handle.get_size() - handle.get_size() % self.block_length
        self._max_request_bytes = min(handle.get_block_size(nbd.SIZE_MAXIMUM) or _MAX_REQUEST_BYTES, _MAX_REQUEST_BYTES)
        self._can_zero = handle.can_zero()
        self._has_block_status = handle.can_meta_context(nbd.CONTEXT_BASE_ALLOCATION)

    @override
    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        return await self._read(partial(self._timed_request, self.io_counters.reads), offset_bytes, length_bytes)

    async def _read(self, request: Callable[..., Awaitable[object]], offset_bytes: int, length_bytes: int) -> Buffer:
        data = memoryview(bytearray(length_bytes))
        for at, length in self._split_request(length_bytes):
            await request(partial(self._submit, "aio_pread", (data[at : at + length], offset_bytes + at)))
        return data

    @override
    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        data = bytes(data)
        for at, length in self._split_request(len(data)):
            await self._write_and_retain(_Write(offset_bytes + at, length, data[at : at + length]))
        if fua:  # flush instead of NBD's FUA, so that older writes to these blocks are not replayed over this one
            await self.flush()

    @override
    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        """Write zeroes, which punches holes if possible. NBD trim is not used because a server may ignore it.

        A range that already reads as zeros is left alone, because some servers allocate space for zeroes. That does not
        apply if the zeros may be those of a write in flight, which the next flush would not cover.
        """
        for at, length in self._split_request(length_bytes):
            start = offset_bytes + at
            if not await self._is_known_zero(start, length) or self._has_write_in_flight(start, length):
                await self._write_and_retain(_Write(start, length))

    def _has_write_in_flight(self, start: int, length: int) -> bool:
        return any(-each.length_bytes < each.offset_bytes - start < length for each in self._writes_in_flight)

    async def _is_known_zero(self, offset_bytes: int, length_bytes: int) -> bool:
        with suppress(MediumFailure):  # the write may repair the range
            if self._has_block_status:
                hole = Extent(offset_bytes, length_bytes, is_mapped=False)
                return await self.block_status(offset_bytes, length_bytes) == [hole]
            if not self._can_zero:
                return bytes(length_bytes).startswith(await self.read(offset_bytes, length_bytes))
        return False

    @override
    async def flush(self) -> None:
        """Flush all completed writes. Flushes are serialized, because only one of two would see a writeback error."""
        wanted = self._flushed_count + len(self._unflushed)
        deadline = self._deadline()
        async with self._flush_lock:
            if self._flushed_count < wanted or self._needs_first_flush:
                await self._timed_request(self.io_counters.flushes, self._submit_flush, deadline)

    @override
    def skip_flush(self) -> bool:
        return not (self._unflushed or self._needs_first_flush)

    @override
    async def block_status(
        self, offset_bytes: int, length_bytes: int, limit: int = MAX_STATUS_EXTENTS
    ) -> Sequence[Extent]:
        """Return the extents of a range from one NBD request, as far as the reply covers it."""
        end = offset_bytes + length_bytes
        entries: list[int] = []  # libnbd's flat list: length, flags, length, flags, ...

        def on_extents(context: str, offset: int, reply: list[int], error: object) -> None:
            entries[:] = reply

        nbd = self._connection.nbd
        if self._has_block_status:
            arguments = min(length_bytes, _MAX_STATUS_BYTES), offset_bytes, on_extents
            request_flags = nbd.CMD_FLAG_REQ_ONE if limit == 1 else 0  # NBD has no other limit
            await self._request(partial(self._submit, "aio_block_status", arguments, flags=request_flags))

        mapped = []
        at = offset_bytes
        for length, flags in zip(entries[::2], entries[1::2], strict=True):
            if not flags & nbd.STATE_ZERO:  # a hole without the zero flag has data in a backing file
                mapped.append((at, length))
            at += length

        # Stop at the last whole block that the reply covers, or else after the first. Without a reply, report the whole
        # range. The part that the server has not described counts as mapped.
        if entries:
            end = min(end, max(at - at % self.block_length, offset_bytes + self.block_length))
        unreported = at, max(0, end - at)
        return build_extents(offset_bytes, end, [*mapped, unreported], self.block_length)

    @override
    async def close(self) -> None:
        self.timeout_seconds = REQUEST_TIMEOUT_SECONDS
        self._needs_first_flush = False  # the next open sends it, so a server that is down need not delay a stop
        try:
            await self.flush()
        except InTransition as error:
            raise MediumFailure(f"{error}; {len(self._unflushed)} unflushed writes may be lost") from None
        finally:
            self.close_gate(MediumFailure)
            self._reconnect_task.cancel()
            await asyncio.wait([self._reconnect_task])
            self._connection.close()

    def _split_request(self, length_bytes: int) -> list[tuple[int, int]]:
        return [
            (at, min(self._max_request_bytes, length_bytes - at))
            for at in range(0, length_bytes, self._max_request_bytes)
        ]

    def _submit(self, command: str, arguments: tuple[object, ...], done: DoneCallback, flags: int = 0) -> None:
        self._connection.submit(command, *arguments, done=done, flags=flags)

    async def _write_and_retain(self, change: _Write) -> None:
        # This runs in the reply callback, because a disconnect may follow at once.
        def retain(done: DoneCallback, error: VolumeError | None) -> None:
            if error is None:
                self._unflushed.append(change)
                self._unflushed_bytes += _ENTRY_OVERHEAD_BYTES + len(change.data)
            done(error)

        if self._unflushed_bytes >= MAX_UNFLUSHED_BYTES:
            await self.flush()
        counters = self.io_counters.writes
        self._writes_in_flight.append(change)
        try:
            await self._timed_request(counters, lambda done: self._submit_write(change, partial(retain, done)))
        finally:
            self._writes_in_flight.remove(change)

    def _submit_write(self, change: _Write, done: DoneCallback) -> None:
        if change.data or not self._can_zero:
            self._submit("aio_pwrite", (change.data or bytes(change.length_bytes), change.offset_bytes), done)
        else:
            self._submit("aio_zero", (change.length_bytes, change.offset_bytes), done)

    def _submit_flush(self, done: DoneCallback) -> None:
        """Send a flush. If it succeeds, stop retaining the writes that had completed before it was sent."""
        covered = self._flushed_count + len(self._unflushed)

        def on_flushed(error: VolumeError | None) -> None:
            if error is not None:
                self.request_reconnect()  # a writeback error is reported only once, so replay all retained writes
            else:
                self._needs_first_flush = False
            while error is None and self._flushed_count < covered:
                self._flushed_count += 1
                self._unflushed_bytes -= _ENTRY_OVERHEAD_BYTES + len(self._unflushed.popleft().data)
            done(error)

        self._submit("aio_flush", (), on_flushed)

    async def _keep_connected(self) -> None:
        """Reconnect after each connection loss, and then let the held requests continue."""
        last_error = ""
        while await self.disconnected.wait():
            await self.idle.wait()  # a late write on the old connection must not overwrite newer data
            self._connection.close()

            try:
                await self._reconnect()
            except VolumeError as error:
                if str(error) != last_error:
                    last_error = str(error)
                    log.warning("%s; reconnecting to the NBD server, host I/O is held", error)
                self.request_reconnect()
                await asyncio.sleep(_RECONNECT_DELAY_SECONDS)

            # ``_reconnect`` clears the event. It is set again if the attempt or the new connection has failed.
            if not self.disconnected.is_set():
                last_error = ""
                log.warning(
                    "%s: reconnected to the NBD server; replayed %d unflushed writes", self.name, len(self._unflushed)
                )
                self.open_gate()

    async def _reconnect(self) -> None:
        """Connect again, check that the export still has the volume's data, and replay the unflushed writes."""
        self._connection = connection = NbdConnection(self._connection.nbd, self.name)
        await connection.connect()
        _check_export(connection, self.size_bytes, self.block_length)
        if not self._read_only and (problem := _find_flush_problem(connection)):
            raise MediumFailure(f"{problem}; {_FLUSH_FIX}")
        self._use_connection(connection)
        self.disconnected.clear()

        if self.check_content is not None:
            reader = _UngatedReader(self, partial(self._read, self._request_ungated))
            await self.check_content(reader)
        for change in self._unflushed:
            await self._request_ungated(partial(self._submit_write, change))


def _check_export(connection: NbdConnection, size_bytes: int, block_length: int) -> None:
    """Raise MediumFailure if the export is too small or its minimum block size is too large for the volume."""
    size = connection.handle.get_size()
    block = connection.handle.get_block_size(connection.nbd.SIZE_MINIMUM)
    if size < size_bytes:
        raise MediumFailure(f"{connection.uri} has {size} bytes, fewer than the {size_bytes} of the volume")
    if block > block_length:
        raise MediumFailure(f"{connection.uri} has a minimum block size of {block} bytes; set block=4096")


def _find_flush_problem(connection: NbdConnection) -> str:
    if connection.handle.can_flush():
        return ""
    return f"{connection.uri} does not offer flush, so a power cut of its server would lose flushed writes"


async def check_served_export(uri: str) -> None:
    """Raise UserError if the export of a running array's writable volume has no flush.

    A server that accepts only one client cannot be examined, and passes.
    """
    connection = NbdConnection(import_system_module("nbd", uri, "nbd"), uri)
    with closing(connection), suppress(ServerLost):
        await connection.connect(_PROBE_TIMEOUT_SECONDS)
        if problem := _find_flush_problem(connection):
            raise UserError(problem, fix=_FLUSH_FIX)
