"""The source's side of a transfer: the backup of a group to a vault, and the download of a recovery point. [C]

1. BEGIN ends any earlier transfer of the group, from either site. The new one starts with the newest data at the vault,
   which includes that of an interrupted transfer. For each volume, the source names the *base*, which is the point
   since which it has tracked changes. The vault returns the regions that differ from that point, or are damaged.
2. The source takes a snapshot of the group. At the same instant, each ``ChangeTracker`` returns its changed regions.
3. The source compares and copies both sets of regions. Without a base that the vault has, it compares all regions.
   The vault has the digests in its trees, so it reads no data. A region that neither replica can read becomes damage
   of the new point. The snapshot preserves only the regions that the source has yet to read.
4. The source deletes its snapshot. COMMIT makes the vault write a manifest, which is the recovery point.

The source stores nothing about a transfer, so a crash, a failover and a restored vault need no recovery. The secondary
site follows each transfer, so that it has a base too (``target.backup.data_path.peer_tracking``).
"""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial

from storage_model.errors import ErrorCode, UserError
from storage_model.pair.dirty_bitmap import REGION_BYTES, DirtyBitmap
from storage_model.shell import format_command
from storage_model.snapshot import MAX_SCAN_REGIONS, TRANSFER_NAME, SnapshotKind, SnapshotState
from target.api.plan import LossKind, format_accept
from target.backup.data_path.copier import Copier, select_all
from target.backup.data_path.images import SalvagedImage, SalvagedSnapshotImage, VaultImage, VolumeImage
from target.backup.data_path.peer_tracking import (
    MAX_BITMAP_BYTES,
    FollowRequest,
    Inheritance,
    InheritRequest,
    PeerTrackers,
)
from target.backup.model.damage import with_damage
from target.backup.model.protocol import (
    BEGIN,
    COMMIT,
    LEASE,
    LIST,
    SCAN,
    VERIFY,
    BeginRequest,
    Begun,
    ListRequest,
    PointRequest,
    Provenance,
    RecoveryPoint,
    ScanRequest,
    VaultAccess,
    VerifyRequest,
    VolumeShape,
)
from target.runtime.background_tasks import Offload, run_inline
from target.snapshots.array_snapshots import ArraySnapshots
from target.snapshots.change_tracker import ChangeTracker, FullComparison, TrackedPoint
from target.snapshots.interfaces import SnapshotLost
from target.snapshots.side_file import count_regions

log = logging.getLogger("pairvol.backup")

FULL_COMPARISON_SECONDS = 7 * 86400
"""The time after which a transfer compares all regions, and so finds any change that the tracking has missed."""


@asynccontextmanager
async def temporary_snapshot(
    snapshots: ArraySnapshots,
    volumes: Sequence[str],
    scope: str,
    check: Callable[[], None],
    on_active: Callable[[int], None],
) -> AsyncIterator[int]:
    """Yield the number of a new snapshot of the kind TRANSFER. Delete it afterwards. Raises UserError."""
    number = await snapshots.create(volumes, scope, TRANSFER_NAME, SnapshotKind.TRANSFER, check, on_active)
    try:
        yield number
    except SnapshotLost as error:
        raise UserError(
            f"the transfer has lost its snapshot: {error}", fix="check the free space, and see the log"
        ) from None
    finally:
        snapshots.discard(snapshots.table.list_records(number=number))


@dataclass(frozen=True, slots=True)
class _VolumePlan:
    """The ``regions`` of one volume to compare. All others are equal at the vault."""

    volume: str
    tracker: ChangeTracker
    point: TrackedPoint
    """The new recovery point, for ``ChangeTracker.on_committed``."""
    regions: DirtyBitmap
    cause: FullComparison | None
    """None if the transfer is incremental."""
    in_flight: Sequence[tuple[int, int]] | None
    """The result of ``PeerTrackers.list_in_flight`` at the snapshot point."""

    def describe_for_peer(self) -> Inheritance | None:
        """Return the peer's part of the committed point, or None if its replica was not in sync."""
        if self.in_flight is None:
            return None
        point = self.point
        in_flight = DirtyBitmap.from_ranges(point.size_bytes, self.in_flight)
        return Inheritance(point.volume, point.size_bytes, point.compared_at, in_flight.compress())


