"""A host that outlives both arrays, sends no FUA, and flushes only on request. Its reads show any lost write.

Each worker owns a few regions of one volume, and has at most one command in flight for a block. A block must therefore
have the value of its last acknowledged write, or that of a later one that has failed.
"""

import asyncio
from collections.abc import Collection
from dataclasses import dataclass, field
from functools import partial
from itertools import count

from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.initiator.transport import DEFAULT_ISID
from initiator_shim.named_commands import build_command
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.timeouts import HOST_COMMAND_TIMEOUT_SECONDS, HOST_PATH_TIMEOUT_SECONDS
from storage_model.standards.scsi_task import ScsiStatus
from tests.campaigns.simulation.arrays import LUNS, PORTAL, REGIONS
from tests.campaigns.simulation.clients import Client
from tests.campaigns.simulation.disks import BLOCK, list_numbers, numbered
from tests.campaigns.simulation.event_loop import Process
from tests.campaigns.simulation.features import Command
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.sites import SimulatedSites
from tests.support.cdbs import SYNCHRONIZE_CACHE, read_cdb, write_cdb

TUNNEL = "127.0.0.1"
"""The name of the host's machine, which the arrays see as its address. It is that of the near end of a tunnel."""

_WORKERS_PER_VOLUME = 2
_WORKER_REGIONS = 3  # more than the longest write that never yields
_WORKER_BLOCKS = _WORKER_REGIONS * REGION_BYTES // BLOCK
_RETRY_SECONDS = 0.3
_ZEROING = Command.WRITE_SAME_ZEROS, Command.WRITE_SAME_UNMAP, Command.UNMAP


@dataclass
class _Block:
    """The values that a block may have."""

    acknowledged: int = 0
    command: Command | None = None
    doubtful: set[int] = field(default_factory=set)
    """The values of the later writes, which are in flight or have failed."""
    overwritten: set[int] = field(default_factory=set)
    """The values that were replaced while the write cache may have been on."""
    resurrected: set[int] = field(default_factory=set)
    """The overwritten values that an excused loss may have brought back."""

    def allows(self, value: int) -> bool:
        return value == self.acknowledged or value in self.doubtful or value in self.resurrected

    def acknowledge(self, value: int, command: Command, *, may_be_cached: bool) -> None:
        earlier = {self.acknowledged, *self.doubtful, *self.resurrected, *self.overwritten}
        self.overwritten = earlier if may_be_cached else set()
        self.acknowledged = value
        self.command = command
        self.doubtful.clear()
        self.resurrected.clear()


@dataclass
class _Worker:
    volume: str
    blocks: dict[int, _Block]
    paths: list[Client]
    """The sessions that reach the volume. The worker uses the first one."""
    is_path_writable: bool = False
    """Whether the last change on that path got GOOD. A flush at an active/passive S-VOL would cover nothing."""

    def on_flushed(self) -> None:
        for block in self.blocks.values():
            block.overwritten.clear()


