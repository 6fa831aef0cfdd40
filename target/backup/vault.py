"""The vault: it receives transfers, keeps their recovery points, and expires them by its own clock. [C]

Each volume of a source has a *vault volume* here, which hosts never see. A transfer writes to the vault volumes, and
its recovery point is an ordinary snapshot of them. Copy-before-write protects the earlier points, so an interrupted
transfer cannot damage one. If a copy is impossible, the write fails, and the points stay valid.
"""

import logging
from asyncio import Lock, create_task, gather, shield
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Protocol, TypeAlias

from storage_model.errors import UserError
from storage_model.options.sizes import format_bytes
from storage_model.pair.dirty_bitmap import REGION_BYTES, DirtyBitmap
from storage_model.snapshot import PointOrigin, SnapshotKind, SnapshotRecord, find_problem
from storage_model.volume import SpaceExhausted
from target.backup.copier import Copier, format_checksum, select_all
from target.backup.images import Image, SnapshotImage, VolumeImage
from target.model.backup import protocol
from target.model.backup.periods import Retention, select_retained
from target.model.backup.protocol import (
    Base,
    BeginRequest,
    Begun,
    CommitRequest,
    Done,
    Inventory,
    ListRequest,
    PointRequest,
    RecoveryPoint,
    RegionsRequest,
    ScanRequest,
    VolumeShape,
    WriteRequest,
)
from target.model.management.command import CommandSpec, RequestT, ResultT
from target.runtime.background_tasks import BackgroundTasks, RunningTasks
from target.snapshots.array_snapshots import ArraySnapshots
from target.snapshots.interfaces import SnapshotLost
from target.snapshots.side_file import SideFileDamaged, count_regions

log = logging.getLogger("pairvol.backup")

MAX_BACKUPS = 1024
READ_LEASE_SECONDS = 300.0
"""How long a read keeps its recovery point from expiring, so that a restore can finish."""
_FLUSH_INTERVAL_BYTES = 16 << 20
"""The disk writes while the transfer runs, so that COMMIT has little left to flush."""
_SHORTAGE_PAUSE_FACTOR = 10
"""A transfer that did not fit is refused for this many times its duration, unless more space is free."""

StoredPoint: TypeAlias = Sequence[tuple[SnapshotRecord, PointOrigin]]
"""The snapshot of each volume of one recovery point."""


class VaultStorage(Protocol):
    """The array's services for its vault. The coroutines raise UserError or VolumeError."""

    async def provide(self, name: str, shape: VolumeShape) -> str:
        """Create or grow the vault volume for one volume of the backup ``name``, and return its name."""
        ...

    async def check_space(self, volume: str, length_bytes: int) -> None:
        """Raise an error unless a vault volume's file system has this much space besides its reserve."""
        ...

    async def on_committed(self, name: str, volumes: Collection[str]) -> None:
        """Note a new recovery point of the vault ``volumes``. Others of ``name`` are needed only for their points."""
        ...


@dataclass(slots=True)
class _Transfer:
    request: BeginRequest
    id: str
    started_at: float
    is_repair: bool
    volumes: dict[str, str]
    """The names of the vault volumes. The keys here and in ``images`` are the source's names."""
    images: dict[str, VolumeImage]


@dataclass(slots=True)
class _Shortage:
    """The ``error`` of the transfer ``id``, which needed more than ``length_bytes``. It counts ``until`` that time."""

    id: str
    error: Exception
    length_bytes: int
    until: float


@dataclass(slots=True)
class _Backup:
    """The volatile state of the backup of one group."""

    lock: Lock = field(default_factory=Lock)
    """Held while a transfer begins or commits."""
    is_suspect: bool = False
    """True from a report of damage until a transfer has compared all regions."""
    transfer: _Transfer | None = None
    writes: RunningTasks = field(default_factory=RunningTasks)
    received_bytes: int = 0
    """The data that has arrived since the newest point."""
    shortage: _Shortage | None = None

    async def end_transfer(self) -> None:
        """Reject further writes, and wait for those in flight."""
        self.transfer = None
        await gather(*map(shield, self.writes), return_exceptions=True)


