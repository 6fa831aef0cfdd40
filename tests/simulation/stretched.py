"""Simulation of a stretched pair: hosts use both arrays, and their history must be linearizable."""

import asyncio
import itertools
from contextlib import suppress
from math import inf
from random import Random

from initiator_shim.initiator.session_errors import SessionError
from storage_model.pair.record import PairRefused
from storage_model.pair.request import PairRequest
from storage_model.pair.states import FenceLevel, PairVerb
from storage_model.pair.tiebreak import is_p_vol_arbiter
from storage_model.pair.timeouts import MAX_IO_HOLD_SECONDS
from storage_model.standards.scsi_cdb import OperationCode
from storage_model.standards.scsi_task import ScsiStatus
from target.remote_copy.replica import Replica
from tests.chaos.stretched.history import EMPTY, Kind, Operation, around, first_impossible
from tests.simulation.arrays import LUNS, PORTAL, SERIALS, SimulatedArray, substituted
from tests.simulation.clients import Client, read_cdb, write_cdb
from tests.simulation.disks import BLOCK, Disk, number_of, numbered
from tests.simulation.event_loop import Process
from tests.simulation.faults import Faults
from tests.simulation.run import Result, Run, surroundings
from tests.simulation.witness import WITNESS, SimulatedEtcd

PAIR = "data0"
BLOCKS = 6
_HOSTS = (("host-a", "array-a"), ("host-b", "array-a"), ("host-c", "array-b"), ("host-d", "array-b"))
_HEALING_SECONDS = 120.0
_ONE_AT_A_TIME = 0.3
"""Fraction of runs in which each fault is repaired before the next."""
_SLOWER = ("disk stalls", "link slow")
_LONGEST_SECONDS = 8.1
_SILENCE_SECONDS = 6.0
"""Longest time for which a single fault may stall all hosts: failure detection plus the tiebreak."""
_LATEST_SECONDS = 6.0
"""Time after which all delayed messages have arrived."""
_MISCOMPARE = 0xE
_FLUSH = bytes((OperationCode.SYNCHRONIZE_CACHE_10,)) + bytes(9)


class StretchedHost:
    """A host with one session to one array, on which it sends three concurrent commands."""

    def __init__(self, name: str, array: str, world: "StretchedWorld") -> None:
        self.name = name
        self._array = array
        self._world = world
        self._seen = [EMPTY] * BLOCKS
        self.working = True
        self.machine = world.network.machine(name)

    async def run(self) -> None:
        name = f"iqn.2026-11.org.pairvol:{self.name}"
        client = Client(name, bytes.fromhex("00023d000001"), self._array, PORTAL)
        await asyncio.gather(*(self._work(client) for _ in range(3)))

    async def _work(self, client: Client) -> None:
        random, think = self._world.random, self._world.think
        while self.working:
            await asyncio.sleep(think * random.expovariate(1.0))
            try:
                await self._one(client)
            except SessionError:
                await asyncio.sleep(0.3 * random.random())

    async def _one(self, client: Client) -> None:
        random = self._world.random
        lba, chance = random.randrange(BLOCKS), random.random()
        if chance < 0.03:
            await client.execute(LUNS[PAIR], _FLUSH, b"", 0, MAX_IO_HOLD_SECONDS + 5)
        elif chance < 0.45:
            await self.read(client, lba)
        elif chance < 0.8:
            value = next(self._world.numbers)
            await self._change(client, Kind.WRITE, lba, value, 0, write_cdb(lba, 1), numbered(value, 1))
        else:
            value, expected = next(self._world.numbers), self._seen[lba]
            cdb = bytes((OperationCode.COMPARE_AND_WRITE, 0)) + lba.to_bytes(8) + b"\0\0\0\x01\0\0"
            await self._change(client, Kind.SWAP, lba, value, expected, cdb, numbered(expected, 1) + numbered(value, 1))

    async def read(self, client: Client, lba: int) -> None:
        began = self._world.loop.time()
        outcome = await client.execute(LUNS[PAIR], read_cdb(lba, 1), b"", BLOCK, MAX_IO_HOLD_SECONDS + 5)
        if outcome.status == ScsiStatus.GOOD:
            value = self._seen[lba] = number_of(bytes(outcome.data_in))
            self._note(lba, Operation(self.name, Kind.READ, value, 0, began, self._world.loop.time()))

    async def _change(
        self, client: Client, kind: Kind, lba: int, value: int, expected: int, cdb: bytes, data: bytes
    ) -> None:
        began, ended = self._world.loop.time(), inf
        try:
            outcome = await client.execute(LUNS[PAIR], cdb, data, 0, MAX_IO_HOLD_SECONDS + 5)
            if outcome.status == ScsiStatus.GOOD:
                ended, self._seen[lba] = self._world.loop.time(), value
            elif outcome.status == ScsiStatus.CHECK_CONDITION and outcome.sense[2] & 0xF == _MISCOMPARE:
                kind, ended, self._seen[lba] = Kind.MISCOMPARE, self._world.loop.time(), EMPTY
        finally:
            self._note(lba, Operation(self.name, kind, value, expected, began, ended))

    def _note(self, lba: int, operation: Operation) -> None:
        if operation.ended != inf:
            self._world.answered.append(operation.ended)
        self._world.histories[lba].append(operation)
        self._world.journal.note("host", lba, operation)


