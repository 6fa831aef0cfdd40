"""The TLS listener of the API, and its tokens."""

import asyncio
import json
import signal
import socket
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from pathlib import Path

import pytest

from storage_model.errors import ErrorCode, UserError
from storage_model.options.address import Address, split_address
from storage_model.options.token import VaultToken, WitnessToken
from target.api.client import ApiClient
from target.api.protocol import OPENAPI_PATH, JsonObject, command_path
from target.assembly.command_table import COMMANDS
from target.network.dialer import dial
from target.network.http import HttpClientStream
from target.testing.harness.processes import free_port
from target.testing.harness.waiting import wait_until
from tests.support.api import connect_api, enable_api
from tests.support.managed_sites import ManagedSite, ManagedSites, run_module

pytestmark = pytest.mark.sample("none")

HOST = "iqn.2026-11.org.example:node"


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[ManagedSite]:
    site = ManagedSite(tmp_path, "berlin")
    site.init()
    yield await site.start()
    await site.stop()


async def add_token(site: ManagedSite, name: str, **options: bool) -> str:
    return (await site.manage("token add", name=name, **options))["token"]


async def find_error(api: ApiClient, command: str = "health", **arguments: object) -> ErrorCode | None:
    try:
        await api.run(command, arguments)
    except UserError as error:
        return error.code
    return None


def read_secrets(site: ManagedSite) -> dict[str, str]:
    return {file.name: file.read_text() for file in (site.state / "secrets").iterdir()}


async def send(listener: JsonObject, method: str, path: str, headers: dict[str, str]) -> tuple[int, bytes]:
    dialed = await dial(split_address(listener["url"].removeprefix("https://")), None)
    with closing(dialed.writer):
        http = HttpClientStream(dialed.reader, dialed.writer)
        status = await http.request(method, path, headers, b'{"name": "db", "size": "1M"}')
        response = status, await http.read_body(1 << 20)
        dialed.writer.transport.abort()
    return response


async def test_request_without_a_valid_token_changes_and_reveals_nothing(site: ManagedSite) -> None:
    listener = await enable_api(site)
    valid = await add_token(site, "valid")
    revoked = await add_token(site, "revoked")
    await site.manage("token remove", name="revoked")
    digest = json.loads(read_secrets(site)["catalog.json"])["catalog"]["tokens"]["valid"]["digest"]
    before = read_secrets(site)
    wrong = "Bearer", f"Bearer {revoked}", f"Bearer {digest}", f"Bearer {valid[:-1]}", f"Basic {valid}", valid
    requests: list[tuple[str, str, dict[str, str]]]
    requests = [("POST", path, {}) for path in (*map(command_path, COMMANDS), "/", f"/v1/volume/add?token={valid}")]
    requests += [(method, OPENAPI_PATH, {}) for method in ("GET", "OPTIONS", "DELETE")]
    requests += [("POST", "/v1/volume/add", {"Authorization": each}) for each in wrong]
    ((status, body),) = {await send(listener, *request) for request in requests}
    assert (status, json.loads(body)["code"]) == (401, "unauthorized")
    assert read_secrets(site) == before and (await site.manage("volume list"))["volumes"] == []
    assert (await send(listener, "POST", "/v1/volume/add", {"Authorization": f"Bearer {valid}"}))[0] == 200
    assert valid not in site.log + "".join(read_secrets(site).values())


async def test_read_only_token_changes_nothing_and_sees_no_secret(site: ManagedSite) -> None:
    listener = await enable_api(site)
    await site.manage("volume add", name="db", size="1M")
    host = await connect_api(listener, await add_token(site, "admin")).run("host add", {"name": HOST, "mutual": True})
    viewer = connect_api(listener, await add_token(site, "viewer", read_only=True))
    seen = ""
    for name, command in COMMANDS.items():
        if command.is_read_only:
            with suppress(UserError):  # it needs arguments
                seen += json.dumps(await viewer.run(name, {}))
        else:
            assert await find_error(viewer, name, dry_run=True) is ErrorCode.FORBIDDEN, name
    secrets = host["chap"]["secret"], host["mutual"]["secret"], "PRIVATE KEY", "pa1", site.settings["token"]
    assert HOST in seen and "viewer" in seen and not [each for each in secrets if each in seen]
    assert await find_error(viewer, "backup list", token="pb1") is ErrorCode.FORBIDDEN


