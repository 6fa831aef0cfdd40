"""The infrastructure of a run: two arrays, the witness, the operator's machine and the network between them."""

from collections.abc import Callable
from random import Random

from tests.campaigns.simulation.arrays import SERIALS, SimulatedArray
from tests.campaigns.simulation.event_loop import PROCESS, Process, VirtualLoop
from tests.campaigns.simulation.features import Features
from tests.campaigns.simulation.images import Images
from tests.campaigns.simulation.journal import Journal
from tests.campaigns.simulation.network import Network
from tests.campaigns.simulation.witness import SimulatedEtcd
from tests.campaigns.simulation.write_order import WriteOrder


class Environment:
    """The loop, network and journal of one run. All randomness derives from the seed, which makes it repeatable."""

    arrays: tuple[SimulatedArray, ...] = ()

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.journal = Journal()
        self.network = Network(self.random, self.journal)
        self.network.loop = self.loop = VirtualLoop(self.network.connect, self.network.listen)
        self.journal.clock = self.loop.now
        self.wall_offset = 1.7e9
        self.clock_errors: dict[str, float] = {}
        """The seconds by which the wall clock of a process is ahead, by its name."""

    def read_wall_clock(self) -> float:
        """Return the Unix time of the calling process."""
        process = PROCESS.get()
        error_seconds = 0.0 if process is None else self.clock_errors.get(process.name, 0.0)
        return self.wall_offset + self.loop.time() + error_seconds

    def has_storage_fault(self, name: str) -> bool:
        """Return True if the storage of the array ``name`` has had a fault, so that it may log disk errors."""
        return any(array.storage_fault_count for array in self.arrays if array.name == name)


class SimulatedSites(Environment):
    """The machines of one run with replication."""

    arrays: tuple[SimulatedArray, SimulatedArray]

    def __init__(self, seed: int, features: Features) -> None:
        super().__init__(seed)
        self.features = features
        random = self.random
        self.order = WriteOrder(self.loop.now)
        self.etcd = SimulatedEtcd(self.network, random, self.journal)
        a, b = (SimulatedArray(name, self.network, features, self.etcd) for name in SERIALS)
        self.arrays = a, b
        self.images = Images(self.journal, self.arrays, self.order, Random(f"power losses of {seed}"))
        self.link = self.network.path(a.name, b.name), self.network.path(b.name, a.name)
        self.operator = Process("operator", self.network.machine("operator"), self.loop)
        self.lost_power: Callable[[str], None] = lambda serial: None
        """Called with the serial number of an array that has lost its page cache, with or without its power."""
        self.copying_ahead: Callable[[SimulatedArray], None] = lambda array: None
        """Called when an array starts to copy regions to a snapshot ahead of a writer."""

        # Higher latencies widen the race windows. Commits matter most on a link that is slower than a flush.
        delays = (0.0003, 0.005, 0.005, 0.05) if features.commit_share else (0.0003, 0.0003, 0.005, 0.05)
        for path in self.link:
            path.delay = random.choice(delays)
        for array in self.arrays:
            slowness = random.choice((1.0, 1.0, 10.0) if features.needs_arbiter else (1.0, 1.0, 10.0, 40.0))
            array.disk.device.slowness = array.state.device.slowness = slowness
            array.disk.tardy = features.tardy

    def peer_of(self, array: SimulatedArray) -> SimulatedArray:
        return next(other for other in self.arrays if other is not array)

    def kill(self, array: SimulatedArray, *, power: bool) -> None:
        """Kill an array's process, or cut its power and inform the checkers."""
        array.kill(power=power)
        if power:
            self.lost_power(array.serial)

    def kill_file_system(self, array: SimulatedArray) -> None:
        """Let an array lose its page cache and its process without a reboot, and inform the checkers."""
        array.kill_file_system()
        self.lost_power(array.serial)

    def accept_half_copies(self) -> None:
        """Follow the advice to run ``volume accept``, which can concern either site."""
        for array in self.arrays:
            array.accept_half_copies()

    @property
    def is_failover_ready(self) -> bool:
        """Whether all replicas are connected, failover-ready and not in doubt. Used only to select faults."""
        replicas = [control.replica for array in self.arrays for control in array.controls.values()]
        return len(replicas) == 2 * len(self.features.pairs) and all(
            replica.is_failover_ready and replica.is_connected and not replica.is_in_doubt for replica in replicas
        )
