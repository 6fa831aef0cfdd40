"""One cell: a command that a fault interrupts after a given durable step, and the state in which the sites settle."""

import asyncio
import json
import os
import pickle
import sys
import time
import traceback
from collections.abc import Callable, Coroutine
from contextvars import Context
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import Any

from target.assembly.running_array import import_deferred_modules
from target.backup.vault.setup import init_vault
from target.cli.table import load_commands
from target.management.setup.commands import SiteOptions
from tests.campaigns.simulation.management.invocations import NODE, SETUP, Invocation
from tests.campaigns.simulation.management.observation import State, observe, read_wwids
from tests.campaigns.simulation.management.state_disk import read_image
from tests.campaigns.simulation.management.world import ADDRESSES, MACHINES, START_SECONDS, VAULT, Backup, World
from tests.campaigns.simulation.management.writer import Writer
from tests.campaigns.simulation.run import run_until_violation
from tests.support.managed_sites import ManagedSite

OUTAGE_SECONDS = 8.0
SETTLE_SECONDS = 20.0
"""The time after the repair in which the sites must complete or undo the command, without an operator."""
_BUSY_PAUSE_SECONDS = 0.02
"""The host's pause between two writes while the command runs undisturbed."""
_SETUP_SEED = 1 << 32
"""No scenario has this seed. With the same one, it would generate the IDs of the existing volumes again."""
_LOG_LINES = 400


class Fault(StrEnum):
    KILL_BERLIN = "kill-berlin"
    KILL_PARIS = "kill-paris"
    POWER_BERLIN = "power-berlin"
    POWER_PARIS = "power-paris"
    CUT_LINK = "cut-link"
    KILL_VAULT = "kill-oslo"
    POWER_VAULT = "power-oslo"
    CUT_VAULT = "cut-oslo"

    @property
    def needs_vault(self) -> bool:
        return self.endswith(VAULT)


@dataclass(frozen=True, slots=True)
class Outcome:
    """The states before and after a command, its exit status, and the number of its durable steps before the fault."""

    before: State
    after: State
    status: int
    steps: int


class CellFailed(Exception):
    """A run has violated an invariant of the simulator, or has raised an exception."""


class Lab:
    """An installation in the empty directory ``root``, on a fresh copy of which each cell runs."""

    def __init__(self, root: Path, *, verbose: bool = False) -> None:
        import_deferred_modules()  # once, instead of in each cell
        load_commands()
        self._root = root
        self._is_verbose = verbose
        self.empty = self._backup = asyncio.run(_init_and_join(root))
        """The machines before they have a volume."""
        self._backup, self.host = self.run_scenario(_add_volumes, seed=_SETUP_SEED)

    def run(self, invocation: Invocation, fault: Fault | None = None, step: int = 0) -> Outcome:
        """Run a command, and inject ``fault`` after its durable step number ``step``. Raises CellFailed."""
        return self.run_scenario(
            lambda world: _Cell(world, self.host, fault, step).run(invocation),
            verbose=self._is_verbose and fault is not None,
        )

    def run_scenario[T](
        self,
        scenario: Callable[[World], Coroutine[Any, Any, T]],
        *,
        verbose: bool = False,
        backup: Backup | None = None,
        seed: int = 0,
    ) -> T:
        """Start the sites, and return the result of ``scenario``. Raises CellFailed.

        It runs in a process of its own, because killed arrays leave descriptors and global state. ``backup`` replaces
        the installation with its volumes.
        """
        reader, writer = os.pipe()
        if not (pid := os.fork()):
            sys.unraisablehook = lambda unraisable: None  # the coroutines of killed arrays never end
            try:
                with open(writer, "wb") as pipe:
                    world = World(self._root, backup or self._backup, seed)
                    pickle.dump(self._simulate(world, scenario, verbose), pipe)
            except BaseException:
                traceback.print_exc()
            finally:
                os._exit(0)
        os.close(writer)
        with open(reader, "rb") as pipe:
            data = pipe.read()
        os.waitpid(pid, 0)
        if not data:
            raise CellFailed("the process has died")
        result: T | CellFailed = pickle.loads(data)  # noqa: S301 - the child that was forked above wrote the data
        if isinstance(result, CellFailed):
            raise result
        return result

    def _simulate[T](
        self, world: World, scenario: Callable[[World], Coroutine[Any, Any, T]], verbose: bool
    ) -> T | CellFailed:
        results: list[T] = []

        async def run() -> None:
            for site in world.sites.values():
                site.start()
            await asyncio.sleep(START_SECONDS)
            results.append(await scenario(world))

        with world.installed(verbose=verbose):
            run_until_violation(world, run())
        if verbose:
            print(*world.journal.tail(_LOG_LINES), sep="\n", flush=True)
        return CellFailed(world.journal.violations[0]) if world.journal.violations else results[0]


