"""``pairvol config reload`` and ``config show``, the settings of a site, and access to the management commands."""

import asyncio
import socket
import stat
import tomllib
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest

from initiator_shim.named_commands import build_command
from storage_model.errors import UserError
from storage_model.standards.scsi_pages import VpdPage
from target.cli.main import main
from target.testing.harness.arrays import ArrayProgram
from target.testing.harness.processes import free_port, running
from tests.support.managed_sites import ManagedSite
from tests.support.management import local_cli, manage

pytestmark = pytest.mark.sample("none")

CONFIG = """
[array]
site = "berlin"
state_dir = "state"
portals = ["127.0.0.1:0"]
[[volumes]]
name = "db"
size = "1MiB"
"""
SECOND_VOLUME = '[[volumes]]\nname = "log"\nsize = "2MiB"\n'


@pytest.fixture
async def array(tmp_path: Path) -> AsyncIterator[ArrayProgram]:
    (tmp_path / "site.toml").write_text(CONFIG)
    array = await ArrayProgram(tmp_path, "--config", str(tmp_path / "site.toml"), name="array").start()
    yield array
    await array.stop()


async def test_reload_prints_changes_or_refusal_and_config_show_follows(array: ArrayProgram, tmp_path: Path) -> None:
    state = tmp_path / "state"
    file = tmp_path / "site.toml"
    file.write_text(CONFIG.replace("1MiB", "3MiB") + SECOND_VOLUME)
    changes = 'volume db: size: "1MiB" -> "3MiB"\nvolume log: added\nberlin: configuration reloaded\n'
    assert await local_cli(state, "config", "reload") == (0, changes, "")
    file.write_text(CONFIG + SECOND_VOLUME)
    refused = await local_cli(state, "config", "reload")
    assert refused.status == 2 and "volume db cannot shrink" in refused.error and refused.error.count("\n") == 1
    shown = tomllib.loads((await local_cli(state, "config", "show")).output)
    assert [(volume["name"], volume["size"]) for volume in shown["volumes"]] == [("db", "3MiB"), ("log", "2MiB")]


async def test_dry_run_has_the_refusals_that_concern_a_store(array: ArrayProgram, tmp_path: Path) -> None:
    state = tmp_path / "state"
    for text, problem in (
        (CONFIG.replace("1MiB", "512KiB"), "volume db cannot shrink"),
        (f'{CONFIG}{SECOND_VOLUME}file = "missing/log.img"', "missing"),
    ):
        (tmp_path / "site.toml").write_text(text)
        for is_dry_run in (True, False):
            with pytest.raises(UserError, match=problem):
                await manage(state, "config reload", dry_run=is_dry_run)

    (tmp_path / "site.toml").write_text(CONFIG + SECOND_VOLUME)
    assert (await manage(state, "config reload", dry_run=True))["is_changed"] and not (state / "log.img").exists()
    with socket.create_server(("127.0.0.1", 0)) as server:
        uri = f"nbd://127.0.0.1:{server.getsockname()[1]}/log"
        await manage(state, "volume add", name="log", nbd=uri, dry_run=True)
    with pytest.raises(UserError, match="that the NBD server is running"):
        await manage(state, "volume add", name="log", nbd=uri, dry_run=True)


async def test_commands_extend_the_file_and_the_socket_ignores_access_rules(
    array: ArrayProgram, tmp_path: Path
) -> None:
    state = tmp_path / "state"
    assert stat.S_IMODE((state / "admin.sock").stat().st_mode) == 0o600
    with pytest.raises(UserError, match="no command '/v1/format'"):
        await manage(state, "format")
    await manage(state, "volume add", name="log", size="1M")
    await manage(state, "host add", name="iqn.2026-11.org.example:x")
    await array.kill()
    await array.start()
    assert [volume["name"] for volume in (await manage(state, "config show"))["volumes"]] == ["db", "log"]
    assert (tmp_path / "site.toml").read_text() == CONFIG
    await array.stop()
    stopped = await local_cli(state, "config", "reload")
    assert stopped.status == 3 and "no array is running" in stopped.error


