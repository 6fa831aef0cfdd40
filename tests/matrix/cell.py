"""One cell of the matrix: a command in a state, and the checks of the six properties."""

import asyncio
import contextlib
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from target.management.execution.scheduled_job import TICK_SECONDS
from target.testing.harness.processes import free_port
from target.testing.harness.waiting import WaitTimeout, wait_until
from tests.matrix.advice import has_option, is_success, recover, run_confirmed
from tests.matrix.checks import check_data, check_healthy_volume, check_logs, check_replicas, check_snapshots, reattach
from tests.matrix.commands import INVOCATIONS, Invocation, Scope
from tests.matrix.installation import PAIRED, Kind, MatrixSetup, Property, Violation, Volume
from tests.matrix.states import STATES, MovedAway, State
from tests.matrix.vault import begin_interval, check_backups_continue, check_copy, check_points, start_vault
from tests.support.managed_sites import ManagedSite

MAX_OUTAGE_SECONDS = 15.0
"""Time for which a volume may be unavailable. It allows for a failover on a busy machine."""


@dataclass(frozen=True)
class Cell:
    """A command, run at ``site`` in a state. berlin has the P-VOL, and the store that the store states harm."""

    invocation: Invocation
    state: type[State]
    kind: Kind
    site: str

    def __str__(self) -> str:
        return f"{self.invocation.name}/{self.state.name}/{self.kind}/{self.site}"


def list_cells() -> Iterator[Cell]:
    """Yield all cells."""
    for invocation in INVOCATIONS:
        for state in filter(lambda each: each.name not in invocation.excluded_states, STATES):
            for kind in sorted(invocation.kinds & state.kinds):
                sites = [site for site in invocation.sites if kind in PAIRED or site == "berlin"]
                if invocation.prepare is not None and not state.is_db_paired_at_first:
                    sites = [site for site in sites if site == "berlin"]
                yield from (Cell(invocation, state, kind, site) for site in sites)


async def run_cell(cell: Cell, directory: Path) -> list[tuple[Property, str]]:
    """Run ``cell`` in the empty ``directory``, and return the violations. Any exception means that it is broken."""
    async with contextlib.AsyncExitStack() as cleanup:
        installation = MatrixSetup(directory, cell.kind, cell.site, cleanup)
        try:
            await _Trial(cell, installation).run()
        except Violation as violation:
            installation.check(False, violation.violated, str(violation))
    check_logs(installation)
    return installation.violations


async def _becomes_true(condition: Callable[[], Awaitable[object]]) -> bool:
    with contextlib.suppress(WaitTimeout):
        return bool(await wait_until(condition, within=MAX_OUTAGE_SECONDS, interval=0.5))
    return False