class Vault:
    """The ``VaultAccess`` at ``site``. ``clock`` returns the Unix time, and ``new_id`` random hex digits."""

    def __init__(
        self,
        site: str,
        snapshots: ArraySnapshots,
        storage: VaultStorage,
        retention: Retention,
        clock: Callable[[], float],
        new_id: Callable[[], str],
    ) -> None:
        self._site = site
        self._snapshots = snapshots
        self._storage = storage
        self.retention = retention
        self._clock = clock
        self._new_id = new_id
        self._backups: dict[str, _Backup] = {}
        self._read: dict[tuple[str, str], tuple[SnapshotRecord, float]] = {}  # with the time, by point ID and volume
        self._verification = BackgroundTasks("vault")
        self.handlers: dict[CommandSpec[Any, Any], Callable[[Any], Awaitable[Any]]] = {
            protocol.LIST: self._list,
            protocol.BEGIN: self._begin,
            protocol.SCAN: self._scan,
            protocol.HASH: lambda request: self._open(request).hash(request.regions),
            protocol.READ: lambda request: self._open(request).read(request.regions),
            protocol.WRITE: self._write,
            protocol.COMMIT: self._commit,
            protocol.VERIFY: self._start_verification,
        }

    async def call(self, spec: CommandSpec[RequestT, ResultT], request: RequestT) -> ResultT:
        request.validate()  # unlike the JSON decoder, the transport does not call this
        try:
            result: ResultT = await self.handlers[spec](request)
        except SideFileDamaged:
            if isinstance(request, PointRequest):
                await self._start_verification(request)
            raise
        return result

    async def stop(self) -> None:
        await self._verification.stop()
        for backup in list(self._backups.values()):
            backup.transfer = None
            await backup.writes.stop()

    # Recovery points

    def list_points(self) -> dict[str, list[StoredPoint]]:
        """Return the recovery points of each backup, oldest first."""
        return {
            name: [[(each, each.point) for each in records if each.point] for records in snapshots]
            for name, snapshots in self._snapshots.list_snapshots(SnapshotKind.RECOVERY_POINT).items()
        }

    async def _list(self, request: ListRequest) -> Inventory:
        points = self.list_points()
        found = [each[-1] for each in points.values()] if request.name is None else points.get(request.name, [])
        every_seconds = found[-1][0][1].every_seconds if found else 0
        transfer = self._backups[request.name].transfer if request.name in self._backups else None
        sending_site = transfer.request.site if transfer else None
        return Inventory(self._site, self._clock(), tuple(map(describe_point, found)), every_seconds, sending_site)

    def _open(self, request: RegionsRequest | ScanRequest) -> Image:
        """Return one volume of a recovery point, or of the running transfer."""
        transfer = self._find_transfer(request)
        key = (request.id, request.volume)
        if transfer is not None and request.volume in transfer.images:
            return transfer.images[request.volume]
        record = self._read[key][0] if key in self._read else self._find_record(request)
        self._read[key] = record, self._clock()
        return self._open_record(record)

    def _find_record(self, request: RegionsRequest | ScanRequest) -> SnapshotRecord:
        for point in self.list_points().get(request.name, []):
            for record, origin in point:
                if (origin.id, origin.volume) == (request.id, request.volume):
                    return record
        raise self._explain_ended(request)

    def _open_record(self, record: SnapshotRecord) -> SnapshotImage:
        return SnapshotImage(record.size_bytes, self._snapshots.get_snapshots(record.volume), record.number)

    async def _scan(self, request: ScanRequest) -> list[tuple[int, int]]:
        return await self._open(request).scan(range(request.first, request.first + request.count))

    async def _start_verification(self, request: PointRequest) -> Done:
        """Check a point that may be damaged, and the newest, which would pass the damage on to the next."""
        points = self.list_points().get(request.name, [])
        suspects = [point for point in points if point is points[-1] or point[0][1].id == request.id]
        if points:  # the newest may expire before its check ends, and its successors would inherit the damage
            self._backups.setdefault(request.name, _Backup()).is_suspect = True
        if not self._verification:
            self._verification.add(create_task(self._verify(part for point in suspects for part in point)))
        return Done()

    async def _verify(self, parts: Iterable[tuple[SnapshotRecord, PointOrigin]]) -> None:
        for record, origin in parts:
            try:
                checksum = await Copier().compute_checksum(self._open_record(record), select_all(record.size_bytes))
                is_damaged = format_checksum(checksum) != origin.checksum
            except SideFileDamaged:
                is_damaged = True
            except SnapshotLost:
                continue
            if is_damaged:
                await self._snapshots.mark_damaged(record.volume, [record.number])

    async def retire(self, name: str) -> None:
        """Durably expect no further recovery point of ``name``, until one arrives."""
        for point in self.list_points().get(name, [])[-1:]:
            records = [record for record, _ in point]
            await self._snapshots.amend(records, _as_retired)

    async def expire(self, name: str) -> None:
        """Delete the points of ``name`` that the retention does not keep, unless they are exported or being read."""
        now = self._clock()
        self._read = {key: each for key, each in self._read.items() if abs(now - each[1]) < READ_LEASE_SECONDS}
        for point in select_expired(self.list_points().get(name, []), self.retention):
            if not any(record.export or (origin.id, origin.volume) in self._read for record, origin in point):
                await self._snapshots.delete(point[0][0].number, wait=False)

    # Transfers

    def list_transfers(self) -> dict[str, tuple[int, int]]:
        """Return the interval in seconds and the received bytes of each backup with an uncommitted transfer."""
        return {
            name: (each.transfer.request.every_seconds, each.received_bytes)
            for name, each in self._backups.items()
            if each.transfer is not None
        }

    async def _begin(self, request: BeginRequest) -> Begun:
        if request.name not in self._backups and len(self._backups) >= MAX_BACKUPS:
            raise UserError(f"it has {MAX_BACKUPS} backups, which is the limit", fix="use another vault")
        backup = self._backups.setdefault(request.name, _Backup())
        async with backup.lock:
            await backup.end_transfer()
            await self.expire(request.name)
            is_repair = backup.is_suspect
            volumes = {each.name: await self._storage.provide(request.name, each) for each in request.volumes}
            images = {}
            bases = {}
            shortage = backup.shortage
            needed_bytes = shortage.length_bytes if shortage and self._clock() < shortage.until else REGION_BYTES
            for name, volume in volumes.items():
                self._snapshots.check_can_create(volume, "", SnapshotKind.RECOVERY_POINT)
                images[name] = VolumeImage((store := self._snapshots.volumes[volume]).size_bytes, store)
                await self._storage.check_space(volume, needed_bytes)
                if not is_repair and (base := await self._choose_base(volume, request.tracked.get(name, ""))):
                    bases[name] = base
            backup.transfer = _Transfer(request, self._new_id(), self._clock(), is_repair, volumes, images)
            backup.shortage = None
            return Begun(backup.transfer.id, bases)

    async def _choose_base(self, volume: str, tracked: str) -> Base | None:
        """Return the point ``tracked`` of a vault volume or else its newest, unless that is damaged."""
        records = self._snapshots.list_records(volume=volume)
        points = {each.point.id: (each, each.point) for each in records if each.point and each.is_usable}
        if not points:
            return None
        record, origin = points.get(tracked) or list(points.values())[-1]
        if origin.is_damaged:
            return None
        size_bytes = self._snapshots.volumes[volume].size_bytes
        changes = await self._snapshots.get_snapshots(volume).list_changes(record.number)
        return Base(origin.id, origin.checksum, DirtyBitmap.from_ranges(size_bytes, changes).compress())

    def _find_transfer(self, request: PointRequest) -> _Transfer | None:
        transfer = self._backups[request.name].transfer if request.name in self._backups else None
        return transfer if transfer is not None and transfer.id == request.id else None

    def _require_transfer(self, request: PointRequest) -> _Transfer:
        if (transfer := self._find_transfer(request)) is None:
            raise self._explain_ended(request)
        return transfer

    def _explain_ended(self, request: PointRequest) -> Exception:
        shortage = self._backups[request.name].shortage if request.name in self._backups else None
        return (
            shortage.error.with_traceback(None) if shortage and shortage.id == request.id else _explain_missing(request)
        )

    async def _write(self, request: WriteRequest) -> Done:
        transfer = self._require_transfer(request)
        regions = request.regions
        data = request.data
        backup = self._backups[request.name]
        length_bytes = len(regions) * REGION_BYTES
        if (image := transfer.images.get(request.volume)) is None:
            raise _explain_missing(request)
        is_outside = max(regions, default=0) >= count_regions(image.size_bytes)
        if is_outside or (data is not None and len(data) != length_bytes):
            raise UserError("a write is malformed", fix="use the same version of pairvol as the vault")

        async def write() -> None:
            await self._storage.check_space(transfer.volumes[request.volume], length_bytes)
            await image.write(regions, data)
            backup.received_bytes += len(data or b"")
            if data and backup.received_bytes % _FLUSH_INTERVAL_BYTES < len(data) and not image.volume.has_lost_writes:
                await image.volume.flush()  # it would fail until the transfer has replaced any lost writes

        backup.writes.add(task := create_task(write()))
        try:
            await shield(task)  # a cancelled write could land during the next transfer
        except (UserError, SpaceExhausted) as error:
            await self._discard(backup, transfer, error)
            raise
        return Done()

    async def _discard(self, backup: _Backup, transfer: _Transfer, error: Exception) -> None:
        """Free the space of a transfer that does not fit, because it would also stop all other backups."""
        async with backup.lock:
            if backup.transfer is not transfer:
                return
            until = self._clock() + _SHORTAGE_PAUSE_FACTOR * (self._clock() - transfer.started_at)
            backup.shortage = shortage = _Shortage(transfer.id, error, protocol.BATCH_REGIONS * REGION_BYTES, until)
            await backup.end_transfer()
            shortage.length_bytes += backup.received_bytes
            backup.received_bytes = 0
            for name, volume in transfer.volumes.items():
                image = transfer.images[name]
                chain = self._snapshots.get_snapshots(volume)
                points = [each.number for each in self._snapshots.list_records(volume=volume) if each.is_usable]
                for extent in await chain.list_changes(points[-1]) if points else [(0, image.size_bytes)]:
                    await image.volume.unmap(*extent)  # the points already have their own copies of these regions
                await image.volume.flush()

    async def _commit(self, request: CommitRequest) -> RecoveryPoint:
        self._require_transfer(request)
        name = request.name
        backup = self._backups[request.name]
        snapshots = self._snapshots
        async with backup.lock:
            transfer = self._require_transfer(request)
            await backup.end_transfer()
            origins = _describe_origins(transfer, request, backup.received_bytes)

            def check_same_volumes() -> None:
                if any(snapshots.volumes.get(transfer.volumes[key]) is not each.volume for key, each in images):
                    raise _explain_missing(request)

            images = transfer.images.items()
            label = snapshots.name_after_time("", transfer.started_at, name)
            kind = SnapshotKind.RECOVERY_POINT
            number = await snapshots.create(list(origins), name, label, kind, check_same_volumes, origins)
            point = describe_point([(each, origins[each.volume]) for each in snapshots.list_records(number=number)])
            backup.received_bytes = 0
            backup.is_suspect &= not transfer.is_repair
            log.info("recovery point %s of %s: received %s", label, name, format_bytes(point.sent_bytes))
            await self.expire(name)
            await self._storage.on_committed(name, origins)
            return point