async def test_removed_section_renumbers_no_lun_at_a_reload_or_a_restart(array: ArrayProgram, tmp_path: Path) -> None:
    state = tmp_path / "state"
    file = tmp_path / "site.toml"
    file.write_text(CONFIG + SECOND_VOLUME)
    await manage(state, "config reload")
    file.write_text(CONFIG.partition("[[volumes]]")[0] + SECOND_VOLUME)
    assert (await manage(state, "config reload"))["changes"] == ["volume db: removed"]
    await array.kill()
    await array.start()
    assert [(each["name"], each["lun"]) for each in (await manage(state, "volume list"))["volumes"]] == [("log", 1)]
    with pytest.raises(UserError, match=r"is defined in .*site\.toml; change its sections there"):
        await manage(state, "volume remove", name="log")
    assert (await manage(state, "volume add", name="new", size="1M"))["lun"] == 2


async def refuse(state: Path, line: str) -> str:
    status, _, error = await local_cli(state, *line.split())
    assert status == 2, error
    return error


async def test_setting_of_a_volume_in_a_file_is_refused_with_its_key(array: ArrayProgram, tmp_path: Path) -> None:
    state = tmp_path / "state"
    assert 'set write_cache = "on" in its [[volumes]] section' in await refuse(state, "volume set db --write-cache on")
    assert 'copy_priority = "low" for all volumes in [array]' in await refuse(
        state, "volume set db --copy-priority low"
    )
    assert '"default" removes the setting' in await refuse(state, "volume set db --write-cache false")
    assert "run pairvol volume unreserve db" in await refuse(state, "pair unfence db")

    (tmp_path / "site.toml").write_text(CONFIG + 'write_cache = "on"')
    await manage(state, "config reload")
    assert "db: write cache on" in (await local_cli(state, "volume", "list")).output
    assert (await local_cli(state, "volume", "set", "db", "--write-cache", "on")).status == 0
    assert "delete write_cache from its [[volumes]]" in await refuse(state, "volume set db --write-cache default")


async def test_change_of_a_volume_option_is_refused_with_a_restart(tmp_path: Path) -> None:
    state = tmp_path / "state"
    options = "--state-dir", str(state), "--portal", "127.0.0.1:0", "--volume", "1M,name=db,write-cache=on"
    array = await ArrayProgram(tmp_path, *options, name="array").start()
    try:
        assert "db: write cache on" in (await local_cli(state, "volume", "list")).output
        for line, edit in (
            ("volume set db --write-cache off", "set write-cache=off in its --volume, and restart the array"),
            ("volume set db --group shop", "set group=shop in its --volume, and restart the array"),
            ("volume set db --copy-priority low", "start the array with --config FILE"),
            ("volume grow db 2M", "raise the size in its --volume"),
            ("volume remove db", "restart the array without its --volume"),
        ):
            assert f"is defined on the command line of the array; {edit}" in await refuse(state, line)
    finally:
        await array.stop()


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[ManagedSite]:
    site = ManagedSite(tmp_path, "berlin")
    site.init()
    async with running(site):
        yield site


async def test_command_does_not_change_hand_written_portals(array: ArrayProgram, tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"the portals are set in .*site\.toml; edit them there"):
        await manage(tmp_path / "state", "site set --portal", addresses=["127.0.0.2:3260"])


async def test_web_ui_starts_moves_and_stops_without_a_restart(site: ManagedSite) -> None:
    async def fetch_status(port: int) -> bytes:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with closing(writer):
            writer.write(b"GET /metrics HTTP/1.0\r\n\r\n")
            return (await reader.readline()).split()[1]

    first = free_port()
    second = free_port()
    assert (await site.cli("site", "set", "--http", f"127.0.0.1:{first}")).status == 0
    assert await fetch_status(first) == b"200"
    refused = await site.cli("site", "set", "--http", f"127.0.0.1:{site.port}")
    assert refused.status == 2 and "cannot listen" in refused.error and await fetch_status(first) == b"200"
    public = await site.cli("site", "set", "--http", f"0.0.0.0:{second}", "--json")
    assert Path(public.json()["password_file"]).read_text() and await fetch_status(second) == b"401"
    assert (await site.cli("site", "set", "--http", "off")).status == 0
    for port in (first, second):
        with pytest.raises(ConnectionRefusedError):
            await fetch_status(port)


