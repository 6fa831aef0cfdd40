"""One run of the simulator: build the system from a seed, inject faults, repair them, and check the result."""

import asyncio
import itertools
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from random import Random

from storage_model.pair.record import MIRRORED_STATES, PairRecord
from storage_model.pair.states import FenceLevel, PairRole, PairState, Side
from tests.simulation.arrays import SERIALS, SimulatedArray, substituted
from tests.simulation.backups import Backups
from tests.simulation.copies import Copies
from tests.simulation.disks import BLOCK, Disk, number_of
from tests.simulation.event_loop import Process
from tests.simulation.faults import Faults
from tests.simulation.groups import LOG, Groups
from tests.simulation.hosts import Host, Workload
from tests.simulation.ledger import Ledger
from tests.simulation.operator import Habits, Operator
from tests.simulation.readiness import Readiness
from tests.simulation.registers import Registers
from tests.simulation.reservers import Fencing
from tests.simulation.run import Result, Run, surroundings
from tests.simulation.tables import Tables

_HEALING_SECONDS = 120.0
_PAIRED_FIRST = 0.8
"""Fraction of runs in which the pairs reach PAIR before any write or fault."""
_HOSTS = (("host-a", "array-a"), ("host-b", "array-b"), ("host-c", "array-b"))


@dataclass(frozen=True)
class Features:
    """The optional features of a run. They use their own random generator, so adding one leaves other runs intact."""

    fencing: Fencing | None
    pairs: tuple[str, ...]
    group: tuple[str, ...]
    force: float
    split_brain: float
    tardy: float | None
    """Probability of a delayed write, which PREEMPT AND ABORT must wait for. None selects a random value."""
    power_loss_during_fetch: bool
    """Whether the source array of a swap often loses power before the fetch is complete."""
    turned_back: bool
    """Whether an array with only S-VOLs may be restored from a backup."""
    new_login: float
    """Probability that the cluster software logs in again as a new nexus. With 0, it keeps one nexus."""
    lossy: bool
    """Whether failed flushes are the only fault, so that no other resync hides the lost writes."""

    @classmethod
    def drawn(cls, seed: int) -> "Features":
        random = Random(f"features of {seed}")  # string seeds do not depend on PYTHONHASHSEED
        fencing = Fencing("data0", random.choice((0.02, 0.06)), random.choice((0.15, 0.5)))
        reserved = random.random() < 0.3
        apart, tardy = random.random() < 0.5, random.choice((0.02, 0.1, 0.3))
        force = random.choice((0.5, 1.0)) if random.random() < 0.3 else 0.0
        pairs: tuple[str, ...] = ("quorum0", "data0")
        group = pairs
        if random.random() < 0.3:
            pairs = ("quorum0", "data0", LOG)
            group = random.choice((("data0", LOG), pairs))
        elif reserved and apart:
            group = ()
        split_brain = random.choice((0.3, 1.0)) if force and not reserved and random.random() < 0.5 else 0.0
        dark = random.random() < 0.15
        last = random.random()  # one draw for three exclusive features, which keeps the mutants' seeds valid
        back = not (reserved or force or dark or LOG in pairs) and last < 0.3
        new_login = 0.05 if 0.65 < last < 0.85 else 0.0
        lossy = last > 0.9 and not force and not dark
        late = tardy if reserved else None
        return cls(fencing if reserved else None, pairs, group, force, split_brain, late, dark, back, new_login, lossy)


