"""The witness client with TLS and authentication (etcd only), and with a server that is not a witness."""

import asyncio
import ssl
from collections.abc import Callable
from ipaddress import IPv4Address
from pathlib import Path

import pytest

from scripts.harness.witness import EtcdProcess
from storage_model.options.secret import Secret
from target.witness.endpoint import Endpoint
from target.witness.etcd import Etcd
from target.witness.registers import GuardedResult, StoreUnreachable
from tests.support.link_certificates import Authority


def _endpoint(process: EtcdProcess, *, tls: bool = False) -> Endpoint:
    return Endpoint("127.0.0.1", process.port, tls)


async def _use(store: Etcd) -> None:
    assert await store.read("mark") is None
    assert await store.compare_and_swap("mark", "1", "2") is None  # rejected: the key does not exist
    assert [await store.compare_and_swap("mark", None, text) for text in ("1", "2")] == ["1", "1"]
    assert await store.compare_and_swap("mark", "1", "2") == "2"
    assert await store.create_guarded("r", "a", "mark", "1") == GuardedResult("2", None)  # rejected: guard differs
    assert [await store.create_guarded("r", name, "mark", "2") for name in "ab"] == [GuardedResult("2", "a")] * 2


async def test_client_uses_https_and_a_login(tmp_path: Path, require_tool: Callable[[str], str]) -> None:
    require_tool("etcd")
    authority = Authority(tmp_path)
    files = authority.issue("etcd", IPv4Address("127.0.0.1"))
    arguments = f"--cert-file={files.certificate}", f"--key-file={files.private_key}"
    async with EtcdProcess(tmp_path, *arguments, tls=True) as process:
        context = ssl.create_default_context(cafile=files.ca)
        endpoint = _endpoint(process, tls=True)
        administrator = Etcd([endpoint], context)
        for path, request in (
            ("user/add", {"name": "root", "password": "secret"}),
            ("user/grant", {"user": "root", "role": "root"}),
            ("enable", {}),
        ):
            await administrator.request(f"auth/{path}", request)
        with pytest.raises(StoreUnreachable):
            await Etcd([endpoint], context).read("mark")
        with pytest.raises(StoreUnreachable):
            await Etcd([endpoint], context, "root", Secret(b"wrong")).read("mark")
        with pytest.raises(StoreUnreachable, match="certificate"):
            await Etcd([endpoint], ssl.create_default_context()).read("mark")
        await _use(Etcd([endpoint], context, "root", Secret(b"secret")))


async def test_invalid_responses_raise_store_unreachable(unused_tcp_port_factory: Callable[[], int]) -> None:
    answers = iter(
        (b"", b"SSH-2.0-x\r\n", b"HTTP/1.0 200 OK\r\n\r\n[]", b'HTTP/1.0 200 OK\r\n\r\n{"kvs": 1}', b"x" * (1 << 20))
    )

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(next(answers))
        writer.close()

    port = unused_tcp_port_factory()
    async with await asyncio.start_server(answer, "127.0.0.1", port):
        for _ in range(5):
            with pytest.raises(StoreUnreachable):
                await Etcd([Endpoint("127.0.0.1", port)]).read("mark")