async def test_new_volumes_are_in_the_default_store(site: ManagedSite, tmp_path: Path) -> None:
    store = tmp_path / "disk"
    assert "No such file or directory" in (await site.cli("site", "set", "--store", str(store))).error
    store.mkdir()
    assert (await site.cli("site", "set", "--store", str(store))).status == 0
    assert f"{store}/db.img at berlin" in (await site.cli("volume", "add", "db", "1M")).output
    assert (await site.cli("site", "set", "--store", str(site.state))).status == 0
    assert f"{site.state}/log.img at berlin" in (await site.cli("volume", "add", "log", "1M")).output


async def test_plan_of_a_host_states_its_restrictions(site: ManagedSite) -> None:
    host = "iqn.2026-11.org.example:host"
    add = "host", "add", host, "--read-only", "--mutual", "--address", "192.0.2.0/24"
    plan = (await site.cli(*add, "--dry-run")).output
    assert f"all volumes of {host} read-only" in plan and "mutual CHAP" in plan and "only from 192.0.2.0/24" in plan
    assert (await site.cli(*add)).status == 0
    plan = (await site.cli("host", "set", host, "--no-read-only", "--no-chap", "--dry-run")).output
    assert f"all volumes of {host} writable" in plan and "no CHAP" in plan


async def test_portal_set_moves_the_listener_and_keeps_the_sessions(site: ManagedSite) -> None:
    array = site
    state = site.state
    port = free_port()
    await site.manage("host add", name="iqn.2026-11.org.example:host", chap=False)
    session = await array.connect("iqn.2026-11.org.example:host")
    move = "site", "set", "--portal", f"127.0.0.1:{port}"
    loss = f"iqn.2026-11.org.example:host, which is logged in at 127.0.0.1:{site.port}, cannot log in there again"
    assert f"LOSS: {loss}" in (await site.cli(*move, "--dry-run")).output
    refused = await site.cli(*move)
    assert refused.status == 2 and loss in refused.error
    for portal in (f"127.0.0.1:{site.port}", f"0.0.0.0:{site.port}"):
        kept = await site.cli("site", "set", "--portal", portal, f"127.0.0.2:{port}", "--dry-run")
        assert kept.status == 0 and "LOSS" not in kept.output
    assert (await site.cli(*move, "--force")).status == 0
    with pytest.raises(UserError, match=r"--portal 198.51.100.77: not an address of this machine"):
        await manage(state, "site set --portal", addresses=["127.0.0.2", "198.51.100.77"])
    with pytest.raises(UserError, match="cannot connect to port 0"):
        await manage(state, "site set --portal", addresses=["127.0.0.1:0"])
    socket.create_connection(("127.0.0.1", port)).close()
    for address in (array.address, ("127.0.0.2", port)):
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(address)
    assert (await session.execute(0, *build_command("INQUIRY", read=36))).status == 0
    session.close()


async def test_path_that_is_not_utf_8_is_refused(array: ArrayProgram, tmp_path: Path) -> None:
    with pytest.raises(UserError, match="not valid UTF-8"):
        await manage(tmp_path / "state", "volume add", name="log", size="1M", file=f"{tmp_path}/caf\udce9.img")


def test_array_does_not_start_on_a_directory_that_was_never_set_up(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["config", "check", "--state-dir", str(tmp_path / "typo"), "--portal", "127.0.0.1:0"]) == 2
    assert "pairvol init or pairvol join" in capsys.readouterr().err
    assert not (tmp_path / "typo").exists()


@pytest.mark.slow
async def test_reload_that_takes_a_volume_from_a_host_needs_force(array: ArrayProgram, tmp_path: Path) -> None:
    state = tmp_path / "state"
    host = "iqn.2026-11.org.example:host"
    session = await array.connect(host)
    await session.execute(0, *build_command("INQUIRY", page_code=VpdPage.DEVICE_IDENTIFICATION, read=64))
    (tmp_path / "site.toml").write_text(CONFIG.partition("[[volumes]]")[0] + SECOND_VOLUME)
    planned = await local_cli(state, "config", "reload", "--dry-run")
    assert planned.status == 0 and "would apply: volume db: removed\n" in planned.output
    assert f"LOSS: host {host} loses volume db at berlin\n" in planned.output
    with pytest.raises(UserError, match=f"host {host} loses volume db"):
        await manage(state, "config reload")
    assert "volume db: removed" in (await manage(state, "config reload", force=True))["changes"]
    session.close()
