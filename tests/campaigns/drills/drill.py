"""One drill: a disaster in an installation that has been running, the recovery, and the comparison of the data."""

import copy
import traceback
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import cache, partial
from itertools import product
from pathlib import Path
from tempfile import mkdtemp

from target.testing.harness.processes import ProcessFailed
from target.testing.harness.waiting import WaitTimeout, wait_until
from tests.campaigns.drills import checks
from tests.campaigns.drills.advice import recover
from tests.campaigns.drills.advice_watcher import AdviceWatcher
from tests.campaigns.drills.disasters import DISASTERS, Disaster
from tests.campaigns.drills.harmless_events import HARMLESS_EVENTS, HarmlessEvent
from tests.campaigns.drills.installation import INTERVAL_SECONDS, PAIRED, Kind, Property, Result, Violation
from tests.campaigns.drills.machines import ProcessShop, SimulatedShop, prepare_machines
from tests.campaigns.drills.shop import HOUR_SECONDS, OUTAGES, Administrator, Outage, Point, Shop
from tests.campaigns.drills.stores import LargeBlocks, Rbd, Store
from tests.campaigns.simulation.event_loop import Process
from tests.campaigns.simulation.management.cell import CellFailed, Lab
from tests.campaigns.simulation.management.world import Backup, World

_INSTALLATIONS = {Kind.LOCAL: "one-site", Kind.REPLICATED: "active-passive", Kind.ACTIVE_ACTIVE: "active-active"}
_MAX_CALLBACKS = 2_000_000


@dataclass(frozen=True)
class Drill:
    disaster: type[Disaster]
    kind: Kind
    store: type[Store]
    administrator: Administrator
    outage: Outage
    has_auto_failover: bool
    """True if the active/passive group has an arbiter, as a group with a quorum disk has by default."""

    def __str__(self) -> str:
        installation = "auto-failover" if self.has_auto_failover else _INSTALLATIONS[self.kind]
        name = f"{self.disaster.name}/{installation}/{self.store.name}/{self.administrator}"
        return f"{name}/{self.outage}" if self.disaster.outages else name

    @property
    def is_harmless(self) -> bool:
        return issubclass(self.disaster, HarmlessEvent)

    @property
    def needs_root(self) -> bool:
        return self.disaster.needs_processes or self.store.needs_root

    @property
    def needs_ceph(self) -> bool:
        return self.store is Rbd

    @property
    def needs_processes(self) -> bool:
        """False if it runs in the simulator. A harmless event needs the simulator's faults even on a real device."""
        return self.disaster.needs_processes if self.is_harmless else self.needs_root

    @property
    def is_redundant(self) -> bool:
        """True if its values cannot interact in a way that no other drill has."""
        if self.has_auto_failover or self.outage in self.disaster.outages[1:]:
            is_plain = self.store is Store and self.administrator is Administrator.AT_ONCE
            return self.kind not in PAIRED or self.needs_processes or not is_plain
        if self.store is Rbd and self.kind is Kind.REPLICATED:
            return True
        if self.needs_processes and not self.is_harmless:
            return self.administrator is not Administrator.LATE
        return self.store is LargeBlocks and self.administrator is not Administrator.AT_ONCE

    async def run_with_processes(self, directory: Path) -> Result:
        """Run the drill in the empty ``directory``."""
        return await _run(self, ProcessShop, directory)


def list_drills() -> Iterator[Drill]:
    for disaster in (*DISASTERS, *HARMLESS_EVENTS):
        for kind in disaster.kinds:
            outages = disaster.outages or OUTAGES[:1]
            failovers = (False, True) if kind is Kind.REPLICATED else (False,)
            values = product(disaster.stores, disaster.list_administrators(kind), outages, failovers)
            drills = (Drill(disaster, kind, *each) for each in values)
            yield from (each for each in drills if not each.is_redundant)


async def _run_before_disaster(drill: Drill, shop: Shop, disaster: Disaster) -> None:
    """Set up the installation, and let it work for an hour."""
    await disaster.provide_disks()
    await shop.set_up(disaster.primary, has_auto_failover=drill.has_auto_failover)
    await disaster.save()
    await shop.work()
    data = (await shop.back_up(HOUR_SECONDS)).data
    disaster.snapshot = Point(await checks.find_newest_snapshot(shop, shop.sites[disaster.primary]), data)
    await shop.work()
    await shop.back_up()
    await shop.work(range(3, 5))  # no recovery point has these writes


