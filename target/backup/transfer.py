"""The source's side of a transfer: the backup of a group to a vault, and the download of a recovery point. [C]

1. BEGIN ends any earlier transfer of the group, from either site. For each volume, the vault returns a recovery point
   as the *base*, and the regions that it has overwritten since, such as those of an interrupted transfer.
2. The source takes a snapshot of the group. At the same instant, each ``ChangeTracker`` returns its changed regions.
3. The source compares and copies the overwritten and the changed regions. If it has not tracked the changes since
   exactly that base, it compares all regions.
4. COMMIT makes the vault take its own snapshot, which is the recovery point. The source deletes its snapshot.

Neither side stores anything about a transfer, so a crash, a failover and a restored vault need no recovery.
"""

import logging
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass

from storage_model.errors import UserError
from storage_model.pair.dirty_bitmap import REGION_BYTES, DirtyBitmap
from storage_model.snapshot import TRANSFER_NAME, SnapshotKind, SnapshotState
from storage_model.volume import VolumeError
from target.backup.copier import Copier, format_checksum, select_all
from target.backup.images import SnapshotImage, VaultImage, VolumeImage
from target.model.backup.protocol import (
    BEGIN,
    COMMIT,
    VERIFY,
    Base,
    BeginRequest,
    Begun,
    CommitRequest,
    PointRequest,
    RecoveryPoint,
    VaultAccess,
    VolumeShape,
)
from target.snapshots.array_snapshots import ArraySnapshots
from target.snapshots.change_tracker import ChangeTracker
from target.snapshots.interfaces import SnapshotLost

log = logging.getLogger("pairvol.backup")

FULL_COMPARISON_SECONDS = 7 * 86400
"""The time after which a transfer compares all regions, and so finds and repairs silent damage at the vault."""


@asynccontextmanager
async def temporary_snapshot(
    snapshots: ArraySnapshots, volumes: Sequence[str], scope: str, check: Callable[[], None]
) -> AsyncIterator[int]:
    """Yield the number of a new snapshot of the kind TRANSFER. Delete it afterwards, unless its kind has changed."""
    number = await snapshots.create(volumes, scope, TRANSFER_NAME, SnapshotKind.TRANSFER, check)
    try:
        yield number
    except SnapshotLost as error:
        raise UserError(
            f"the transfer has lost its snapshot: {error}", fix="check the free space, and see the log"
        ) from None
    finally:
        snapshots.discard(each for each in snapshots.list_records(number=number) if each.kind.is_temporary)


@dataclass(frozen=True, slots=True)
class _VolumePlan:
    """The regions of one volume to compare. ``others`` are equal to the base at the vault."""

    volume: str
    shape: VolumeShape
    tracker: ChangeTracker
    base: Base | None
    is_incremental: bool
    overwritten: DirtyBitmap
    others: DirtyBitmap


