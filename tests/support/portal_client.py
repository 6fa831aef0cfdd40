"""A minimal initiator that exchanges PDUs with a portal over one socket, with a timeout on every receive."""

import asyncio
from dataclasses import replace
from typing import Self

import pytest

from storage_model.standards.iscsi_pdu import (
    AsyncMessagePdu,
    DataInPdu,
    LoginRequestPdu,
    LoginResponsePdu,
    LoginStatus,
    Pdu,
    ScsiCommandPdu,
    Stage,
    decode_pdu,
)
from storage_model.standards.iscsi_stream import EncodablePdu, PduStream, encode_pdu
from storage_model.standards.iscsi_text import format_text
from tests.support.iscsi_driver import ISID, NAMES

ANSWER_SECONDS = 5.0
CID = 5


def read_command(itt: int, cmd_sn: int, cdb: bytes = b"\x28") -> ScsiCommandPdu:
    return ScsiCommandPdu(itt=itt, read=True, expected_data_transfer_length=8, cmd_sn=cmd_sn, cdb=cdb.ljust(16, b"\0"))


class PortalClient:
    """One connection to a portal. ``receive`` raises EOFError once the portal has closed it."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writer = writer
        self._reader = reader
        self._stream = PduStream(1 << 24)
        self._pdus: list[Pdu] = []

    @classmethod
    async def connect(cls, address: str) -> Self:
        """Connect to ``address``, given as ``host:port``."""
        host, _, port = address.rpartition(":")
        return cls(*await asyncio.open_connection(host, int(port)))

    def encoded(self, *pdus: EncodablePdu) -> bytes:
        digests = self._stream.header_digest, self._stream.data_digest
        return b"".join(bytes(part) for pdu in pdus for part in encode_pdu(pdu, *digests))

    def send(self, *pdus: EncodablePdu) -> None:
        self.writer.write(self.encoded(*pdus))

    def use_digests(self, header: bool, data: bool) -> None:
        """Enable the digests that the login negotiated."""
        self._stream.header_digest = header
        self._stream.data_digest = data

    async def receive(self) -> Pdu:
        async with asyncio.timeout(ANSWER_SECONDS):
            while not self._pdus:
                data = await self._reader.read(65536)
                if not data:
                    raise EOFError
                self._pdus += [decode_pdu(raw) for raw in self._stream.receive_data(data)]
        return self._pdus.pop(0)

    async def login(self, **changes: object) -> LoginResponsePdu:
        request = LoginRequestPdu(
            transit=True, csg=Stage.LOGIN_OPERATIONAL_NEGOTIATION, nsg=Stage.FULL_FEATURE_PHASE, isid=ISID, cid=CID,
            cmd_sn=1, data=format_text(NAMES),
        )  # fmt: skip
        self.send(replace(request, **changes))  # type: ignore[arg-type]
        response = await self.receive()
        assert isinstance(response, LoginResponsePdu)
        return response

    async def logged_in(self, **changes: object) -> Self:
        assert (await self.login(**changes)).status == LoginStatus.SUCCESS
        return self

    async def message(self) -> AsyncMessagePdu:
        pdu = await self.receive()
        assert isinstance(pdu, AsyncMessagePdu)
        return pdu

    async def read(self) -> None:
        """Send a read as the first command of the session and assert that data arrives."""
        self.send(read_command(itt=1, cmd_sn=1))
        assert isinstance(await self.receive(), DataInPdu)

    async def closed(self) -> bool:
        """Assert that the portal closes the connection without sending another PDU."""
        with pytest.raises(EOFError):
            await self.receive()
        return True

    async def closed_after_the_rest(self) -> bool:
        """Discard PDUs until the portal closes the connection."""
        try:
            while True:
                await self.receive()
        except EOFError, ConnectionResetError:
            return True
