"""The command ``volume flatten``, and the background job that flattens promoted volumes if there is space. [IO]

Flattening copies the regions that the store lacks from the recovery point. The map of the store is its only state. When
the store has all regions, the site record drops the point, which the vault may then delete.
"""

import asyncio
import logging
from dataclasses import replace

from storage_model.errors import UserError
from storage_model.options.sizes import format_bytes
from storage_model.pair.dirty_bitmap import REGION_BYTES, DirtyBitmap
from storage_model.pair.states import PairRole
from storage_model.shell import format_command
from storage_model.snapshot import BATCH_REGIONS
from storage_model.volume import SpaceExhausted, VolumeError
from target.api.commands.volumes import VOLUME_FLATTEN, VolumeFlattenRequest, VolumeFlattenResult
from target.api.plan import Loss, LossKind, Plan
from target.api.progress import Progress
from target.array.serving.served_volume import ServedVolume
from target.catalog.groups import Group
from target.configuration.volumes import PointUse, SourcePoint
from target.management.commands.snapshots import report_while
from target.management.commands.volume_facts import open_volume
from target.management.execution.context import Context, handles
from target.replication.data_path.holes import is_hole
from target.runtime.pacer import PacedJob
from target.snapshots.backed_volume import BackedVolume, PointDamaged
from target.snapshots.side_file import locate_run

log = logging.getLogger("pairvol.backup")

POLL_SECONDS = 3.0
"""The pause between two rounds of the background job. A new volume waits for one, while its hosts start."""
_MAX_DATA_REGIONS = 4 * BATCH_REGIONS
_MAX_ZEROED_REGIONS = 4096
_MAX_HOLE_REGIONS = 1 << 18
"""The longest step (16 GiB) through a hole that the store has already. Each step takes two flushes."""
_MAX_LISTED_RANGES = 4


class _Flattening:
    """One attempt to flatten ``volume``. Call :meth:`survey` first. The methods raise UserError or VolumeError."""

    def __init__(self, context: Context, volume: ServedVolume, backed: BackedVolume, point: SourcePoint) -> None:
        self._context = context
        self._volume = volume
        self._backed = backed
        self.point = point
        self.damaged = DirtyBitmap(point.size_bytes)
        """The regions that neither the store nor the point has."""
        self._data = DirtyBitmap(point.size_bytes)
        self._done_bytes = 0
        self.total_bytes = 0

    @classmethod
    def find(cls, context: Context, volume: ServedVolume) -> _Flattening | None:
        """Return None unless ``volume`` serves hosts from a recovery point."""
        backed = volume.backend.backed
        point = volume.config.source_point
        if backed is None or point is None or volume.config.pending is not None:
            return None
        return cls(context, volume, backed, point)

    @property
    def progress(self) -> Progress:
        return Progress(f"copying {self.point.describe()}", self._done_bytes, self.total_bytes)

    async def find_damage(self) -> None:
        vault = self._context.array.storage.vault
        lost_ranges = None if vault is None else await vault.list_damage(self.point)
        if lost_ranges is None:
            raise UserError("the vault does not have that point", fix="restore the vault's directory")
        for offset, length in lost_ranges:
            self.damaged.set_each(each for each in DirtyBitmap.regions(offset, length) if self._is_missing(each))

    def _is_missing(self, region: int) -> bool:
        return not self._backed.has(region * REGION_BYTES, REGION_BYTES)

    def describe_damage(self) -> str:
        """Return the size and the place of the damaged data, or "" if there is none."""
        if not self.damaged:
            return ""
        texts: list[str] = []
        run = range(0)
        while (run := self.damaged.next_run(run.stop)) and len(texts) < _MAX_LISTED_RANGES:
            texts.append(f"{run.start * REGION_BYTES} to {min(run.stop * REGION_BYTES, self.point.size_bytes) - 1}")
        size = format_bytes(len(self.damaged) * REGION_BYTES)
        return f"{size} of damaged data (bytes {', '.join(texts)}{', and more' if run else ''})"

    async def survey(self) -> None:
        """Find the data to copy, and check that it fits."""
        await self.find_damage()
        self._data = await self._backed.list_missing_data()
        self._data.subtract(self.damaged)
        self.total_bytes = len(self._data) * REGION_BYTES
        await self._check_space()

    async def _check_space(self) -> None:
        """Raise SpaceExhausted unless the rest leaves the space free that hosts, snapshots and the vault need."""
        volume = self._volume
        needed_bytes = self.total_bytes - self._done_bytes
        if needed_bytes and volume.side_files and volume.backend.regular_file and volume.config.is_thin:
            try:
                await volume.side_files.check_space(needed_bytes, is_low_priority=True)
            except SpaceExhausted:
                problem = f"the file system of {volume.backend.regular_file} has no room for its remaining"
                problem += f" {format_bytes(needed_bytes)}, so writes fail once that is full"
                raise UserError(problem, fix="free space there, or enlarge it") from None

    async def copy(self, *, is_background: bool) -> None:
        """Give the store all intact regions. In the background, publish the progress for ``job list``."""
        pacing = PacedJob(self._context.array.volumes.pacer)
        holes = self._backed.list_missing()
        holes.subtract(self._data)
        holes.subtract(self.damaged)

        for regions, limit in ((self._data, _MAX_DATA_REGIONS), (holes, _MAX_HOLE_REGIONS)):
            run = range(0)
            while run := regions.next_run(run.stop, limit):
                if len(run) > _MAX_ZEROED_REGIONS and not await self._is_hole_in_file(run):
                    run = run[:_MAX_ZEROED_REGIONS]  # host writes to the run wait while the store zeroes it
                with await pacing.begin_step(min(len(run), _MAX_DATA_REGIONS) * REGION_BYTES):
                    await self._check_space()
                    await self._backed.fill(run, is_zeros=regions is holes)
                self._done_bytes += 0 if regions is holes else len(run) * REGION_BYTES
                if is_background:
                    self._volume.flattening = self.progress

    async def _is_hole_in_file(self, run: range) -> bool:
        is_file = self._volume.backend.regular_file is not None
        return is_file and await is_hole(self._backed.backing, *locate_run(run, self.point.size_bytes))

    def check_can_zero(self) -> None:
        """Raise UserError if there is damage and a replica, which the zeros would not reach."""
        name = self._volume.name
        if self.damaged and (control := self._volume.control) and control.replica.role is not PairRole.SMPL:
            command = format_command("pairvol volume set {} --local", name)
            raise UserError(
                f"volume {name} has {self.describe_damage()}, and zeros would not reach its other replica",
                fix=f"overwrite those bytes from a host, or first run {command}",
            )

    async def zero_damage(self) -> str:
        """Replace the damaged regions with zeros, and describe them. Each is read first, because some may be intact."""
        for region in self.damaged.copy():
            try:
                await self._backed.fill(range(region, region + 1))
                self.damaged.clear(region)
            except PointDamaged:
                await self._volume.filter.chain.preserve([(region * REGION_BYTES, 1)])  # snapshots record it as lost
                self.check_can_zero()
                await self._backed.fill(range(region, region + 1), is_zeros=True)
        text = self.describe_damage()
        self.damaged.clear_all()
        return text

    def check_undamaged(self) -> None:
        if self.damaged:
            problem = f"hosts get MEDIUM ERROR for {self.describe_damage()}"
            raise UserError(problem, fix=format_command("run pairvol volume flatten {}", self._volume.name))

    async def finish(self) -> None:
        """Release the point of the complete store."""
        self.check_undamaged()
        volume = self._volume
        async with self._context.this_site():
            if self._context.array.volumes.get(volume.name) is volume and volume.backend.backed is self._backed:
                assert self._backed.is_complete
                await open_volume(self._context, volume.name).set_source_point(None)
                await volume.drop_backing()
                await self._context.array.volumes.stamps.stamp([volume.name])
                log.info("volume %s: flattened; it no longer depends on %s", volume.name, self.point.describe())


