"""The hosts, operator and checkers of a run with active/passive pairs. The checkers know each array's state."""

import asyncio
import itertools
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial

from storage_model.pair.record import MIRRORED_STATES, PairRecord
from storage_model.pair.states import PairRole, PairState, Side
from target.replication.replica import divergence
from target.replication.replica.replica import Replica
from tests.campaigns.simulation.arrays import SimulatedArray
from tests.campaigns.simulation.backups import Backups
from tests.campaigns.simulation.changes import grow_volumes
from tests.campaigns.simulation.copies import Copies
from tests.campaigns.simulation.disks import BLOCK, number_of
from tests.campaigns.simulation.durability import Durability
from tests.campaigns.simulation.faults import Faults
from tests.campaigns.simulation.features import LOG, Schedule
from tests.campaigns.simulation.groups import Groups
from tests.campaigns.simulation.hosts import Host, Workload
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.ledger import Ledger
from tests.campaigns.simulation.operator import Habits, Operator
from tests.campaigns.simulation.persistent_faults import Part, PersistentFaults
from tests.campaigns.simulation.readiness import Readiness
from tests.campaigns.simulation.registers import Registers
from tests.campaigns.simulation.sites import SimulatedSites
from tests.campaigns.simulation.tables import Tables

_HEALING_SECONDS = 120.0
_PAIRED_FIRST = 0.8
"""Fraction of runs in which the pairs reach PAIR before any write or fault."""
_HOSTS = (("host-a", "array-a"), ("host-b", "array-b"), ("host-c", "array-b"))


def _is_settled(replica: Replica) -> bool:
    """Return True in PAIR, unless a quorum disk lacks a live owner. That must be armed, with equal replicas."""
    if replica.record.committed.should_arm or replica.owner.is_logged_out:
        record = replica.record
        return (
            record.visible_state is PairState.PSUS and record.was_in_sync and not divergence.has_unsynced_data(replica)
        )
    return replica.state is PairState.PAIR


