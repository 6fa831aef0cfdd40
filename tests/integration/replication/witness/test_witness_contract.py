"""The behaviour that arrays rely on in a witness. Each test runs against both kinds, with TLS and a password."""

import asyncio
import base64
import json
import ssl
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from storage_model.options.secret import Secret
from target.replication.witness import member
from target.replication.witness.etcd import Etcd
from target.replication.witness.member import Credentials
from target.replication.witness.server import USER
from target.replication.witness.store import GuardedResult, StoreUnreachable, WitnessEndpoint
from target.testing.harness.processes import free_port
from target.testing.harness.waiting import wait_until
from tests.support.link_certificates import Authority
from tests.support.witness_process import EtcdProcess, SecureWitnessProcess, WitnessProcess
from tests.support.witnesses import enable_authentication

pytestmark = pytest.mark.sample("none")

type Document = dict[str, Any]
INVALID_ARGUMENT = 3


@pytest.fixture(autouse=True)
def generous_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(member, "WITNESS_REQUEST_TIMEOUT_SECONDS", 30.0)


@dataclass
class Witness:
    process: WitnessProcess
    credentials: Credentials

    @property
    def endpoint(self) -> WitnessEndpoint:
        return WitnessEndpoint("127.0.0.1", self.process.port, tls=True)


@pytest.fixture(params=["built-in", pytest.param("etcd", marks=pytest.mark.system)])
async def witness(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Witness]:
    if request.param == "built-in":
        async with SecureWitnessProcess(tmp_path) as built_in:
            yield Witness(built_in, built_in.credentials)
        return
    request.getfixturevalue("require_tool")("etcd")
    files = Authority(tmp_path).issue("etcd", IPv4Address("127.0.0.1"))
    options = f"--cert-file={files.certificate}", f"--key-file={files.private_key}", "--bcrypt-cost=4"
    tls = ssl.create_default_context(cafile=files.ca)
    async with EtcdProcess(tmp_path, *options, tls=True) as etcd:
        witness = Witness(etcd, Credentials(tls, "root", Secret(b"secret")))
        await enable_authentication(witness.endpoint, tls, "secret")
        yield witness


@pytest.fixture
async def store(witness: Witness) -> AsyncIterator[Etcd]:
    """The array's client. One of its two endpoints is down, which must make no difference."""
    async with Etcd([witness.endpoint._replace(port=free_port()), witness.endpoint], witness.credentials) as store:
        yield store


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def put(key: str, value: str = "x") -> Document:
    return {"request_put": {"key": encoded(key), "value": encoded(value)}}


def get(key: str) -> Document:
    return {"request_range": {"key": encoded(key)}}


def is_absent(key: str) -> Document:
    return {"key": encoded(key), "target": "VERSION", "result": "EQUAL", "version": "0"}


def without_revisions(document: Any) -> Any:
    """Remove the fields that only etcd returns. Arrays do not read them."""
    if isinstance(document, dict):
        ignored = "header", "create_revision", "mod_revision", "version"
        return {name: without_revisions(value) for name, value in document.items() if name not in ignored}
    return [without_revisions(each) for each in document] if isinstance(document, list) else document


async def post(witness: Witness, path: str, body: str | Document) -> tuple[int, str]:
    tls = witness.credentials.tls
    password = witness.credentials.password
    assert tls and password
    url = f"{witness.endpoint.url}/v3/"
    text = body if isinstance(body, str) else json.dumps(body)
    async with aiohttp.ClientSession(url, connector=aiohttp.TCPConnector(ssl=tls, force_close=True)) as client:
        account = {"name": witness.credentials.user, "password": password.value.decode()}
        login = await (await client.post("auth/authenticate", json=account)).json()
        response = await client.post(path, data=text, headers={"Authorization": login["token"]})
        return response.status, await response.text()


@pytest.mark.sample("all")
async def test_replace_and_create_apply_only_if_their_condition_holds(store: Etcd) -> None:
    assert await store.read("mark") is None
    assert await store.compare_and_swap("mark", "1", "2") is None
    assert await store.compare_and_swap("mark", "", "2") is None, "an absent key does not equal the empty value"
    assert [await store.compare_and_swap("mark", None, text) for text in ("1", "2")] == ["1", "1"]
    assert await store.compare_and_swap("mark", "1", "2") == "2"
    assert await store.create_guarded("r", "a", "mark", "1") == GuardedResult("2", None)
    assert await store.create_guarded("r", "a", "absent", "") == GuardedResult(None, None)
    assert [await store.create_guarded("r", name, "mark", "2") for name in "ab"] == [GuardedResult("2", "a")] * 2
    assert await store.compare_and_swap("größe/ö", None, "ü\n") == "ü\n"


async def test_concurrent_creates_have_one_winner(store: Etcd) -> None:
    await store.compare_and_swap("mark", None, "1")
    results = await asyncio.gather(*(store.create_guarded("r", f"array {number}", "mark", "1") for number in range(20)))
    winner = await store.read("r")
    assert winner is not None and set(results) == {GuardedResult("1", winner)}


