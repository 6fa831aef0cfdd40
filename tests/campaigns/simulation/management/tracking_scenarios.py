"""Changed block tracking across restarts, swaps and failovers. Every point must be exact, and cheap if it can be.

Each scenario starts with the volumes of ``invocations.SETUP``.
"""

import asyncio
import os
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import patch

from storage_model.options.token import VaultToken
from storage_model.pair.dirty_bitmap import REGION_BYTES
from target.assembly.command_table import PEER_STEPS
from target.backup.data_path import transfer
from target.backup.data_path.copier import Copier
from target.backup.data_path.transport import VaultClient
from target.backup.model.protocol import LIST, ListRequest, RecoveryPoint
from target.backup.source.job import COMPARISON_DELAY_SECONDS
from target.catalog.periods import DAY_SECONDS
from target.snapshots.change_tracker import ChangeTracker, FullComparison
from tests.campaigns.simulation.management.world import START_SECONDS, World
from tests.support.fake_disk import FakeDisk
from tests.support.vault_bench import as_image

type Scenario = Callable[[World], Coroutine[Any, Any, None]]
SCENARIOS: list[Scenario] = []
_SIZE_BYTES = 1 << 20
_WRITE_BYTES = 4096
_SETTLE_SECONDS = 20.0
_UNSAMPLED_BYTES = 3 * _WRITE_BYTES
"""An offset in a region at which the array takes no content sample."""


def scenario(function: Scenario) -> Scenario:
    SCENARIOS.append(function)
    return function


@dataclass(frozen=True)
class _Backup:
    """The backup of the volume ``name``."""

    world: World
    name: str
    token: str

    @classmethod
    async def add(cls, world: World, name: str) -> _Backup:
        """Give the volume some data and its first point, with berlin as the primary site."""
        backup = cls(world, name, await world.start_vault())
        await world.must("pair swap db --to berlin")
        await world.must("pair wait db protected")
        await backup.write("berlin", 0, 1)
        await world.must(f"backup add {name} {backup.token} --every 52w")
        await asyncio.sleep(START_SECONDS)
        return backup

    def locate(self, site: str) -> Path:
        return self.world.sites[site].disk.root / f"{self.name}.img"

    async def write(self, site: str, *regions: int) -> None:
        """Write new data to the start of ``regions``, through the logical unit at ``site``."""
        machine = self.world.sites[site]
        volume = machine.array.volumes[self.name].unit.volume
        for region in regions:
            await machine.process.start(volume.write(region * REGION_BYTES, self.world.random.randbytes(_WRITE_BYTES)))

    def damage(self, site: str, region: int) -> None:
        """Change the file at ``site`` without the array."""
        with self.locate(site).open("r+b") as file:
            file.seek(region * REGION_BYTES + _UNSAMPLED_BYTES)
            file.write(b"damage")

    async def expect(self, site: str, cause: FullComparison | None) -> None:
        """Add a point, which must equal the file at ``site``. ``cause`` is None if it must be incremental."""
        with patch.object(transfer.log, "info") as info:
            await self.world.must(f"backup run {self.name}", site)
        logged = [each.args[-1] for each in info.call_args_list if "comparing all" in each.args[0]]
        assert logged == ([] if cause is None else [cause.value]), logged
        await self.expect_exact(site)

    async def expect_exact(self, site: str) -> None:
        """Check that the newest point equals the file at ``site``."""
        data = await self.world.sites[site].process.start(self._download())
        await asyncio.sleep(START_SECONDS)  # until its connections have closed
        assert data == self.locate(site).read_bytes(), "the point is not exact"

    async def count_points(self, site: str) -> int:
        return len(await self.world.sites[site].process.start(self._list_points()))

    async def _list_points(self) -> Sequence[RecoveryPoint]:
        with VaultClient(VaultToken.decode(self.token)) as vault:
            return (await vault.call(LIST, ListRequest(self.name))).points

    async def _download(self) -> bytes:
        point = (await self._list_points())[-1]
        with VaultClient(VaultToken.decode(self.token)) as vault:
            disk = FakeDisk(point.volumes[0].size_bytes)
            await transfer.download(vault, point, {self.name: as_image(disk)}, Copier())
        return bytes(disk.contents())


