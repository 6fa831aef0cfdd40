"""An iSCSI relay that records a host's reads, writes and flushes as a trace for ``scripts/bench``."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import closing, suppress

from scripts.benchmark.command_traces import Command, Operation
from storage_model.standards.scsi_cdb import OperationCode, decode_block_cdb

_OPERATIONS: dict[int, Operation] = {
    OperationCode.READ_10: Operation.READ,
    OperationCode.READ_16: Operation.READ,
    OperationCode.WRITE_10: Operation.WRITE,
    OperationCode.WRITE_16: Operation.WRITE,
    OperationCode.SYNCHRONIZE_CACHE_10: Operation.FLUSH,
}
_SCSI_COMMAND = 0x01
_SCSI_RESPONSE = 0x21
_DATA_IN = 0x25
_FUA_BIT = 0x08
_STATUS_BIT = 0x01
_TASK_TAG = slice(16, 20)
_CDB = slice(32, 48)


def _parse_command(cdb: bytes) -> Command:
    """Convert the CDB of an operation in ``_OPERATIONS``."""
    operation = _OPERATIONS[cdb[0]]
    if operation is Operation.WRITE and cdb[1] & _FUA_BIT:
        operation = Operation.FUA
    _, lba, blocks = decode_block_cdb(cdb)
    return Command(operation, lba, blocks)


async def _read_pdus(reader: asyncio.StreamReader) -> AsyncIterator[bytes]:
    """Yield the iSCSI PDUs of a connection without digests."""
    with suppress(asyncio.IncompleteReadError, ConnectionError):
        while header := await reader.readexactly(48):
            data_bytes = int.from_bytes(header[5:8])
            yield header + await reader.readexactly(4 * header[4] + data_bytes + -data_bytes % 4)


class RecordingRelay:
    """A relay between one host and the array at ``address``, which delays each response by ``delay_seconds``."""

    def __init__(self, address: tuple[str, int], delay_seconds: float) -> None:
        self.commands: list[Command] = []
        self._address = address
        self._delay_seconds = delay_seconds
        self._in_flight_by_tag: dict[bytes, Command] = {}

    async def serve(self, from_host: asyncio.StreamReader, to_host: asyncio.StreamWriter) -> None:
        to_host.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        from_array, to_array = await asyncio.open_connection(*self._address)
        await asyncio.gather(self._forward_requests(from_host, to_array), self._forward_responses(from_array, to_host))

    async def _forward_requests(self, from_host: asyncio.StreamReader, to_array: asyncio.StreamWriter) -> None:
        with closing(to_array):
            async for pdu in _read_pdus(from_host):
                if pdu[0] & 0x3F == _SCSI_COMMAND and pdu[_CDB][0] in _OPERATIONS:
                    for earlier in self._in_flight_by_tag.values():
                        earlier.overlap += 1
                    self.commands.append(_parse_command(pdu[_CDB]))
                    self._in_flight_by_tag[pdu[_TASK_TAG]] = self.commands[-1]
                to_array.write(pdu)

    async def _forward_responses(self, from_array: asyncio.StreamReader, to_host: asyncio.StreamWriter) -> None:
        def deliver(pdu: bytes) -> None:
            if pdu[0] == _SCSI_RESPONSE or (pdu[0] == _DATA_IN and pdu[1] & _STATUS_BIT):
                self._in_flight_by_tag.pop(pdu[_TASK_TAG], None)
            to_host.write(pdu)

        loop = asyncio.get_running_loop()
        async for pdu in _read_pdus(from_array):
            loop.call_later(self._delay_seconds, deliver, pdu)
        loop.call_later(self._delay_seconds, to_host.close)
