"""A program that sends valid requests without credentials on many connections, and does not wait for the replies.

Usage: python -m tests.robustness.flood PROTOCOL PORT SECONDS INITIATOR. It prints the number of bytes received.
"""

import asyncio
import sys
from collections import Counter
from contextlib import suppress

from storage_model.standards.iscsi_pdu import TextRequestPdu
from target.management.setup.exchange import PREAMBLE
from target.network.tls import create_context
from tests.support.relay_bench import login_request, wire

_REPEATS = 5000
_SEND_TARGETS = wire(TextRequestPdu(immediate=True, itt=2, data=b"SendTargets=All\0"))
_GET = b"GET /load.json HTTP/1.1\r\nHost: localhost\r\n\r\n"
_CHUNKED_LOGIN = b"POST /v3/auth/authenticate HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n"
_REQUESTS = {
    "iscsi": _SEND_TARGETS * _REPEATS,
    "http": _GET * _REPEATS,
    "https": _CHUNKED_LOGIN + b"1\r\n \r\n" * 4000 + b"0\r\n\r\n",
    "tls": b"",
    "join": b"{}\n",
}
_CONNECTIONS = 48
_TLS = create_context(is_server=False)


async def _use_connection(protocol: str, port: int, initiator: str, totals: Counter[str]) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        if protocol == "iscsi":
            writer.write(wire(login_request({"InitiatorName": initiator, "SessionType": "Discovery"})))
            await reader.read(8192)
        if protocol == "join":
            writer.write(PREAMBLE)
        if protocol in ("https", "tls", "join"):
            await writer.start_tls(_TLS)
            totals["received"] += len(writer.get_extra_info("ssl_object").getpeercert(binary_form=True))
        if protocol == "tls":
            return

        writer.write(_REQUESTS[protocol])
        while data := await reader.read(1 << 20):
            totals["received"] += len(data)
            if protocol in ("https", "join"):  # these servers answer only one request of a stranger
                return
            if not writer.transport.get_write_buffer_size():
                writer.write(_REQUESTS[protocol])
    finally:
        writer.transport.abort()


async def _flood(protocol: str, port: int, seconds: float, initiator: str) -> int:
    totals = Counter[str]()

    async def reconnect_forever() -> None:
        while True:
            with suppress(Exception):  # asyncio reports an evicted TLS connection in several ways
                await _use_connection(protocol, port, initiator, totals)

    await asyncio.wait([asyncio.create_task(reconnect_forever()) for _ in range(_CONNECTIONS)], timeout=seconds)
    return totals["received"]


if __name__ == "__main__":
    print(asyncio.run(_flood(sys.argv[1], int(sys.argv[2]), float(sys.argv[3]), sys.argv[4])))