class _Faults(Faults):
    """The faults that a stretched pair must survive, including witness faults."""

    def __init__(self, world: "StretchedWorld") -> None:
        a, b = world.arrays
        super().__init__(
            world.random,
            world.loop,
            world.network,
            (a, b),
            (),
            lambda seconds: None,
            lambda serial: None,
            apart=False,
            lossy=False,
        )
        random = world.random
        kinds = {
            "link cut": self._link_cut,
            "link one-way": self._link_one_way,
            "link reset": self._link_reset,
            "link slow": self._link_slow,
            "array killed": lambda: self._array_down(random.choice((a, b)), power=False),
            "array lost power": lambda: self._power_lost(random.choice((a, b))),
            "array paused": self._array_paused,
            "disk stalls": self._disk_stalls,
            "witness out of reach": self._witness_cut,
            "witness down": self._witness_down,
            "witness restored": self._witness_restored,
        }
        if not world.leased:  # leases are unsafe if a clock stops
            kinds["machine paused"] = self._machine_paused
        if world.one_at_a_time:  # with other faults, the failing disk could hold the only copy of a write
            kinds |= {"disk fails": self._disk_fails, "flush fails": self._flush_fails}
        self._kinds = {kind: kinds[kind] for kind in kinds if random.random() < 0.5}
        self._witness = world.etcd
        self._alone = False
        self._world = world

    def _lasting(self, longest: float) -> float:
        return _LONGEST_SECONDS - 0.1 if self._alone else super()._lasting(longest)

    async def one_at_a_time(self, count: int) -> None:
        """Inject ``count`` faults, each after full recovery, and check that none stalls all hosts for too long."""
        kinds = [kind for kind in self._kinds if kind not in _SLOWER]
        self._at_decisions, self._alone = 0.0, True
        for kind in self._random.choices(kinds, k=count) if kinds else ():
            began = self._loop.time()
            self._kinds[kind]()
            await self._undo_until(began + _LONGEST_SECONDS)
            await self._world.wait_until_mirroring(f"mirroring did not resume after: {kind}")
            silence = self._world.silence(began)
            if silence > _SILENCE_SECONDS:
                self._journal.violated(f"{kind}: no host command completed for {silence:.1f} s")

    def _power_lost(self, array: SimulatedArray) -> None:
        """Cut an array's power, but only while mirroring, because unmirrored cached writes would be lost."""
        if self._world.whole:
            self._array_down(array, power=True)

    def _machine_paused(self) -> None:
        """Pause an array like a virtual machine, so that its clock stops too."""
        array = self._random.choice(self._arrays)
        process, began = array.process, self._loop.now()
        if array.name in self._busy or process is None:
            return

        def wake() -> None:
            process.lag += self._loop.now() - began
            process.resume()

        process.pause()
        self._begin("machine paused", array.name, wake, 7.0)

    def _witness_restored(self) -> None:
        """Restore the witness, once per run: now, or just after a tiebreak, when it does the most harm."""

        def restore() -> None:
            if not (self._over or self._journal.faults["witness restored"]):
                self._journal.fault("witness restored")
                self._witness.restore()

        if self._alone or self._random.random() < 0.3:
            restore()
        else:
            self._witness.named = restore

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
        self._witness.machine.up = False
        self._begin("witness down", WITNESS, lambda: setattr(self._witness.machine, "up", True), 8.0)


