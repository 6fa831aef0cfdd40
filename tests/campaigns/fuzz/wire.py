"""A fuzzing connection to the array: it sends arbitrary data, and validates and counts the responses."""

import asyncio
import contextlib
from collections import Counter

from storage_model.errors import RemoteProtocolError
from storage_model.standards.iscsi_pdu import (
    LoginResponsePdu,
    Pdu,
    RejectPdu,
    ScsiResponsePdu,
    decode_pdu,
    sense_from_segment,
)
from storage_model.standards.iscsi_stream import EncodablePdu, PduStream, encode_pdu
from storage_model.standards.scsi_sense import decode_sense
from tests.campaigns.fuzz.findings import Finding

ANSWER_SECONDS = 15.0
_READ_BYTES = 1 << 16


class ConnectionClosed(Exception):
    """The array closed the connection, which is a legitimate reaction to invalid input."""


def describe(pdu: Pdu) -> str:
    """Return the label under which a response is counted."""
    match pdu:
        case LoginResponsePdu():
            return f"Login Response {pdu.status:04X}h"
        case RejectPdu():
            return f"Reject {pdu.reason:02X}h"
        case ScsiResponsePdu():
            return describe_status(pdu.status, sense_from_segment(pdu.data))
    return type(pdu).__name__.removesuffix("Pdu")


def describe_status(status: int, sense: bytes) -> str:
    if not sense:
        return f"status {status:02X}h"
    decoded = decode_sense(sense)
    return f"sense {decoded.sense_key:X}h {decoded.asc_ascq >> 8:02X}h/{decoded.asc_ascq & 0xFF:02X}h"


class FuzzConnection:
    """Connection that counts PDUs in ``responses``. Raises ConnectionClosed, or Finding on a malformed PDU."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, responses: Counter[str]) -> None:
        self.header_digest = self.data_digest = False
        self.port = int(writer.get_extra_info("sockname")[1])
        self._reader = reader
        self._writer = writer
        self._responses = responses
        self._stream = PduStream(1 << 24)

    @classmethod
    async def open(cls, address: tuple[str, int], responses: Counter[str]) -> FuzzConnection:
        try:
            async with asyncio.timeout(ANSWER_SECONDS):
                return cls(*await asyncio.open_connection(*address), responses)
        except (OSError, TimeoutError) as error:
            raise Finding(f"cannot connect: {type(error).__name__} {error}") from None

    async def close(self) -> None:
        self._writer.transport.abort()
        with contextlib.suppress(OSError):
            await self._writer.wait_closed()

    def digests(self, header: bool, data: bool) -> None:
        self.header_digest = self._stream.header_digest = header
        self.data_digest = self._stream.data_digest = data

    async def send(self, *pdus: EncodablePdu) -> None:
        parts = [part for pdu in pdus for part in encode_pdu(pdu, self.header_digest, self.data_digest)]
        await self.send_bytes(b"".join(bytes(part) for part in parts))

    async def send_bytes(self, data: bytes) -> None:
        """Send ``data`` without draining, or drop it if 4 MiB are queued, because the array may stop reading."""
        transport = self._writer.transport
        if not transport.is_closing() and transport.get_write_buffer_size() < 4 << 20:
            with contextlib.suppress(OSError):
                self._writer.write(data)
                await asyncio.sleep(0)

    def end_of_stream(self) -> None:
        with contextlib.suppress(OSError):
            self._writer.write_eof()

    async def answers(self, within: float) -> list[Pdu]:
        """Return the PDUs completed by the next read, or an empty list after ``within`` seconds without data."""
        try:
            async with asyncio.timeout(within):
                data = await self._reader.read(_READ_BYTES)
        except TimeoutError:
            return []
        except OSError:
            raise ConnectionClosed from None
        if not data:
            raise ConnectionClosed
        try:
            pdus = [decode_pdu(raw) for raw in self._stream.receive_data(data)]
        except RemoteProtocolError as error:
            raise Finding(f"the array sent a malformed PDU: {error}") from None
        self._responses.update(describe(pdu) for pdu in pdus)
        return pdus

    async def wait_closed(self, within: float = ANSWER_SECONDS) -> None:
        """Wait until the array closes the connection, as it must after EOF. Raises TimeoutError."""
        with contextlib.suppress(ConnectionClosed):
            async with asyncio.timeout(within):
                while True:
                    await self.answers(within)
