"""Limits, errors and life cycle of the embedded witness. test_witness_contract.py has what it shares with etcd."""

import asyncio
import json
import sqlite3
import sys
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from scripts.harness.processes import ChildProcess
from scripts.harness.waiting import wait_until
from storage_model.errors import UserError
from target.replication.witness import embedded, member
from target.replication.witness.embedded import EmbeddedWitness
from target.replication.witness.etcd import Etcd
from target.replication.witness.registers import Endpoint, StoreUnreachable
from tests.support.idle_clients import idle_http_clients

DEADLINE = 30.0
RANGE = b"POST /v3/kv/range HTTP/1.0\r\n"


@pytest.fixture
async def witness(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[EmbeddedWitness]:
    monkeypatch.setattr(member, "WITNESS_REQUEST_TIMEOUT_SECONDS", DEADLINE)
    witness = EmbeddedWitness(tmp_path / "witness")
    await witness.start()
    yield witness
    await witness.stop()


@pytest.fixture
async def store(witness: EmbeddedWitness) -> AsyncIterator[Etcd]:
    async with Etcd([Endpoint(*witness.address)]) as store:
        yield store


async def exchange(witness: EmbeddedWitness, request: bytes) -> bytes:
    reader, writer = await asyncio.open_connection(*witness.address)
    with closing(writer):
        writer.write(request)
        return await asyncio.wait_for(reader.read(), DEADLINE)


async def test_restart_keeps_port_and_keys(witness: EmbeddedWitness, store: Etcd) -> None:
    await store.compare_and_swap("mark", None, "1")
    _, idle = await asyncio.open_connection(*witness.address)
    with closing(idle):
        await store.read("mark")
        await witness.stop()
    with pytest.raises(StoreUnreachable, match="refused"):
        await store.read("mark")
    await witness.start()
    assert await store.read("mark") == "1"


async def test_directory_or_port_in_use_is_refused(witness: EmbeddedWitness, tmp_path: Path) -> None:
    await witness.stop()
    await witness.start()  # an existing database is locked, too
    with pytest.raises(UserError, match="locked"):
        await EmbeddedWitness(tmp_path / "witness").start()
    with pytest.raises(UserError, match="already in use"):
        await EmbeddedWitness(tmp_path / "other", witness.address).start()


async def test_failed_write_is_reported_and_not_applied(witness: EmbeddedWitness, store: Etcd) -> None:
    database: sqlite3.Connection = witness._file._database
    database.execute("PRAGMA query_only = ON")
    with pytest.raises(StoreUnreachable, match="cannot persist"):
        await store.compare_and_swap("mark", None, "1")
    assert await store.read("mark") is None
    database.execute("PRAGMA query_only = OFF")
    assert await store.compare_and_swap("mark", None, "2") == "2"


async def test_key_count_and_total_size_are_limited(store: Etcd, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(embedded, "MAX_KEYS", 1)
    monkeypatch.setattr(embedded, "MAX_DATABASE_BYTES", 1 << 16)
    await store.compare_and_swap("first", None, "x" * (1 << 15))  # the outline of a catalog has this size
    await store.compare_and_swap("first", "x" * (1 << 15), "1")
    with pytest.raises(StoreUnreachable, match="space exceeded"):
        await store.compare_and_swap("second", None, "1")
    with pytest.raises(StoreUnreachable, match="space exceeded"):
        await store.compare_and_swap("first", "1", "x" * embedded.MAX_DATABASE_BYTES)
    assert await store.compare_and_swap("first", "1", "2") == "2"
    assert await store.read("second") is None


async def test_idle_clients_are_evicted(witness: EmbeddedWitness, store: Etcd, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(embedded, "CONNECTION_TIMEOUT_SECONDS", 2 * DEADLINE)
    async with idle_http_clients(witness.url):
        assert await store.read("mark") is None


async def test_incomplete_request_times_out(witness: EmbeddedWitness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(embedded, "CONNECTION_TIMEOUT_SECONDS", 0.05)
    assert await exchange(witness, b"") == b""


@pytest.mark.parametrize(
    ("request_bytes", "message"),
    [
        pytest.param(b"hello\r\n\r\n", "not an HTTP/1 request", id="not HTTP"),
        pytest.param(RANGE + b"\r\n", "Content-Length", id="no length"),
        pytest.param(RANGE + b"Content-Length: -1\r\n\r\n", "Content-Length", id="negative length"),
        pytest.param(RANGE + b"Content-Length: 7000000\r\n\r\n" + bytes(70000), "too large", id="long body"),
        pytest.param(RANGE + b"x" * 70000, "too large", id="long header"),
        pytest.param(RANGE + b"Content-Length: 1\r\n\r\n\xff", "not valid JSON", id="not UTF-8"),
    ],
)
async def test_bad_http_request_gets_an_error(witness: EmbeddedWitness, request_bytes: bytes, message: str) -> None:
    header, _, body = (await exchange(witness, request_bytes)).partition(b"\r\n\r\n")
    assert header.startswith(b"HTTP/1.1 400 ")
    assert message in json.loads(body)["error"]


@pytest.mark.parametrize(
    "transaction",
    [
        {"success": [{"request_range": {"key": "YQ==", "range_end": "Yg=="}}]},
        {"success": [{"request_delete_range": {"key": "YQ=="}}]},
        {"compare": [{"key": "YQ==", "target": "VERSION", "version": "1"}]},
        {"compare": [{"key": "YQ==", "target": "VALUE", "result": "LESS"}]},
    ],
)
async def test_other_etcd_features_are_rejected_not_ignored(store: Etcd, transaction: dict[str, Any]) -> None:
    with pytest.raises(StoreUnreachable, match="implemented"):
        await store.request("kv/txn", transaction)


async def start_process(directory: Path, *options: str) -> ChildProcess:
    return await ChildProcess.start(
        "witness", [sys.executable, "-m", "target.replication.witness.embedded", *options], directory
    )


async def test_process_prints_its_url_and_exits_on_sigterm(tmp_path: Path) -> None:
    process = await start_process(tmp_path, "--listen=127.0.0.1:0", f"--data-dir={tmp_path}")
    try:
        (url,) = await process.until_ready(DEADLINE)
        assert url.startswith("http://127.0.0.1:") and not url.endswith(":0")
    finally:
        await process.end(DEADLINE)
    assert (process.exit_status, process.log.read_text()) == (0, "")


@pytest.mark.parametrize(("listen", "message"), [("nowhere", "--listen nowhere"), ("127.0.0.1:0", "not a database")])
async def test_process_reports_bad_input_in_one_line(listen: str, message: str, tmp_path: Path) -> None:
    (tmp_path / "keys.sqlite").write_text("some other file " * 100)
    process = await start_process(tmp_path, f"--listen={listen}", f"--data-dir={tmp_path}")
    assert await process.read_line() == b""
    await wait_until(lambda: not process.running, within=DEADLINE, what="the exit")
    (line,) = process.log.read_text().splitlines()
    assert process.exit_status == 2 and message in line
