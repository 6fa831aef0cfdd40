"""One drill: a command while the store has a fault, the repair, and the checks of what hosts see."""

import asyncio
import contextlib
import time
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from itertools import product
from pathlib import Path

from target.testing.harness.waiting import WaitTimeout, wait_until
from tests.campaigns.drills.advice import has_option, is_success, recover, run_confirmed
from tests.campaigns.drills.installation import Property, Result, Violation, Volume
from tests.campaigns.drills.store_faults.checks import check_data, check_healthy_volume, check_replicas, check_snapshots
from tests.campaigns.drills.store_faults.commands import INVOCATIONS, Invocation, Scope
from tests.campaigns.drills.store_faults.faults import FAULTS, StoreFault
from tests.campaigns.drills.store_faults.installation import SitesWithBystander
from tests.support.managed_sites import ManagedSite

_MAX_OUTAGE_SECONDS = 15.0
"""Time for which a volume may be unavailable. It allows for a failover on a busy machine."""


@dataclass(frozen=True)
class StoreDrill:
    """A command that runs at ``site`` while berlin's store has a fault."""

    fault: type[StoreFault]
    invocation: Invocation
    site: str

    needs_root = True
    needs_processes = True
    needs_ceph = False

    def __str__(self) -> str:
        return f"{self.fault.name}/{self.invocation.name}/{self.site}"

    async def run_with_processes(self, directory: Path) -> Result:
        """Run the drill in the empty ``directory``."""
        async with contextlib.AsyncExitStack() as cleanup:
            installation = SitesWithBystander(directory, self.site, cleanup)
            try:
                await _Trial(self, installation).run()
            except Violation as violation:
                installation.check(False, violation.violated, str(violation))
            except Exception as error:
                (directory / "traceback").write_text(traceback.format_exc())
                return Result(installation.violations, repr(error))
        installation.check_logs()
        return Result(installation.violations)


def list_store_drills() -> list[StoreDrill]:
    return [StoreDrill(*each) for each in product(FAULTS, INVOCATIONS, ("berlin", "paris"))]


async def _becomes_true(condition: Callable[[], Awaitable[object]]) -> bool:
    with contextlib.suppress(WaitTimeout):
        return bool(await wait_until(condition, within=_MAX_OUTAGE_SECONDS, interval=0.5))
    return False


class _Trial:
    def __init__(self, drill: StoreDrill, installation: SitesWithBystander) -> None:
        self._invocation = drill.invocation
        self._installation = installation
        self._fault = drill.fault(installation)
        self._check = installation.check
        self._has_succeeded = False

    async def run(self) -> None:
        installation = self._installation
        await self._set_up()

        was_served = bool(await self._list_serving_sites(installation.db))
        await installation.db.host.log_out()
        async with self._writing_to_bystander():
            await self._run_command()
        await self._check_after_command(was_served=was_served)

        await self._fault.repair()
        installation.log("the fault is repaired")
        await recover(installation, "" if self._has_succeeded else self._invocation.line)
        await self._check_after_recovery()

    async def _set_up(self) -> None:
        installation = self._installation
        await self._fault.provide_disk()
        await installation.set_up()
        if self._invocation.prepare is not None:
            await self._invocation.prepare(installation)
        await installation.db.host.log_out()
        await self._fault.begin()
        installation.log(f"the fault is {self._fault.name}")

    @contextlib.asynccontextmanager
    async def _writing_to_bystander(self) -> AsyncIterator[None]:
        installation = self._installation
        is_done = asyncio.Event()

        async def keep_writing() -> None:
            acknowledged_at = time.monotonic()
            while time.monotonic() - acknowledged_at < _MAX_OUTAGE_SECONDS:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(is_done.wait(), 0.5)
                if await installation.write(installation.other, range(1)):
                    if is_done.is_set():
                        return
                    acknowledged_at = time.monotonic()
            self._check(False, Property.ISOLATED, "no site accepts writes to the bystander")

        writer = asyncio.create_task(keep_writing())
        try:
            yield
        finally:
            is_done.set()
            await writer

    async def _run_command(self) -> None:
        installation = self._installation
        invocation = self._invocation
        here = installation.here
        if has_option(invocation.line, "--dry-run"):
            before = await self._has_effect(here)
            await installation.cli(here, f"{invocation.line} --dry-run")
            self._check(before or not await self._has_effect(here), Property.NO_LOSS, "--dry-run acts")
            await installation.db.host.log_out()

        done = await run_confirmed(installation, here, invocation.line)
        self._has_succeeded = is_success(invocation.line, done)
        is_needed = self._fault.name in invocation.needed_in
        self._check(self._has_succeeded or not is_needed, Property.ENDS, f"refused: {done.error.strip()}")
        if invocation.expect is not None:
            await invocation.expect(installation, self._has_succeeded)

    async def _has_effect(self, site: ManagedSite) -> bool:
        effect = self._invocation.effect
        return effect is not None and await effect(self._installation, site)

    async def _list_serving_sites(self, volume: Volume) -> list[ManagedSite]:
        return [site for site in self._installation.running_sites if await self._installation.is_serving(volume, site)]

    async def _check_after_command(self, *, was_served: bool) -> None:
        installation = self._installation

        # Each path is checked, because multipath software would hide a site that has stopped serving.
        for site in (installation.here, installation.peer):
            is_serving = await _becomes_true(partial(installation.is_serving, installation.other, site))
            self._check(is_serving, Property.ISOLATED, f"{site.site} no longer serves the bystander")

        if self._has_succeeded:
            has_effect = self._invocation.effect is None or await self._has_effect(installation.here)
            self._check(has_effect, Property.TRUTHFUL, "success, but no effect")
        elif was_served and not self._invocation.takes_disk:
            is_served = await _becomes_true(partial(self._list_serving_sites, installation.db))
            self._check(is_served, Property.ENDS, "failure, and no site serves db any more")

    async def _check_after_recovery(self) -> None:
        installation = self._installation
        invocation = self._invocation
        if invocation.effect is not None and invocation.scope is not Scope.UNTIL_RECOVERY:
            sites = installation.running_sites if invocation.scope is Scope.BOTH else [installation.here]
            lacking = [site.site for site in sites if not await self._has_effect(site)]
            if self._has_succeeded:
                self._check(not lacking, Property.TRUTHFUL, f"success, but no effect at {lacking} after the recovery")
            else:
                self._check(len(lacking) in (0, len(sites)), Property.ENDS, f"failure, but only {lacking} is unchanged")

        await check_healthy_volume(installation, installation.other)
        if not (invocation.takes_disk and await self._has_effect(installation.here)):
            await check_data(installation, installation.db, may_change_wwid=" restore " in invocation.line)
            await check_healthy_volume(installation, installation.db)
        await check_replicas(installation)
        await check_snapshots(installation)

        for site in installation.running_sites:
            for own, foreign in ((installation.other, installation.db), (installation.db, installation.other)):
                is_exposed = foreign.lun in await own.host.list_luns(site)
                self._check(not is_exposed, Property.NO_LOSS, f"{site.site} shows {foreign.name} to a foreign host")