@dataclass(frozen=True, slots=True)
class Upload:
    """One backup of the group or volume ``name`` from ``site``.

    ``list_volumes`` returns the volumes by their local names. It raises UserError unless they are consistent now.
    ``peer`` is None at a single site. ``offload`` runs the hashing.
    """

    snapshots: ArraySnapshots
    vault: VaultAccess
    copier: Copier
    name: str
    site: str
    every_seconds: int
    list_volumes: Callable[[], Mapping[str, VolumeShape]]
    provenance: Provenance = field(default_factory=Provenance)
    peer: PeerTrackers | None = None
    offload: Offload = run_inline

    async def run(self, now: float) -> RecoveryPoint:
        """Add a recovery point, and return it. ``now`` is the Unix time. Raises UserError or VolumeError.

        The data comes from a temporary snapshot. Each volume has a tracker, which records the regions that were written
        since an earlier recovery point (its base), so that the other regions need no comparison.
        """
        shapes = self.list_volumes()
        bases = filter(None, (self._find_base(volume, shape) for volume, shape in shapes.items()))
        tracked = {each.volume: each.id for each in bases}
        request = BeginRequest(
            self.name, self.site, self.every_seconds, tuple(shapes.values()), tracked, self.provenance
        )
        begun = await self.vault.call(BEGIN, request)

        # The peer must track changes before the snapshot point, or it could not use the new point as its base.
        tracked_at_peer = await self._start_at_peer(begun.id, shapes.values())
        plans: list[_VolumePlan] = []

        def on_snapshot_point() -> None:
            if self.list_volumes() != shapes:
                raise UserError(f"the volumes of {self.name} have just changed", fix="wait for the next attempt")
            plans.extend(self._plan(volume, shape, begun, now) for volume, shape in shapes.items())

        on_active = partial(self._release_unplanned, plans)
        async with temporary_snapshot(self.snapshots, list(shapes), self.name, on_snapshot_point, on_active) as number:
            copies = [await self._plan_copy(plan, number, begun.id) for plan in plans]
            for source, target, regions in copies:
                await self.copier.upload(source, target, regions, self.offload)
                await target.mark_missing(list(source.lost))
            self.snapshots.table.require_state(number, SnapshotState.VALID)

        # The trackers get their new base only after the commit, so a failed transfer forgets no change.
        point = await self.vault.call(COMMIT, PointRequest(self.name, begun.id))
        for plan in plans:
            plan.tracker.on_committed(plan.point)
        await self._commit_at_peer(point.id, [each for each in plans if each.point.volume in tracked_at_peer])
        return point

    def _release_unplanned(self, plans: Sequence[_VolumePlan], number: int) -> None:
        """Let hosts overwrite the regions of the snapshot ``number`` that the transfer does not compare."""
        for plan in plans:
            unplanned = select_all(plan.regions.size_bytes)
            unplanned.subtract(plan.regions)
            self.snapshots.get_snapshots(plan.volume).release(number, unplanned)

    async def _plan_copy(
        self, plan: _VolumePlan, number: int, transfer: str
    ) -> tuple[SalvagedSnapshotImage, VaultImage, DirtyBitmap]:
        """Return the images of one volume in the snapshot ``number`` and in ``transfer``, and the regions to copy."""
        if plan.cause is not None:
            log.info("backup %s: comparing all of volume %s: %s", self.name, plan.volume, plan.cause.value)
        size_bytes = plan.point.size_bytes
        chain = self.snapshots.get_snapshots(plan.volume)
        source = SalvagedSnapshotImage(size_bytes, chain, number, DirtyBitmap(size_bytes))
        target = VaultImage(self.vault, self.name, transfer, plan.point.volume)
        return source, target, await self.copier.plan(source, target, plan.regions)

    def _find_base(self, volume: str, shape: VolumeShape) -> TrackedPoint | None:
        """Return the point since which the changes of ``volume`` are known, and start to track them if necessary."""
        base = self.snapshots.volumes[volume].start_tracking().base
        return base if base is not None and base.volume == shape.name else None  # it may have been renamed

    def _plan(self, volume: str, shape: VolumeShape, begun: Begun, now: float) -> _VolumePlan:
        """Set the checkpoint of ``volume``, and select its regions. Call this at the snapshot point.

        The transfer compares only the regions that either end has changed since the base point. It compares all of them
        if there is no base, if the vault no longer has it, or if the weekly full comparison is due.
        """
        tracker = self.snapshots.volumes[volume].start_tracking()
        base = self._find_base(volume, shape)
        at_vault = begun.bases.get(shape.name)
        regions = tracker.checkpoint(begun.id, shape.size_bytes)
        point = TrackedPoint(begun.id, shape.name, shape.size_bytes, now)

        cause = None
        if base is None:
            cause = tracker.cause
        elif at_vault is None or at_vault.id != base.id:
            cause = FullComparison.BASE_MISSING
        elif abs(now - base.compared_at) > FULL_COMPARISON_SECONDS:  # the clock may have been set back
            cause = FullComparison.WEEKLY
        else:
            point = replace(base, id=begun.id, size_bytes=shape.size_bytes)
            regions.union(DirtyBitmap.decompress(at_vault.overwritten, shape.size_bytes))
        if cause is not None:
            regions.set_all_dirty()

        in_flight = None if self.peer is None else self.peer.list_in_flight(shape.name)
        return _VolumePlan(volume, tracker, point, regions, cause, in_flight)

    async def _start_at_peer(self, transfer: str, shapes: Iterable[VolumeShape]) -> list[str]:
        """Have the peer set its checkpoints. Return the pairs for which it has confirmed the request."""
        if self.peer is None:
            return []

        pairs = [each.name for each in shapes if self.peer.list_in_flight(each.name) is not None]
        try:
            if pairs:
                await self.peer.follow(FollowRequest(transfer, tuple(pairs)))
        except UserError as error:  # it may be down
            log.debug("backup %s: the peer does not follow this transfer: %s", self.name, error)
            return []
        return pairs

    async def _commit_at_peer(self, transfer: str, plans: Sequence[_VolumePlan]) -> None:
        """Pass the new point on to the peer, which has set the checkpoints of ``plans`` before the snapshot."""
        described = filter(None, (each.describe_for_peer() for each in plans))
        volumes = [each for each in described if len(each.in_flight) <= MAX_BITMAP_BYTES // len(plans)]
        try:
            if self.peer is not None and volumes:
                await self.peer.inherit(InheritRequest(transfer, tuple(volumes)))
        except UserError as error:
            log.debug("backup %s: the peer keeps tracking changes since an older point: %s", self.name, error)


async def download(
    vault: VaultAccess,
    point: RecoveryPoint,
    targets: Mapping[str, VolumeImage],
    copier: Copier,
    *,
    accepts_damage: bool = False,
) -> RecoveryPoint:
    """Make ``targets``, by volume name, equal to ``point``. Raises VolumeError, or UserError if that is damaged.

    With ``accepts_damage``, lost regions become zeros instead. The result is ``point``, with these in ``damaged``.
    A lost region is not missed if its target already has the right data.
    """
    lost = {volume: DirtyBitmap(target.size_bytes) for volume, target in targets.items()}
    copies = []
    try:
        for volume, target in targets.items():
            image_arguments = vault, point.name, point.id, volume
            source = SalvagedImage(*image_arguments, lost[volume]) if accepts_damage else VaultImage(*image_arguments)
            regions = await copier.plan(source, target, select_all(target.size_bytes))
            copies.append((source, target, regions))

        # All copies are planned by now, so the progress has its final total.
        for source, target, regions in copies:
            await copier.copy(source, target, regions)
    except UserError as error:
        if error.code is ErrorCode.DAMAGED:
            raise explain_damage(point, error.problem) from None
        raise

    return with_damage(point, lost)


async def verify_points(vault: VaultAccess, points: Sequence[RecoveryPoint], copier: Copier) -> None:
    """Have the vault read all data of ``points``, and record its damage. ``copier`` has the progress.

    ``points`` belong to one backup, oldest first. Data that they share is read once. A point that is deleted meanwhile
    is skipped.
    """

    async def measure(request: VerifyRequest, end: int) -> None:
        copier.total_bytes += await _count_unverified(vault, request, end)

    async def verify(request: VerifyRequest, end: int) -> None:
        while request.first < end:
            # The vault reads a limited amount per request, and returns the region at which to continue.
            reached = max(await vault.call(VERIFY, request), request.first + 1)
            copier.done_bytes += await _count_unverified(vault, request, min(reached, end))
            request = replace(request, first=reached)

    await _visit_volumes(vault, points, measure)
    await _visit_volumes(vault, points, verify)


async def _visit_volumes(
    vault: VaultAccess, points: Sequence[RecoveryPoint], visit: Callable[[VerifyRequest, int], Awaitable[None]]
) -> None:
    """Call ``visit`` with the first request and the number of regions of each volume. Skip deleted ``points``."""
    verified = ""
    for point in points:
        try:
            for shape in point.volumes:
                request = VerifyRequest(point.name, point.id, shape.name, 0, verified)
                await visit(request, count_regions(shape.size_bytes))
        except UserError:
            inventory = await vault.call(LIST, ListRequest(point.name))
            if any(each.id == point.id for each in inventory.points):
                raise
        else:
            verified = point.id


async def _count_unverified(vault: VaultAccess, request: VerifyRequest, end: int) -> int:
    """Return the bytes that a verification reads from the start of ``request`` to the region ``end``."""
    regions = 0
    for first in range(request.first, end, MAX_SCAN_REGIONS):
        count = min(MAX_SCAN_REGIONS, end - first)
        scan = ScanRequest(request.name, request.id, request.volume, first, count, request.verified)
        regions += sum(stop - start for start, stop in await vault.call(SCAN, scan))
    return regions * REGION_BYTES


async def verify_point(vault: VaultAccess, point: RecoveryPoint, copier: Copier) -> RecoveryPoint:
    """Have the vault read all data of ``point``, and return it with its current damage. ``copier`` has the progress."""
    await verify_points(vault, [point], copier)
    return await vault.call(LEASE, PointRequest(point.name, point.id))


def name_point(point: RecoveryPoint) -> str:
    """Return the object of the loss from damage in ``point``."""
    return f"{point.name}/{point.point}"


def explain_damage(point: RecoveryPoint, problem: str) -> UserError:
    accept = format_accept(LossKind.DATA, name_point(point))
    other = format_command("choose another from pairvol backup list {}", point.name)
    return UserError(
        f"recovery point {point.point} of {point.name} is damaged, so nothing was restored: {problem}",
        fix=f"to restore everything else, repeat the command with {accept}, or {other}" if point.volumes else other,
        code=ErrorCode.DAMAGED,
    )