class UnflushingHost:
    """The host and the checker. Create it before the arrays start, because it adds its regions to the volumes."""

    def __init__(self, sites: SimulatedSites) -> None:
        self._sites = sites
        self._random = random = sites.random
        self._journal = sites.journal
        self._values = count(1)
        self._process = Process("host", sites.network.machine(TUNNEL), sites.loop)
        self._tasks: list[asyncio.Task[None]] = []
        self._missing_changes = 0
        self._has_written = asyncio.Event()
        self._workers: list[_Worker] = []
        self.may_be_cached = sites.features.has_write_cache
        """Whether the write cache may be on. The caller sets it before it turns the cache on."""
        self.checked = 0

        clients = [Client("iqn.2026-11.org.pairvol:host", DEFAULT_ISID, each.name, PORTAL) for each in sites.arrays]
        for volume in sites.features.volumes:
            paths = [random.choice(clients)] if volume in sites.features.unreplicated else clients
            first = REGIONS[volume] * REGION_BYTES // BLOCK  # the checker of resync images ignores the blocks from here
            end = first + _WORKERS_PER_VOLUME * _WORKER_BLOCKS
            for start in range(first, end, _WORKER_BLOCKS):
                blocks = {lba: _Block() for lba in range(start, start + _WORKER_BLOCKS)}
                self._workers.append(_Worker(volume, blocks, list(paths)))
            for array in sites.arrays:
                array.sizes[volume] = end * BLOCK

    async def write(self, count: int) -> None:
        """Let some workers write, and return at the instant of the ``count``-th GOOD. Other writes may be in flight."""
        await asyncio.gather(*self._tasks)
        self._missing_changes = count
        self._has_written.clear()
        workers = self._random.sample(self._workers, self._random.choice((1, 1, len(self._workers))))
        self._tasks = [self._process.start(self._work(worker)) for worker in workers]
        await self._has_written.wait()

    async def verify(self, excused: Collection[str] = ()) -> None:
        """Read and check all blocks. The ``excused`` volumes may have lost their cached writes."""
        await asyncio.gather(*self._tasks)
        for worker in self._workers:
            for block in worker.blocks.values() if worker.volume in excused else ():
                block.resurrected |= block.overwritten
        await asyncio.gather(*(self._process.start(self._verify(worker)) for worker in self._workers))

    def on_cache_off(self) -> None:
        """Require from now on that all acknowledged writes are durable, also the earlier ones."""
        self.may_be_cached = False
        for worker in self._workers:
            worker.on_flushed()

    async def flush(self) -> None:
        """Let each worker flush that has just written. It does so twice, because a second flush has nothing to do."""

        async def flush(worker: _Worker) -> None:
            for _ in range(2):
                if await self._send(worker, worker.volume, SYNCHRONIZE_CACHE) is not None:
                    worker.on_flushed()

        await asyncio.gather(*self._tasks)
        await asyncio.gather(*(self._process.start(flush(each)) for each in self._workers if each.is_path_writable))

    async def _verify(self, worker: _Worker) -> None:
        self._random.shuffle(worker.paths)
        worker.is_path_writable = False
        cdb = read_cdb(min(worker.blocks), _WORKER_BLOCKS)
        while (outcome := await self._send(worker, worker.volume, cdb, read_bytes=_WORKER_BLOCKS * BLOCK)) is None:
            await self._change_path(worker)

        self.checked += _WORKER_BLOCKS
        for (lba, block), value in zip(worker.blocks.items(), list_numbers(bytes(outcome.data_in)), strict=True):
            if not block.allows(value):
                self._journal.violated(
                    Invariant.SURVIVING_WRITES,
                    f"{worker.volume}: block {lba} at {worker.paths[0].host} has the value {value}, although"
                    f" {block.command and block.command.value} has got GOOD for {block.acknowledged}",
                )

    async def _work(self, worker: _Worker) -> None:
        random = self._random
        while not self._has_written.is_set():
            command = random.choice(self._sites.features.commands)
            if command is Command.LONG_WRITE:  # it yields only after a short command to another volume
                neighbour = next(each for each in self._sites.features.volumes if each != worker.volume)
                await self._send(worker, neighbour, read_cdb(0, 1), read_bytes=BLOCK)

            changes = [self._change(worker, command, lbas) for lbas in self._choose_ranges(worker, command)]
            worker.is_path_writable = all(await asyncio.gather(*changes))
            if not worker.is_path_writable:
                await self._change_path(worker)
            await asyncio.sleep(random.choice((0.0, 0.01)) * random.random())

    def _choose_ranges(self, worker: _Worker, command: Command) -> list[range]:
        """Return the blocks of each command. Short ones keep to a few blocks, so that they overwrite each other."""
        random = self._random
        first = min(worker.blocks)
        everything = range(first, first + _WORKER_BLOCKS)
        short = [range(lba, lba + 1) for lba in everything[::7]]
        match command:
            case Command.BATCH:
                return random.sample(short, 4)
            case Command.LONG_WRITE:
                return [everything]
            case Command.WRITE | Command.WRITE_AND_VERIFY | Command.COMPARE_AND_WRITE:
                return [random.choice(short)]
        return [random.choice((everything, everything[:8]))]

    async def _change(self, worker: _Worker, command: Command, lbas: range) -> bool:
        """Send one command, and return True if it gets GOOD."""
        value = 0 if command in _ZEROING else next(self._values)
        blocks = [worker.blocks[lba] for lba in lbas]
        for block in blocks:
            block.doubtful.add(value)
        request = _encode(command, lbas, value, expected=blocks[0].acknowledged)
        is_good = await self._send(worker, worker.volume, *request) is not None
        array = worker.paths[0].host
        self._journal.note(command.value, "at", array, worker.volume, lbas, value, "GOOD" if is_good else "fails")
        if not is_good:
            return False

        for block in blocks:
            block.acknowledge(value, command, may_be_cached=self.may_be_cached)
        self._journal.outcomes[f"unflushed {command.value}"] += 1
        self._missing_changes -= 1
        if not self._missing_changes:
            self._has_written.set()
        return True

    async def _send(
        self, worker: _Worker, volume: str, cdb: bytes, data: bytes = b"", *, read_bytes: int = 0
    ) -> ScsiOutcome | None:
        """Send a command on the worker's path. Return its outcome if that is GOOD."""
        path = worker.paths[0]
        try:
            outcome = await execute_with_ua_retry(
                path, LUNS[volume], cdb, data, read_bytes, HOST_COMMAND_TIMEOUT_SECONDS
            )
        except SessionError:
            await asyncio.sleep(HOST_PATH_TIMEOUT_SECONDS if data else 0.0)  # as long as a write may still be applied
            return None
        return outcome if outcome.status == ScsiStatus.GOOD else None

    async def _change_path(self, worker: _Worker) -> None:
        worker.paths.reverse()
        await asyncio.sleep(_RETRY_SECONDS)


def _encode(command: Command, lbas: range, value: int, *, expected: int) -> tuple[bytes, bytes]:
    """Return the CDB and the data that give ``value`` to the blocks."""
    build = partial(build_command, lba=lbas.start, blocks=len(lbas))
    match command:
        case Command.WRITE | Command.BATCH | Command.LONG_WRITE:
            return write_cdb(lbas.start, len(lbas)), numbered(value, len(lbas))
        case Command.WRITE_AND_VERIFY:
            return build("WRITE AND VERIFY(10)").cdb, numbered(value, len(lbas))
        case Command.WRITE_SAME | Command.WRITE_SAME_ZEROS | Command.WRITE_SAME_UNMAP:
            return build("WRITE SAME(10)", unmap=command is Command.WRITE_SAME_UNMAP).cdb, numbered(value, 1)
        case Command.UNMAP:
            unmap = build("UNMAP")
            return unmap.cdb, bytes(unmap.data_out)
        case Command.COMPARE_AND_WRITE:
            return build("COMPARE AND WRITE").cdb, numbered(expected, 1) + numbered(value, 1)
