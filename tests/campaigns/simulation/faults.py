"""Transient faults: a random sequence from a per-seed subset of kinds, each undone after a random time."""

import asyncio
import heapq
from collections.abc import Callable, Sequence
from contextvars import Context
from functools import partial

from storage_model.pair.record import PairEpoch
from storage_model.pair.states import PairState, Side
from tests.campaigns.simulation.arrays import SimulatedArray
from tests.campaigns.simulation.backups import Backups
from tests.campaigns.simulation.event_loop import Process
from tests.campaigns.simulation.features import Schedule
from tests.campaigns.simulation.host_machine import HostMachine
from tests.campaigns.simulation.sites import SimulatedSites
from tests.campaigns.simulation.witness import WITNESS

type Undo = Callable[[], None]


class Faults:
    """The injector of transient faults. ``backups`` is used in runs that restore an active/passive array."""

    def __init__(self, sites: SimulatedSites, hosts: Sequence[HostMachine], backups: Backups | None = None) -> None:
        self._sites = sites
        self._random = random = sites.random
        self._loop = sites.loop
        self._network = sites.network
        self._journal = sites.journal
        self._arrays = sites.arrays
        self._hosts = hosts
        self._undone: list[tuple[float, int, Undo]] = []
        self._busy: set[str] = set()
        self._count = 0
        self._kinds = {kind: inject for kind, inject in self._all_kinds().items() if random.random() < 0.5}
        if sites.features.force:
            self._kinds["link down"] = self._link_down
        if backups is not None and sites.features.turned_back:  # keep only three other kinds, or restores would be rare
            self._kinds = dict(list(self._kinds.items())[:3])
            self._kinds["array turned back"] = lambda: self._roll_back_array(backups)
        if sites.features.lossy:
            self._kinds = {"flush fails": self._flush_fails}
        self._at_decisions = random.choice((0.0, 0.1, 0.4))
        self._soon = random.choice((0.002, 0.01, 0.1))
        self._over = False
        self._is_running = False
        self._in_resync = random.choice((0.0, 0.03))
        """The probability of a fault at each write of a resync."""
        if sites.features.schedule is Schedule.INTERRUPTED_RESYNC:  # each suspension leads to a resync
            self._kinds = {"link reset": self._link_reset, "side files fail": self._side_files_fail}
            self._in_resync = 0.5
            self._at_decisions = 0.0
        if not sites.features.needs_arbiter:  # those have a schedule of their own for this
            sites.images.overwriting = self._on_overwriting
            sites.images.restoring = self._on_restoring
        sites.copying_ahead = self._on_copying_ahead

    def _all_kinds(self) -> dict[str, Callable[[], None]]:
        features = self._sites.features
        kinds: dict[str, Callable[[], None]] = {
            "link cut": self._link_cut,
            "link one-way": self._link_one_way,
            "link reset": self._link_reset,
            "link slow": self._link_slow,
            "array killed": lambda: self._array_down(self._random.choice(self._arrays), power=False),
            "array lost power": self._power_lost,
            "both arrays lost power": self._both_lost_power,
            "file system died": self._file_system_died,
            "array paused": self._array_paused,
            "flushes slow": self._flushes_slow,
            "disk stalls": self._disk_stalls,
            "clock jumps": self._clock_jumps,
            "side files fail": self._side_files_fail,
        }
        if features.has_host_faults:
            kinds |= {
                "SAN cut": self._san_cut,
                "SAN reset": self._san_reset,
                "host lost power": self._host_down,
                "host paused": self._host_paused,
                "shim killed": self._shim_killed,
                "shim paused": self._shim_paused,
            }
        if not features.needs_arbiter:
            kinds["disk fails"] = self._disk_fails
        elif not features.uses_leases:  # leases are unsafe if a clock stops
            kinds["machine paused"] = self._machine_paused
        if features.has_witness:
            kinds |= {
                "witness out of reach": self._witness_cut,
                "witness down": self._witness_down,
                "witness restored": self._witness_restored,
                "witness lies": self._witness_lies,
            }
        return kinds

    async def run(self, seconds: float, mean_pause: float) -> None:
        """Inject faults for ``seconds``, on average ``mean_pause`` seconds apart. Call :meth:`heal` afterwards."""
        end = self._loop.time() + seconds
        self._is_running = not self._sites.features.lossy
        while self._kinds and self._loop.time() < end:
            next_fault = self._loop.time() + mean_pause * self._random.expovariate(1.0)
            await self._undo_until(min(next_fault, end))
            if self._loop.time() < end:
                self._kinds[self._random.choice(tuple(self._kinds))]()

    async def _undo_until(self, when: float) -> None:
        while self._undone and self._undone[0][0] <= when:
            due, _, undo = heapq.heappop(self._undone)
            await asyncio.sleep(max(0.0, due - self._loop.time()))
            undo()
        await asyncio.sleep(max(0.0, when - self._loop.time()))

    def decided(self, *_: object) -> None:
        """Possibly schedule a fault just after an epoch is committed, when it does the most harm."""
        if self._kinds and self._random.random() < self._at_decisions:
            kind = self._random.choice(tuple(self._kinds))
            self._loop.call_later(self._soon * self._random.expovariate(1.0), self._strike, kind, context=Context())

    def _strike(self, kind: str) -> None:
        if not self._over:
            self._kinds[kind]()

    def fetching(self, pair: str, before: PairEpoch, value: PairEpoch) -> None:
        """After a swap that fetches from the S-VOL, usually schedule a power loss at the source array."""
        if value.state is PairState.COPY and value.source is Side.S_VOL and self._random.random() < 0.8:
            (source,) = (array for array in self._arrays if array.serial != value.p_serial)
            self._loop.call_later(0.8 * self._random.random(), self._cut_power, source, context=Context())

    def _on_overwriting(self, target: SimulatedArray) -> None:
        """Possibly interrupt a resync: take the link down so that the operator takes over, or cut the power."""
        if self._is_running and self._random.random() < self._in_resync:
            takes_over = self._sites.features.force and self._random.random() < 0.8
            strike = self._isolate_target if takes_over else partial(self._cut_power, target)
            self._loop.call_later(0.01 * self._random.random(), strike, context=Context())

    def _isolate_target(self) -> None:
        if not self._over:
            self._link_down()

    def _on_restoring(self, array: SimulatedArray) -> None:
        if self._is_running and self._random.random() < 0.4:
            seconds = 0.01 * array.disk.device.slowness * self._random.random()
            self._loop.call_later(seconds, self._cut_power, array, context=Context())

    def _on_copying_ahead(self, array: SimulatedArray) -> None:
        """Possibly cut the power during a copy ahead, or just after it."""

        def strike() -> None:
            if not self._over and array.name not in self._busy and self._may_lose_power():
                self._journal.outcomes["copy ahead with a power loss"] += 1
                self._array_down(array, power=True)

        if self._is_running and self._random.random() < 0.6:
            seconds = 0.006 * array.disk.device.slowness * self._random.random()
            self._loop.call_later(seconds, strike, context=Context())

    def _cut_power(self, array: SimulatedArray) -> None:
        if not self._over:
            self._array_down(array, power=True)

    def heal(self) -> None:
        """Undo all active faults and inject no more."""
        self._over = True
        while self._undone:
            heapq.heappop(self._undone)[2]()

    def _begin(self, kind: str, what: str, undo: Undo, longest: float) -> None:
        seconds = longest * self._random.random() ** 2 + 0.01
        self._journal.fault(kind, what, f"for {seconds:.3f} s")
        self._busy.add(what)

        def undone() -> None:
            self._busy.discard(what)
            self._journal.note("undone:", kind, what)
            undo()

        self._count += 1
        heapq.heappush(self._undone, (self._loop.time() + seconds, self._count, undone))

    # ----------------------------------------------------------------------------------------------------- the network

    def _link_cut(self) -> None:
        one, other = (array.name for array in self._arrays)
        if "link" in self._busy:
            return
        self._network.block(one, other)
        self._network.block(other, one)
        self._begin("link cut", "link", lambda: self._link_heal(one, other), 8.0)

    def _link_one_way(self) -> None:
        one, other = self._random.sample([array.name for array in self._arrays], 2)
        if "link" in self._busy:
            return
        self._network.block(one, other)
        self._begin("link one-way", "link", lambda: self._link_heal(one, other), 8.0)

    def _link_down(self) -> None:
        """Reset the link and refuse connections, for long enough that an operator may force a takeover."""
        one, other = (array.name for array in self._arrays)
        if "link" in self._busy:
            return
        self._network.reset_between(one, other)
        self._network.refuse(one, other, refused=True)
        self._begin("link down", "link", lambda: self._network.refuse(one, other, refused=False), 12.0)

    def _link_heal(self, one: str, other: str) -> None:
        if self._random.random() < 0.3:
            self._network.reset_between(one, other)
        self._network.unblock(one, other)
        self._network.unblock(other, one)

    def _link_reset(self) -> None:
        self._journal.fault("link reset")
        self._network.reset_between(*(array.name for array in self._arrays))

    def _link_slow(self) -> None:
        one, other = (array.name for array in self._arrays)
        if "slow" in self._busy:
            return
        paths = self._network.path(one, other), self._network.path(other, one)
        delay = self._random.choice((0.005, 0.05, 0.4))

        def slow(seconds: float) -> None:
            for path in paths:
                path.delay = seconds

        before = paths[0].delay
        slow(delay)
        self._begin("link slow", "slow", lambda: slow(before), 6.0)

    def _san_cut(self) -> None:
        host = self._random.choice(self._hosts)
        if host.name + " SAN" in self._busy:
            return
        self._network.block(host.name, host.array)
        if self._random.random() < 0.5:
            self._network.block(host.array, host.name)

        def undo() -> None:
            self._network.unblock(host.name, host.array)
            self._network.unblock(host.array, host.name)

        self._begin("SAN cut", host.name + " SAN", undo, 8.0)

    def _san_reset(self) -> None:
        host = self._random.choice(self._hosts)
        self._journal.fault("SAN reset", host.name)
        self._network.reset_between(host.name, host.array)

    # --------------------------------------------------------------------------------------------------------- crashes

    def _array_down(self, array: SimulatedArray, *, power: bool) -> None:
        if array.name in self._busy:
            return
        self._sites.kill(array, power=power)
        kind = "array lost power" if power else "array killed"
        self._begin(kind, array.name, array.start, 4.0)

    def _power_lost(self) -> None:
        if self._may_lose_power():
            self._array_down(self._random.choice(self._arrays), power=True)

    def _may_lose_power(self) -> bool:
        """Return False if an array with automatic failover may have the only copy of a cached write."""
        return self._may_lose_any_cache() or self._sites.is_failover_ready

    def _may_lose_any_cache(self) -> bool:
        """Return True if no acknowledged write is cached, or if the checkers know which ones a loss may undo."""
        features = self._sites.features
        return not (features.needs_arbiter and features.may_cache) or features.writes_through

    def _both_lost_power(self) -> None:
        """Cut the power of both arrays at the same instant. They return independently."""
        if self._may_lose_any_cache() and not any(array.name in self._busy for array in self._arrays):
            self._journal.fault("both arrays lost power")
            for array in self._arrays:
                self._array_down(array, power=True)

    def _file_system_died(self) -> None:
        array = self._random.choice(self._arrays)
        if self._may_lose_any_cache() and array.name not in self._busy:
            self._sites.kill_file_system(array)
            self._begin("file system died", array.name, array.start, 4.0)

    def _roll_back_array(self, backups: Backups) -> None:
        """Cut an array's power and restore its disk from a backup before it restarts."""
        array = next((each for each in self._arrays if each.name not in self._busy and backups.fits(each)), None)
        if array is None:
            return
        self._array_down(array, power=True)
        backups.restore(array)
        self._sites.images.on_disk_replaced(array)
        self._journal.fault("array turned back", array.name)

    def _host_down(self) -> None:
        host = self._random.choice(self._hosts)
        if host.name in self._busy:
            return
        host.crash()
        self._begin("host lost power", host.name, host.boot, 5.0)

    def _shim_killed(self) -> None:
        host = self._random.choice(self._hosts)
        if host.name in self._busy or not host.has_shim:
            return
        host.kill_shim()
        self._begin("shim killed", host.name, host.start_shim, 1.0)

    # ---------------------------------------------------------------------------------------------------------- pauses

    def _array_paused(self) -> None:
        array = self._random.choice(self._arrays)
        array.disk.device.fault_count += 1  # to the array, its disk seems to have stalled
        self._pause("array paused", array.name, array.process)

    def _shim_paused(self) -> None:
        host = self._random.choice(self._hosts)
        self._pause("shim paused", host.name, host.shim)

    def _host_paused(self) -> None:
        host = self._random.choice(self._hosts)
        self._pause("host paused", host.name, host.cluster)

    def _machine_paused(self) -> None:
        """Pause an array like a virtual machine, so that its clock stops too."""
        array = self._random.choice(self._arrays)
        process = array.process
        began = self._loop.now()
        if array.name in self._busy or process is None:
            return

        def wake() -> None:
            process.lag += self._loop.now() - began
            process.resume()

        process.pause()
        self._begin("machine paused", array.name, wake, 7.0)

    def _clock_jumps(self) -> None:
        seconds = self._random.uniform(-1e6, 1e6)
        self._journal.fault("clock jumps", f"by {seconds:.0f} s")
        self._sites.wall_offset += seconds

    def _pause(self, kind: str, name: str, process: Process | None) -> None:
        if name in self._busy or process is None:
            return
        process.pause()
        self._begin(kind, name, process.resume, 7.0)

    # ----------------------------------------------------------------------------------------------------------- disks

    def _disk_stalls(self) -> None:
        array = self._random.choice(self._arrays)
        seconds = 5.0 * self._random.random() ** 2
        self._journal.fault("disk stalls", array.name, f"for {seconds:.3f} s")
        array.disk.device.stalled_until = array.state.device.stalled_until = self._loop.time() + seconds

    def _flushes_slow(self) -> None:
        array = self._random.choice(self._arrays)
        name = array.name + " flushes"
        if name not in self._busy:
            array.disk.device.flush_seconds = self._random.choice((0.3, 1.5, 4.0))
            self._begin("flushes slow", name, partial(setattr, array.disk.device, "flush_seconds", 0.0), 8.0)

    def _flush_fails(self) -> None:
        """Make an array's next flush fail. The disk then works again, but may have lost writes."""
        array = self._random.choice(self._arrays)
        self._journal.fault("flush fails", array.name)
        array.disk.flush_fails = True

    def _disk_fails(self) -> None:
        array = self._random.choice(self._arrays)
        name = array.name + " disk"
        if name in self._busy:
            return

        def set_error_rate(rate: float) -> None:
            for device in (array.disk.device, array.state.device):
                device.read_error_rate = device.write_error_rate = rate

        if array.disk.device.is_healthy and array.state.device.is_healthy:  # do not undo a persistent fault
            set_error_rate(0.3)
            self._begin("disk fails", name, lambda: set_error_rate(0.0), 2.0)

    def _side_files_fail(self) -> None:
        """Fill the storage of an array's side files, or make some of its operations fail. The volumes still work."""
        array = self._random.choice(self._arrays)
        name = array.name + " side files"
        storage = array.side_files
        if name in self._busy:
            return
        kind, attribute, value = self._random.choice((("full", "is_full", True), ("fail", "error_rate", 0.2)))
        self._begin(f"side files {kind}", name, partial(setattr, storage, attribute, getattr(storage, attribute)), 8.0)
        setattr(storage, attribute, value)

    # ----------------------------------------------------------------------------------------------------- the witness

    def _witness_restored(self) -> None:
        """Restore the witness, once per run: now, or just after a tiebreak, when it does the most harm."""

        def restore() -> None:
            if not (self._over or self._journal.faults["witness restored"]):
                self._journal.fault("witness restored")
                self._sites.etcd.restore()

        if self._random.random() < 0.3:
            restore()
        else:
            self._sites.etcd.named = restore

    def _witness_lies(self) -> None:
        self._journal.fault("witness lies")
        self._random.choice((self._sites.etcd.forge, self._sites.etcd.replay_log_entry))()

    def _witness_cut(self) -> None:
        array = self._random.choice(self._arrays).name
        if WITNESS + array in self._busy:
            return
        directions = [(array, WITNESS), (WITNESS, array)][: self._random.choice((1, 2))]
        for direction in directions:
            self._network.block(*direction)

        def undo() -> None:
            for direction in directions:
                self._network.unblock(*direction)

        self._begin("witness out of reach", WITNESS + array, undo, 8.0)

    def _witness_down(self) -> None:
        if WITNESS in self._busy:
            return
        self._sites.etcd.machine.up = False
        self._begin("witness down", WITNESS, lambda: setattr(self._sites.etcd.machine, "up", True), 8.0)