async def _run_disaster(shop: Shop, disaster: Disaster) -> None:
    await disaster.strike()
    shop.log("the administrator responds")
    await disaster.respond()
    await recover(shop, "")
    if shop.is_host_overlooked:
        await checks.check_overlooked_host(shop)
        await shop.overlooked_host.log_out()
    await checks.attach_host(shop, copy.deepcopy(disaster.best or shop.copy_data()))
    await checks.check_data_at_every_site(shop)

    await shop.work(range(1))
    if shop.replacement is None:
        if not await shop.pass_time(INTERVAL_SECONDS):
            raise Violation(Property.BACKED_UP, "the backups do not continue after the recovery")
        await checks.check_point(shop, shop.newest_point, "next")
    if disaster.best_point is not None:
        await checks.check_point(shop, disaster.best_point, "best")
    if disaster.spares_snapshots:
        await checks.check_snapshot(shop, shop.sites[disaster.primary], disaster.snapshot)


async def _run_harmless_event(shop: Shop, event: HarmlessEvent) -> None:
    await checks.wait_until_healthy(shop)
    copies = await checks.list_valid_copies(shop)
    earlier_point = shop.newest_point

    # Nobody follows health here, and no command has a confirmation.
    watcher = AdviceWatcher(shop, may_miss_store=event.hides_store)
    async with watcher.watching():
        await event.strike()
        await event.respond()
        await checks.wait_until_healthy(shop)
    shop.check(event.is_noticeable or not watcher.findings, Property.TRUTHFUL, "; ".join(watcher.findings.values()))

    point_of_event = shop.newest_point
    await checks.check_same_wwids(shop)
    await checks.check_no_silent_loss(shop)
    await shop.work(range(1))
    await shop.db.host.log_out()  # an attached host could be the only reason for a refusal
    await watcher.paste_old_advice()
    await checks.check_data_at_every_site(shop)

    # Retention runs with the schedules, so a loss may show only after their next turn.
    async with watcher.watching():
        await _check_schedules_continue(shop)
        await checks.wait_until_healthy(shop)
    lost = copies - await checks.list_valid_copies(shop)
    shop.check(not lost, Property.NO_LOSS, f"lost: {', '.join(sorted(lost))}")

    await checks.check_point(shop, earlier_point, "earlier")
    if point_of_event is not earlier_point:
        await checks.check_point(shop, point_of_event, "during")
    await checks.check_point(shop, shop.newest_point, "next")
    for snapshot in event.manual_snapshots:
        await checks.check_snapshot(shop, shop.berlin, snapshot)
    if shop.snapshot_retention:
        await checks.check_snapshot(shop, shop.sites[event.primary], event.snapshot)


async def _check_schedules_continue(shop: Shop) -> None:
    before = await checks.list_valid_snapshots(shop)
    if not await shop.pass_time(HOUR_SECONDS):
        raise Violation(Property.BACKED_UP, "the backups do not continue after the event")

    async def has_new_snapshot() -> bool:
        return bool(await checks.list_valid_snapshots(shop) - before)

    if shop.snapshot_retention:
        await wait_until(has_new_snapshot, what="the next scheduled snapshot", interval=2.0)


async def _run(drill: Drill, make_shop: Callable[..., Shop], directory: Path) -> Result:
    async with AsyncExitStack() as cleanup:
        shop = make_shop(directory, drill.kind, drill.store, drill.administrator, cleanup)
        disaster = drill.disaster(shop, drill.outage)
        try:
            await _run_before_disaster(drill, shop, disaster)
            shop.log(f"the disaster is {disaster.name}")
            try:
                if isinstance(disaster, HarmlessEvent):
                    await _run_harmless_event(shop, disaster)
                else:
                    await _run_disaster(shop, disaster)
            except (ProcessFailed, WaitTimeout) as error:
                raise Violation(Property.RECOVERS, str(error)) from None
        except Violation as violation:
            shop.check(False, violation.violated, str(violation))
        except Exception as error:
            (directory / "traceback").write_text(traceback.format_exc())
            return Result(shop.violations, repr(error))
    shop.check_logs()
    return Result(shop.violations)


@cache
def _get_lab(directory: Path) -> tuple[Lab, dict[bool, Backup]]:
    """Return the simulator of this process, and its machines."""
    lab = Lab(Path(mkdtemp(dir=directory)))
    return lab, prepare_machines(Path(mkdtemp(dir=directory)), lab.empty)


def simulate(drill: Drill, directory: Path, labs: Path, *, verbose: bool = False) -> Result:
    """Run ``drill`` in the simulator, with its log in ``directory``. ``labs`` is a directory for all drills."""

    async def run(world: World) -> Result:
        world.loop.max_callbacks = _MAX_CALLBACKS
        administrator = Process("administrator", world.network.machine("administrator"), world.loop)
        return await administrator.start(_run(drill, partial(SimulatedShop, world), directory))

    lab, machines = _get_lab(labs)
    try:
        return lab.run_scenario(run, backup=machines[drill.kind in PAIRED], verbose=verbose)
    except CellFailed as error:
        return Result([(Property.ENDS, str(error))])