async def _restart(world: World, site: str) -> None:
    await world.sites[site].stop()
    await world.sites[site].start_and_wait()


async def _kill(world: World, site: str) -> None:
    world.sites[site].freeze(loses_power=False)()
    await asyncio.sleep(_SETTLE_SECONDS)


async def _swap(world: World, site: str) -> None:
    await world.must(f"pair swap db --to {site}", site)
    await world.must("pair wait db protected", site)
    await asyncio.sleep(START_SECONDS)


@scenario
async def backup_after_clean_restarts_is_incremental(world: World) -> None:
    backup = await _Backup.add(world, "solo")
    for region in (2, 3):
        await backup.write("berlin", region)
        await _restart(world, "berlin")
    await backup.expect("berlin", None)


@scenario
async def backup_after_restart_and_crash_compares_all(world: World) -> None:
    backup = await _Backup.add(world, "solo")
    await _restart(world, "berlin")
    await backup.write("berlin", 2)
    await _kill(world, "berlin")
    await world.sites["berlin"].start_and_wait()
    await backup.expect("berlin", FullComparison.UNTRACKED)


@scenario
async def backup_of_file_that_changed_while_stopped_and_kept_its_mtime_compares_all(world: World) -> None:
    backup = await _Backup.add(world, "solo")
    await world.sites["berlin"].stop()
    before = backup.locate("berlin").stat()
    while backup.locate("berlin").stat().st_ctime_ns == before.st_ctime_ns:  # the kernel's clock may be coarse
        backup.damage("berlin", 5)
        os.utime(backup.locate("berlin"), ns=(before.st_atime_ns, before.st_mtime_ns))
    await world.sites["berlin"].start_and_wait()
    await backup.expect("berlin", FullComparison.STORE_CHANGED)


@scenario
async def backup_with_old_state_directory_compares_all(world: World) -> None:
    backup = await _Backup.add(world, "solo")
    berlin = world.sites["berlin"]
    await world.sites["paris"].stop()  # it would notice the rollback
    await berlin.stop()
    old = {each: each.read_bytes() for each in berlin.disk.root.glob("metadata.sqlite*")}
    await berlin.start_and_wait()
    await backup.write("berlin", 2)
    await berlin.stop()
    for path, data in old.items():
        path.write_bytes(data)
    await berlin.start_and_wait()
    await backup.expect("berlin", FullComparison.STORE_CHANGED)


@scenario
async def weekly_comparison_counts_the_time_without_the_array(world: World) -> None:
    backup = await _Backup.add(world, "solo")
    for cause in (None, FullComparison.WEEKLY, None):
        await world.sites["berlin"].stop()
        world.skip_time(4 * DAY_SECONDS)
        await world.sites["berlin"].start_and_wait()
        await backup.expect("berlin", cause)


@scenario
async def backup_after_swaps_and_growth_is_incremental(world: World) -> None:
    backup = await _Backup.add(world, "db")
    await backup.write("berlin", 2)
    await _swap(world, "paris")
    await backup.expect("paris", None)
    await world.must(f"volume grow db {2 * _SIZE_BYTES}")
    await backup.write("paris", 3, 20)
    await _swap(world, "berlin")
    await backup.expect("berlin", None)


@scenario
async def backup_after_failover_and_failback_is_incremental(world: World) -> None:
    backup = await _Backup.add(world, "db")
    await backup.write("berlin", 2)
    await _kill(world, "berlin")
    await backup.write("paris", 3)
    await backup.expect("paris", None)
    await world.sites["berlin"].start_and_wait()
    await world.must("pair wait db protected")
    await backup.expect("paris", FullComparison.NEW_PRIMARY)
    await backup.expect("paris", None)
    await backup.write("paris", 4)
    await _swap(world, "berlin")
    await backup.expect("berlin", None)


