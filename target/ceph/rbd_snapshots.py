"""The snapshots of an RBD volume, as Ceph's own snapshots of its image. [IO]

Ceph preserves the old data, whichever client writes, so host writes need no check. An RBD snapshot is created only
after its record is durable, and the record is removed only after the RBD snapshot. A crash therefore leaves no RBD
snapshot without a record, and one that this array has no record of belongs to another gateway or to the administrator.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from itertools import zip_longest

from storage_model.errors import UserError
from storage_model.pair.dirty_bitmap import DirtyBitmap
from storage_model.pair.extents import merge_extents
from storage_model.shell import format_command
from storage_model.snapshot import RESYNC_IMAGE_NAME, SnapshotKind, SnapshotRecord, SnapshotState
from storage_model.volume import Buffer, Extent, InStandby, InTransition, MediumFailure, VolumeError, Writes
from target.ceph.connection import ImageUnusable
from target.ceph.rbd_volume import RbdVolume
from target.runtime.shielding import shield
from target.snapshots.interfaces import Invalidate, ReadFromPeer, SideFileStore, SnapshotLost, read_from_nowhere
from target.snapshots.overlay import Overlays
from target.snapshots.write_back import write_back
from target.volumes.network.network_volume import REQUEST_TIMEOUT_SECONDS, ServerLost, build_extents

log = logging.getLogger("pairvol.snapshot")


NAME_PREFIX = "pairvol."
CREATE_TIMEOUT_SECONDS = 3.0
"""The longest time that writes are held for Ceph. With the wait for writes in flight, it must not suspend a pair."""
_POLL_SECONDS = 10.0
"""The interval of the checks for removed snapshots and for the space in use."""
_POLL_DUTY_DIVISOR = 20
"""A slow check, as on a large image without fast-diff, is followed by a pause of this many times its duration."""
_RECLAIM_SECONDS = 15.0
_RECLAIM_RETRY_SECONDS = 0.5
"""How long writes to a full cluster are repeated after a temporary snapshot is dropped, and their interval."""
_LISTED_OBJECTS = 1 << 16
_DIFF_OBJECTS = 256
"""The most objects that one call looks up in the object maps, and that one call compares at the OSDs."""


def format_rbd_name(record: SnapshotRecord) -> str:
    """Return the name of the RBD snapshot. The time makes it unique among gateways and reused names."""
    created_at = datetime.fromtimestamp(record.created_at, UTC)
    name = RESYNC_IMAGE_NAME if record.kind is SnapshotKind.RESYNC else record.name
    return f"{NAME_PREFIX}{name}.{created_at:%Y%m%dT%H%M%S}.{created_at.microsecond // 1000:03}Z"


class RbdSnapshots:
    """The ``VolumeSnapshots`` of an RBD volume, which documents most of the methods.

    ``store`` holds only the writes to exports. Without ``has_durable_catalog``, a restart would orphan the snapshots,
    so none can be created.
    """

    is_empty = True

    def __init__(
        self,
        volume: RbdVolume,
        store: SideFileStore,
        *,
        has_durable_catalog: bool,
        is_complete: Callable[[], bool] = lambda: True,
    ) -> None:
        self._is_complete = is_complete  # False while a promoted volume reads from its recovery point
        self.is_pinned = False
        self.read_from_peer: ReadFromPeer = read_from_nowhere  # unused, because Ceph has replicas of its own
        self.on_changed: Callable[[], None] = lambda: None

        self._volume = volume
        self._store = store
        self.overlays = Overlays(self, store)
        self._spec = volume.image.name.spec
        self._has_durable_catalog = has_durable_catalog

        self._records: dict[int, SnapshotRecord] = {}  # those that may have an RBD snapshot
        self._valid: set[int] = set()
        self._unwanted: set[int] = set()  # the removal of their RBD snapshots is repeated until it succeeds

        self._creations: dict[int, asyncio.Task[None]] = {}
        self._removals: dict[str, asyncio.Task[None]] = {}  # by RBD name
        self._removal_lock = asyncio.Lock()

        self._used_bytes: dict[int, int] = {}
        self._successors: dict[int, str | None] = {}  # the next RBD snapshot when each estimate was made
        self._is_restoring = self._is_closed = False
        self._reclaim_until = 0.0
        self._poller: asyncio.Task[None] | None = None
        self._record_loss: Invalidate

    def is_preserved(self, offset_bytes: int, length_bytes: int) -> bool:
        return True

    async def preserve(self, ranges: Sequence[tuple[int, int]]) -> None:
        """Do nothing, because the OSDs copy the old data."""

    def expect_writes(self, regions: DirtyBitmap) -> None:
        """Do nothing, for the same reason."""

    def note_write(self, offset_bytes: int, length_bytes: int, *, is_unmap: bool = False) -> None:
        """Do nothing, for the same reason."""

    def note_preserved_writes(self, writes: Writes) -> None:
        """Do nothing, for the same reason."""

    def release(self, number: int, regions: DirtyBitmap) -> None:
        """Do nothing, because an RBD snapshot always covers the whole image."""

    async def open(self, records: Sequence[SnapshotRecord], invalidate: Invalidate) -> None:
        self._record_loss = invalidate
        self._records = {record.number: record for record in records}
        self._valid = {each.number for each in records if each.state in (SnapshotState.VALID, SnapshotState.RESTORING)}
        self._unwanted = {each.number for each in records if each.state is SnapshotState.INVALID}
        await self.overlays.open(records, await self._store.list_numbers())
        if records:
            with suppress(VolumeError):  # every use checks again
                await self._find_removed()
            self._start_polling()

    async def prepare(self, record: SnapshotRecord, *, is_replacement: bool = False) -> None:
        """Before writes are paused, raise UserError or VolumeError unless Ceph can create the snapshot promptly."""
        instead = format_command("rbd snap create {}@{}", self._spec, record.name)
        if not self._has_durable_catalog:
            raise UserError(
                f"volume {record.volume}: its snapshots need --state-dir", fix=f"add that, or run {instead}"
            )
        if not self._is_complete():
            raise UserError(
                f"volume {record.volume}: its image does not have all data of its recovery point yet",
                fix=format_command("first run pairvol volume flatten {}", record.volume),
            )
        if self._volume.is_shared and not self._volume.is_open:
            raise UserError(
                f"volume {record.volume}: this is not its active gateway",
                fix=f"repeat the command there, or run {instead}",
            )

        # librbd itself holds the image's writes while it waits for a monitor, and that cannot be cancelled.
        await self._limit(self._volume.image.probe_monitors(), CREATE_TIMEOUT_SECONDS)
        if self._volume.is_stalled or any(not task.done() for task in self._creations.values()):
            raise InTransition(f"{self._volume.name}: Ceph is not responding; check ceph status, and retry")
        self._records[record.number] = record

    def activate(self, number: int) -> Coroutine[None, None, None]:
        return self._create(number)

    async def _create(self, number: int) -> None:
        name = self._get_name(number)
        creation = self._volume.call_with_lock(lambda image: image.create_snapshot(name))
        task = self._creations[number] = asyncio.create_task(creation)
        try:
            await self._limit(shield(task), CREATE_TIMEOUT_SECONDS)
        except InStandby:
            raise InStandby(f"{self._volume.name}: another gateway has taken over; repeat the command there") from None
        self._valid.add(number)
        self._start_polling()

    async def measure_merge(self, number: int) -> int:
        return 0

    async def merge(self, number: int) -> None:
        """Do nothing, because RBD snapshots are independent of each other."""

    async def remove(self, number: int) -> None:
        """Remove a snapshot's overlay and its RBD snapshot."""
        await self.overlays.delete(number)
        if number not in self._records:
            return

        # If a step below fails, the poller repeats the removal.
        self._valid.discard(number)
        self._unwanted.add(number)
        self._start_polling()
        name = self._get_name(number)

        if (creation := self._creations.get(number)) is not None:  # a late snapshot would appear after its removal
            await asyncio.wait([creation])
            if not creation.cancelled():
                creation.exception()  # retrieved and ignored, because a failed call may still create the snapshot
        if name in await self._list_names():
            await self._remove_by_name(name)

        self._unwanted.discard(number)
        for table in (self._records, self._creations, self._used_bytes, self._successors):
            table.pop(number, None)

    async def _remove_by_name(self, name: str) -> None:
        """Remove an RBD snapshot. Concurrent callers share one removal, which continues after their timeout."""

        async def remove() -> None:
            try:
                async with self._removal_lock:  # each takes a second, and a switchover waits for all that have begun
                    await self._volume.call_with_lock(lambda image: image.remove_snapshot(name))
            except InStandby:
                command = format_command("rbd snap rm {}@{}", self._spec, name)
                raise InStandby(f"{self._volume.name}: this is not its active gateway; run {command}") from None
            finally:
                del self._removals[name]

        if name not in self._removals:
            self._removals[name] = asyncio.create_task(remove())
        await self._limit(shield(self._removals[name]), REQUEST_TIMEOUT_SECONDS * len(self._removals))

    async def invalidate(self, number: int, reason: str) -> None:
        if number in self._valid:
            await self._lose(number, reason)
            with suppress(VolumeError):  # the poller repeats it
                await self.remove(number)

    async def _lose(self, number: int, reason: str) -> None:
        if number in self._valid:
            self._valid.remove(number)
            await self._record_loss([number], reason)
            await self.overlays.delete(number)

    async def list_unrecorded(self) -> list[str]:
        own = set(map(self._get_name, self._records))
        return [name for name in await self._list_names() if name.startswith(NAME_PREFIX) and name not in own]

    async def erase_unrecorded(self) -> None:
        """Remove the snapshots that other gateways have made. The administrator's own snapshots remain."""
        for name in await self._list_names():
            if name.startswith(NAME_PREFIX):
                await self._remove_by_name(name)
            else:
                log.warning(
                    "%s: snapshot %s was not made by pairvol, and keeps its data; to erase it, run %s",
                    self._volume.name,
                    name,
                    format_command("rbd snap rm {}@{}", self._spec, name),
                )

    async def read(self, number: int, offset_bytes: int, length_bytes: int) -> Buffer:
        return await self._query(
            number, lambda name: self._volume.image.read_snapshot(name, offset_bytes, length_bytes)
        )

    async def block_status(self, number: int, offset_bytes: int, length_bytes: int) -> Sequence[Extent]:
        mapped, end = await self._query(
            number, lambda name: self._volume.image.list_snapshot_ranges(name, offset_bytes, length_bytes)
        )
        return build_extents(offset_bytes, end, mapped, self._volume.block_length)

    async def list_changes(self, number: int) -> list[tuple[int, int]]:
        volume = self._volume
        size_bytes = self._require(number).size_bytes
        offsets = range(0, size_bytes, volume.image.object_bytes)
        found: list[tuple[int, int]] = []
        for first in range(0, len(offsets), _LISTED_OBJECTS):
            found += await self._list_differences(number, offsets[first : first + _LISTED_OBJECTS])

        extents = build_extents(0, size_bytes, found, volume.block_length)
        changes = [(each.offset_bytes, each.length_bytes) for each in extents if each.is_mapped]
        if size_bytes < volume.size_bytes:
            changes.append((size_bytes, volume.size_bytes - size_bytes))
        return changes

    async def _list_differences(self, number: int, offsets: range) -> list[tuple[int, int]]:
        """Compare the objects at the byte ``offsets``, except those that neither the snapshot nor the image has."""
        existing = await self._query(number, partial(self._volume.image.list_objects, offsets=offsets))

        found: list[tuple[int, int]] = []
        for first in range(0, len(existing), _DIFF_OBJECTS):
            extents = merge_extents((at, at + offsets.step) for at in existing[first : first + _DIFF_OBJECTS])
            found += await self._query(number, partial(self._volume.image.list_differences, extents=extents))
        return found

    async def check_restore(self, number: int) -> None:
        record = self._require(number)
        if self._volume.is_shared:  # another gateway would serve a half-restored image after a crash
            resize = format_command(", then rbd resize --size {}B {}", self._volume.size_bytes, self._spec)
            command = format_command("rbd snap rollback {}@{}", self._spec, self._get_name(number))
            raise UserError(
                f"volume {record.volume}: this RBD image may have other gateways, so one cannot restore it; stop"
                f" all its gateways, and run {command}"
                + (resize if record.size_bytes < self._volume.size_bytes else "")
            )
        await self.read(number, 0, self._volume.block_length)

    async def restore(
        self, number: int, on_progress: Callable[[int], None], marker_offset_bytes: int | None = None
    ) -> None:
        """Write the changed ranges back. Ceph's own rollback would shrink a grown image, and cannot be interrupted."""
        self._is_restoring = True
        try:
            await write_back(
                self, number, self._require(number).size_bytes, self._volume, on_progress, marker_offset_bytes
            )
        finally:
            self._is_restoring = False

    def get_used_bytes(self, number: int) -> int:
        return self._used_bytes.get(number, 0) if number in self._valid else 0

    async def close(self) -> None:
        self._is_closed = True
        self._volume.reclaim_space = None
        tasks = [*self._creations.values(), *self._removals.values(), *filter(None, [self._poller])]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self.overlays.close()

    def _get_name(self, number: int) -> str:
        return format_rbd_name(self._records[number])

    def _require(self, number: int) -> SnapshotRecord:
        if number not in self._valid:
            raise SnapshotLost(f"{self._volume.name}: the snapshot is invalid or has been deleted")
        return self._records[number]

    async def _query[T](self, number: int, call: Callable[[str], Awaitable[T]]) -> T:
        """Make a call with the RBD name of a snapshot, and invalidate the snapshot if Ceph no longer has it."""
        name = format_rbd_name(self._require(number))
        try:
            return await self._limit(call(name), REQUEST_TIMEOUT_SECONDS)
        except ImageUnusable as error:
            await self._find_removed()
            self._require(number)
            raise MediumFailure(f"{self._volume.name}: cannot read snapshot {name}") from error

    async def _list_names(self) -> list[str]:
        return await self._limit(self._volume.image.list_snapshots(), REQUEST_TIMEOUT_SECONDS)

    async def _limit[T](self, call: Awaitable[T], seconds: float) -> T:
        """Await a call to Ceph. Raises InTransition, which hosts retry, after a timeout or a lost connection."""
        task = asyncio.ensure_future(call)  # not asyncio.timeout, because SCSI commands start outside any task
        try:
            finished, _ = await asyncio.wait([task], timeout=seconds)
            if not finished:
                raise InTransition(
                    f"{self._volume.name}: no response from Ceph within {seconds:g} s; check ceph status, and retry"
                )
            return task.result()
        except ServerLost as error:
            raise InTransition(f"{error}; retry when the gateway has reconnected") from None
        finally:
            task.cancel()

    async def _find_removed(self) -> list[str]:
        """Invalidate the snapshots that Ceph no longer has. Return the names of all RBD snapshots, oldest first."""
        expected = {number: self._get_name(number) for number in sorted(self._valid)}
        names = await self._list_names()
        for number, name in expected.items():
            if name not in names:
                await self._lose(number, f"RBD snapshot {self._spec}@{name} was removed by rbd or by another gateway")
        return names

    def _start_polling(self) -> None:
        if self._is_closed:
            return
        self._update_reclaim_hook()
        if self._poller is None or self._poller.done():
            self._poller = asyncio.create_task(self._poll())

    async def _poll(self) -> None:
        while self._valid or self._unwanted or self._volume.reclaim_space is not None:
            began = time.monotonic()
            with suppress(VolumeError):  # the gateway logs Ceph's failures
                await self._estimate_space(await self._find_removed())
            await asyncio.sleep(max(_POLL_SECONDS, (time.monotonic() - began) * _POLL_DUTY_DIVISOR))
            for number in sorted(self._unwanted):
                with suppress(VolumeError):
                    await self.remove(number)
            self._update_reclaim_hook()

    async def _estimate_space(self, names: Sequence[str]) -> None:
        """Update the space that each snapshot uses. ``names`` has all RBD snapshots of the image, oldest first."""
        successors = dict(zip_longest(names, names[1:]))
        for number in sorted(self._valid):
            if number not in self._valid or (name := self._get_name(number)) not in successors:
                continue

            # The difference between two snapshots is fixed. Only that to the image itself keeps changing.
            successor = successors[name]
            if successor is None or successor != self._successors.get(number):
                used_bytes = await self._volume.image.estimate_snapshot_bytes(name, successor)
                if number in self._valid:
                    self._used_bytes[number] = used_bytes
                    self._successors[number] = successor

    def _list_temporary(self) -> list[int]:
        return [number for number in sorted(self._valid) if self._records[number].kind.is_temporary]

    def _update_reclaim_hook(self) -> None:
        is_needed = self._list_temporary() or time.monotonic() < self._reclaim_until
        self._volume.reclaim_space = self._reclaim_space if is_needed else None

    async def _reclaim_space(self) -> bool:
        """Drop the temporary snapshots for a write to a full cluster. Return True while their space may become free."""
        if self._is_restoring or self.is_pinned:
            return False
        for number in self._list_temporary():
            self._reclaim_until = time.monotonic() + _RECLAIM_SECONDS
            await self.invalidate(number, "the Ceph pool or cluster is full")
        if time.monotonic() >= self._reclaim_until:
            return False
        await asyncio.sleep(_RECLAIM_RETRY_SECONDS)
        return True