@dataclass(frozen=True, slots=True)
class Upload:
    """One backup of the group or volume ``name`` from ``site``.

    ``list_volumes`` returns the volumes by their local names. It raises UserError unless they are consistent now.
    """

    snapshots: ArraySnapshots
    vault: VaultAccess
    copier: Copier
    name: str
    site: str
    every_seconds: int
    list_volumes: Callable[[], Mapping[str, VolumeShape]]

    async def run(self, now: float) -> RecoveryPoint:
        """Add a recovery point, and return it. ``now`` is a monotonic time. Raises UserError or VolumeError."""
        shapes = self.list_volumes()
        plans: list[_VolumePlan] = []
        tracked = {each.name: self._find_tracker(volume, now).base for volume, each in shapes.items()}
        request = BeginRequest(self.name, self.site, self.every_seconds, tuple(shapes.values()), tracked)
        begun = await self.vault.call(BEGIN, request)

        def on_snapshot_point() -> None:
            if self.list_volumes() != shapes:
                raise UserError(f"the volumes of {self.name} have just changed", fix="wait for the next attempt")
            plans.extend(self._plan(volume, shape, begun, now) for volume, shape in shapes.items())

        async with temporary_snapshot(self.snapshots, list(shapes), self.name, on_snapshot_point) as number:
            self.copier.total_bytes = REGION_BYTES * sum(len(each.overwritten) + len(each.others) for each in plans)
            checksums = {each.shape.name: format_checksum(await self._send(each, number, begun.id)) for each in plans}
            self.snapshots.require_state(number, SnapshotState.VALID)
        point = await self.vault.call(COMMIT, CommitRequest(self.name, begun.id, checksums))
        for plan in plans:
            plan.tracker.on_committed(point.id)
        return point

    def _find_tracker(self, name: str, now: float) -> ChangeTracker:
        """Return the volume's tracker. Start a new one if it has none that can be trusted."""
        volume = self.snapshots.volumes[name]
        tracker = volume.tracker
        if tracker is None or now - tracker.started_at > FULL_COMPARISON_SECONDS:
            volume.set_tracker(tracker := ChangeTracker(now))
        return tracker

    def _plan(self, volume: str, shape: VolumeShape, begun: Begun, now: float) -> _VolumePlan:
        tracker = self._find_tracker(volume, now)
        base = begun.bases.get(shape.name)
        size_bytes = shape.size_bytes
        changed = tracker.checkpoint(begun.id, size_bytes)
        is_incremental = base is not None and base.id == tracker.base
        overwritten = DirtyBitmap(size_bytes) if base is None else DirtyBitmap.decompress(base.overwritten, size_bytes)
        others = changed if is_incremental else select_all(size_bytes)
        others.subtract(overwritten)
        return _VolumePlan(volume, shape, tracker, base, is_incremental, overwritten, others)

    async def _send(self, plan: _VolumePlan, number: int, transfer: str) -> int:
        """Make the vault's volume equal to the snapshot ``number``, and return its checksum."""
        volume = plan.shape.name
        base = plan.base
        source = SnapshotImage(plan.shape.size_bytes, self.snapshots.get_snapshots(plan.volume), number)
        target = VaultImage(self.vault, self.name, transfer, volume)
        old, new = await self.copier.copy(source, target, plan.others)
        if base is None:
            return new
        new ^= (await self.copier.copy(source, target, plan.overwritten)).new
        old ^= await Copier().compute_checksum(VaultImage(self.vault, self.name, base.id, volume), plan.overwritten)
        uncompared = int(base.checksum, 16) ^ old
        if plan.is_incremental:
            return uncompared ^ new
        if uncompared:
            log.error("backup %s: the vault had damaged data for volume %s; see pairvol backup list", self.name, volume)
            await self.vault.call(VERIFY, PointRequest(self.name, base.id))
        return new


async def download(
    vault: VaultAccess, point: RecoveryPoint, targets: Mapping[str, VolumeImage | SnapshotImage], copier: Copier
) -> None:
    """Make ``targets``, by volume name, equal to ``point``. Raises UserError if that is damaged, or VolumeError."""
    copier.total_bytes = sum(each.size_bytes for each in targets.values())
    for volume, target in targets.items():
        source = VaultImage(vault, point.name, point.id, volume)
        checksums = await copier.copy(source, target, select_all(target.size_bytes), should_verify=True)
        if format_checksum(checksums.new) != point.checksums[volume]:
            with suppress(UserError, VolumeError):
                await vault.call(VERIFY, PointRequest(point.name, point.id))
            raise explain_damage(point, f"volume {volume} has a wrong checksum")


def explain_damage(point: RecoveryPoint, problem: str) -> UserError:
    return UserError(
        f"recovery point {point.point} of {point.name} is damaged, so nothing was restored: {problem}",
        fix=f"choose another from pairvol backup list {point.name}, or salvage files with pairvol snapshot export at"
        " the vault",
    )
