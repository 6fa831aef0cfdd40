"""An in-process array whose writes block at a gate, with a count of the resources that it holds for initiators."""

import asyncio
import gc
import os
import socket
import struct
import threading
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import Any

from initiator_shim.named_commands import build_command
from storage_model.standards.iscsi_pdu import NopInPdu, NopOutPdu, Pdu, ScsiCommandPdu, ScsiResponsePdu, lun_to_bytes
from storage_model.volume import Buffer, Writes
from target.iscsi.connection import Connection, Phase
from target.iscsi.events import Limits, TargetDescription
from target.iscsi.outstanding_commands import OutstandingCommand
from target.iscsi.portal import IscsiPortal
from target.scsi.device_server import DeviceServer
from target.scsi.unit.logical_unit import LogicalUnit, UnitIdentity
from target.testing.harness.waiting import wait_until
from target.volumes.memory_volume import MemoryVolume
from tests.support.cdbs import read_cdb, write_cdb
from tests.support.raw_initiator import RawInitiator

IQN = "iqn.2026-11.org.pairvol:gated"
BLOCK = 512
VOLUME_BYTES = 64 << 20
LUN_0 = lun_to_bytes(0)
LUN_1 = lun_to_bytes(1)
GATE_SECONDS = 20.0


class GatedVolume(MemoryVolume):
    """A volume whose writes run in threads, like those of a file, and block there while the gate is closed.

    ``waiting`` counts the writes at the gate. ``written`` lists (offset, first byte) of those that passed it.
    """

    def __init__(self, threads: int = 4) -> None:
        super().__init__(VOLUME_BYTES, BLOCK)
        self.written: list[tuple[int, int]] = []
        self.waiting = 0
        self._gate = threading.Event()
        self._gate.set()
        self._executor = ThreadPoolExecutor(threads, thread_name_prefix="gated-volume")

    def close_gate(self) -> None:
        self._gate.clear()

    def open_gate(self) -> None:
        self._gate.set()

    async def write(self, offset_bytes: int, data: Buffer, *, fua: bool = False) -> None:
        self.waiting += 1
        try:
            await asyncio.get_running_loop().run_in_executor(self._executor, self._in_thread, offset_bytes, data)
        finally:
            self.waiting -= 1
        await super().write(offset_bytes, data, fua=fua)

    def commit_now(self, writes: Writes) -> bool:
        return False

    def _in_thread(self, offset_bytes: int, data: Buffer) -> None:
        """Wait for the gate and record the write, even if the caller has been cancelled."""
        if not self._gate.wait(GATE_SECONDS):
            raise AssertionError("a test left the gate closed")
        self.written.append((offset_bytes, data[0]))

    async def close(self) -> None:
        self.open_gate()
        await asyncio.to_thread(self._executor.shutdown)
        await super().close()


def write_command(lba: int, data: bytes = b"", blocks: int | None = None, **fields: Any) -> ScsiCommandPdu:
    """Build a WRITE(10). By default all its data is immediate data."""
    count = len(data) // BLOCK if blocks is None else blocks
    cdb = write_cdb(lba, count).ljust(16, b"\0")
    pdu = ScsiCommandPdu(write=True, lun=LUN_0, cdb=cdb, expected_data_transfer_length=count * BLOCK, data=data)
    return replace(pdu, **fields)


def read_command(lba: int, blocks: int, **fields: Any) -> ScsiCommandPdu:
    cdb = read_cdb(lba, blocks).ljust(16, b"\0")
    pdu = ScsiCommandPdu(read=True, lun=LUN_0, cdb=cdb, expected_data_transfer_length=blocks * BLOCK)
    return replace(pdu, **fields)


TEST_UNIT_READY = ScsiCommandPdu(lun=LUN_0, cdb=bytes(16))
RESERVE_6 = ScsiCommandPdu(lun=LUN_0, cdb=build_command("RESERVE(6)").cdb.ljust(16, b"\0"))


def block(value: int, count: int = 1) -> bytes:
    return bytes((value,)) * (BLOCK * count)