class ActivePassiveCluster:
    """Three hosts with shims, each connected to one array, an operator, and the checkers."""

    def __init__(self, sites: SimulatedSites) -> None:
        self._sites = sites
        self.random = sites.random
        self.journal = sites.journal
        self.loop = sites.loop
        self.network = sites.network
        self.features = features = sites.features
        self.arrays = a, b = sites.arrays
        serials = (a.serial, b.serial)
        self.ledger = Ledger(self.journal, serials, features.pairs, features.group)
        self.registers = Registers(
            self.journal,
            serials,
            features.pairs,
            self._where,
            self._mirrors,
            strict=features.split_brain > 0,
            s_vol_epoch=self._s_vol_epoch,
        )
        self.ledger.split_brain_listeners.append(self.registers.on_split_brain)
        self.ledger.incomplete.append(self.registers.incomplete)
        self.tables = Tables(self.journal, serials, ("data0",), self._writes_alone, self.ledger.winners)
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
                self.ledger,
                self.registers,
                self.tables,
                Readiness(self.journal, self.arrays),
                Durability(self.journal, self.arrays, sites.order),
                workload,
                numbers,
                features.fencing,
                self.groups if LOG in features.pairs else None,
            )
            for index, (name, array) in enumerate(_HOSTS)
        )
        self.operator = Operator(
            self.random,
            self.journal,
            self.registers,
            self.ledger,
            self._habits(features.force),
            features.pairs,
            self._is_settled,
        )
        self.operator.rewrite_in_place = self._rewrite_in_place
        self.operator.accept_incomplete = sites.images.accept_incomplete
        self.operator.accept_half_copies = sites.accept_half_copies
        self.backups = Backups((a, b), features.pairs, self.ledger, self.copies, self.journal)
        self.faults = Faults(sites, self.hosts, self.backups)
        self.ledger.decided.append(self.faults.decided)
        if features.power_loss_during_fetch:
            self.ledger.decided.append(self.faults.fetching)

    def _listen_to_disks(self) -> None:
        for array in self.arrays:
            array.state.saved = self._saved(array.serial)
            array.state.saved_table = partial(self.tables.saved, array.serial)
            array.disk.landed = partial(self._landed, array.serial)
            array.disk.compared = self.tables.compared
            array.disk.lost = partial(self._lost_writes, array.serial)
        self._sites.lost_power = self._on_cache_lost

    def _workload(self) -> Workload:
        random = self.random
        think = random.choice((0.01, 0.05, 0.3))
        cluster_think = random.choice((0.2, 0.6, 1.5))
        if self.features.turned_back:  # low load, so that P-VOLs stay put and some regions stay clean
            think = 2.5
            cluster_think = 6.0
        workload = Workload(
            think=think,
            cluster_think=cluster_think,
            flush=random.choice((0.0, 0.05)),
            release=random.choice((0.0, 0.1, 0.3)),
            stray=random.choice((0.05, 0.2)),
            reset=random.choice((0.0, 0.05)),
            new_login=self.features.new_login,
            commit=self.features.commit_share,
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
        if self.features.schedule is Schedule.INTERRUPTED_RESYNC:
            habits = replace(habits, think=0.05, split=0.02, delete=0.0, repair=1.0)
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

    def _lost_writes(self, serial: str, pair: str) -> None:
        self.journal.note(serial, "has lost writes of", pair)
        self._on_cache_lost(serial, pair)

    def _on_cache_lost(self, serial: str, pair: str | None = None) -> None:
        if self.features.may_cache:  # otherwise every acknowledged write is durable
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

    def _s_vol_epoch(self, pair: str, serial: str) -> int | None:
        """Return the epoch of an S-VOL, unless it may serve old data: it was split for that, or is a quorum disk."""
        control = next(array for array in self.arrays if array.serial == serial).controls.get(pair)
        if control is None or control.replica.role is not PairRole.S_VOL:
            return None
        value = control.replica.record.committed
        may_be_old = value.state is PairState.PSUS and (
            value.s_vol_readable or value.s_vol_writable or pair == "quorum0"
        )
        return None if may_be_old else value.epoch

    def _writes_alone(self, pair: str, serial: str) -> bool:
        """Return True if, by its durable record, the array has the P-VOL and is not mirroring.

        After a fault of the state directory, a suspension may be only in memory. A restart would repeat it.
        """
        record = self.ledger.record(pair, serial)
        array = next(array for array in self.arrays if array.serial == serial)
        if (control := array.controls.get(pair)) is not None and array.state.device.fault_count:
            record = replace(record, state=control.replica.state)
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

    @property
    def checked(self) -> tuple[int, int]:
        """The numbers of checked blocks and of results that were checked against the reservation state."""
        return self.registers.checked, self.tables.checked

    async def start(self) -> None:
        """Start the hosts and the operator, usually after creating the pairs."""
        paired_first = self.random.random() < _PAIRED_FIRST
        for host in self.hosts:
            host.working = not paired_first
            host.start_shim()
            host.start_cluster()
        _ = self._sites.operator.start(self.operator.run())
        if paired_first:
            await self._pair()
        self._watcher = self.loop.create_task(self._watch())

    async def inject_faults(self) -> None:
        """Inject transient faults, in some runs on top of a persistent one."""
        random = self.random
        tasks = [self.loop.create_task(self._lose_heartbeats())]
        if self.features.turned_back:
            tasks.append(self.loop.create_task(self.backups.keep()))
        await asyncio.sleep(random.choice((0.5, 2.0)))
        growing = self.loop.create_task(grow_volumes(self._sites)) if self.features.change else None
        seconds = random.choice((2.0, 4.0))
        pause = random.choice((0.2, 0.5, 1.0))
        if self.features.turned_back:  # time to take a backup and then diverge from it
            seconds = 6.0
            pause = 0.3
        if self.features.schedule is Schedule.INTERRUPTED_RESYNC:
            seconds = 4.0
            pause = 0.5
        persistent = PersistentFaults(self._sites, self.hosts)
        if self.features.schedule is Schedule.PERSISTENT:
            persistent.inject(persistent.draw((Part.VOLUME, Part.STATE_DIRECTORY, Part.DISK)))
        await self.faults.run(seconds, pause if LOG not in self.features.pairs else 2 * pause)
        self.faults.heal()
        persistent.repair_all()
        for task in tasks:
            task.cancel()
        if growing is not None:
            await asyncio.wait_for(growing, _HEALING_SECONDS)

    async def finish(self) -> None:
        """Wait for recovery, and run the final checks."""
        self.operator.calm = True
        for host in self.hosts:
            host.working = False
        await self._settle()
        self._watcher.cancel()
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
        """Wait until all pairs have been idle in PAIR, or armed, for three polls, after all faults are repaired."""
        self.journal.note("everything is healed")
        end = self.loop.time() + _HEALING_SECONDS
        quiet = 0
        while quiet < 3:
            await asyncio.sleep(1.0)
            quiet = quiet + 1 if self._mirroring() else 0
            if self.loop.time() > end:
                states = {name: {p: c.replica.state.name for p, c in a.controls.items()} for name, a in self._named()}
                self.journal.violated(
                    Invariant.RECOVERY, f"mirroring did not resume after all faults were repaired: {states}"
                )
                return

    def _named(self) -> Iterator[tuple[str, SimulatedArray]]:
        return ((array.name, array) for array in self.arrays)

    def _is_settled(self, pair: str) -> bool:
        return all(pair in array.controls and _is_settled(array.controls[pair].replica) for array in self.arrays)

    def _mirroring(self) -> bool:
        controls = [control for array in self.arrays for control in array.controls.values()]
        idle = not any(volume.is_writing for array in self.arrays for volume in array.disk.volumes.values())
        return (
            idle
            and len(controls) == 2 * len(self.features.pairs)
            and all(
                _is_settled(control.replica)
                and not control.replica.is_in_doubt
                and not control.replica.range_lock.list_locked()  # a write may be waiting for a snapshot
                and control.replica.is_connected
                and control.replica.size_bytes == control.replica.volume.size_bytes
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
