"""A cluster node on active/passive pairs, with a random workload in place of cluster software and applications."""

import asyncio
import itertools
from collections.abc import Awaitable
from dataclasses import dataclass
from typing import cast

from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.task import ScsiOutcome
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction
from tests.campaigns.simulation.arrays import LUNS, REGIONS, SERIALS
from tests.campaigns.simulation.clients import Client
from tests.campaigns.simulation.dependents import Dependents
from tests.campaigns.simulation.disks import BLOCK, number_of, numbered
from tests.campaigns.simulation.durability import Durability
from tests.campaigns.simulation.features import Fencing
from tests.campaigns.simulation.groups import Groups
from tests.campaigns.simulation.host_machine import SHIM, HostMachine
from tests.campaigns.simulation.ledger import Ledger
from tests.campaigns.simulation.network import Network
from tests.campaigns.simulation.readiness import Readiness
from tests.campaigns.simulation.registers import Outcome, Registers
from tests.campaigns.simulation.reservers import Reserver
from tests.campaigns.simulation.tables import Tables
from tests.support.cdbs import RELEASE_6, RESERVE_6, SYNCHRONIZE_CACHE, read_cdb, write_cdb

WORKERS = 2
_WRITERS = 3 * WORKERS
_REFUSED_WRITES = 0.15  # write probability after a rejection, e.g. at an S-VOL
_READ_ATTEMPTS = 3
_REGION = REGION_BYTES // BLOCK
_SHARED = range(4)  # blocks of the quorum volume that the owner writes
_CONFLICT = ScsiStatus.RESERVATION_CONFLICT


async def _gather[T](commands: list[Awaitable[T]]) -> list[T]:
    """Wait until all ``commands`` have ended. Return their results, or raise the first exception."""
    results = await asyncio.gather(*commands, return_exceptions=True)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return cast(list[T], results)


@dataclass
class Workload:
    """Parameters of a host's workload. The think times are means in seconds; the other fields are probabilities."""

    think: float
    cluster_think: float
    flush: float
    release: float
    stray: float
    reset: float
    new_login: float
    commit: float = 0.0


