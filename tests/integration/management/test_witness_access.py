"""The errors for a witness token whose server cannot be used."""

import asyncio

import pytest

from storage_model.errors import UserError
from storage_model.options.address import Address
from storage_model.options.token import WitnessToken
from target.management.setup.witness_access import resolve_token
from target.testing.harness.processes import free_port

pytestmark = pytest.mark.sample("none")


async def resolve(port: int) -> None:
    await asyncio.to_thread(resolve_token, WitnessToken(Address("127.0.0.1", port), b"", b""))


async def answer_without_tls(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await reader.read(1)
    writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
    writer.close()


async def stay_silent(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await reader.read()
    writer.close()


async def test_closed_port_advises_to_start_the_witness() -> None:
    with pytest.raises(UserError, match="connection refused; start pairvol witness serve there"):
        await resolve(free_port())


async def test_server_without_tls_advises_a_new_token() -> None:
    async with await asyncio.start_server(answer_without_tls, "127.0.0.1", 0) as server:
        with pytest.raises(UserError, match="does not accept TLS; run pairvol witness token"):
            await resolve(server.sockets[0].getsockname()[1])


@pytest.mark.slow
async def test_silent_server_names_the_port_for_the_firewall() -> None:
    async with await asyncio.start_server(stay_silent, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        with pytest.raises(UserError, match=f"no response; .* firewalls allow TCP port {port}"):
            await resolve(port)
