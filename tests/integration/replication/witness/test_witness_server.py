"""Limits, errors and life cycle of the built-in witness. test_witness_contract.py has what it shares with etcd."""

import asyncio
import json
import logging
import shutil
import sqlite3
import threading
import time
from collections.abc import AsyncIterator, Callable
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from storage_model.errors import UserError
from storage_model.options.secret import Secret
from target.network import listener
from target.replication.witness import key_file, member, server
from target.replication.witness.etcd import Etcd
from target.replication.witness.key_file import KeyDatabase
from target.replication.witness.member import Credentials
from target.replication.witness.server import WitnessServer
from target.replication.witness.store import GuardedResult, StoreUnreachable, WitnessEndpoint
from target.testing.harness.processes import ChildProcess
from target.testing.harness.waiting import wait_until
from tests.support.idle_clients import idle_http_clients
from tests.support.witness_process import SecureWitnessProcess

pytestmark = pytest.mark.sample("none")

DEADLINE = 30.0
LOGIN = b"POST /v3/auth/authenticate HTTP/1.0\r\n"
RANGE = b"POST /v3/kv/range HTTP/1.0\r\n"


@pytest.fixture
async def witness(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[WitnessServer]:
    monkeypatch.setattr(member, "WITNESS_REQUEST_TIMEOUT_SECONDS", DEADLINE)
    witness = WitnessServer(tmp_path / "witness")
    await witness.start()
    yield witness
    await witness.stop()


@pytest.fixture
async def store(witness: WitnessServer) -> AsyncIterator[Etcd]:
    async with Etcd([WitnessEndpoint(*witness.address)]) as store:
        yield store


async def exchange(witness: WitnessServer, request: bytes) -> bytes:
    reader, writer = await asyncio.open_connection(*witness.address)
    with closing(writer):
        writer.write(request)
        if request:
            writer.write_eof()
        return await asyncio.wait_for(reader.read(), DEADLINE)


async def test_restart_keeps_port_and_keys(witness: WitnessServer, store: Etcd) -> None:
    await store.compare_and_swap("mark", None, "1")
    _, idle = await asyncio.open_connection(*witness.address)
    with closing(idle):
        await store.read("mark")
        await witness.stop()
    with pytest.raises(StoreUnreachable, match="refused"):
        await store.read("mark")
    await witness.start()
    assert await store.read("mark") == "1"


async def test_directory_or_port_in_use_is_refused(witness: WitnessServer, tmp_path: Path) -> None:
    await witness.stop()
    await witness.start()  # an existing database is locked, too
    with pytest.raises(UserError, match="locked"):
        await WitnessServer(tmp_path / "witness").start()
    with pytest.raises(UserError, match="already in use"):
        await WitnessServer(tmp_path / "other", witness.address).start()


async def test_failed_write_is_reported_and_not_applied(witness: WitnessServer, store: Etcd) -> None:
    database: sqlite3.Connection = witness._file._database
    database.execute("PRAGMA query_only = ON")
    with pytest.raises(StoreUnreachable, match="cannot write"):
        await store.compare_and_swap("mark", None, "1")
    assert await store.read("mark") is None
    database.execute("PRAGMA query_only = OFF")
    assert await store.compare_and_swap("mark", None, "2") == "2"


async def test_write_is_acknowledged_only_after_it_is_flushed(
    tmp_path: Path, require_tool: Callable[[str], str]
) -> None:
    """strace makes each flush fail. Without a flush, or with one after the response, the write would succeed."""
    async with (
        SecureWitnessProcess(tmp_path) as witness,
        Etcd([WitnessEndpoint("127.0.0.1", witness.port, tls=True)], witness.credentials) as store,
    ):
        await store.compare_and_swap("mark", None, "1")
        inject = "--trace=fsync,fdatasync", "--inject=fsync,fdatasync:error=EIO"
        command = [require_tool("strace"), "-f", *inject, f"--attach={witness.pid}"]
        strace = await ChildProcess.start("strace", command, tmp_path)
        try:
            await wait_until(lambda: "attached" in strace.log.read_text(), what="strace")
            with pytest.raises(StoreUnreachable, match="disk I/O error"):
                await store.create_guarded("r", "a", "mark", "1")
        finally:
            await strace.end()
        assert await store.create_guarded("r", "b", "mark", "1") == GuardedResult("1", "b")
        await witness.kill()
        await witness.start()
        assert await store.read("r") == "b", "the failed write must not come back"


async def test_stop_waits_for_a_write_in_flight(
    witness: WitnessServer, store: Etcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    has_started = threading.Event()
    may_continue = threading.Event()
    save = witness._file.save

    def save_slowly(changes: dict[bytes, bytes]) -> None:
        has_started.set()
        may_continue.wait(DEADLINE)
        save(changes)

    monkeypatch.setattr(witness._file, "save", save_slowly)
    write = asyncio.create_task(store.compare_and_swap("mark", None, "1"))
    await wait_until(has_started.is_set, what="the write")
    stop = asyncio.create_task(witness.stop())
    with pytest.raises(StoreUnreachable):
        await write
    assert not stop.done()
    may_continue.set()
    await stop
    await witness.start()
    assert await store.read("mark") == "1"


async def test_requests_do_not_pile_up_behind_a_stalled_disk(
    witness: WitnessServer, store: Etcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    await store.read("mark")
    monkeypatch.setattr(server, "CONNECTION_TIMEOUT_SECONDS", 0.5)
    async with witness._lock:
        with pytest.raises(StoreUnreachable, match="stalled"):
            await store.compare_and_swap("mark", None, "1")


@pytest.mark.parametrize("limit", ["MAX_KEYS", "MAX_DATABASE_BYTES"])
async def test_full_witness_also_rejects_counters(limit: str, store: Etcd, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the arrays would report protection, although the next tiebreak fails."""
    monkeypatch.setattr(key_file, limit, 2 if limit == "MAX_KEYS" else 1 << 16)
    await store.compare_and_swap("mark", None, "x" * (1 << 15))  # the outline of a catalog has this size
    await store.compare_and_swap("mark", "x" * (1 << 15), "1")
    assert (await store.create_guarded("r", "x" * (1 << 16), "mark", "1")).value
    for key, old in (("mark", "1"), ("new", None)):
        with pytest.raises(StoreUnreachable, match=r"space exceeded.*delete"):
            await store.compare_and_swap(key, old, "2")
        assert await store.read(key) == old


@pytest.mark.parametrize("copy", [shutil.copy, shutil.copy2], ids=["cp", "cp -a"])
@pytest.mark.parametrize("is_in_place", [True, False], ids=["in place", "new file"])
async def test_restored_witness_does_not_let_the_loser_win_too(
    copy: Callable[[Path, Path], object], is_in_place: bool, witness: WitnessServer, store: Etcd, tmp_path: Path
) -> None:
    """The backup has the loser's latest counter, so that array cannot detect the restore."""
    file = tmp_path / "witness" / key_file.FILE_NAME
    backup = tmp_path / "backup"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(key_file, "time", SimpleNamespace(time=lambda: time.time() - 60))
        for array in "ab":
            await store.compare_and_swap(f"mark {array}", None, "1")
        await witness.stop()
    shutil.copy2(file, backup)
    if not is_in_place:
        file.unlink()
    copy(backup, file)
    await witness.start()
    assert await store.create_guarded("r", "b", "mark b", "1") == GuardedResult(None, None)


async def test_restore_over_a_running_witness_is_not_trusted_at_the_next_start(
    witness: WitnessServer, store: Etcd, tmp_path: Path
) -> None:
    file = tmp_path / "witness" / key_file.FILE_NAME
    await store.compare_and_swap("mark", None, "1")
    before = file.stat().st_ctime_ns
    backup = file.read_bytes()
    await wait_until(lambda: file.write_bytes(backup) and file.stat().st_ctime_ns != before, what="a new ctime")
    assert await store.compare_and_swap("mark", "1", "2") == "2"
    await witness.stop()
    await witness.start()
    assert await store.read("mark") is None


async def test_response_size_is_limited(store: Etcd) -> None:
    await store.compare_and_swap("a", None, "x" * (1 << 19))
    with pytest.raises(StoreUnreachable, match="response is too large"):
        await store.request("kv/txn", {"success": [{"request_range": {"key": "YQ=="}}] * 100})


async def test_keys_survive_a_stop_long_after_the_last_write(witness: WitnessServer, store: Etcd) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(key_file, "time", SimpleNamespace(time=lambda: time.time() - 60))
        await store.compare_and_swap("mark", None, "1")
    await witness.stop()
    await witness.start()
    assert await store.read("mark") == "1"


async def test_idle_clients_are_evicted_but_an_array_is_not(
    witness: WitnessServer, store: Etcd, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(server, "CONNECTION_TIMEOUT_SECONDS", 2 * DEADLINE)
    monkeypatch.setattr(listener, "AUTHENTICATION_SECONDS", 2 * DEADLINE)
    caplog.set_level(logging.INFO)
    await store.read("mark")
    async with idle_http_clients(witness.url):
        assert await store.read("mark") is None
    assert caplog.messages == ["client 127.0.0.1: connected"]


async def test_login_fails_if_authentication_is_not_enabled(witness: WitnessServer) -> None:
    async with Etcd([WitnessEndpoint(*witness.address)], Credentials(None, "pairvol", Secret(b"secret"))) as store:
        with pytest.raises(StoreUnreachable, match="authentication is not enabled"):
            await store.read("mark")


async def test_incomplete_request_times_out(witness: WitnessServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "CONNECTION_TIMEOUT_SECONDS", 0.05)
    assert await exchange(witness, b"") == b""


@pytest.mark.parametrize(
    ("request_bytes", "message"),
    [
        pytest.param(b"hello\r\n\r\n", "not a valid HTTP/1 message", id="not HTTP"),
        pytest.param(RANGE + b"\r\n", "key is not provided", id="no body"),
        pytest.param(RANGE + b"Content-Length: -1\r\n\r\n", "not a valid HTTP/1 message", id="negative length"),
        pytest.param(RANGE + b"Content-Length: 7000000\r\n\r\n" + bytes(70000), "too large", id="long body"),
        pytest.param(LOGIN + b"Content-Length: 5000\r\n\r\n", "too large", id="long login"),
        pytest.param(RANGE + b"x" * 70000, "too large", id="long header"),
        pytest.param(RANGE + b"Content-Length: 1\r\n\r\n\xff", "not valid JSON", id="not UTF-8"),
    ],
)
async def test_bad_http_request_gets_an_error(witness: WitnessServer, request_bytes: bytes, message: str) -> None:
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


def test_copy_that_is_moved_into_place_is_not_trusted(tmp_path: Path) -> None:
    """The rename of a directory leaves the ctime of its files as it was at the time of the backup."""
    live = tmp_path / "live"
    backup = tmp_path / "backup"
    with closing(KeyDatabase(live)) as file:
        file.save({b"counter": b"1"})
    shutil.copytree(live, backup)
    with closing(KeyDatabase(live)) as file:
        assert file.keys == {b"counter": b"1"}
        file.save({b"winner": b"paris"})
    shutil.rmtree(live)
    backup.rename(live)
    with closing(KeyDatabase(live)) as file:
        assert file.keys == {}


async def test_incremental_restore_after_a_crash_is_not_trusted(tmp_path: Path) -> None:
    """rsync restores only the files that differ from the backup, so the WAL must never be the only one."""
    async with (
        SecureWitnessProcess(tmp_path) as witness,
        Etcd([WitnessEndpoint("127.0.0.1", witness.port, tls=True)], witness.credentials) as store,
    ):
        await store.compare_and_swap("mark", None, "1")
        backup = {file: file.read_bytes() for file in tmp_path.rglob(f"{key_file.FILE_NAME}*")}
        assert (await store.create_guarded("r", "a", "mark", "1")).value == "a"
        await witness.kill()
    for file, data in backup.items():
        if file.read_bytes() != data:
            (copy := tmp_path / "copy").write_bytes(data)
            copy.replace(file)
    with closing(KeyDatabase(file.parent)) as restarted:
        assert restarted.keys == {}