async def test_token_cannot_name_a_path_or_a_store_of_the_machine(site: ManagedSite, tmp_path: Path) -> None:
    api = connect_api(await enable_api(site), await add_token(site, "admin"))
    path = str(tmp_path / "disk.img")
    stores = {"file": path}, {"nbd": "nbd://127.0.0.1"}, {"rbd": "a/b"}, {"ceph_conf": path}
    for store in stores:
        assert await find_error(api, "volume add", name="db", size="1M", **store) is ErrorCode.FORBIDDEN, store
    assert await find_error(api, "site set --store", store=str(tmp_path)) is ErrorCode.FORBIDDEN
    for command in ("backup restore", "backup promote"):
        assert await find_error(api, command, name="db", directory=str(tmp_path)) is ErrorCode.FORBIDDEN
    for command in ("backup list", "backup verify", "backup restore"):
        assert await find_error(api, command, name="db", token=str(tmp_path)) is ErrorCode.FORBIDDEN
    assert await find_error(api, "backup restore", name="db", file=path) is ErrorCode.FORBIDDEN
    assert await find_error(api, "volume move", name="db", site="", file=path) is ErrorCode.FORBIDDEN


async def test_listener_follows_site_set_and_survives_a_restart(site: ManagedSite) -> None:
    token = await add_token(site, "admin")
    first = await enable_api(site)
    assert not (await site.manage("site set --api", address=first["url"].removeprefix("https://")))["is_changed"]
    with pytest.raises(UserError, match="Address already in use"):
        await site.manage("site set --api", address=f"127.0.0.1:{site.options.iscsi_port}")
    await site.kill()
    await site.start()
    assert await find_error(connect_api(first, token)) is None
    assert await find_error(connect_api(first | {"fingerprint": "00" * 16}, token)) is ErrorCode.UNREACHABLE
    second = await enable_api(site)
    assert await find_error(connect_api(first, token)) is ErrorCode.UNREACHABLE
    assert (await connect_api(second, token).run("site set --api", {"address": None}))["is_changed"]
    assert await find_error(connect_api(second, token)) is ErrorCode.UNREACHABLE


async def test_new_secret_ends_the_old_one_and_keeps_the_role(site: ManagedSite) -> None:
    listener = await enable_api(site)
    old = await add_token(site, "viewer", read_only=True)
    assert await add_token(site, "viewer") is None
    new = connect_api(listener, await add_token(site, "viewer", new_secret=True))
    assert await find_error(connect_api(listener, old)) is ErrorCode.UNAUTHORIZED
    assert (await find_error(new), await find_error(new, "config reload")) == (None, ErrorCode.FORBIDDEN)


async def test_token_in_place_of_another_argument_is_not_logged(site: ManagedSite) -> None:
    secret = await add_token(site, "admin")
    for command in ("token add", "token remove"):
        with pytest.raises(UserError, match="NAME is the secret of a token"):
            await site.manage(command, name=secret)
    service = Address("127.0.0.1", 1), bytes(range(16)), bytes(range(16))
    join = site.settings["token"]
    witness = WitnessToken(*service).encode()
    vault = VaultToken(*service).encode()
    await site.cli("site", "revoke", join)
    await site.cli("backup", "add", vault, "db")
    await site.cli("volume", "grow", secret, "1G")
    with pytest.raises(UserError):
        await site.manage("witness set", endpoints=[witness])
    seen = json.dumps(await site.manage("events")) + site.log
    assert "token remove [token]" in seen
    assert not [each for each in (secret, join, witness, vault) if each[:30] in seen]


async def test_body_that_arrives_after_the_revocation_is_refused(site: ManagedSite) -> None:
    listener = await enable_api(site)
    token = await add_token(site, "admin")
    dialed = await dial(split_address(listener["url"].removeprefix("https://")), None)
    head = f"POST /v1/job/list HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {token}\r\nContent-Length: 2\r\n"
    with closing(dialed.writer):
        dialed.writer.write(f"{head}\r\n{{}}{head}\r\n".encode())  # the first response shows that the head has arrived
        assert b" 200 " in await dialed.reader.readuntil(b"}\n")
        await site.manage("token remove", name="admin")
        dialed.writer.write(b"{}")
        assert b" 401 " in await dialed.reader.readline()
        dialed.writer.transport.abort()