@dataclass
class GatedArray:
    """An array with two logical units, of which LUN 0 is gated. Its initiators are closed with it."""

    portal: IscsiPortal
    server: DeviceServer
    volume: GatedVolume
    sockets_at_start: int
    initiators: list[RawInitiator] = field(default_factory=list)

    @property
    def address(self) -> tuple[str, int]:
        host, _, port = self.portal.addresses[0].rpartition(":")
        return host, int(port)

    @property
    def unit(self) -> LogicalUnit:
        return self.server.logical_units[0]

    async def initiator(self) -> RawInitiator:
        """Open a connection without logging in."""
        initiator = RawInitiator(*await asyncio.open_connection(*self.address))
        self.initiators.append(initiator)
        return initiator

    async def session(self, isid: int = 1, **pairs: str) -> RawInitiator:
        """Log in and clear the power-on unit attentions."""
        initiator = await self.initiator()
        await log_in(initiator, isid, **pairs)
        for lun in (LUN_0, LUN_1):
            initiator.command(TEST_UNIT_READY, lun=lun)
            assert (await initiator.expect(ScsiResponsePdu)).status in (0, 2)
        return initiator

    def serving(self, initiator: RawInitiator) -> Any:
        """Return the array's end of the initiator's connection, or None once it has closed."""
        return next((one for one in self.portal._connections if one.peer == initiator.name), None)

    def transport(self, initiator: RawInitiator) -> asyncio.Transport:
        return self.serving(initiator)._transport

    def phase(self, initiator: RawInitiator) -> Phase:
        serving = self.serving(initiator)
        return Phase.ENDED if serving is None else serving._connection.phase

    def has_dropped(self, initiator: RawInitiator) -> bool:
        """Return True if the session is logging out or has ended, or if all tasks of LUN 0 are aborted."""
        if self.phase(initiator) in (Phase.LOGGING_OUT, Phase.ENDED):
            return True
        tasks = self.unit.tasks.all()
        return bool(tasks) and all(task.is_aborted for task in tasks)

    async def read_block(self, lba: int) -> bytes:
        return bytes(await self.volume.read(lba * BLOCK, BLOCK))

    def holds(self) -> dict[str, int]:
        """Return the nonzero counts of all resources that initiators can make the array hold."""
        counts = {
            "connections": len(self.portal._connections),
            "sessions": len(self.portal.sessions),
            "portal tasks": len(self.portal._tasks),
            "asyncio tasks": len(asyncio.all_tasks()) - 1,
            "writes in the volume": self.volume.waiting,
        }
        for lun, unit in self.server.logical_units.items():
            counts |= {
                f"tasks of LUN {lun}": len(unit.tasks),
                f"watchers of LUN {lun}": len(unit.tasks._watchers),
                f"ordered tasks of LUN {lun}": len(unit.tasks.ordered),
                f"ranges of LUN {lun}": len(unit.range_lock._shared) + len(unit.range_lock.exclusive),
                f"holders of LUN {lun}": int(unit.reservation.holder is not None),
                f"removal prevented at LUN {lun}": len(unit.removal_preventers),
                f"CDB formats noted at LUN {lun}": len(unit.omits_lun_in_cdb),
                f"nexuses of LUN {lun}": len(unit.unit_attentions.nexuses) + len(unit.unit_attentions.pending),
            }
        return {name: count for name, count in counts.items() if count}

    async def settled(self, *expected_connections: RawInitiator) -> None:
        """Close all other initiators, then assert that the array has freed all resources, buffers and sockets."""
        for initiator in self.initiators:
            if initiator not in expected_connections:
                await initiator.close()
        await wait_until(lambda: not self.holds(), what="nothing held", within=5)
        # No gc.collect(): a closed connection must be freed by reference counting alone.
        left = live_objects()
        sockets = sockets_open()
        assert not left, left
        assert sockets <= self.sockets_at_start, sockets


def live_objects() -> dict[str, int]:
    """Return the nonzero counts of live Connection and OutstandingCommand objects."""
    counts = {"Connection": 0, "OutstandingCommand": 0}
    for thing in gc.get_objects():
        if isinstance(thing, Connection | OutstandingCommand):
            counts[type(thing).__name__] += 1
    return {name: count for name, count in counts.items() if count}


def sockets_open() -> int:
    """Return the number of open sockets in this process, including those of the event loop."""
    count = 0
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # the descriptor used by listdir is already closed
            count += os.readlink(f"/proc/self/fd/{name}").startswith("socket:")
    return count


@asynccontextmanager
async def gated_array(limits: Limits | None = None, threads: int = 4) -> AsyncIterator[GatedArray]:
    """Run a ``GatedArray``. On exit, open the gate, close its initiators and stop the portal."""
    gc.collect()  # GatedArray.settled() must not count the garbage of earlier tests in this process
    volume = GatedVolume(threads)
    units = {
        0: LogicalUnit(0, volume, UnitIdentity("gated")),
        1: LogicalUnit(1, MemoryVolume(1 << 20), UnitIdentity("plain")),
    }
    server = DeviceServer(units, target_iqn=IQN)
    portal = IscsiPortal(TargetDescription(IQN), server, limits or Limits())
    server.transports.add(portal)
    await portal.start("127.0.0.1:0")
    array = GatedArray(portal, server, volume, sockets_open())
    try:
        yield array
    finally:
        volume.open_gate()
        for initiator in array.initiators:
            await initiator.close()
        async with asyncio.timeout(10):
            await portal.stop()
            await volume.close()


async def log_in(initiator: RawInitiator, isid: int = 1, **pairs: str) -> None:
    begin_login(initiator, isid, **pairs)
    response = await initiator.receive()
    assert getattr(response, "status", None) == 0, response


def begin_login(initiator: RawInitiator, isid: int = 1, **pairs: str) -> None:
    """Send the single login request without waiting for the response."""
    names = {"InitiatorName": "iqn.2026-11.org.example:host", "TargetName": IQN, "SessionType": "Normal"}
    initiator.send(initiator.login_request({**names, **pairs}, isid=bytes((0x80, 0, 0, 0, 0, isid))))


async def responses_so_far(initiator: RawInitiator) -> list[Pdu]:
    """Send a ping and return the PDUs that arrive before its reply, which avoids waiting for a timeout."""
    ping = NopOutPdu(immediate=True, itt=0x7FFF0001, cmd_sn=initiator.cmd_sn)
    initiator.send(ping)
    answers: list[Pdu] = []
    while not isinstance(pdu := await initiator.receive(), NopInPdu) or pdu.itt != ping.itt:
        answers.append(pdu)
    return answers


def reset(initiator: RawInitiator) -> None:
    """Close the connection with RST (SO_LINGER of 0), unless it is already closed."""
    writer = initiator._writer
    sock = writer.get_extra_info("socket")
    if sock.fileno() >= 0:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        writer.transport.abort()
