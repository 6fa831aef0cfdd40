"""Sessions dropped during writes to a file volume: no socket leaks and no acknowledged write is lost.

Worker threads write the file. The data is checked again after a restart of the array.
"""

import asyncio
import os
import random
import socket
import struct
from pathlib import Path

import pytest

from storage_model.standards.iscsi_pdu import (
    RESERVED_TAG,
    DataOutPdu,
    LogoutRequestPdu,
    R2TPdu,
    ScsiCommandPdu,
    ScsiResponsePdu,
    TaskManagementRequestPdu,
    lun_to_bytes,
)
from target.testing.harness.waiting import wait_until
from tests.support.array_process import ArrayProcess, running_array
from tests.support.cdbs import read_cdb, write_cdb
from tests.support.raw_initiator import RawInitiator

pytestmark = pytest.mark.sample("none")

BLOCK = 512
BLOCKS_PER_WRITE = 1024  # 512 KiB: needs an R2T and a worker thread
AREAS = 8
ROUNDS = 60
LUN = lun_to_bytes(0)


def write_command(area: int) -> ScsiCommandPdu:
    cdb = write_cdb(area * BLOCKS_PER_WRITE, BLOCKS_PER_WRITE).ljust(16, b"\0")
    return ScsiCommandPdu(write=True, lun=LUN, cdb=cdb, expected_data_transfer_length=BLOCKS_PER_WRITE * BLOCK)


async def write(initiator: RawInitiator, area: int, version: int, share: float) -> bool:
    """Write ``version`` to an area, sending only the fraction ``share`` of the data. Return True on GOOD.

    If ``share`` is below 1, return False without waiting for the status. A share of 0.99 sends all the data.
    """
    itt = initiator.command(write_command(area))
    total = BLOCKS_PER_WRITE * BLOCK
    sent = 0
    while sent < share * total:
        r2t = await initiator.expect(R2TPdu)
        length = r2t.desired_data_transfer_length
        start = 0
        while start < length and sent < share * total:
            size = min(65536, length - start)
            data = version.to_bytes(4, "big") * (size // 4)
            final = start + size == length
            initiator.send(DataOutPdu(final, LUN, itt, r2t.ttt, 0, start // 65536, r2t.buffer_offset + start, data))
            start = start + size
            sent = sent + size
    if share < 1:
        return False
    response = await initiator.expect(ScsiResponsePdu)
    return response.status == 0


def drop(rng: random.Random, initiator: RawInitiator) -> None:
    """Abort the connection: after a logout, a LUN reset or garbage, with a TCP reset, or without warning."""
    writer = initiator._writer
    method = rng.randrange(5)
    if method == 0:
        initiator.send(LogoutRequestPdu(True, 0, 99, cmd_sn=initiator.cmd_sn))
    elif method == 1:
        initiator.send(TaskManagementRequestPdu(True, 5, LUN, 99, RESERVED_TAG, cmd_sn=initiator.cmd_sn))
    elif method == 2:
        initiator.send_bytes(b"\xff" * 100)
    elif method == 3:
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    writer.transport.abort()


def sockets_of(array: ArrayProcess) -> int:
    directory = Path(f"/proc/{array.process.pid}/fd")
    return sum(os.readlink(directory / name).startswith("socket:") for name in os.listdir(directory))


async def versions(array: ArrayProcess) -> list[set[int]]:
    """Return the set of versions found in each area."""
    session = await array.connect()
    found = []
    for area in range(AREAS):
        cdb = read_cdb(area * BLOCKS_PER_WRITE, BLOCKS_PER_WRITE)
        outcome = await session.execute(0, cdb, b"", BLOCKS_PER_WRITE * BLOCK)
        assert outcome.status == 0
        found.append({int.from_bytes(outcome.data_in[at : at + 4], "big") for at in range(0, len(outcome.data_in), 4)})
    await session.logout()
    return found


async def test_sessions_dropped_during_writes_lose_no_acknowledged_data(tmp_path: Path) -> None:
    rng = random.Random(7143)
    arguments = ("--portal", "127.0.0.1:0", "--volume", f"8MiB,file={tmp_path / 'disk.img'}")
    acknowledged = [0] * AREAS
    sent = [0] * AREAS
    async with running_array(tmp_path, *arguments) as array:
        resting = sockets_of(array)
        for _ in range(ROUNDS):
            initiator = RawInitiator(*await asyncio.open_connection(*array.address))
            await initiator.log_in(array.iqn, InitialR2T="Yes", ImmediateData="No")
            initiator.command(ScsiCommandPdu(lun=LUN))  # clears the power-on unit attention
            await initiator.expect(ScsiResponsePdu)
            for _ in range(rng.randrange(3)):
                area = rng.randrange(AREAS)
                sent[area] += 1
                if await write(initiator, area, sent[area], share=1.0):
                    acknowledged[area] = sent[area]
            area = rng.randrange(AREAS)
            sent[area] += 1
            await write(initiator, area, sent[area], rng.choice((0.2, 0.7, 0.99)))
            drop(rng, initiator)
        await wait_until(lambda: sockets_of(array) == resting, what="the sockets of the dropped sessions")
        found = await versions(array)
        await array.assert_serving()
    assert sum(acknowledged) > ROUNDS / 2
    before = [set(there) for there in found]
    for area, there in enumerate(found):
        # No torn write: the area holds the last acknowledged write, or a later one that was sent in full.
        assert len(there) == 1
        assert acknowledged[area] <= there.pop() <= sent[area]
    async with running_array(tmp_path, *arguments, name="again") as array:
        assert await versions(array) == before
