"""The HTTP API on the admin socket, as a client other than ``pairvol`` sees it."""

import asyncio
import json
import signal
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from storage_model.process.locations import ADMIN_SOCKET, short_socket_path
from target.api.protocol import MAX_REQUEST_BYTES, OPENAPI_PATH, STREAM_TYPE, command_path
from target.assembly.command_table import COMMANDS
from target.network.http import HttpClientStream
from target.testing.harness.arrays import ArrayProgram
from target.testing.harness.waiting import wait_until
from tests.support.managed_sites import ManagedSites
from tests.support.management import local_cli, manage

pytestmark = pytest.mark.sample("none")


@pytest.fixture
async def state(tmp_path: Path) -> AsyncIterator[Path]:
    options = "--portal", "127.0.0.1:0", "--volume", "1MiB", "--state-dir", str(tmp_path / "state")
    array = await ArrayProgram(tmp_path, *options, name="array").start()
    yield tmp_path / "state"
    await array.stop()


async def connect(state: Path) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    with short_socket_path(state / ADMIN_SOCKET) as path:
        return await asyncio.open_unix_connection(path)


async def send(state: Path, request: str, body: bytes = b"", **headers: str) -> tuple[int, Any]:
    """Return the status and the last line of the response."""
    method, path = request.split()
    reader, writer = await connect(state)
    with closing(writer):
        http = HttpClientStream(reader, writer)
        status = await http.request(method, path, headers, body)
        return status, json.loads((await http.read_body(1 << 20)).splitlines()[-1])


@pytest.mark.sample("all")
async def test_errors_have_a_code_and_a_status(state: Path) -> None:
    for request, body, expected in (
        ("POST /v1/volume/shrink", b"", (404, "not_found")),
        ("GET /v1/volume/list", b"", (405, "invalid_request")),
        ("POST /v1/volume/list", b"[]", (400, "invalid_request")),
        ("POST /v1/volume/list", b"[" * 10_000, (400, "invalid_request")),
        ("POST /v1/volume/list", b'{"all": true}', (400, "invalid_request")),
        ("POST /v1/volume/list", b" " * (MAX_REQUEST_BYTES + 1), (413, "invalid_request")),
        ("POST /v1/snapshot/create", b'{"name": "nothing", "snapshot": "a"}', (404, "not_found")),
        ("POST /v1/site/reconnect", b"", (424, "peer_unavailable")),
    ):
        status, failure = await send(state, request, body)
        assert (status, failure["code"]) == expected and failure["problem"], request


async def test_stream_ends_with_the_result_or_the_error(state: Path) -> None:
    _, plain = await send(state, "POST /v1/job/list")
    assert await send(state, "POST /v1/job/list", Accept=STREAM_TYPE) == (200, {"result": plain})
    status, last = await send(state, "POST /v1/site/reconnect", Accept=STREAM_TYPE)
    assert (status, last["error"]["code"]) == (200, "peer_unavailable")


async def test_connection_carries_several_requests(state: Path) -> None:
    reader, writer = await connect(state)
    with closing(writer):
        writer.write(2 * b"POST /v1/job/list HTTP/1.1\r\nHost: a\r\n\r\n" + b"nonsense\r\n\r\n")
        writer.write_eof()
        response = await reader.read()
    assert response.count(b"HTTP/1.1 200") == 2


async def test_command_continues_without_its_client(state: Path) -> None:
    body = b'{"name": "db", "size": "1M"}'
    _, writer = await connect(state)
    writer.write(b"POST /v1/volume/add HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
    writer.close()

    async def has_completed() -> bool:
        events = (await manage(state, "events"))["events"]
        return any(each["text"].startswith("volume add db") and "completed" in each["text"] for each in events)

    await wait_until(has_completed)


@pytest.mark.slow
async def test_client_that_half_closes_gets_the_result_of_a_command_with_progress(tmp_path: Path) -> None:
    async with ManagedSites(tmp_path, has_witness=False) as sites:

        async def is_waiting() -> bool:
            return any(each["progress"] for each in (await sites.berlin.manage("job list"))["jobs"])

        reader, writer = await connect(sites.berlin.state)
        with closing(writer):
            sites.paris.process.send_signal(signal.SIGSTOP)
            try:
                writer.write(b'POST /v1/token/add HTTP/1.1\r\nHost: a\r\nContent-Length: 12\r\n\r\n{"name":"a"}')
                writer.write_eof()
                await wait_until(is_waiting)
            finally:
                sites.paris.process.send_signal(signal.SIGCONT)
            assert (await reader.read()).startswith(b"HTTP/1.1 200")


async def test_dry_run_of_activate_refuses_a_volume_without_a_gateway(state: Path) -> None:
    status, failure = await send(state, "POST /v1/volume/activate", b'{"volumes": ["0"], "dry_run": true}')
    assert status == 409 and "not a Ceph volume that gateways share" in failure["problem"]


async def test_openapi_document_has_every_command(state: Path) -> None:
    status, document = await send(state, f"GET {OPENAPI_PATH}")
    assert status == 200 and document["paths"].keys() == set(map(command_path, COMMANDS))
    assert len(document["paths"]) == len(COMMANDS)
    request = document["paths"]["/v1/volume/add"]["post"]["requestBody"]["content"]["application/json"]["schema"]
    assert {"name", "size", "dry_run", "force"} <= request["properties"].keys()


async def test_cli_prints_errors_as_json_and_has_a_status_for_unreachable(state: Path, tmp_path: Path) -> None:
    (stopped := tmp_path / "stopped").mkdir()
    for directory, line, expected in (
        (state, "snapshot create nothing a", (2, "not_found")),
        (state, "snapshot create", (2, "invalid_request")),
        (stopped, "volume list", (3, "unreachable")),
        (stopped, "health", (3, "unreachable")),
    ):
        completed = await local_cli(directory, *line.split(), "--json")
        failure = json.loads(completed.output)
        assert (completed.status, failure["code"]) == expected and failure["problem"] in completed.error