async def test_token_that_replaces_itself_gets_the_new_secret(site: ManagedSite) -> None:
    listener = await enable_api(site)
    api = connect_api(listener, await add_token(site, "admin"))
    new = (await api.run("token add", {"name": "admin", "new_secret": True}))["token"]
    assert await find_error(connect_api(listener, new)) is None


async def test_dry_run_refuses_an_address_at_which_the_array_cannot_listen(site: ManagedSite) -> None:
    port = split_address((await enable_api(site))["url"].removeprefix("https://")).port
    web_port = free_port()
    await site.manage("site set --http", address=f"127.0.0.1:{web_port}")
    await site.manage("site set --http", address=f"0.0.0.0:{web_port}", dry_run=True)
    await site.manage("site set --api", address=f"0.0.0.0:{port}", dry_run=True)
    await site.manage("site set --portal", addresses=["0.0.0.0"], dry_run=True)
    with socket.create_server(("127.0.0.2", port)):
        for address, problem in (("192.0.2.77:3260", "not an address of"), (f"127.0.0.2:{port}", "already in use")):
            for option in ("--portal", "--http", "--api"):
                refused = await site.cli("site", "set", option, address, "--dry-run")
                assert refused.status == 2 and problem in refused.error, (option, refused)


@pytest.mark.slow
async def test_revocation_ends_a_wait_and_a_command_that_has_not_got_the_lock(tmp_path: Path) -> None:
    async with ManagedSites(tmp_path, has_witness=False) as sites:
        berlin = sites.berlin
        assert (await berlin.cli("volume", "add", "db", "1M", "--active-passive")).status == 0
        api = connect_api(await enable_api(berlin), await add_token(berlin, "alice"))
        has_progress = asyncio.Event()
        waiting = asyncio.create_task(
            api.run("pair wait", {"name": "db", "state": "split"}, lambda _: has_progress.set())
        )
        await has_progress.wait()

        async def is_listed(command: str) -> bool:
            return any(each["command"].startswith(command) for each in (await berlin.manage("job list"))["jobs"])

        sites.paris.process.send_signal(signal.SIGSTOP)  # the removal then blocks later commands
        try:
            removal = asyncio.create_task(berlin.manage("token remove", name="alice"))
            await wait_until(lambda: is_listed("token remove"))
            queued = asyncio.create_task(find_error(api, "token add", name="mallory"))
            await wait_until(lambda: is_listed("token add"))
        finally:
            sites.paris.process.send_signal(signal.SIGCONT)
        await removal
        assert await queued is ErrorCode.UNAUTHORIZED
        assert (await berlin.manage("token remove", name="alice"))["remaining"] == []
        with pytest.raises(UserError, match="revoked"):
            await asyncio.wait_for(waiting, 10)


@pytest.mark.slow
async def test_printed_profile_manages_both_sites_and_survives_the_loss_of_one(tmp_path: Path) -> None:
    async with ManagedSites(tmp_path, has_witness=False) as sites:
        await enable_api(sites.berlin)
        await enable_api(sites.paris)
        profile = tmp_path / "profile.toml"
        profile.touch(0o600)
        profile.write_text((await sites.berlin.cli("token", "add", "alice")).output)
        remote = "target", "--profile", str(profile)
        reloaded = await run_module(*remote, "-a", "paris", "config", "reload")
        assert reloaded.output.startswith("paris: configuration reloaded"), reloaded
        await sites.berlin.kill()
        listed = await run_module(*remote, "host", "list")
        assert listed.status == 0 and "cannot connect to berlin" in listed.error and "no hosts" in listed.output
        assert (await run_module(*remote, "-a", "berlin", "host", "list")).status == 3


@pytest.mark.slow
async def test_revocation_reaches_a_disconnected_site_through_the_witness(tmp_path: Path) -> None:
    async with ManagedSites(tmp_path) as sites:
        api = connect_api(await enable_api(sites.paris), await add_token(sites.berlin, "alice"))
        assert await find_error(api) is None
        await sites.paris.kill()
        assert (await sites.berlin.manage("token remove", name="alice"))["absent_site"] == "paris"
        await sites.berlin.kill()
        await sites.paris.start()

        async def is_revoked() -> bool:
            return await find_error(api) is ErrorCode.UNAUTHORIZED

        await wait_until(is_revoked)
