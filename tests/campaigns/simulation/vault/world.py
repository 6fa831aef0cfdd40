"""One run of ``scripts/verify simulate --backups``: two sites back up a group to a vault, under random faults."""

import asyncio
import sys
from contextlib import suppress
from unittest.mock import patch

from storage_model.errors import UserError
from target.backup.data_path import copier, images
from target.snapshots import change_tracker
from target.snapshots.array_snapshots import DELETION_RETRY_SECONDS
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.run import Result, run_until_violation, summarize_run, surroundings
from tests.campaigns.simulation.sites import Environment
from tests.campaigns.simulation.vault.machines import BLOCK_BYTES, Server
from tests.campaigns.simulation.vault.source_server import SourceServer
from tests.campaigns.simulation.vault.vault_server import VaultServer
from tests.support.vault_bench import scale_down

_FAULTS_PER_RUN = 5
_FAULTS = (
    "power loss",
    "kill",
    "restart",
    "failover",
    "cancellation",
    "growth",
    "full vault",
    "catalog error",
    "lost cache",
)
_SETTLE_SECONDS = 2 * DELETION_RETRY_SECONDS
_FINAL_ATTEMPTS = 5
"""A slow disk can make a request time out even without a fault."""


class _World(Environment):
    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.vault = VaultServer(self)
        self._sources = [SourceServer(name, self, self.vault) for name in ("berlin", "paris")]  # the primary is first

    async def run(self) -> None:
        sys.set_asyncgen_hooks(finalizer=lambda _: None)  # or the loop would run the cleanup of a killed process
        self._sources[0].is_active = True
        for server in (self.vault, *self._sources):
            server.start()
        kinds = ["power loss", *self.random.sample(_FAULTS, 3)]  # swarm testing: few kinds, so that each repeats
        for kind in self.random.choices(kinds, k=_FAULTS_PER_RUN):
            await asyncio.sleep(self.random.uniform(0, 0.6))
            await self._inject(kind, self.random.choice((self.vault, self._sources[0])), self.random.uniform(0, 0.3))
        await self._finish()

    async def _inject(self, kind: str, server: Server, seconds: float) -> None:
        primary, secondary = self._sources
        self.journal.fault(f"{kind} at {server.name}" if kind in ("power loss", "kill", "catalog error") else kind)
        match kind:
            case "power loss" | "kill":
                server.restart(is_power_lost=kind == "power loss")
            case "restart" if primary.is_ready:
                await primary.restart_cleanly()
            case "failover":  # the old primary notices it late
                self._sources.reverse()
                secondary.is_active = True
                await asyncio.sleep(seconds)
                primary.is_active = False
            case "cancellation" if primary.transfer is not None:
                primary.transfer.cancel()
            case "growth":
                name = self.random.choice(list(primary.disks))
                for each in self._sources:
                    await each.disks[name].grow(each.disks[name].size_bytes + BLOCK_BYTES)
            case "full vault":
                self.vault.set_full(True)
                await asyncio.sleep(seconds)
                self.vault.set_full(False)
            case "catalog error" if server is self.vault:
                self.vault.files.error_rate = 0.2
                await asyncio.sleep(seconds)
                self.vault.files.error_rate = 0
            case "catalog error" if server.is_ready:
                server.catalog.is_broken = True
                await asyncio.sleep(seconds)
                server.catalog.is_broken = False
            case "lost cache":
                await primary.lose_cache(seconds)

    async def _finish(self) -> None:
        """End the faults and the writes. Backups must then work at each site, and leave nothing behind."""
        self.vault.loss_rate = 0
        for source in self._sources:
            source.is_active = False
            source.is_ending = True
        await asyncio.gather(*(each.main for each in self._sources))
        await asyncio.sleep(_SETTLE_SECONDS)
        await self.vault.process.start(self.vault.check_points())
        for source in self._sources:
            await source.process.start(self._back_up_until_idle(source))
        for server in (self.vault, *self._sources):
            await server.process.start(server.check_end())

    async def _back_up_until_idle(self, source: SourceServer) -> None:
        for _ in range(_FINAL_ATTEMPTS):
            with suppress(UserError):
                await source.back_up()
                await asyncio.sleep(_SETTLE_SECONDS)
                if not source.compared_bytes:
                    return
        self.journal.violated(
            Invariant.INCREMENTAL_BACKUPS,
            f"{source.name}: backups still fail, or compare regions that have not changed",
        )


def run_backup_seed(seed: int, *, verbose: bool = False, digest: bool = False, tail: int = 0) -> Result:
    """Like ``run_seed``. The batches are scaled down, so that small volumes have several."""
    world = _World(seed)
    with (
        patch.multiple(copier, BATCH_REGIONS=2, MAX_BATCHES=2, MAX_SCAN_REGIONS=4, _MIN_SCAN_REGIONS=2),
        patch.multiple(images, _MIN_DATA_REGIONS=1),
        scale_down(),
        patch.multiple(change_tracker, _MAX_RECENT_REGIONS=1),
        surroundings(world, seed, verbose=verbose),
    ):
        run_until_violation(world, world.run())
    return summarize_run(world, seed, (world.vault.checked_blocks, 0), digest=digest, tail=tail)