class StretchedWorld(Run):
    """One run with a stretched pair: two arrays, four hosts, a witness and a fault injector."""

    def __init__(self, seed: int) -> None:
        random = Random(f"stretched {seed}")
        super().__init__(seed, random)
        self.leased = seed % 2 == 1
        self.one_at_a_time = random.random() < _ONE_AT_A_TIME
        self.etcd = SimulatedEtcd(self.network, random, self.journal)
        self.arrays = tuple(
            SimulatedArray(
                name,
                self.network,
                Disk(name, random, self.journal),
                FenceLevel.NEVER,
                0,
                pairs=(PAIR,),
                group=(),
                stretched=True,
                leased=self.leased,
            )
            for name in SERIALS
        )
        for path in (self.network.path(*SERIALS), self.network.path(*reversed(SERIALS))):
            path.delay = random.choice((0.0003, 0.0003, 0.005, 0.05))
        for array in self.arrays:
            array.disk.slowness = random.choice((1.0, 1.0, 10.0))
        self.answered: list[float] = []
        """The completion times of host commands."""
        self.think = random.choice((0.1, 0.3) if self.one_at_a_time else (0.03, 0.06, 0.2))  # those runs are longer
        self.numbers = itertools.count(1)
        self.histories: list[list[Operation]] = [[] for _ in range(BLOCKS)]
        self.hosts = [StretchedHost(*host, self) for host in _HOSTS]
        self.faults = _Faults(self)

    async def main(self) -> None:
        for array in self.arrays:
            array.start(self.loop)
        await self._create()
        await self.wait_until_mirroring("the new pair did not reach PAIR")
        working = [Process(host.name, host.machine, self.loop).start(host.run()) for host in self.hosts]
        await asyncio.sleep(0.5)
        await self.inject_faults()
        self.faults.heal()
        self.journal.note("everything is healed")
        await self.wait_until_mirroring("mirroring did not resume after all faults were repaired")
        await asyncio.sleep(1.0)
        for host in self.hosts:
            host.working = False
        await asyncio.gather(*working)
        await asyncio.sleep(_LATEST_SECONDS)
        await self.wait_until_mirroring("mirroring stopped again without a fault")
        self._check()

    async def inject_faults(self) -> None:
        """Inject faults while the hosts run. The caller repairs all faults afterwards."""
        if self.one_at_a_time:
            await self.faults.one_at_a_time(3)
        else:
            await self.faults.run(self.random.choice((3.0, 8.0)), self.random.choice((0.3, 1.0, 3.0)))

    async def _create(self) -> None:
        """Create the pair, retrying for up to 10 seconds."""
        for _ in range(100):
            await asyncio.sleep(0.1)
            array = self.arrays[0]
            control = array.controls.get(PAIR)
            if control is not None and control.replica.is_connected and array.process is not None:
                with suppress(PairRefused):
                    await array.process.start(control.request(PairRequest(PairVerb.CREATE, control.serial)))
                    return

    async def wait_until_mirroring(self, otherwise: str) -> None:
        end = self.loop.time() + _HEALING_SECONDS
        while not (
            self.whole and all(not is_p_vol_arbiter(replica.record.committed.arbiter) for replica in self._replicas())
        ):
            await asyncio.sleep(0.25)
            if self.loop.time() > end:
                replicas = [(array.name, c.replica) for array in self.arrays for c in array.controls.values()]
                states = [
                    (name, replica.role.label, replica.state.name, replica.is_connected) for name, replica in replicas
                ]
                self.journal.violated(f"{otherwise}: {states}")

    @property
    def whole(self) -> bool:
        """Whether both replicas are connected, failover-ready and not in doubt."""
        replicas = self._replicas()
        return len(replicas) == 2 and all(
            replica.is_failover_ready and replica.is_connected and not replica.is_in_doubt for replica in replicas
        )

    def _replicas(self) -> list[Replica]:
        return [control.replica for array in self.arrays for control in array.controls.values()]

    def silence(self, since: float) -> float:
        """Return the longest interval after ``since`` in which no host command completed, in seconds."""
        times = [since, *(at for at in self.answered if at > since), self.loop.time()]
        return max(after - before for before, after in itertools.pairwise(times))

    def _check(self) -> None:
        for lba, history in enumerate(self.histories):
            if impossible := first_impossible(history):
                lines = "\n    ".join(map(str, around(history, impossible)))
                self.journal.violated(f"block {lba}: {impossible}; before it:\n    {lines}")
        one, other = (bytes(array.disk.volumes[PAIR].live) for array in self.arrays)
        if one != other:
            self.journal.violated("the replicas differ although the pair is in PAIR")


def run_stretched(seed: int, *, verbose: bool = False, digest: bool = False, tail: int = 0) -> Result:
    """Run one seed with a stretched pair. The options are those of ``world.run_seed``."""
    return run_world(StretchedWorld(seed), verbose=verbose, digest=digest, tail=tail)


def run_world(world: StretchedWorld, *, verbose: bool = False, digest: bool = False, tail: int = 0) -> Result:
    """Run an existing world, such as a scripted one, and return its result."""
    with substituted(world.random, world.etcd), surroundings(world, verbose=verbose):
        world.run()
    return world.result(sum(map(len, world.histories)), 0, digest=digest, tail=tail)
