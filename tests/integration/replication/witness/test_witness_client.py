"""The witness client: connections, names, logins, several endpoints, and servers that are not a witness."""

import asyncio
import socket
import ssl
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any

import pytest

from storage_model.options.secret import Secret
from target.emulator.faults.proxy import CutMode, LinkProxy
from target.network.certificates import parse_certificates
from target.replication.witness import cluster, member
from target.replication.witness.etcd import Etcd
from target.replication.witness.member import Credentials, EtcdMember
from target.replication.witness.server import WitnessServer
from target.replication.witness.store import GuardedResult, StoreUnreachable, WitnessEndpoint
from target.testing.harness.processes import free_port
from target.testing.harness.waiting import wait_until
from tests.support.link_certificates import Authority
from tests.support.witness_process import EtcdProcess
from tests.support.witnesses import enable_authentication

pytestmark = pytest.mark.sample("none")


@pytest.fixture
async def stack() -> AsyncIterator[AsyncExitStack]:
    async with AsyncExitStack() as stack:
        yield stack


@pytest.fixture
def sent(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The path of each HTTP request that any client sends."""
    paths: list[str] = []
    exchange = EtcdMember._exchange

    async def record(self: EtcdMember, path: str, *more: Any) -> Any:
        paths.append(path)
        return await exchange(self, path, *more)

    monkeypatch.setattr(EtcdMember, "_exchange", record)
    return paths


async def start_witness(stack: AsyncExitStack, directory: Path) -> WitnessServer:
    witness = WitnessServer(directory)
    await witness.start()
    stack.push_async_callback(witness.stop)
    return witness


async def start_proxy(stack: AsyncExitStack, target: tuple[str, int]) -> LinkProxy:
    proxy = LinkProxy(target)
    await proxy.listen()
    stack.push_async_callback(proxy.close)
    return proxy


async def error_of(store: Etcd) -> str:
    """Return the error of a read, or "" if it succeeds."""
    try:
        await store.read("mark")
    except StoreUnreachable as error:
        return str(error)
    return ""


async def test_many_callers_share_one_request_and_one_connection(
    stack: AsyncExitStack, tmp_path: Path, sent: list[str]
) -> None:
    witness = await start_witness(stack, tmp_path)
    store = await stack.enter_async_context(Etcd([WitnessEndpoint(*witness.address)]))
    await store.compare_and_swap("mark", None, "1")
    (connection,) = witness._listener._connections
    await asyncio.gather(*(store.create_guarded(f"r{number}", "a", "mark", "1") for number in range(256)))
    assert await asyncio.gather(*(store.read(f"r{number}") for number in range(256))) == ["a"] * 256
    assert len(sent) == 1 + 1 + 2 and list(witness._listener._connections) == [connection]


@pytest.mark.parametrize("fault", ["stalled", "failing"])
async def test_reconnection_does_not_need_the_name_server(
    fault: str, stack: AsyncExitStack, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    witness = await start_witness(stack, tmp_path)
    real = socket.getaddrinfo
    lookups = []
    test_ended = threading.Event()
    stack.callback(test_ended.set)

    def look_up(host: str, *more: Any, **options: Any) -> Any:
        if host == "witness.example.org":
            lookups.append(host)
            if len(lookups) > 1:
                test_ended.wait(60 if fault == "stalled" else 0)
                raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return real("127.0.0.1", *more, **options)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    endpoint = WitnessEndpoint("witness.example.org", witness.address.port)
    store = await stack.enter_async_context(Etcd([endpoint]))
    for _ in range(3):
        assert await store.read("mark") is None
        await witness.stop()
        await witness.start()
    if fault == "failing":
        async with Etcd([endpoint]) as restarted:
            assert "cannot resolve the host name: Temporary failure" in await error_of(restarted)


async def test_unrelated_endpoints_are_refused_and_only_one_gets_the_write(
    stack: AsyncExitStack, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster, "WITNESS_ENDPOINT_CHECK_SECONDS", 0.05)
    witnesses = [await start_witness(stack, tmp_path / name) for name in ("one", "other")]
    store = await stack.enter_async_context(Etcd([WitnessEndpoint(*witness.address) for witness in witnesses]))
    await store.compare_and_swap("mark", None, "1")

    async def is_refused() -> bool:
        return "belong to different etcd clusters; list the members of only one" in await error_of(store)

    async def is_accepted() -> bool:
        return not await error_of(store)

    await wait_until(is_refused, what="the refusal")
    (stray,) = [witness for witness in witnesses if not witness._file.keys]
    await stray.stop()
    await wait_until(is_accepted, what="the end of the refusal")


@pytest.mark.parametrize("mode", CutMode)
async def test_failed_endpoint_is_replaced_and_reported(
    mode: CutMode,
    stack: AsyncExitStack,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(cluster, "WITNESS_ENDPOINT_CHECK_SECONDS", 0.05)
    monkeypatch.setattr(member, "WITNESS_REQUEST_TIMEOUT_SECONDS", 0.3)
    witness = await start_witness(stack, tmp_path)
    proxies = [await start_proxy(stack, witness.address) for _ in range(2)]
    store = await stack.enter_async_context(Etcd([WitnessEndpoint(*proxy.address) for proxy in proxies]))

    async def is_readable() -> bool:
        return not await error_of(store)

    await wait_until(is_readable, what="a read")

    async def fail_and_restore(proxy: LinkProxy) -> None:
        url = WitnessEndpoint(*proxy.address).url
        proxy.cut(mode)
        await wait_until(is_readable, what="a read through the other endpoint")
        await wait_until(lambda: f"endpoint {url} has failed" in caplog.text, what="the log line")
        await wait_until(lambda: store.endpoint_errors[url], what="the report")
        proxy.restore()
        await wait_until(lambda: not any(store.endpoint_errors.values()), what="the recovery")

    for proxy in proxies:  # one of them is the active member
        await fail_and_restore(proxy)


async def test_endpoint_without_a_listener_is_reported_as_refusing() -> None:
    endpoint = WitnessEndpoint("127.0.0.1", free_port())
    async with Etcd([endpoint]) as store:
        before = store.refusing_endpoints
        assert await error_of(store)
        assert (before, store.refusing_endpoints) == ((), (endpoint.url,))


async def test_invalid_responses_raise_store_unreachable(unused_tcp_port: int) -> None:
    ok = b"HTTP/1.0 200 OK\r\n\r\n"

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(response)
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", unused_tcp_port):
        for response in (b"", b"SSH-2.0-x\r\n", ok + b"[]", ok + b"{}", ok + b'{"responses": [1]}', b"x" * (1 << 20)):
            async with Etcd([WitnessEndpoint("127.0.0.1", unused_tcp_port)]) as store:
                assert await error_of(store), response[:30]
                with pytest.raises(StoreUnreachable):
                    await store.create_guarded("r", "a", "mark", "1")


async def test_etcd_without_its_gateway_is_reported_with_that_setting(
    tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    require_tool("etcd")
    async with (
        EtcdProcess(tmp_path, "--enable-grpc-gateway=false") as process,
        Etcd([WitnessEndpoint("127.0.0.1", process.port)]) as store,
    ):

        async def has_answered() -> str:
            return error if "HTTP status" in (error := await error_of(store)) else ""

        error = await wait_until(has_answered, what="etcd")
    assert "404 page not found" in error and "enable-grpc-gateway" in error


async def test_distant_etcd_with_tls_needs_a_new_login_only_if_the_token_is_invalid(
    stack: AsyncExitStack, tmp_path: Path, require_tool: Callable[[str], str], sent: list[str]
) -> None:
    require_tool("etcd")
    files = Authority(tmp_path).issue("etcd", IPv4Address("127.0.0.1"))
    options = f"--cert-file={files.certificate}", f"--key-file={files.private_key}", "--auth-token-ttl=3"
    process = await stack.enter_async_context(EtcdProcess(tmp_path, *options, tls=True))
    context = ssl.create_default_context(cafile=files.ca)
    endpoint = WitnessEndpoint("127.0.0.1", process.port, tls=True)
    await enable_authentication(endpoint, context, "secret")
    for credentials, message in (
        (Credentials(context), "user name is empty"),
        (Credentials(context, "pairvol", Secret(b"wrong")), "authentication failed"),
        (Credentials(ssl.create_default_context()), "certificate verification failed"),
    ):
        async with Etcd([endpoint], credentials) as refused:
            assert message in await error_of(refused)

    path = process.paths[0]
    credentials = Credentials(context, "pairvol", Secret(b"secret"))
    path.delay = 0.3  # in each direction
    store = await stack.enter_async_context(Etcd([WitnessEndpoint(*path.address, tls=True)], credentials))
    sent.clear()
    assert await store.compare_and_swap("pairvol/mark", None, "1") == "1"
    creates = (store.create_guarded(f"pairvol/r{number}", "a", "pairvol/mark", "1") for number in range(256))
    assert set(await asyncio.gather(*creates)) == {GuardedResult("1", "a")}
    assert sent == ["auth/authenticate", "kv/txn", "kv/txn"]
    assert [*store.certificates.values()] == [[*parse_certificates(files.certificate.read_text())]]

    path.delay = 0.0

    async def has_logged_in_again() -> bool:
        return await store.read("pairvol/mark") == "1" and sent.count("auth/authenticate") == 2

    await wait_until(has_logged_in_again, interval=4.5, what="the expiry of the token, which each use postpones")
    await process.kill()
    await process.start()
    assert await wait_until(lambda: store.read("pairvol/mark"), what="a read", retry_on=(StoreUnreachable,)) == "1"