@scenario
async def secondary_that_has_missed_a_point_continues_from_its_older_one(world: World) -> None:
    backup = await _Backup.add(world, "db")
    await world.sites["paris"].stop()
    await backup.write("berlin", 2)
    await backup.expect("berlin", None)
    await backup.write("berlin", 3)
    await world.sites["paris"].start_and_wait()
    await world.must("pair wait db protected")
    await _swap(world, "paris")
    await backup.expect("paris", None)


@scenario
async def write_in_flight_at_the_snapshot_point_stays_marked(world: World) -> None:
    backup = await _Backup.add(world, "db")
    berlin = world.sites["berlin"]
    volume = berlin.array.volumes["db"]
    assert volume.control is not None
    disk = volume.control.replica.watched_disk
    write = disk.write
    has_snapshot = asyncio.Event()
    checkpoint = ChangeTracker.checkpoint

    async def write_late(*arguments: Any, **options: Any) -> None:
        await has_snapshot.wait()
        await write(*arguments, **options)

    def report_checkpoint(*arguments: Any) -> Any:
        has_snapshot.set()
        return checkpoint(*arguments)

    with patch.object(disk, "write", write_late), patch.object(ChangeTracker, "checkpoint", report_checkpoint):
        writing = asyncio.create_task(backup.write("berlin", 2))
        await asyncio.sleep(0.05)
        await world.must("backup run db")
        await writing
    await _kill(world, "berlin")
    await backup.expect("paris", None)


@scenario
async def damage_that_the_former_primary_has_sent_is_corrected_without_a_command(world: World) -> None:
    backup = await _Backup.add(world, "db")
    backup.damage("berlin", 2)
    await backup.write("berlin", 2)
    await backup.expect("berlin", None)
    await _kill(world, "berlin")
    await world.must("backup run db", "paris")
    count = await backup.count_points("paris")
    await asyncio.sleep(COMPARISON_DELAY_SECONDS - _SETTLE_SECONDS)
    assert await backup.count_points("paris") == count, "the hosts get no time to recover"
    await asyncio.sleep(2 * _SETTLE_SECONDS)
    await backup.expect_exact("paris")
    assert await backup.count_points("paris") == count + 1


@scenario
async def second_backup_after_swap_and_restart_finds_that_the_replicas_differ(world: World) -> None:
    backup = await _Backup.add(world, "db")
    backup.damage("paris", 9)
    await _restart(world, "paris")
    await world.must("pair wait db protected")
    await _swap(world, "paris")
    await world.must("backup run db", "paris")
    await backup.expect("paris", FullComparison.NEW_PRIMARY)


@scenario
async def backup_after_mismatch_and_failover_compares_all(world: World) -> None:
    backup = await _Backup.add(world, "db")
    backup.damage("paris", 9)
    await world.pairvol("volume verify db")
    await backup.expect("berlin", None)
    await _kill(world, "berlin")
    await backup.expect("paris", FullComparison.REPLICAS_DIFFER)


@scenario
async def backup_after_failover_to_older_peer_compares_all(world: World) -> None:
    with patch.dict(PEER_STEPS):
        del PEER_STEPS["backup.follow"]
        backup = await _Backup.add(world, "db")
        await backup.expect("berlin", None)
    await _kill(world, "berlin")
    await backup.expect("paris", FullComparison.UNTRACKED)


@scenario
async def backup_after_restore_compares_all(world: World) -> None:
    backup = await _Backup.add(world, "solo")
    await world.must("snapshot create solo before")
    await backup.write("berlin", 2)
    await backup.expect("berlin", None)
    with patch.object(transfer.log, "info") as info:  # the restore may make a backup due
        await world.must("snapshot restore solo before --force")
        await world.must("backup run solo")
    assert FullComparison.RESTORED.value in [each.args[-1] for each in info.call_args_list]
    await backup.expect("berlin", None)