async def _init_and_join(root: Path) -> Backup:
    """Set up both sites with real processes, and the vault. Return their state."""
    init_vault(root / VAULT, SiteOptions(VAULT, MACHINES[VAULT]), None, None)
    berlin, paris = (ManagedSite(root, name, host=address) for name, address in ADDRESSES.items())
    token = berlin.init("http://127.0.0.1:9")  # no request goes there before a volume needs the witness
    try:
        await berlin.start()
        await paris.join(token)
        await paris.start()
        await paris.until_linked()
    finally:
        await asyncio.gather(berlin.stop(), paris.stop())
    return Backup({name: read_image(root / name) for name in (*ADDRESSES, VAULT)}, {}, time.time())


async def _add_volumes(world: World) -> tuple[Backup, dict[str, Any]]:
    """Return the installation with its volumes, and the settings of its host."""
    for line in SETUP:
        await world.must(line)
    host = json.loads(await world.must(f"host add {NODE} --volume db log solo --json"))
    await world.sites["berlin"].stop()  # so that paris has the primary of db, whatever the timing of a stop is
    return await world.stop(), host


class _Cell:
    def __init__(self, world: World, host: dict[str, Any], fault: Fault | None, step: int) -> None:
        self._world = world
        self._writer = Writer(world, host)
        self._fault = fault
        self._step = step
        self._steps = 0
        self._repair: asyncio.Task[None] | None = None

    async def run(self, invocation: Invocation) -> Outcome:
        world = self._world
        await world.must("pair swap db")  # either site may have taken over when both stopped
        await world.must("pair wait db protected")
        await self._write_for(START_SECONDS)
        command = await invocation.prepare_in(world)
        await self._write_for(START_SECONDS)
        wwids = await read_wwids(world)
        before = await observe(world, self._writer, wwids)

        idle_pause_seconds = self._writer.pause_seconds
        self._writer.pause_seconds = _BUSY_PAUSE_SECONDS
        self._writer.start()
        world.loop.call_later(1.0, setattr, self._writer, "pause_seconds", idle_pause_seconds)
        world.on_step = self._on_step
        reply = await world.pairvol(command, invocation.site)
        world.on_step = lambda: None
        if self._repair is not None:
            await self._repair
        await asyncio.sleep(SETTLE_SECONDS)
        for line in invocation.follow_up:
            await world.must(line)
            await asyncio.sleep(START_SECONDS)
        await self._writer.stop()
        return Outcome(before, await observe(world, self._writer, wwids), reply.status, self._steps)

    async def _write_for(self, seconds: float) -> None:
        self._writer.start()
        await asyncio.sleep(seconds)
        await self._writer.stop()

    def _on_step(self) -> None:
        if self._repair is not None:
            return
        self._steps += 1
        if self._fault is not None and self._steps == self._step:
            self._world.journal.fault(self._fault)
            # The caller is an array, which must not take this task with it.
            self._repair = self._world.loop.create_task(inject(self._world, self._fault), context=Context())


def inject(world: World, fault: Fault) -> Coroutine[Any, Any, None]:
    """Inject ``fault`` at once, and return the coroutine that repairs it."""
    kind, _, name = fault.partition("-")
    links = [(site, VAULT) for site in ADDRESSES] if fault.needs_vault else [("berlin", "paris")]

    async def repair_links() -> None:
        await asyncio.sleep(OUTAGE_SECONDS)
        for link in links:
            world.set_connected(*link, is_connected=True)

    if kind == "cut":
        for link in links:
            world.set_connected(*link, is_connected=False)
        return repair_links()
    site = world.machines[name]
    crash = site.freeze(loses_power=kind == "power")

    async def restart() -> None:
        crash()
        await asyncio.sleep(OUTAGE_SECONDS)
        site.start()

    return restart()