class _Trial:
    def __init__(self, cell: Cell, installation: MatrixSetup) -> None:
        self._invocation = cell.invocation
        self._installation = installation
        self._state = cell.state(installation)
        self._check = installation.check
        self._has_succeeded = False
        self._is_restore = cell.invocation.command.endswith(" restore") and not cell.invocation.restored_as
        self._has_vault = cell.state.needs_vault or cell.invocation.is_at_vault
        self._has_vault |= cell.invocation.command.startswith("backup ")

    @property
    def _site(self) -> ManagedSite:
        """The site that runs the command."""
        return self._installation.oslo if self._invocation.is_at_vault else self._installation.here

    async def run(self) -> None:
        installation = self._installation
        state = self._state
        line = await self._set_up()
        served_at = installation.running_sites
        if not state.spares_bystander:
            served_at = await self._list_serving_sites(installation.other)
        db_served_at = await self._list_serving_sites(installation.db)
        await self._place_host()
        async with self._writing_to_bystander():
            await self._run_command(line)
        await self._check_bystander(served_at)
        if not self._has_succeeded:
            await self._check_failure(db_served_at)
        await self._check_after_command()
        if self._has_vault:  # the schedule runs in the adverse state too
            begin_interval(installation)
            await asyncio.sleep(2 * TICK_SECONDS)
        if not (installation.is_store_accepted and isinstance(state, MovedAway)):
            await state.repair()
        installation.log("the fault is repaired")
        if self._invocation.follow_up:
            follow_up = await self._fill_in(self._invocation.follow_up)
            await _becomes_true(partial(self._is_accepted, follow_up))
        try:
            await recover(installation, "" if self._has_succeeded else line)
        except Violation as violation:
            self._check(False, violation.violated, str(violation))
        else:
            await self._check_after_recovery()
        state.check()
        await check_replicas(installation)
        await check_snapshots(installation)
        await check_points(installation)

    async def _set_up(self) -> str:
        """Bring a new installation into the state, and return the command line."""
        installation = self._installation
        state = self._state
        await state.provide_disk()
        await installation.start(has_link_proxy=state.has_link_proxy, copy_rate=state.copy_rate)
        await installation.add_volumes(is_db_paired=state.is_db_paired_at_first)
        if self._has_vault:
            await start_vault(installation, installation.db if self._invocation.backs_up_db else installation.other)
        if self._invocation.prepare is not None:
            await self._invocation.prepare(installation)
        await installation.db.host.log_out()
        await state.enter()
        if state.is_db_usable:
            await installation.write(installation.db, range(8, 12))
        installation.log(f"the state is {state.name}")
        return await self._fill_in(self._invocation.line)

    async def _is_accepted(self, line: str) -> bool:
        return is_success(line, await run_confirmed(self._installation, self._installation.here, line))

    async def _fill_in(self, line: str) -> str:
        installation = self._installation
        state = self._state
        jobs = (await installation.query(installation.here, "job list"))["jobs"] if "{job}" in line else []
        return line.format(
            job=jobs[0]["id"] if jobs else 0,
            directory=installation.directory,
            port=free_port() if "{port}" in line else 0,
            token=installation.token,
            point=installation.points[0].name if installation.points else "",
            peer=installation.peer.site,
            kind=installation.kind.options,
            moved="berlin" if state.has_link_proxy else "paris",  # the proxy has the old address of paris
            witness=await installation.start_spare_witness() if "{witness}" in line else "",
        )

    async def _place_host(self) -> None:
        installation = self._installation
        state = self._state
        db = self._installation.db
        await db.host.log_out()
        for site in state.list_host_sites():
            await db.host.find_path(site, db.lun)
            await db.host.read(site, db.lun)
        if state.is_host_disconnected:
            db.host.disconnect(installation.running_sites)

    @contextlib.asynccontextmanager
    async def _writing_to_bystander(self) -> AsyncIterator[None]:
        installation = self._installation
        is_done = asyncio.Event()

        async def keep_writing() -> None:
            acknowledged_at = time.monotonic()
            while time.monotonic() - acknowledged_at < MAX_OUTAGE_SECONDS:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(is_done.wait(), 0.5)
                if await installation.write(installation.other, range(1)):
                    if is_done.is_set():
                        return
                    acknowledged_at = time.monotonic()
            is_announced = self._state.stops_peer and self._invocation.suspends_failover
            self._check(is_announced, Property.ISOLATED, "no site accepts writes to the bystander")

        writer = asyncio.create_task(keep_writing())
        try:
            yield
        finally:
            is_done.set()
            await writer

    async def _run_command(self, line: str) -> None:
        installation = self._installation
        invocation = self._invocation
        if has_option(line, "--dry-run"):
            before = await self._has_effect(self._site)
            plan = await installation.cli(self._site, f"{line} --dry-run")
            if invocation.suspends_failover and plan.status == 0:
                is_announced = re.search("failover|fail over", plan.output) is not None
                self._check(is_announced, Property.NO_LOSS, "the plan omits the loss of automatic failover")
            self._check(before or not await self._has_effect(self._site), Property.NO_LOSS, "--dry-run acts")
            await self._place_host()
        disturbance = asyncio.create_task(self._state.disturb())
        try:
            done = await run_confirmed(installation, self._site, line)
        finally:
            disturbance.cancel()
        self._has_succeeded = is_success(line, done)
        is_needed = self._state.name in invocation.needed_in
        self._check(self._has_succeeded or not is_needed, Property.ENDS, f"refused: {done.error.strip()}")
        if invocation.expect is not None:
            await invocation.expect(installation, self._has_succeeded)

    async def _has_effect(self, site: ManagedSite) -> bool:
        effect = self._invocation.effect
        return effect is not None and site.running and await effect(self._installation, site)

    async def _list_serving_sites(self, volume: Volume) -> list[ManagedSite]:
        return [site for site in self._installation.running_sites if await self._installation.is_serving(volume, site)]

    async def _check_bystander(self, served_at: list[ManagedSite]) -> None:
        """Check each path, because multipath software would hide a site that has stopped serving."""
        installation = self._installation
        for site in () if self._state.stops_peer else served_at:
            is_serving = await _becomes_true(partial(installation.is_serving, installation.other, site))
            self._check(is_serving, Property.ISOLATED, f"{site.site} no longer serves the bystander")

    async def _check_failure(self, served_at: list[ManagedSite]) -> None:
        """Check that a failed command has left ``db`` in service, and has returned the space that it took."""
        if served_at and not self._state.stops_peer and not self._invocation.takes_disk:
            is_served = await _becomes_true(partial(self._list_serving_sites, self._installation.db))
            self._check(is_served, Property.ENDS, "failure, and no site serves db any more")
        self._state.check_failure()

    async def _check_after_command(self) -> None:
        installation = self._installation
        state = self._state
        db = self._installation.db
        if self._has_succeeded and self._invocation.effect is not None and not state.stops_peer:
            if installation.confirmed and state.is_db_usable:
                await reattach(installation, db)  # a takeover can change the WWID
            self._check(await self._has_effect(self._site), Property.TRUTHFUL, "success, but no effect")
        if not state.is_db_usable:
            return
        known_wwid = db.wwid
        await check_data(installation, db, may_change_wwid=self._is_restore)
        if state.is_host_visible and not installation.confirmed:
            paths = [await db.host.find_path(site, db.lun) for site in state.list_host_sites()]
            has_disk = any(path is not None and path.wwid == known_wwid for path in paths)
            self._check(has_disk, Property.NO_LOSS, "a logged-in host has lost its disk without a warning")
        if state.list_host_sites() and self._is_restore and self._has_succeeded:
            self._check(
                db.wwid != known_wwid, Property.NO_LOSS, "the data has changed under a host that did not log out"
            )
        is_written = await installation.write(db, range(12, 16))
        self._check(
            not (is_written and state.is_host_fenced) or installation.confirmed,
            Property.NO_LOSS,
            "a fenced host can write",
        )

    async def _check_after_recovery(self) -> None:
        installation = self._installation
        invocation = self._invocation
        if invocation.effect is not None and invocation.scope is not Scope.UNTIL_RECOVERY:
            is_shared = invocation.scope is Scope.BOTH and installation.kind in PAIRED
            sites = installation.running_sites if is_shared else [self._site]
            lacking = [site.site for site in sites if not await self._has_effect(site)]
            if self._has_succeeded:
                self._check(not lacking, Property.TRUTHFUL, f"success, but no effect at {lacking} after the recovery")
            else:
                self._check(len(lacking) in (0, len(sites)), Property.ENDS, f"failure, but only {lacking} is unchanged")
        await check_healthy_volume(installation, installation.other)
        if not (invocation.takes_disk and await self._has_effect(installation.here)):
            await check_data(installation, installation.db, may_change_wwid=self._is_restore)
            await check_healthy_volume(installation, installation.db, is_fenced=self._state.is_host_fenced)
        for site in installation.running_sites:
            for host, hidden in (
                (installation.other.host, installation.db),
                (installation.db.host, installation.other),
            ):
                is_exposed = hidden.lun in await host.list_luns(site)
                self._check(not is_exposed, Property.NO_LOSS, f"{site.site} shows {hidden.name} to a foreign host")
        if invocation.restored_as:
            await check_copy(installation, self._site, invocation.restored_as)
        if self._has_vault:
            await check_backups_continue(installation, installation.db)
        if installation.kind is Kind.ENCRYPTED:
            for file in filter(Path.is_file, installation.disk.rglob("db.img*/*")):
                self._check(b"write 1\0" not in file.read_bytes(), Property.NO_LOSS, "a side file has plain text")
