"""Persistent faults: any part of the system can be dead, always failing, stalled or slow until it is repaired."""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from enum import Enum

from tests.campaigns.simulation.arrays import SimulatedArray
from tests.campaigns.simulation.disks import Device
from tests.campaigns.simulation.host_machine import HostMachine
from tests.campaigns.simulation.network import Path
from tests.campaigns.simulation.sites import SimulatedSites
from tests.campaigns.simulation.witness import WITNESS

_MTU_BYTES = 1400


class Part(Enum):
    """A part of the system that can have a fault."""

    VOLUME = "volume"
    STATE_DIRECTORY = "state directory"
    DISK = "disk"
    """One device that holds both the volumes and the state directory."""
    LINK = "link"
    WITNESS = "witness"
    ARRAY = "array"
    HOST = "host"


class Mode(Enum):
    """The behaviour of a faulty part."""

    DEAD = "dead"
    FAILING = "always failing"
    STALLED = "stalled"
    SLOW = "slow"


@dataclass(frozen=True)
class Fault:
    """A persistent fault at the site of ``array``."""

    part: Part
    mode: Mode
    array: SimulatedArray

    def __str__(self) -> str:
        return f"{self.part.value} {self.mode.value} at {self.array.name}"


class PersistentFaults:
    """The injector of persistent faults. ``active`` maps each fault to the steps that repair it."""

    def __init__(self, sites: SimulatedSites, hosts: Sequence[HostMachine]) -> None:
        self._sites = sites
        self._random = sites.random
        self._network = sites.network
        self._hosts = hosts
        self.active: dict[Fault, ExitStack] = {}

    def draw(self, parts: Sequence[Part]) -> Fault:
        """Return a random fault of one of ``parts``."""
        random = self._random
        return Fault(random.choice(parts), random.choice(tuple(Mode)), random.choice(self._sites.arrays))

    def inject(self, fault: Fault) -> None:
        """Start a fault, in place of an earlier fault of the same part."""
        for earlier in [each for each in self.active if _overlap(each, fault)]:
            self.repair(earlier)
        self._sites.journal.fault(f"{fault.part.value} {fault.mode.value}", "at", fault.array.name)
        repair = self.active[fault] = ExitStack()
        if fault.part in (Part.VOLUME, Part.DISK):
            self._break_device(fault.array.disk.device, fault.mode, repair)
        if fault.part in (Part.STATE_DIRECTORY, Part.DISK):
            self._break_device(fault.array.state.device, fault.mode, repair)
        match fault.part:
            case Part.LINK:
                self._break_link(fault, repair)
            case Part.WITNESS:
                self._break_witness(fault, repair)
            case Part.ARRAY:
                self._break_array(fault.array, fault.mode, repair)
            case Part.HOST:
                self._break_host(next(host for host in self._hosts if host.array == fault.array.name), fault, repair)

    def repair(self, fault: Fault) -> None:
        self._sites.journal.note("repaired:", str(fault))
        self.active.pop(fault).close()

    def repair_all(self) -> None:
        for fault in list(self.active):
            self.repair(fault)

    def _set(self, owner: object, name: str, value: object, repair: ExitStack) -> None:
        self._sites.journal.note("sets", type(owner).__name__, name, value)
        repair.callback(setattr, owner, name, getattr(owner, name))
        setattr(owner, name, value)

    def _block(self, source: str, destination: str, repair: ExitStack) -> None:
        self._network.block(source, destination)
        repair.callback(self._network.unblock, source, destination)

    def _repeat(self, step: Callable[[], Coroutine[None, None, None]], repair: ExitStack) -> None:
        async def forever() -> None:
            while True:
                await step()

        repair.callback(self._sites.loop.create_task(forever()).cancel)

    def _break_device(self, device: Device, mode: Mode, repair: ExitStack) -> None:
        """Make a device fail all I/O, fail all writes (as if full or read-only), hang, or delay each write."""
        device.read_error_rate = device.write_error_rate = 0.0  # so that the repair restores no transient fault
        if mode is Mode.DEAD:
            self._set(device, "read_error_rate", 1.0, repair)
        if mode in (Mode.DEAD, Mode.FAILING):
            self._set(device, "write_error_rate", 1.0, repair)
        elif mode is Mode.STALLED:
            self._set(device, "is_hung", True, repair)
        else:
            self._set(device, "write_seconds", self._random.choice((0.1, 7.0)), repair)

    def _break_link(self, fault: Fault, repair: ExitStack) -> None:
        """Make the link refuse connections, drop large packets, drop all packets in one or both directions, or lag."""
        near = fault.array.name
        far = fault.array.peer
        paths = self._sites.link
        match fault.mode:
            case Mode.DEAD:
                self._network.reset_between(near, far)
                self._refuse(paths, repair)
            case Mode.FAILING:
                for source, destination in ((near, far), (far, near)):
                    self._network.path(source, destination).max_segment_bytes = _MTU_BYTES
                    repair.callback(self._network.unblock, source, destination)
            case Mode.STALLED:
                self._block(near, far, repair)
                if self._random.random() < 0.7:
                    self._block(far, near, repair)
            case Mode.SLOW:
                for path in paths:
                    self._set(path, "delay", 0.15, repair)
                    self._set(path, "bytes_per_second", 500e3, repair)

    def _refuse(self, paths: Sequence[Path], repair: ExitStack) -> None:
        for path in paths:
            self._set(path, "refused", True, repair)

    def _break_witness(self, fault: Fault, repair: ExitStack) -> None:
        """Make the witness vanish, refuse requests, execute them without a reply, or lag, for one array or both."""
        names = [fault.array.name, fault.array.peer][: self._random.choice((1, 2))]
        for name in names:
            there = self._network.path(name, WITNESS)
            back = self._network.path(WITNESS, name)
            match fault.mode:
                case Mode.DEAD:
                    self._block(name, WITNESS, repair)
                case Mode.FAILING:
                    self._refuse((there,), repair)
                case Mode.STALLED:
                    self._block(WITNESS, name, repair)
                case Mode.SLOW:
                    self._set(there, "delay", 0.15, repair)
                    self._set(back, "delay", 0.15, repair)

    def _break_array(self, array: SimulatedArray, mode: Mode, repair: ExitStack) -> None:
        """Make an array stay down, crash again after each start, freeze, or run only for short moments."""

        async def crash_and_restart() -> None:
            array.kill(power=False)
            await asyncio.sleep(self._random.uniform(0.5, 3.0))
            array.start()
            await asyncio.sleep(self._random.uniform(0.0, 1.0))

        async def stutter() -> None:
            pause()
            await asyncio.sleep(0.2)
            resume()
            await asyncio.sleep(0.1)

        def pause() -> None:
            if array.process is not None:
                array.process.pause()

        def resume() -> None:
            if array.process is not None:
                array.process.resume()

        repair.callback(array.start)
        repair.callback(resume)
        match mode:
            case Mode.DEAD if not self._sites.features.may_cache and self._random.random() < 0.25:
                self._sites.kill_file_system(array)
            case Mode.DEAD:
                self._sites.kill(array, power=self._random.random() < 0.5)
            case Mode.FAILING:
                self._repeat(crash_and_restart, repair)
            case Mode.STALLED:
                pause()
            case Mode.SLOW:
                self._repeat(stutter, repair)

    def _break_host(self, host: HostMachine, fault: Fault, repair: ExitStack) -> None:
        """Make a host lose power, lose its connections again and again, freeze, or reach its array slowly."""

        async def reset() -> None:
            self._network.reset_between(host.name, host.array)
            await asyncio.sleep(self._random.uniform(0.1, 1.0))

        match fault.mode:
            case Mode.DEAD:
                host.crash()
                repair.callback(host.boot)
            case Mode.FAILING:
                self._repeat(reset, repair)
            case Mode.STALLED:
                assert host.cluster is not None
                host.cluster.pause()
                repair.callback(host.cluster.resume)
            case Mode.SLOW:
                self._set(self._network.path(host.name, host.array), "delay", 0.4, repair)


def _overlap(one: Fault, other: Fault) -> bool:
    """Return True if both faults affect the same part."""
    if one.part in (Part.LINK, Part.WITNESS):
        return one.part is other.part
    parts = {one.part, other.part}
    is_same_device = Part.DISK in parts and bool(parts & {Part.VOLUME, Part.STATE_DIRECTORY})
    return one.array is other.array and (len(parts) == 1 or is_same_device)