class Host(HostMachine):
    """One host machine, with a shim process and a process for the cluster software and applications."""

    def __init__(
        self,
        name: str,
        array: str,
        index: int,
        network: Network,
        ledger: Ledger,
        registers: Registers,
        tables: Tables,
        readiness: Readiness,
        durability: Durability,
        workload: Workload,
        numbers: itertools.count[int],
        fencing: Fencing | None,
        groups: Groups | None,
    ) -> None:
        super().__init__(name, array, network)
        random = network.random
        self.serial = SERIALS[array]
        self._index = index
        self._ledger = ledger
        self._registers = registers
        self._tables = tables
        self._readiness = readiness
        self._durability = durability
        self._workload = workload
        self._numbers = numbers
        self._challenged: asyncio.Event
        self._client: Client
        self._quorum: Client
        """The cluster software's session, which may be the same as ``_client``."""
        self._owner = False
        self._boots = 0
        self._groups = groups
        self._dependents = Dependents(index, self.serial, random, groups) if groups is not None else None
        self.reserver = Reserver(fencing, index + 1, self.serial, random, self._journal, tables) if fencing else None

    async def _run_cluster(self) -> None:
        self._owner = False
        name = f"iqn.2026-11.org.pairvol:{self.name}"
        self._client = self._quorum = Client(name, bytes.fromhex("00023d000001"), self.name, SHIM)
        if self._workload.new_login:
            self._boots += 1
            self._quorum = Client(name, b"\0\x02\x3d" + self._boots.to_bytes() + bytes(2), self.name, SHIM, counts=True)
        self._challenged = asyncio.Event()
        loop = asyncio.get_running_loop()
        tasks = [loop.create_task(self._work(worker)) for worker in range(WORKERS)]
        tasks.append(loop.create_task(self._compete()))
        if self.reserver is not None:
            tasks.append(loop.create_task(self.reserver.run(self._client, lambda: self.working)))
        if self._dependents is not None:
            tasks.append(loop.create_task(self._dependents.run(self._write_step, lambda: self.working)))
        await asyncio.gather(*tasks)

    # -------------------------------------------------------------------------------------------------- the data volume

    @staticmethod
    def _units(index: int) -> list[range]:
        """Return the block ranges that only this worker writes. For some workers, one spans a region boundary."""
        units = [range(region * _REGION + 2 * index + 1, region * _REGION + 2 * index + 3) for region in range(5)]
        if index < REGIONS["data0"] - 1:
            border = (index + 1) * _REGION
            units.append(range(border - 1, border + 1))
        return units

    async def _work(self, worker: int) -> None:
        random = self._random
        units = self._units(self._index * WORKERS + worker)
        everything = [unit for index in range(_WRITERS) for unit in self._units(index)]
        writes = 0.7
        while True:
            await asyncio.sleep(self._workload.think * random.expovariate(1.0))
            if not self.working:
                continue
            try:
                chance = random.random()
                if chance < writes:
                    outcome = await self._write_some(units)
                    writes = 0.7 if outcome.status == ScsiStatus.GOOD else _REFUSED_WRITES
                elif chance < writes + self._workload.flush:
                    await self._commit_some(units)
                else:
                    unit = random.choice(everything)
                    is_recent = random.random() < 0.5
                    await self.read("data0", self._registers.last_written.get("data0", unit) if is_recent else unit)
                    await asyncio.sleep(0.1 * random.random() if writes == _REFUSED_WRITES else 0.0)
            except SessionError:
                await asyncio.sleep(0.3 * random.random())

    async def _write_some(self, units: list[range]) -> ScsiOutcome:
        """Send one write, perhaps with a flush, or several concurrent ones that the array can batch.

        Raise ``SessionError``.
        """
        random = self._random
        if self._workload.commit and random.random() < self._workload.commit:
            outcome = await self.write("data0", random.choice(units))
            await self._flush("data0")
            return outcome
        if random.random() < 0.7:
            return await self.write("data0", random.choice(units), fua=random.random() < 0.1)
        blocks = [range(lba, lba + 1) for unit in random.sample(units, 3) for lba in unit]
        fua = random.random() < 0.1
        return (await _gather([self.write("data0", block, fua=fua) for block in blocks]))[0]

    async def _commit_some(self, units: list[range]) -> None:
        """Send one flush, or several overlapping ones that each follow a write, as a database does."""

        async def commit(unit: range) -> None:
            await asyncio.sleep(0.002 * self._random.random())
            await self.write("data0", unit)
            await self._flush("data0")

        if self._random.random() < 0.5:
            await self._flush("data0")
        else:
            await _gather([commit(unit) for unit in self._random.sample(units, 4)])

    async def _write_step(self, pair: str, lbas: range, step: int) -> ScsiOutcome:
        return await self.write(pair, lbas, fua=True, step=step)

    def _port(self, pair: str) -> Client:
        return self._quorum if pair == "quorum0" else self._client

    async def write(self, pair: str, lbas: range, *, fua: bool = False, step: int | None = None) -> ScsiOutcome:
        """Send a uniquely numbered write and report it to the checkers. Raise ``SessionError``."""
        client = self._port(pair)
        await client.session()
        value = next(self._numbers)
        begin = self._journal.clock()
        write = self._registers.begin_write(pair, self.serial, lbas, value)
        nexus = self._tables.nexus(self.serial, client.nexus)
        self._tables.begin_write(value, nexus)
        if self._groups is not None and step is not None:
            self._groups.step(value, step)
        outcome = Outcome.UNKNOWN
        mirrored = self._durability.begin_write(pair, value)
        try:
            cdb = write_cdb(lbas.start, len(lbas), fua=fua)
            result = await client.execute(LUNS[pair], cdb, numbered(value, len(lbas)))
            if result.status == ScsiStatus.GOOD:
                outcome = Outcome.ACKNOWLEDGED
                self._durability.on_write_acknowledged(mirrored, self.array, fua=fua)
            elif result.status == _CONFLICT:
                outcome = Outcome.REFUSED
        finally:
            self._registers.end_write(write, outcome)
            self._journal.note(self.name, "writes", pair, lbas.start, "value", value, outcome.name)
            self._journal.outcomes[f"write {outcome.value}"] += 1
        if outcome is not Outcome.UNKNOWN:
            self._tables.accessed(pair, self.serial, nexus, begin, writes=True, good=outcome is Outcome.ACKNOWLEDGED)
        if outcome is Outcome.ACKNOWLEDGED and pair == "quorum0":
            self._ledger.written(pair, self.serial, client.nexus, begin, self._journal.clock())
        return result

    async def _flush(self, pair: str) -> None:
        await self._client.session()
        begun = self._registers.begin_flush(pair, self.serial)
        covered = self._durability.begin_flush(pair)
        outcome = await self._client.execute(LUNS[pair], SYNCHRONIZE_CACHE)
        if outcome.status == ScsiStatus.GOOD:
            self._durability.check(covered, self.array)
            self._registers.end_flush(pair, self.serial, begun)
            self._journal.note(self.name, "has flushed", pair)

    async def read(self, pair: str, lbas: range) -> None:
        """Read blocks and report the result to the checkers. Raise ``SessionError``."""
        client = self._port(pair)
        await client.session()
        reads = self._registers.begin_read(pair, self.serial, lbas)
        standing = self._readiness.standing(pair, self.serial)
        data = None
        begin = self._journal.clock()
        try:
            result = await client.execute(LUNS[pair], read_cdb(lbas.start, len(lbas)), data_in_length=len(lbas) * BLOCK)
            if result.status == ScsiStatus.GOOD and len(result.data_in) == len(lbas) * BLOCK:
                data = result.data_in
                self._journal.outcomes["read"] += 1
        finally:
            values = None if data is None else [number_of(data[at : at + 8]) for at in range(0, len(data), BLOCK)]
            self._journal.note(self.name, "reads", pair, lbas.start, "values", values)
            self._registers.end_read(reads, values)
        if data is not None or result.status == _CONFLICT:
            nexus = self._tables.nexus(self.serial, client.nexus)
            self._tables.accessed(pair, self.serial, nexus, begin, writes=False, good=data is not None)
        await self._readiness.check(self._client, pair, self.serial, standing, result)

    async def read_all(self, pair: str) -> None:
        """Read and check the whole volume, at the end of a run."""
        regions = range(REGIONS[pair])
        for first in (region * _REGION for region in regions):
            for attempt in range(_READ_ATTEMPTS):
                try:
                    await self.read(pair, range(first, first + _REGION))
                    break
                except SessionError:  # a command from before the repair timed out and closed the session
                    if attempt == _READ_ATTEMPTS - 1:
                        raise

    # ------------------------------------------------------------------------------------------------ the quorum volume

    def challenge(self) -> None:
        """Simulate the loss of the cluster heartbeat, which makes this host race for the quorum volume."""
        if self.cluster is not None and self.cluster.alive and hasattr(self, "_challenged"):
            self._challenged.set()

    async def _compete(self) -> None:
        random = self._random
        workload = self._workload
        while True:
            try:
                async with asyncio.timeout(workload.cluster_think * random.expovariate(1.0) + 0.01):
                    await self._challenged.wait()
            except TimeoutError:
                pass
            challenged = self._challenged.is_set()
            self._challenged.clear()
            if not self.working:
                continue
            try:
                if challenged:
                    await self._reset()
                    await self._reserve()
                else:
                    await self._one_step()
            except SessionError:
                await asyncio.sleep(0.3 * random.random())

    async def _one_step(self) -> None:
        random = self._random
        workload = self._workload
        chance = random.random()
        if chance < workload.stray:
            await self.write("quorum0", range(16 + self._index, 17 + self._index))
        elif chance < workload.stray + workload.reset:
            await self._reset()
        elif self._owner and chance < workload.stray + workload.reset + workload.new_login:
            await self._quorum.log_out()  # the host remains the owner
        elif not self._owner or chance < workload.stray + workload.reset + 0.3:
            await self._reserve()
        elif chance > 1 - workload.release:
            self._owner = False
            await self._quorum.execute(LUNS["quorum0"], RELEASE_6)
            self._journal.note(self.name, "releases")
        elif random.random() < 0.7:
            result = await self.write("quorum0", random.choice([range(lba, lba + 1) for lba in _SHARED]))
            self._owner = self._owner and result.status != _CONFLICT
        else:
            lba = random.choice(_SHARED)
            await self.read("quorum0", range(lba, lba + 1))

    async def _reset(self) -> None:
        session = await self._quorum.session()
        await session.task_management(TaskFunction.LOGICAL_UNIT_RESET, LUNS["quorum0"], timeout=5.0)
        self._journal.note(self.name, "resets the quorum volume")
        self._journal.outcomes["LUN reset"] += 1

    async def _reserve(self) -> None:
        await self._quorum.session()
        begin = self._journal.clock()
        self._owner = False
        outcome = await execute_with_ua_retry(self._quorum, LUNS["quorum0"], RESERVE_6, b"", 0, 8.0)
        text = "GOOD" if outcome.status == ScsiStatus.GOOD else f"status {outcome.status:02X}h"
        self._journal.note(self.name, "reserves:", text)
        self._journal.outcomes[f"RESERVE {text}"] += 1
        if outcome.status == ScsiStatus.GOOD:
            self._owner = True
            self._ledger.reserved("quorum0", self.serial, self._quorum.nexus, begin, self._journal.clock())
