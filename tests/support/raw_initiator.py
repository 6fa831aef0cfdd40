"""An initiator that can send arbitrary PDUs or bytes to an array's portal, including invalid ones."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import Any, Self

from storage_model.standards.iscsi_pdu import LoginRequestPdu, LoginResponsePdu, Pdu, ScsiCommandPdu, Stage, decode_pdu
from storage_model.standards.iscsi_stream import EncodablePdu, PduStream, encode_pdu
from storage_model.standards.iscsi_text import format_text, parse_text

ANSWER_SECONDS = 5.0
RUDE = "iqn.2026-11.org.example:rude"
ISID = bytes.fromhex("80cafe000001")


class RawInitiator:
    """One TCP connection. Outgoing data is not validated, and every receive has a timeout."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.cmd_sn = 1
        self.itt = 0
        self.header_digest = self.data_digest = False
        self._reader = reader
        self._writer = writer
        self._stream = PduStream(1 << 24)
        self._received: list[Pdu] = []
        address, port = writer.get_extra_info("sockname")
        self.name = f"{address}:{port}"
        """The connection's name in the array's log."""

    @classmethod
    @asynccontextmanager
    async def connection(cls, address: tuple[str, int], source: str = "127.0.0.1") -> AsyncIterator[Self]:
        initiator = cls(*await asyncio.open_connection(*address, local_addr=(source, 0)))
        try:
            yield initiator
        finally:
            await initiator.close()

    async def close(self) -> None:
        self._writer.transport.abort()
        with suppress(OSError):
            await self._writer.wait_closed()

    def pause(self) -> None:
        """Stop reading from the socket."""
        transport = self._writer.transport
        assert isinstance(transport, asyncio.Transport)
        transport.pause_reading()

    # ------------------------------------------------------------------------------------------------------- sending

    def send_bytes(self, data: bytes) -> None:
        self._writer.write(data)

    def send(self, *pdus: EncodablePdu) -> None:
        for pdu in pdus:
            self._writer.write(b"".join(encode_pdu(pdu, self.header_digest, self.data_digest)))

    def command(self, pdu: ScsiCommandPdu, **fields: Any) -> int:
        """Send ``pdu`` with the next ITT and CmdSN, unless ``fields`` overrides them; return the allocated ITT."""
        self.itt += 1
        self.send(replace(pdu, **{"itt": self.itt, "cmd_sn": self.cmd_sn, **fields}))
        self.cmd_sn += 1
        return self.itt

    def login_request(self, pairs: Mapping[str, str], **fields: Any) -> LoginRequestPdu:
        request = LoginRequestPdu(
            transit=True,
            csg=Stage.LOGIN_OPERATIONAL_NEGOTIATION,
            nsg=Stage.FULL_FEATURE_PHASE,
            isid=ISID,
            cid=1,
            cmd_sn=self.cmd_sn,
            data=format_text(pairs),
        )
        return replace(request, **fields)

    async def finish(self) -> list[Pdu]:
        """Send EOF, wait until the array closes the connection, and return the remaining PDUs."""
        with suppress(OSError):  # the array may have closed the connection already
            self._writer.write_eof()
        return await self.hung_up()

    # ----------------------------------------------------------------------------------------------------- receiving

    async def receive(self) -> Pdu:
        """Return the next PDU; fail if the array closes the connection or times out."""
        async with asyncio.timeout(ANSWER_SECONDS):
            while not self._received:
                data = await self._reader.read(1 << 16)
                assert data, "the array hung up"
                self._received += [decode_pdu(raw) for raw in self._stream.receive_data(data)]
        return self._received.pop(0)

    async def expect[P](self, kind: type[P]) -> P:
        """Return the next PDU and assert that it is of type ``kind``."""
        pdu = await self.receive()
        assert isinstance(pdu, kind), pdu
        return pdu

    async def hung_up(self, within: float = ANSWER_SECONDS) -> list[Pdu]:
        """Wait until the array closes the connection and return the remaining PDUs. Raises TimeoutError."""
        with suppress(ConnectionError):
            async with asyncio.timeout(within):
                while data := await self._reader.read(1 << 16):
                    self._received += [decode_pdu(raw) for raw in self._stream.receive_data(data)]
        received = self._received
        self._received = []
        return received

    async def log_in(self, iqn: str, **pairs: str) -> dict[str, str]:
        """Perform a valid login with the names and ``pairs``; return the array's keys."""
        names = {"InitiatorName": RUDE, "TargetName": iqn, "SessionType": "Normal"}
        self.send(self.login_request({**names, **pairs}))
        response = await self.expect(LoginResponsePdu)
        assert response.status == 0 and response.transit
        answers = parse_text(response.data)
        self.header_digest = self._stream.header_digest = answers.get("HeaderDigest") == "CRC32C"
        self.data_digest = self._stream.data_digest = answers.get("DataDigest") == "CRC32C"
        return answers
