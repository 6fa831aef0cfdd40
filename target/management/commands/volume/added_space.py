"""The search for earlier data in the space that ``volume grow`` adds on a device or NBD export, and its erasure. [IO]

The space may have belonged to another disk, whose data hosts must not see. After the restore of an older state
directory, it has the volume's own data instead. Only the operator can tell the two apart.

The whole space is read, because samples would either miss data, or ask about every large growth.
"""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from typing import Annotated

from msgspec import Meta

from storage_model.errors import UserError
from storage_model.formats import Message, Request
from storage_model.volume import VolumeError
from target.api.progress import Progress
from target.array.serving.served_volume import ServedVolume
from target.management.execution.context import PROGRESS_SECONDS, Context, Site, step
from target.volume import Volume
from target.volumes.file_volume import FileVolume
from target.volumes.network.nbd_volume import NbdVolume
from target.volumes.store_access import CHANGE_TIMEOUT_SECONDS, access_store

_STEP_BYTES = 64 << 20
_CHUNK_BYTES = 1 << 20


class AddedSpace(Request, frozen=True):
    """The bytes from ``start`` to ``end`` of the store of the volume ``name``, which lie beyond that volume."""

    name: str
    start: Annotated[int, Meta(ge=0)]
    end: int


class _Advance(Message, frozen=True):
    """The offset at which a step has ended. With ``has_data``, that is the start of the first chunk with data."""

    offset_bytes: int
    has_data: bool = False


def can_have_earlier_data(volume: ServedVolume) -> bool:
    """Return True if the array could erase the added space. A file or an RBD image grows by zeros."""
    store = volume.store
    is_preexisting = isinstance(store, NbdVolume) or (isinstance(store, FileVolume) and store.is_device)
    return is_preexisting and not volume.config.write_protected


async def find_earlier_data(context: Context, site: Site, space: AddedSpace, label: str) -> AddedSpace | None:
    """Return ``space`` from its first data on, or None if it has only zeros. Needs no lock. Raises UserError."""
    report = _Reporter(context, f"checking the added space of {label}", space)
    while space.start < space.end:
        advance = await site.run(scan_step, space)
        space = replace(space, start=advance.offset_bytes)
        if advance.has_data:
            return space
        report(space)
    return None


async def erase_earlier_data(context: Context, site: Site, space: AddedSpace, label: str) -> None:
    """Durably zero ``space``. The command's lock must keep the volume from growing. Raises UserError."""
    report = _Reporter(context, f"erasing the added space of {label}", space)
    while space.start < space.end:
        space = replace(space, start=(await site.run(erase_step, space)).offset_bytes)
        report(space)


class _Reporter:
    """The paced progress lines of a pass over ``space``. Call it with the part that remains."""

    def __init__(self, context: Context, text: str, space: AddedSpace) -> None:
        self._context = context
        self._text = text
        self._space = space
        self._clock = asyncio.get_running_loop().time
        self._reported_at = self._clock()

    def __call__(self, rest: AddedSpace) -> None:
        if self._clock() - self._reported_at >= PROGRESS_SECONDS:
            self._reported_at = self._clock()
            start = self._space.start
            self._context.progress(Progress(self._text, rest.start - start, rest.end - start))


@step("volume.scan-added-space", is_read_only=True)
async def scan_step(context: Context, request: AddedSpace) -> _Advance:
    """Search the first extents of the space for data."""
    async with _opening(context, request) as store:
        position = request.start
        read_bytes = 0
        for extent in await store.block_status(position, request.end - position):
            end = extent.offset_bytes + extent.length_bytes
            while extent.is_mapped and position < end:
                if read_bytes >= _STEP_BYTES:
                    return _Advance(position)
                length_bytes = min(_CHUNK_BYTES, end - position)
                if bytes(await store.read(position, length_bytes)) != bytes(length_bytes):
                    return _Advance(position, has_data=True)
                position += length_bytes
                read_bytes += length_bytes
            position = end
        return _Advance(position)


@step("volume.erase-added-space")
async def erase_step(context: Context, request: AddedSpace) -> _Advance:
    """Durably zero the first part of the space, after any hole at its start."""
    async with _opening(context, request) as store:
        first, *_ = await store.block_status(request.start, request.end - request.start, limit=1)
        start = request.start + (0 if first.is_mapped else first.length_bytes)
        end = min(request.end, start + _STEP_BYTES)
        if start < end:
            await store.unmap(start, end - start)
        await store.flush()
    return _Advance(end)


@asynccontextmanager
async def _opening(context: Context, space: AddedSpace) -> AsyncIterator[Volume]:
    """Yield an object through which the space can be read and written. Raises UserError, also for the body's I/O."""
    volume = context.array.volumes.require(space.name)
    store = volume.store
    is_aligned = not (space.start % store.block_length or space.end % store.block_length)
    if not (can_have_earlier_data(volume) and is_aligned and store.size_bytes <= space.start < space.end):
        raise UserError(f"volume {space.name} has changed at {context.site}", fix="repeat the command")

    def open_device(device: FileVolume) -> FileVolume:
        descriptor = os.open(f"/proc/self/fd/{device.file.descriptor}", os.O_RDWR | os.O_CLOEXEC)
        return FileVolume(descriptor, device.path, space.end, device.block_length, False, True, "")

    try:
        if not isinstance(store, FileVolume):
            yield store
            return

        # The served object must not count these writes among those of the volume.
        with nullcontext() if volume.foreign_writes is None else volume.foreign_writes.paused():
            whole = await access_store(store.path, lambda: open_device(store), discard=FileVolume.close_now)
            try:
                yield whole
            finally:
                await access_store(store.path, whole.close_now, CHANGE_TIMEOUT_SECONDS)
    except (VolumeError, OSError) as error:
        problem = f"volume {space.name} has not grown, because its added space at {context.site} has failed"
        raise UserError(f"{problem}: {UserError.of(error).problem}", fix="check the store") from None