def _describe_origins(transfer: _Transfer, commit: CommitRequest, sent_bytes: int) -> dict[str, PointOrigin]:
    """Return the origin of each part of a new recovery point, by vault volume."""
    begin = transfer.request
    if not all(map(commit.checksums.get, transfer.volumes)):
        raise UserError("a checksum is missing", fix="use the same version of pairvol as the vault")
    common = transfer.id, begin.site, transfer.started_at, begin.every_seconds, sent_bytes, len(transfer.volumes)
    return {
        transfer.volumes[each.name]: PointOrigin(*common, each.name, each.block, commit.checksums[each.name])
        for each in begin.volumes
    }


def describe_point(point: StoredPoint) -> RecoveryPoint:
    first, common = point[0]
    return RecoveryPoint(
        name=first.scope,
        point=first.name,
        id=common.id,
        site=common.site,
        created_at=common.started_at,
        sent_bytes=common.sent_bytes,
        volumes=tuple(VolumeShape(origin.volume, record.size_bytes, origin.block) for record, origin in point),
        checksums={origin.volume: origin.checksum for _, origin in point},
        problem=find_problem([record for record, _ in point]),
    )


def select_expired(points: Sequence[StoredPoint], retention: Retention) -> list[StoredPoint]:
    """Return the points of one backup that ``retention`` does not keep. A damaged one displaces no intact one."""
    times = [(index, point[0][1].started_at) for index, point in enumerate(points)]
    intact = [each for each, point in zip(times, points, strict=True) if not describe_point(point).problem]
    retained = select_retained(times, retention) | select_retained(intact, retention)
    return [point for index, point in enumerate(points) if index not in retained]


def _as_retired(record: SnapshotRecord) -> SnapshotRecord:
    return replace(record, point=record.point and replace(record.point, every_seconds=0))


def _explain_missing(request: PointRequest) -> UserError:
    return UserError(
        f"the transfer or recovery point of {request.name} no longer exists, because the vault has restarted, the point"
        " was deleted, or another site has begun a transfer",
        fix="try again",
    )
