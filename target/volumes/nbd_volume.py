"""A volume on an NBD server: qemu-nbd for qcow2, nbdkit for ssh and all its plugins. [IO]

A server that dies takes with it what it had not flushed, and hosts, who see no power failure, would never know. So all
that was written since the last flush is kept here, and written again before the next server gets anything else.
"""

import asyncio
import hashlib
import logging
from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

from storage_model.errors import UserError
from storage_model.volume import Buffer, Extent, InTransition, MediumFailure, VolumeError
from target.volumes.nbd_connection import NbdConnection
from target.volumes.network_volume import PATIENCE_SECONDS, Done, NetworkVolume, extents
from target.volumes.system_modules import system_module

log = logging.getLogger("pairvol.array")

UNFLUSHED_BYTES = 32 << 20
"""With so much kept, the next write waits for a flush."""
_ENTRY_BYTES = 256
_REQUEST_BYTES = 32 << 20
"""What every server takes that names no limit (NBD protocol, "Size constraints")."""
_STATUS_BYTES = 1 << 30
_AGAIN_SECONDS = 0.5


class _Change(NamedTuple):
    """A write; without ``data`` one of zeros."""

    offset_bytes: int
    length_bytes: int
    data: bytes = b""


class NbdVolume(NetworkVolume):
    """Implements ``Volume``. Made by :meth:`open`."""

    def __init__(self, connection: NbdConnection, identity: str, block_length: int) -> None:
        super().__init__(connection.uri, identity, connection.handle.get_size(), block_length)
        self._adopt(connection)
        self._unflushed: deque[_Change] = deque()
        self._unflushed_bytes = 0
        self._flushed = 0  # how many changes are
        self._flushing = asyncio.Lock()
        self._keeper = asyncio.create_task(self._keep_connected())
        self.open_gate()

    @classmethod
    async def open(cls, uri: str, block_length: int, serial: str, *, read_only: bool) -> "NbdVolume":
        """NBD has no name for a disk: the identity comes of ``uri`` and the array's ``serial``. Raises UserError."""
        connection = NbdConnection(system_module("nbd", uri, "python3-libnbd"), uri)
        try:
            await connection.connect()
            _check(connection, block_length, block_length)
            if connection.handle.is_read_only() and not read_only:
                raise MediumFailure(f"{uri} is read-only: make the volume write-protected")
        except VolumeError as error:
            connection.close()
            raise UserError(str(error)) from None
        return cls(connection, hashlib.sha256(f"{serial} {uri}".encode()).hexdigest()[:32], block_length)

    def _adopt(self, connection: NbdConnection) -> None:
        handle, nbd = connection.handle, connection.nbd
        self._connection, connection.lost = connection, self.lose
        self.stored_bytes = handle.get_size() - handle.get_size() % self.block_length
        self._step = min(handle.get_block_size(nbd.SIZE_MAXIMUM) or _REQUEST_BYTES, _REQUEST_BYTES)
        self._flushes, self._zeroes = handle.can_flush(), handle.can_zero()
        self._tells_holes = handle.can_meta_context(nbd.CONTEXT_BASE_ALLOCATION)

    async def read(self, offset_bytes: int, length_bytes: int) -> Buffer:
        data = memoryview(bytearray(length_bytes))
        for at, length in self._pieces(length_bytes):
            await self._request(partial(self._begin, "aio_pread", (data[at : at + length], offset_bytes + at)))
        return data

    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        data = bytes(data)
        for at, length in self._pieces(len(data)):
            await self._change(_Change(offset_bytes + at, length, data[at : at + length]))
        if fua:  # not NBD's own FUA: older writes of the same blocks must not be made again either
            await self.flush()

    async def unmap(self, offset_bytes: int, length_bytes: int) -> None:
        """By writing zeros, which makes holes where it can: a server may take a trim, and do nothing."""
        for at, length in self._pieces(length_bytes):
            await self._change(_Change(offset_bytes + at, length))

    async def flush(self) -> None:
        """One at a time: of two, the one that succeeds may owe it to the other, which was told of the error."""
        wanted, until = self._flushed + len(self._unflushed), self._deadline()
        async with self._flushing:
            if self._flushed < wanted:
                await self._request(self._begin_flush, until)

    async def block_status(self, offset_bytes: int, length_bytes: int) -> Sequence[Extent]:
        """One request; what the server does not tell in it counts as mapped."""
        end, entries = offset_bytes + length_bytes, list[int]()

        def found(context: str, offset: int, told: list[int], error: object) -> None:
            entries[:] = told

        if self._tells_holes:
            arguments = min(length_bytes, _STATUS_BYTES), offset_bytes, found
            await self._request(partial(self._begin, "aio_block_status", arguments))
        mapped, at, nbd = [], offset_bytes, self._connection.nbd
        for length, flags in zip(entries[::2], entries[1::2], strict=True):
            if not flags & nbd.STATE_ZERO:  # a hole that does not say so has a backing file's data
                mapped.append((at, length))
            at += length
        return extents(offset_bytes, end, [*mapped, (at, max(0, end - at))], self.block_length)

    async def close(self) -> None:
        self.patience = PATIENCE_SECONDS
        try:
            await self.flush()
        except InTransition as error:
            raise MediumFailure(f"{error}: {len(self._unflushed)} writes may be lost that nobody has flushed") from None
        finally:
            self.close_gate(MediumFailure)
            self._keeper.cancel()
            await asyncio.wait([self._keeper])
            self._connection.close()

    def _pieces(self, length_bytes: int) -> list[tuple[int, int]]:
        return [(at, min(self._step, length_bytes - at)) for at in range(0, length_bytes, self._step)]

    def _begin(self, command: str, arguments: tuple[object, ...], done: Done) -> None:
        self._connection.begin(command, *arguments, done=done)

    # ------------------------------------------------------------------------------------------ what is not flushed

    async def _change(self, change: _Change) -> None:
        def keep(done: Done, error: VolumeError | None) -> None:  # as the answer comes: the server's end may follow it
            if error is None:
                self._unflushed.append(change)
                self._unflushed_bytes += _ENTRY_BYTES + len(change.data)
            done(error)

        if self._unflushed_bytes >= UNFLUSHED_BYTES:
            await self.flush()
        await self._request(lambda done: self._begin_change(change, partial(keep, done)))

    def _begin_change(self, change: _Change, done: Done) -> None:
        if change.data or not self._zeroes:
            self._begin("aio_pwrite", (change.data or bytes(change.length_bytes), change.offset_bytes), done)
        else:
            self._begin("aio_zero", (change.length_bytes, change.offset_bytes), done)

    def _begin_flush(self, done: Done) -> None:
        covered = self._flushed + len(self._unflushed)

        def forget(error: VolumeError | None) -> None:
            if error is not None:
                self.lose()  # a disk tells only once what it could not keep: all is written again
            while error is None and self._flushed < covered:
                self._flushed += 1
                self._unflushed_bytes -= _ENTRY_BYTES + len(self._unflushed.popleft().data)
            done(error)

        if self._flushes:
            self._begin("aio_flush", (), forget)
        else:
            forget(None)

    async def _keep_connected(self) -> None:
        told = ""
        while await self.lost.wait():
            await self.idle.wait()
            self._connection.close()
            try:
                await self._connect_anew()
            except VolumeError as error:
                if told != (told := str(error)):
                    log.warning("%s; hosts wait, and it is tried again", error)
                self.lose()
                await asyncio.sleep(_AGAIN_SECONDS)
            if not self.lost.is_set():
                told = ""
                log.warning("%s: connected anew, and %d writes were made again", self.name, len(self._unflushed))
                self.open_gate()

    async def _connect_anew(self) -> None:
        self._connection = connection = NbdConnection(self._connection.nbd, self.name)
        await connection.connect()
        _check(connection, self.size_bytes, self.block_length)
        self._adopt(connection)
        self.lost.clear()
        for change in self._unflushed:
            await self._ask(partial(self._begin_change, change))


def _check(connection: NbdConnection, size_bytes: int, block_length: int) -> None:
    """Raises MediumFailure for an export that cannot have such a volume."""
    size, block = connection.handle.get_size(), connection.handle.get_block_size(connection.nbd.SIZE_MINIMUM)
    if size < size_bytes:
        raise MediumFailure(f"{connection.uri} has {size} bytes, fewer than the {size_bytes} of the volume")
    if block > block_length:
        raise MediumFailure(f"{connection.uri} takes no blocks of less than {block} bytes: give the volume block=4096")