async def test_one_of_two_arrays_wins_all_keys_that_they_create_together(witness: Witness, store: Etcd) -> None:
    """There are more keys than etcd allows operations in one list of a transaction."""
    await store.compare_and_swap("mark", None, "1")
    await store.create_guarded("r 200", "earlier", "mark", "1")
    keys = [f"r {number}" for number in range(300)]
    async with Etcd([witness.endpoint], witness.credentials) as other:
        await other.read("mark")
        results = await asyncio.gather(
            *(store.create_guarded(key, "a", "mark", "1") for key in keys),
            *(other.create_guarded(key, "b", "mark", "1") for key in reversed(keys)),
        )
    values = await asyncio.gather(*map(store.read, keys))
    assert [result.value for result in results] == values + values[::-1]
    assert values.pop(200) == "earlier" and set(values) in ({"a"}, {"b"})


async def test_acknowledged_keys_survive_kill_9(witness: Witness, store: Etcd) -> None:
    assert await store.compare_and_swap("mark", None, "1") == "1"
    assert await store.create_guarded("r", "a", "mark", "1") == GuardedResult("1", "a")
    await witness.process.kill()
    await witness.process.start()
    assert await wait_until(lambda: store.read("mark"), what="a read", retry_on=(StoreUnreachable,)) == "1"
    assert await store.create_guarded("r", "b", "mark", "1") == GuardedResult("1", "a")


async def test_responses_omit_default_values(store: Etcd) -> None:
    empty = {"response_range": {"kvs": [{"key": encoded("a")}], "count": "1"}}
    for request, expected in (
        ({}, {"succeeded": True}),
        ({"success": [put("a", ""), get("a")]}, {"succeeded": True, "responses": [{"response_put": {}}, empty]}),
        ({"compare": [is_absent("a")], "success": [put("b")]}, {}),
        ({"compare": [is_absent("a")], "failure": [get("b")]}, {"responses": [{"response_range": {}}]}),
    ):
        assert without_revisions(await store.request("kv/txn", request)) == expected, request
    assert without_revisions(await store.request("kv/put", put("a", "1")["request_put"])) == {}
    assert await store.read("a") == "1"


async def test_nested_comparison_sees_the_state_before_the_transaction(store: Etcd) -> None:
    nested = {"compare": [is_absent("a")], "success": [put("b", "before")], "failure": [put("b", "after")]}
    await store.request("kv/txn", {"success": [put("a"), {"request_txn": nested}]})
    assert await store.read("b") == "before"


async def test_malformed_request_is_rejected_and_changes_nothing(witness: Witness, store: Etcd) -> None:
    requests: list[tuple[str, str | Document, str]] = [
        ("kv/range", "", "key is not provided"),
        ("kv/range", "{", ""),
        ("kv/range", "[]", ""),
        ("kv/range", {"key": 1}, ""),
        ("kv/range", {"key": "!"}, ""),
        ("kv/txn", {"success": 1}, ""),
        ("kv/txn", {"success": [put("a"), {}]}, ""),
        ("kv/txn", {"success": [put("a"), put("")]}, "key is not provided"),
        ("kv/txn", {"success": [put("a")], "failure": [put("")]}, "key is not provided"),
        ("kv/txn", {"success": [put("a")], "compare": [{}]}, "key is not provided"),
        ("kv/txn", {"success": [put("a"), put("a")]}, "duplicate key"),
        ("kv/txn", {"success": [put("a"), {"request_txn": {"failure": [put("a")]}}]}, "duplicate key"),
        ("kv/txn", {"success": [put("a"), *[get("a")] * 128]}, "too many operations"),
    ]
    for path, body, message in requests:
        status, text = await post(witness, path, body)
        assert (status, json.loads(text)["code"]) == (400, INVALID_ARGUMENT), (body, text)
        assert message in json.loads(text)["message"], (body, text)
    assert (await post(witness, "kv/unknown", {}))[0] == 404
    assert await store.read("a") is None


async def test_client_without_the_password_can_neither_read_nor_write(witness: Witness, store: Etcd) -> None:
    for user, password, message in (
        ("", None, "user name is empty|invalid auth token"),
        (USER, Secret(b"wrong"), "authentication failed"),
        ("other", witness.credentials.password, "authentication failed"),
    ):
        async with Etcd([witness.endpoint], Credentials(witness.credentials.tls, user, password)) as stranger:
            with pytest.raises(StoreUnreachable, match=message):
                await stranger.read("mark")
            with pytest.raises(StoreUnreachable, match=message):
                await stranger.compare_and_swap("mark", None, "1")
    assert await store.read("mark") is None


async def test_client_rejects_a_certificate_that_it_does_not_trust(witness: Witness) -> None:
    async with Etcd([witness.endpoint], replace(witness.credentials, tls=ssl.create_default_context())) as client:
        with pytest.raises(StoreUnreachable, match="certificate verification failed"):
            await client.read("mark")