@handles(VOLUME_FLATTEN)
async def flatten_volume(context: Context, request: VolumeFlattenRequest) -> VolumeFlattenResult:
    """Copy the data that a promoted volume still reads from its recovery point, and release that point."""
    if group := context.array.volumes.groups.find_group(request.name):
        return await _flatten_group(context, group)

    volume = open_volume(context, request.name)
    name = volume.require().name
    if (flattening := _Flattening.find(context, context.array.volumes.require(name))) is None:
        await context.present(Plan())
        return VolumeFlattenResult(name)

    point = flattening.point
    await report_while(context, flattening.survey(), lambda: f"measuring {point.describe()}")
    flattening.check_can_zero()
    action = f"copy {format_bytes(flattening.total_bytes)} of {point.describe()} to volume {name}"
    losses = (Loss(LossKind.DATA, name, f"zeros replace {flattening.describe_damage()}"),) if flattening.damaged else ()
    await context.present(Plan((action,), losses))

    async with context.this_site():
        # Turn a drill into a normal promotion, so that the array continues the copy if this command is interrupted.
        if volume.require().source_point == point and point.use is PointUse.DRILL:
            await volume.set_source_point(replace(point, use=PointUse.BACKING))
    zeroed = await report_while(context, flattening.zero_damage(), lambda: "replacing the damaged data")
    await report_while(context, flattening.copy(is_background=False), lambda: flattening.progress)
    await flattening.finish()
    return VolumeFlattenResult(name, flattening.total_bytes, zeroed)


async def _flatten_group(context: Context, group: Group) -> VolumeFlattenResult:
    results = await flatten_volume.run_for_each(context, {name: VolumeFlattenRequest(name) for name in group.volumes})
    zeroed = " and ".join(f"{each.zeroed} of {each.name}" for each in results if each.zeroed)
    return VolumeFlattenResult(group.name, sum(each.copied_bytes for each in results), zeroed)


async def flatten_forever(context: Context) -> None:
    """Flatten the promoted volumes one at a time, and keep their ``point_problem`` current, until cancelled."""
    volumes = context.array.volumes
    while True:
        due = [each for each in volumes.values() if each.backend.backed is not None]
        await asyncio.sleep(POLL_SECONDS)
        for volume in due:
            if volumes.get(volume.name) is volume and (flattening := _Flattening.find(context, volume)):
                problem = await _try_flatten(volume, flattening)
                if problem and not volume.point_problem:
                    log.warning("volume %s: still depends on %s: %s", volume.name, flattening.point.describe(), problem)
                volume.point_problem = problem


async def _try_flatten(volume: ServedVolume, flattening: _Flattening) -> str:
    """Return the problem that keeps the volume from having all of its data, or "". A drill is only checked."""
    try:
        if flattening.point.use is PointUse.DRILL:
            await flattening.find_damage()
            flattening.check_undamaged()
        else:
            await flattening.survey()
            await flattening.copy(is_background=True)
            await flattening.finish()
    except (UserError, VolumeError, OSError) as error:
        return UserError.of(error).problem
    finally:
        volume.flattening = None
    return ""
