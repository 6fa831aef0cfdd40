"""Cluster nodes that follow the protocol of ``initiator_shim.resource_agent.ownership``, and report to a checker.

The agent blocks, so it cannot run in virtual time. These nodes also take more risks: a standby node keeps sending
RESERVE, and an owner keeps writing on the paths to both sites until it is fenced or gives up.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field, replace
from math import inf
from random import Random

from initiator_shim.initiator.command_executor import execute_with_ua_retry, parse_sense
from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.resource_agent.ownership import (
    ARMING_TIMEOUT_SECONDS,
    RENEWAL_TIMEOUT_SECONDS,
    DiskError,
    DiskReserved,
    list_retry_pauses,
)
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.states import PairState
from storage_model.pair.timeouts import HOST_COMMAND_TIMEOUT_SECONDS, HOST_PATH_TIMEOUT_SECONDS
from storage_model.protocol.paced_reserve import PACED_RESERVE_6
from storage_model.protocol.pair_cdb import encode_report_status
from storage_model.protocol.pair_status import PairStatus
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction
from tests.campaigns.chaos.active_active.history import EMPTY, Kind, Operation
from tests.campaigns.chaos.quorum.history import ClusterHistory, Success
from tests.campaigns.simulation.clients import Client
from tests.campaigns.simulation.disks import number_of, numbered
from tests.campaigns.simulation.multipath import Verdict, judge
from tests.support.cdbs import RELEASE_6, RESERVE_6, read_cdb, write_cdb

QUORUM_LUN = 0
_DATA_REGIONS = 3
_STATUS_BYTES = 4096
_POLL_SECONDS = 0.1


@dataclass
class ChaosCluster:
    """The settings and the state that all nodes share. ``pause`` is the mean time between commands, in seconds."""

    history: ClusterHistory
    random: Random
    note: Callable[..., None]
    counts: Counter[str]
    data_luns: Sequence[int]
    block_bytes: int
    pause: float
    fua_share: float = 0.1
    patience: float = RENEWAL_TIMEOUT_SECONDS
    """The time without any renewal after which standby nodes reset the quorum disk. 0 is a lost heartbeat."""
    paced_share: float = 1.0
    """The probability that a node, from its boot on, sends paced renewals. The others send a plain RESERVE."""
    arming_poll_seconds: float = _POLL_SECONDS
    is_enabled: asyncio.Event = field(default_factory=asyncio.Event)
    nodes: dict[str, Node] = field(default_factory=dict)
    writers: dict[int, str] = field(default_factory=dict)
    """The node that has sent each block value, until the simulator sees it on a disk."""

    async def wait_for_service(self) -> Node:
        """Return a node as soon as it has renewed and written to all data volumes with commands sent from now on."""
        began = time.monotonic()
        while True:
            for node in self.nodes.values():
                if min(node.succeeded_at.values()) > began:
                    return node
            await asyncio.sleep(_POLL_SECONDS)

    async def disable(self) -> None:
        """Let the owner release the disk, and wait until all nodes are idle."""
        self.is_enabled.clear()
        while not all(node.is_idle for node in self.nodes.values()):  # noqa: ASYNC110 (nodes can be replaced)
            await asyncio.sleep(_POLL_SECONDS)

    def start_race(self, spread: float) -> None:
        """Let the idle nodes claim the disk, those of a random site up to ``spread`` seconds late.

        Otherwise the primary site would nearly always win, and few claims would swap the roles.
        """
        late_site = self.random.choice([node.site for node in self.nodes.values()])
        for node in self.nodes.values():
            node.start_delay = self.random.uniform(0, spread) if node.site == late_site else 0.0
        self.is_enabled.set()


class Node:
    """A node at ``site``, from its boot on. ``near`` leads through its shim, and ``far`` to the other site's array."""

    def __init__(self, name: str, site: str, near: Client, far: Client, cluster: ChaosCluster) -> None:
        self.name = name
        self.site = site
        self.is_idle = True
        self.start_delay = 0.0
        self.is_serving = False
        """True from the win on. Clearing it makes the node release the disk."""
        self.succeeded_at = dict.fromkeys((QUORUM_LUN, *cluster.data_luns), -inf)
        """By LUN, the start of the latest successful RESERVE or data write."""
        self.io_errors = 0
        """The number of results on data volumes that Linux would pass to the application as an error."""
        self.is_paced = cluster.random.random() < cluster.paced_share
        self._near = near
        self._far = far
        self._cluster = cluster
        self._history = cluster.history
        self._random = cluster.random

    async def run(self) -> None:
        """Compete for the quorum disk whenever the cluster is enabled, until cancelled."""
        self._history.end_tenure(self.name)
        while True:
            self.is_idle = True
            await self._cluster.is_enabled.wait()
            self.is_idle = False
            await asyncio.sleep(self.start_delay)

            if await self.win():
                await self._serve()
                await self._release()
            await self._pause(3)

    async def _pause(self, factor: float = 1.0) -> None:
        await asyncio.sleep(factor * self._cluster.pause * self._random.uniform(0.5, 1.5))

    async def _send(self, path: Client, lun: int, cdb: bytes, data: bytes = b"", length: int = 0) -> bytes:
        """Execute a command, and return its data. Raises DiskError."""
        subject = f"{self.name} {'near' if path is self._near else 'far'} LUN {lun} {cdb[:2].hex()}"
        try:
            outcome = await execute_with_ua_retry(path, lun, cdb, data, length, HOST_COMMAND_TIMEOUT_SECONDS)
        except SessionError as error:
            self._cluster.note(subject, type(error).__name__)
            raise DiskError from error

        verdict = judge(outcome)
        sense = parse_sense(outcome)
        self._cluster.note(subject, verdict.name, f"{sense.sense_key:X}/{sense.asc_ascq:04X}" if sense else "")
        if lun != QUORUM_LUN and verdict in (Verdict.WRITE_PROTECTED, Verdict.DISK_ERROR) and path is self._near:
            self.io_errors += 1
        if verdict is not Verdict.GOOD:
            raise DiskReserved if outcome.status == ScsiStatus.RESERVATION_CONFLICT else DiskError
        return bytes(outcome.data_in)

    # -------------------------------------------------------------------------------------------------- the quorum disk

    async def win(self) -> bool:
        """Reserve the disk or challenge its owner, once, and return True if this node then owns it."""
        return await self._reserve() or await self._challenge()

    async def renew(self) -> bool:
        """Repeat the RESERVE, and return True if it gets GOOD."""
        return await self._reserve(PACED_RESERVE_6 if self.is_paced else RESERVE_6)

    async def _reserve(self, cdb: bytes = RESERVE_6) -> bool:
        began = time.monotonic()
        try:
            with nullcontext() if cdb == PACED_RESERVE_6 else self._history.claiming(self.name):
                await self._send(self._near, QUORUM_LUN, cdb)
        except DiskError:
            self._history.end_tenure(self.name)
            self._cluster.counts["RESERVE failed"] += 1
            return False

        self._history.check_not_fenced(self.name, began, "sent a paced RESERVE that got GOOD")
        self._history.on_reserved(Success(self.name, began, time.monotonic()))
        self._cluster.counts["RESERVE GOOD"] += 1
        self.succeeded_at[QUORUM_LUN] = began
        return True

    async def _challenge(self) -> bool:
        """Reset the disk if its owner seems to be lost, and return True if this node then wins it."""
        commands = self._history.quorum_commands
        if not commands or time.monotonic() - commands[-1].ended < self._cluster.patience:
            return False

        with suppress(SessionError):
            session = await self._near.session()
            self._cluster.note(self.name, "resets the quorum disk")
            await session.task_management(
                TaskFunction.LOGICAL_UNIT_RESET, QUORUM_LUN, timeout=HOST_PATH_TIMEOUT_SECONDS
            )
            self._cluster.counts["challenges"] += 1
            deadline = time.monotonic() + ARMING_TIMEOUT_SECONDS
            await (self._wait_until_armed(deadline) if self.is_paced else asyncio.sleep(ARMING_TIMEOUT_SECONDS))
            for seconds in list_retry_pauses(deadline - time.monotonic()):
                await asyncio.sleep(seconds)
                if await self._reserve():
                    return True
        return False

    async def _wait_until_armed(self, deadline: float) -> None:
        cdb = encode_report_status(_STATUS_BYTES)
        while time.monotonic() < deadline:
            with suppress(DiskError):
                status = PairStatus.decode(await self._send(self._near, QUORUM_LUN, cdb, length=_STATUS_BYTES))
                if status.state is PairState.PSUS:
                    return
            await asyncio.sleep(self._cluster.arming_poll_seconds)

    async def _release(self) -> None:
        self._history.end_tenure(self.name)
        with suppress(DiskError):
            await self._send(self._near, QUORUM_LUN, RELEASE_6)

    async def _defend(self) -> None:
        """Renew the quorum disk until the service ends, or until the node has neither renewed nor written for long."""
        while self.is_serving and self._cluster.is_enabled.is_set():
            has_renewed = await self.renew()
            written_at = min((self.succeeded_at[lun] for lun in self._cluster.data_luns), default=-inf)
            confirmed_at = max(self.succeeded_at[QUORUM_LUN], written_at)
            if not has_renewed and time.monotonic() - confirmed_at > RENEWAL_TIMEOUT_SECONDS:
                break
            await self._pause()
        self.is_serving = False

    async def _write_quorum_disk(self) -> None:
        """Write beside the renewals, which a held write must not delay."""
        while self.is_serving:
            if self._random.random() < 0.2:
                with suppress(DiskError):
                    self._history.quorum_commands.append(await self._update(self._near, QUORUM_LUN, 0))
            await self._pause()

    # ------------------------------------------------------------------------------------------------- the data volumes

    async def _serve(self) -> None:
        self._history.service_starts += 1
        self._cluster.note(self.name, "starts the service")
        self._cluster.counts["service starts"] += 1
        self.is_serving = True
        await asyncio.gather(self._defend(), self._write_quorum_disk(), *map(self._work, self._cluster.data_luns))

    async def _work(self, lun: int) -> None:
        paths = [self._near, self._far]
        while self.is_serving:
            try:
                write = await self._update(paths[0], lun, self._random.randrange(_DATA_REGIONS))
            except DiskReserved:
                self._cluster.counts["nodes fenced"] += self.is_serving
                self.is_serving = False
            except DiskError:
                paths.reverse()
            else:
                self._history.check_not_fenced(self.name, write.began, "sent a write that got GOOD")
                self.succeeded_at[lun] = write.began
            await self._pause()

    async def read_everything(self) -> None:
        """Read all blocks that nodes write, which shows the loss of their last writes. Raises DiskError."""
        await self._read(self._near, QUORUM_LUN, 0)
        for lun in self._cluster.data_luns:
            for region in range(_DATA_REGIONS):
                await self._read(self._near, lun, region * REGION_BYTES // self._cluster.block_bytes)

    async def _update(self, path: Client, lun: int, region: int) -> Success:
        """Write a region's first block. It is read before, because the write would hide a loss. Raises DiskError."""
        lba = region * REGION_BYTES // self._cluster.block_bytes
        await self._read(path, lun, lba)

        # Record the write before it is sent, because the node may lose power.
        write = Operation(self.name, Kind.WRITE, next(self._history.values), EMPTY, time.monotonic(), inf)
        operations = self._history.blocks[lun, lba]
        position = len(operations)
        operations.append(write)

        await self._write(path, lun, lba, write.value, fua=self._random.random() < self._cluster.fua_share)
        operations[position] = replace(write, ended=time.monotonic())
        self._cluster.counts["writes"] += 1
        return Success(self.name, write.began, time.monotonic())

    async def _write(self, path: Client, lun: int, lba: int, value: int, *, fua: bool) -> None:
        await self._send(path, lun, write_cdb(lba, 1, fua=fua), numbered(value, 1)[: self._cluster.block_bytes])

    async def _read(self, path: Client, lun: int, lba: int) -> None:
        began = time.monotonic()
        value = number_of(await self._send(path, lun, read_cdb(lba, 1), length=self._cluster.block_bytes))
        self._history.blocks[lun, lba].append(Operation(self.name, Kind.READ, value, EMPTY, began, time.monotonic()))