class World(Run):
    """One run with two arrays, three hosts, an operator, a fault injector and all checkers."""

    def __init__(self, seed: int) -> None:
        random = Random(seed)
        super().__init__(seed, random)
        self.features = features = Features.drawn(seed)
        serials = (SERIALS["array-a"], SERIALS["array-b"])
        fence, copy_rate = random.choice(tuple(FenceLevel)), random.choice((0, 0, 1 << 20, 1 << 18))
        copy_rate = 1 << 16 if features.power_loss_during_fetch else 0 if LOG in features.pairs else copy_rate
        self.arrays = tuple(
            SimulatedArray(
                name,
                self.network,
                Disk(name, random, self.journal),
                fence,
                copy_rate,
                pairs=features.pairs,
                group=features.group,
            )
            for name in SERIALS
        )
        a, b = self.arrays
        self.ledger = Ledger(self.journal, serials, features.pairs)
        self.registers = Registers(
            self.journal, serials, features.pairs, self._where, self._mirrors, strict=features.split_brain > 0
        )
        self.ledger.parted.append(self.registers.parted)
        self.ledger.incomplete.append(self.registers.incomplete)
        self.tables = Tables(self.journal, serials, ("data0",), self._writes_alone)
        self.tables.connected = self._connected
        self.ledger.decided += [self.registers.decided, self.tables.decided]
        self.copies = Copies(self.journal, (a, b), features.pairs)
        self._listen_to_disks()
        self.groups = Groups(self.journal, self.ledger, serials, features.group, self._number_at, self._mirrors)
        numbers = itertools.count(1)
        workload = self._workload()
        self.hosts = tuple(
            Host(
                name,
                array,
                index,
                self.network,
                random,
                self.ledger,
                self.registers,
                self.tables,
                Readiness(self.journal, self.arrays),
                workload,
                numbers,
                features.fencing,
                self.groups if LOG in features.pairs else None,
            )
            for index, (name, array) in enumerate(_HOSTS)
        )
        self.operator = Operator(
            random, self.journal, self.registers, self.ledger, self._habits(features.force), features.pairs
        )
        self.operator.rewrite_in_place = self._rewrite_in_place
        self.backups = Backups((a, b), features.pairs, self.ledger, self.copies, self.journal)
        self.faults = self._faults()
        self.ledger.decided.append(self.faults.decided)
        if features.power_loss_during_fetch:
            self.ledger.decided.append(self.faults.fetching)
        self.network.machine("operator")
        self._choose_latencies(features.tardy)

    def _listen_to_disks(self) -> None:
        for array in self.arrays:
            array.disk.saved = self._saved(array.serial)
            array.disk.saved_table = partial(self.tables.saved, array.serial)
            array.disk.landed = partial(self._landed, array.serial)
            array.disk.lost = partial(self._lost_writes, array.serial)

    def _faults(self) -> Faults:
        one, other = self.arrays
        return Faults(
            self.random,
            self.loop,
            self.network,
            (one, other),
            self.hosts,
            self._jump,
            self._lost_power,
            apart=self.features.force > 0,
            backups=self.backups if self.features.turned_back else None,
            lossy=self.features.lossy,
        )

    def _choose_latencies(self, tardy: float | None) -> None:
        """Choose link and disk latencies. Higher latencies widen the race windows."""
        for path in (self.network.path(*SERIALS), self.network.path(*reversed(SERIALS))):
            path.delay = self.random.choice((0.0003, 0.0003, 0.005, 0.05))
        for array in self.arrays:
            array.disk.slowness = self.random.choice((1.0, 1.0, 10.0, 40.0))
            drawn = self.random.choice((0.0, 0.0, 0.02))
            array.disk.tardy = drawn if tardy is None else tardy

    def _workload(self) -> Workload:
        random = self.random
        think, cluster_think = random.choice((0.01, 0.05, 0.3)), random.choice((0.2, 0.6, 1.5))
        if self.features.turned_back:  # low load, so that P-VOLs stay put and some regions stay clean
            think, cluster_think = 2.5, 6.0
        workload = Workload(
            think=think,
            cluster_think=cluster_think,
            flush=random.choice((0.0, 0.05)),
            release=random.choice((0.0, 0.1, 0.3)),
            stray=random.choice((0.05, 0.2)),
            reset=random.choice((0.0, 0.05)),
            new_login=self.features.new_login,
        )
        return replace(workload, flush=0.2) if self.features.lossy else workload

    def _habits(self, force: float) -> Habits:
        random = self.random
        habits = Habits(
            think=random.choice((0.05, 0.15, 0.4)),
            split=random.choice((0.05, 0.3, 0.8)),
            writable=random.choice((0.0, 0.5, 1.0)),
            resync=random.choice((0.0, 0.1)),
            swap=random.choice((0.2, 0.6, 1.0)),
            delete=random.choice((0.0, 0.0, 0.03)),
            repair=random.choice((0.3, 1.0)),
            group=0.3,
            force=force,
            split_brain=self.features.split_brain,
        )
        if LOG in self.features.pairs:  # the group checks need a group that is often in PAIR
            habits = replace(habits, think=0.05, split=0.1, writable=0.0, delete=0.0, repair=1.0, group=0.9)
        if self.features.turned_back:  # a restore needs an array that has only S-VOLs
            habits = replace(habits, split=0.3, writable=0.0, resync=1.0, swap=1.0, delete=0.0, repair=1.0, stays=True)
        if self.features.power_loss_during_fetch:  # otherwise few swaps have anything to fetch
            habits = replace(habits, think=0.1, split=0.8, writable=0.0, swap=0.6, delete=0.0, repair=1.0)
        return habits

    def _saved(self, serial: str) -> Callable[[Mapping[str, PairRecord]], None]:
        def saved(records: Mapping[str, PairRecord]) -> None:
            before = {pair: self.ledger.record(pair, serial) for pair in self.features.pairs}
            for pair, record in records.items():
                self.ledger.saved(serial, pair, record)
                if record.state is PairState.SMPL:
                    self.tables.forgotten(serial, pair)
                was = before[pair].committed, before[pair].state
                now = record.committed, record.state
                if record.state is PairState.PAIR and record.committed.p_serial == serial and now != was:
                    self.registers.mirroring(pair, serial)
            self.groups.saved(serial, before, records)

        return saved

    def _landed(self, serial: str, pair: str, value: int) -> None:
        self.tables.landed(serial, pair, value)
        self.registers.landed(serial, pair, value)

    def _number_at(self, serial: str, pair: str, lba: int) -> int:
        array = next(array for array in self.arrays if array.serial == serial)
        return number_of(bytes(array.disk.volumes[pair].live[lba * BLOCK : (lba + 1) * BLOCK]))

    def _jump(self, seconds: float) -> None:
        self.journal.fault("clock jumps", f"by {seconds:.0f} s")
        self.wall_offset += seconds

    def _lost_power(self, serial: str) -> None:
        self.registers.lost_power(serial, self.ledger.truth, self.ledger.whole)

    def _lost_writes(self, serial: str, pair: str) -> None:
        self.journal.note(serial, "has lost writes of", pair)
        self.registers.lost_power(serial, self.ledger.truth, self.ledger.whole, pair)

    def _rewrite_in_place(self, pair: str) -> None:
        for array in self.arrays:
            array.disk.volumes[pair].rewrite_in_place()

    def _where(self, pair: str, serial: str) -> object:
        """Return a token for the replica's role or epoch if its reads must be current, otherwise None."""
        array = next(array for array in self.arrays if array.serial == serial)
        control = array.controls.get(pair)
        if control is None or control.replica.role is PairRole.S_VOL:
            return None
        truth = self.ledger.truth(pair)
        if control.replica.role is PairRole.P_VOL:
            # Until the P-VOL learns that the S-VOL is the resync source, it serves data that will be overwritten.
            unheard = control.replica.record.committed.epoch < truth.epoch and truth.source is Side.S_VOL
            return None if unheard and truth.p_serial == serial else control.replica.role
        epoch = control.replica.record.committed.epoch
        return epoch if epoch == truth.epoch else None  # otherwise it may already belong to a pair

    def _writes_alone(self, pair: str, serial: str) -> bool:
        """Return True if, by its durable record, the array has the P-VOL and is not mirroring."""
        record = self.ledger.record(pair, serial)
        return record.committed.p_serial == serial and record.state not in MIRRORED_STATES

    def _connected(self, pair: str, serial: str) -> bool:
        control = next(array for array in self.arrays if array.serial == serial).controls.get(pair)
        return control is not None and control.replica.is_connected

    def _mirrors(self, pair: str, serial: str) -> bool:
        """Return True if the array has the P-VOL in COPY or PAIR, so that acknowledged writes are at both arrays."""
        control = next(array for array in self.arrays if array.serial == serial).controls.get(pair)
        return (
            control is not None and control.replica.role is PairRole.P_VOL and control.replica.state in MIRRORED_STATES
        )

    # ------------------------------------------------------------------------------------------------------- a run

    async def main(self) -> None:
        random = self.random
        for array in self.arrays:
            array.start(self.loop)
        paired_first = random.random() < _PAIRED_FIRST
        for host in self.hosts:
            host.working = not paired_first
            host.start_shim(self.loop)
            host.start_cluster(self.loop)
        _ = Process("operator", self.network.machines["operator"], self.loop).start(self.operator.run())
        if paired_first:
            await self._pair()
        watcher = self.loop.create_task(self._watch())
        heartbeat = self.loop.create_task(self._lose_heartbeats())
        keeper = self.loop.create_task(self.backups.keep()) if self.features.turned_back else None
        await asyncio.sleep(random.choice((0.5, 2.0)))
        seconds, pause = random.choice((2.0, 4.0)), random.choice((0.2, 0.5, 1.0))
        if self.features.turned_back:  # time to take a backup and then diverge from it
            seconds, pause = 6.0, 0.3
        await self.faults.run(seconds, pause if LOG not in self.features.pairs else 2 * pause)
        self.faults.heal()
        heartbeat.cancel()
        if keeper is not None:
            keeper.cancel()
        self.operator.calm = True
        for host in self.hosts:
            host.working = False
        await self._settle()
        watcher.cancel()
        self.copies.check_equal()
        await self._clear_reservations()
        await self._read_everything()

    async def _pair(self) -> None:
        """Wait up to 5 seconds for all pairs to reach PAIR, then start the workload."""
        self.operator.calm = True
        for _ in range(50):
            await asyncio.sleep(0.1)
            if self._mirroring():
                break
        self.operator.calm = False
        for host in self.hosts:
            host.working = True

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(0.4 * self.random.random())
            self.copies.check()
            self.groups.check()

    async def _lose_heartbeats(self) -> None:
        """Periodically make all hosts lose the cluster heartbeat and race for the quorum volume (Figure 12)."""
        mean = self.random.choice((2.0, 6.0)) if not self.features.turned_back else 20.0
        while True:
            await asyncio.sleep(mean * self.random.expovariate(1.0))
            self.journal.note("the heartbeat is lost")
            for host in self.hosts:
                host.challenge()

    async def _settle(self) -> None:
        """Wait until all pairs have been idle in PAIR for three polls, after all faults are repaired."""
        self.journal.note("everything is healed")
        end = self.loop.time() + _HEALING_SECONDS
        quiet = 0
        while quiet < 3:
            await asyncio.sleep(1.0)
            quiet = quiet + 1 if self._mirroring() else 0
            if self.loop.time() > end:
                states = {name: {p: c.replica.state.name for p, c in a.controls.items()} for name, a in self._named()}
                self.journal.violated(f"mirroring did not resume after all faults were repaired: {states}")
                return

    def _named(self) -> Iterator[tuple[str, SimulatedArray]]:
        return ((array.name, array) for array in self.arrays)

    def _mirroring(self) -> bool:
        controls = [control for array in self.arrays for control in array.controls.values()]
        idle = all(volume.idle for array in self.arrays for volume in array.disk.volumes.values())
        return (
            idle
            and len(controls) == 2 * len(self.features.pairs)
            and all(
                control.replica.state is PairState.PAIR
                and not control.replica.is_in_doubt
                and control.replica.is_connected
                for control in controls
            )
        )

    async def _clear_reservations(self) -> None:
        for host in self.hosts:
            if host.reserver is not None and host.cluster is not None:
                await host.cluster.start(host.reserver.clear())
        await asyncio.sleep(1.0)
        self.tables.check_equal()

    async def _read_everything(self) -> None:
        for host in self.hosts:
            for pair in self.features.pairs:
                if self._where(pair, host.serial) is not None and host.cluster is not None:
                    await host.cluster.start(host.read_all(pair))


def run_seed(seed: int, *, verbose: bool = False, digest: bool = False, tail: int = 0) -> Result:
    """Run one seed. With ``verbose``, the journal includes the arrays' and shims' INFO and WARNING log lines."""
    world = World(seed)
    with substituted(world.random), surroundings(world, verbose=verbose):
        world.run()
    return world.result(world.registers.checked, world.tables.checked, digest=digest, tail=tail)
