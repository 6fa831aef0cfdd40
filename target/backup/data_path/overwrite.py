"""The images for the copy of a recovery point over a volume that may be damaged, and for its dry run. [C]"""

import asyncio
from dataclasses import dataclass, field

from storage_model.pair.dirty_bitmap import REGION_BYTES, DirtyBitmap
from storage_model.snapshot import RestoreSize
from storage_model.volume import MediumFailure
from target.backup.data_path.copier import Copier, select_all
from target.backup.data_path.images import VaultImage, VolumeImage
from target.backup.model.protocol import RecoveryPoint, VaultAccess
from target.runtime.shielding import shield
from target.snapshots.side_file import locate_run
from target.snapshots.write_back import measure_changes

_UNKNOWN_DIGEST = b"unknown"
"""A value that differs from the digest of any data."""


class UnexpectedData(Exception):
    """A volume without a marker differs from the recovery point."""


@dataclass(frozen=True)
class _DamagedImage(VolumeImage):
    """The ``Image`` of a volume in which an unreadable region differs from all data.

    Without ``is_compared``, every region does.
    """

    is_compared: bool

    async def scan(self, regions: range) -> list[tuple[int, int]]:
        return await super().scan(regions) if self.is_compared else [(regions.start, regions.stop)]

    async def hash(self, regions: list[int]) -> dict[int, bytes]:
        if not self.is_compared:
            return dict.fromkeys(regions, _UNKNOWN_DIGEST)
        try:
            return await super().hash(regions)
        except MediumFailure:
            if len(regions) == 1:
                return dict.fromkeys(regions, _UNKNOWN_DIGEST)

        # Retry each region alone, so that only the unreadable ones count as different.
        return {region: digest for each in regions for region, digest in (await self.hash([each])).items()}


@dataclass(slots=True)
class RestoreWrites:
    """The writes of a restore to one volume. ``kept_back`` has at most one item: the data for ``marker_region``."""

    marker_region: int
    is_allowed: bool
    kept_back: list[bytes | None] = field(default_factory=list)
    running: set[asyncio.Task[None]] = field(default_factory=set)
    written_bytes: int = 0


@dataclass(frozen=True)
class RestoredImage(_DamagedImage):
    """The ``Image`` that a restore writes. A write continues if its caller is cancelled."""

    writes: RestoreWrites

    async def write(self, regions: list[int], data: bytes | None) -> None:
        """Write ``data``, or zeros if it is None, to ``regions``. Raises UnexpectedData if writes are not allowed.

        The data for the region with the restore's marker is kept back for :meth:`write_marker_region`.
        """
        writes = self.writes
        if not writes.is_allowed:
            raise UnexpectedData

        # The marker shows that the volume is half restored, so its region is written last of all.
        if writes.marker_region in regions:
            index = regions.index(writes.marker_region)
            start = index * REGION_BYTES
            writes.kept_back = [data and data[start : start + REGION_BYTES]]
            regions = regions[:index] + regions[index + 1 :]
            data = data and data[:start] + data[start + REGION_BYTES :]

        if regions:
            # If the caller is cancelled, the write continues, and stays in `running` so that it can be awaited.
            task = asyncio.create_task(super().write(regions, data))
            writes.running.add(task)
            await shield(task)
            writes.running.remove(task)
            writes.written_bytes += len(regions) * REGION_BYTES

    async def write_marker_region(self) -> None:
        for data in self.writes.kept_back:
            await super().write([self.writes.marker_region], data)
            self.writes.written_bytes += REGION_BYTES


@dataclass(frozen=True)
class _SurveyedImage(_DamagedImage):
    """An ``Image`` that only notes the regions that a copy writes, and those of them that get data."""

    changed: DirtyBitmap
    filled: DirtyBitmap

    async def write(self, regions: list[int], data: bytes | None) -> None:
        self.changed.set_each(regions)
        self.filled.set_each(() if data is None else regions)


@dataclass(frozen=True, slots=True)
class _DigestImage(VaultImage):
    """The ``Image`` of a point for a copy that needs no data."""

    async def read(self, regions: list[int]) -> bytes:
        return b""


async def measure_point_restore(
    vault: VaultAccess, point: RecoveryPoint, name: str, volume: VolumeImage, copier: Copier, *, is_compared: bool
) -> RestoreSize:
    """Return the effect that the restore of the volume ``name`` of ``point`` would have on ``volume`` now.

    This reads the volume, and the digests of the point. Raises UserError or VolumeError.
    """
    size_bytes = volume.size_bytes
    changed = DirtyBitmap.from_ranges(size_bytes, point.damaged.get(name, ()))
    intact = select_all(size_bytes)
    intact.subtract(changed)

    # Run the real copy between images that move no data. It adds the differing regions to `changed`.
    target = _SurveyedImage(size_bytes, volume.volume, is_compared, changed, DirtyBitmap(size_bytes))
    source = _DigestImage(vault, point.name, point.id, name)
    await copier.copy(source, target, await copier.plan(source, target, intact))

    ranges = []
    run = range(0)
    while run := changed.next_run(run.stop):
        ranges.append(locate_run(run, size_bytes))
    return await measure_changes(volume.volume.chain, ranges, volume.volume, len(target.filled) * REGION_BYTES)
