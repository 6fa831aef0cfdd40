"""The units and drop-ins of scripts/service under a real systemd."""

import errno
import json
import os
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import pytest

from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.initiator.session_errors import LoginRefused
from initiator_shim.initiator.transport import IscsiSession
from scripts.harness.managed_sites import ManagedSite
from scripts.harness.processes import free_port
from scripts.harness.waiting import wait_until
from storage_model.options.secret import Secret
from tests.support.loop_device import AttachLoop
from tests.support.pair_of_arrays import write_cdb
from tests.system.systemd.container import TIMEOUT_SECONDS, UNITS, Container

ARRAY, SHIM = "pairvol serve", "pairvol shim"
VOLUME = '[[volumes]]\nname = "data"\nsize = "16MiB"\n'
CHAP_RULE = '[[access]]\nchap_user = "host"\nchap_secret_file = "$CREDENTIALS_DIRECTORY/chap"\n'
SECRET = "correct horse battery"
CHAP = ChapCredentials("host", Secret(SECRET.encode()))
DATA = os.urandom(1 << 20)
WRITE = write_cdb(0, len(DATA) // 512)
READ = b"\x28" + WRITE[1:]


@pytest.fixture
def port() -> int:
    return free_port()


def configure(container: Container, port: int, sections: str = VOLUME) -> None:
    container.write("/etc/pairvol/array.toml", f'[array]\nportals = ["127.0.0.1:{port}"]\n{sections}')


def add_drop_in(container: Container, unit: str, text: str) -> None:
    container.write(f"/etc/systemd/system/{unit}.service.d/test.conf", text)
    container.run("systemctl daemon-reload")


def add_credential(container: Container) -> None:
    container.write("/etc/pairvol/secrets/chap", SECRET, "600")
    add_drop_in(container, ARRAY, (UNITS / "credentials.conf").read_text())


@asynccontextmanager
async def logged_in(port: int, chap: ChapCredentials | None = None) -> AsyncIterator[IscsiSession]:
    session = await IscsiSession.connect("127.0.0.1", port, timeout=TIMEOUT_SECONDS, chap=chap)
    try:
        await session.execute(0, bytes(6))  # clears the power-on unit attention
        yield session
    finally:
        await session.logout()


async def assert_data(port: int, chap: ChapCredentials | None = None, *, write: bool = False) -> None:
    """Read DATA from LUN 0 with one command, after writing and flushing it if ``write`` is true."""
    async with logged_in(port, chap) as session:
        if write:
            assert (await session.execute(0, WRITE, DATA)).status == 0
            assert (await session.execute(0, b"\x35" + bytes(9))).status == 0
        outcome = await session.execute(0, READ, data_in_length=len(DATA))
        assert outcome.status == 0 and outcome.data_in == DATA


async def count_luns(port: int) -> int:
    async with logged_in(port) as session:
        outcome = await session.execute(0, bytes.fromhex("a0 0000000000 00000100 0000"), data_in_length=256)
        return int.from_bytes(outcome.data_in[:4]) // 8


async def test_data_survives_a_restart(container: Container, port: int) -> None:
    configure(container, port)
    container.run(f"systemctl start {ARRAY}")
    await assert_data(port, write=True)
    container.run(f"systemctl stop {ARRAY}")
    assert container.show(ARRAY, "Result") == "success"
    container.run(f"systemctl start {ARRAY}")
    await assert_data(port)
    assert container.show(ARRAY, "NRestarts") == "0"


@pytest.mark.parametrize("has_run_before", [False, True])
async def test_site_that_root_has_initialised_is_served_and_joined(
    container: Container, tmp_path: Path, has_run_before: bool
) -> None:
    if has_run_before:  # then systemd has created the directory, for the dynamic user
        add_drop_in(container, ARRAY, "[Service]\nRestart=no\n")
        assert container.attempt(f"systemctl start {ARRAY}").returncode != 0
        assert "with pairvol init" in container.journal(ARRAY)
    container.run(f"pairvol init berlin --address 127.0.0.1 --iscsi-port {free_port()} --link-port {free_port()}")
    container.run(f"systemctl start {ARRAY}")
    paris = ManagedSite(tmp_path, "paris")
    assert (await paris.join(json.loads(container.run("pairvol site token --json"))["token"]))["status"] == "joined"
    container.run(f"systemctl reload {ARRAY}; systemctl restart {ARRAY}")
    assert 'peer_site = "paris"' in container.run("pairvol config show")


async def test_killed_array_is_restarted_with_its_data(container: Container, port: int) -> None:
    configure(container, port)
    container.run(f"systemctl start {ARRAY}")
    await assert_data(port, write=True)
    container.run(f"kill -9 {container.show(ARRAY, 'MainPID')}")
    await wait_until(
        lambda: container.show(ARRAY, "NRestarts") == "1" and container.show(ARRAY, "ActiveState") == "active",
        within=TIMEOUT_SECONDS,
    )
    await assert_data(port)
    container.run(f"systemctl reload {ARRAY}")


@pytest.mark.parametrize("unit", [ARRAY, SHIM])
def test_system_call_outside_the_filter_fails_without_killing(container: Container, unit: str) -> None:
    probe = "import ctypes; libc = ctypes.CDLL(None, use_errno=True); libc.swapoff(None); exit(ctypes.get_errno())"
    settings = "Type=oneshot\nRestart=no\nExecStart="
    add_drop_in(container, unit, f'[Service]\n{settings}\nExecStart=python3 -c "{probe}"\n')
    container.attempt(f"systemctl start {unit}")
    assert (container.show(unit, "Result"), container.show(unit, "ExecMainStatus")) == ("exit-code", str(errno.ENOSYS))


async def test_chap_secret_is_read_from_a_credential_at_start_and_reload(container: Container, port: int) -> None:
    configure(container, port, VOLUME + CHAP_RULE)
    add_credential(container)
    container.run(f"systemctl start {ARRAY}; systemctl reload {ARRAY}")
    await assert_data(port, CHAP, write=True)
    container.write("/etc/pairvol/secrets/chap", "some other secret", "600")
    can_refresh = container.show(ARRAY, "RefreshOnReload") != ""  # systemd 252 does not have this property
    container.run(f"systemctl {'reload' if can_refresh else 'restart'} {ARRAY}")
    await assert_data(port, ChapCredentials("host", Secret(b"some other secret")))
    with pytest.raises(LoginRefused):
        await assert_data(port, CHAP)


async def test_block_device_is_served_with_the_drop_in(
    container: Container, port: int, attach_loop: AttachLoop
) -> None:
    device = attach_loop()
    number = device.stat().st_rdev
    container.run(f"mknod -m 660 {device} b {os.major(number)} {os.minor(number)}; chgrp disk {device}")
    configure(container, port, f'[[volumes]]\nname = "data"\nfile = "{device}"\n')
    add_drop_in(container, ARRAY, (UNITS / "block-device.conf").read_text().replace("/dev/vg0/data", str(device)))
    container.run(f"systemctl start {ARRAY}")
    await assert_data(port, write=True)
    container.run(f"systemctl restart {ARRAY}")
    await assert_data(port)
    assert device.read_bytes().startswith(DATA)


async def test_accepted_reload_is_in_force_when_systemctl_returns(container: Container, port: int) -> None:
    configure(container, port)
    container.run(f"systemctl start {ARRAY}")
    configure(container, port, VOLUME + VOLUME.replace("data", "more"))
    container.run(f"systemctl reload {ARRAY}")
    assert await count_luns(port) == 2


async def test_refused_reload_fails_and_keeps_the_old_configuration(container: Container, port: int) -> None:
    configure(container, port)
    container.run(f"systemctl start {ARRAY}")
    pid, two_volumes = container.show(ARRAY, "MainPID"), VOLUME + VOLUME.replace("data", "more")
    for sections, reason in (
        (two_volumes + "[", "not TOML"),
        (two_volumes + '[[portal_groups]]\ntag = 2\nportals = ["127.0.0.1:0"]', "portal group 2 cannot be added"),
        (two_volumes + 'file = "/usr/more.img"', "/usr/more.img"),
    ):
        configure(container, port, sections)
        assert container.attempt(f"systemctl reload {ARRAY}").returncode != 0
        assert re.search(f"configuration not reloaded.*{reason}", container.journal(ARRAY))
        assert (container.show(ARRAY, "ActiveState"), container.show(ARRAY, "MainPID")) == ("active", pid)
        assert await count_luns(port) == 1


async def test_web_ui_is_served_with_a_password_from_a_credential(container: Container, port: int) -> None:
    address = f"127.0.0.1:{free_port()}"
    configure(container, port, f'{VOLUME}[http]\nlisten = "{address}"\ntoken_file = "$CREDENTIALS_DIRECTORY/chap"\n')
    add_credential(container)
    container.run(f"systemctl start {ARRAY}")
    async with aiohttp.ClientSession(f"http://{address}") as client:
        async with client.get("/") as response:
            assert response.status == 401
        for path, expected in ("/", "<title>"), ("/metrics", 'volume="data"'):
            async with client.get(path, headers={"Authorization": f"Bearer {SECRET}"}) as response:
                assert expected in await response.text()


async def test_shim_waits_for_the_array_and_relays_with_chap(container: Container, port: int) -> None:
    configure(container, port, VOLUME + CHAP_RULE)
    add_credential(container)
    container.write("/etc/pairvol/secrets/shim", SECRET, "600")
    documented = re.findall(r"^#   ((?:LoadCredential|Environment)=.+)", (UNITS / f"{SHIM}.service").read_text(), re.M)
    shim_port = free_port()
    settings = [
        *(line.replace("--chap-user shim", "--chap-user host") for line in documented),
        f"Environment=LISTEN=127.0.0.1:{shim_port} ARRAY=127.0.0.1:{port}",
        "RestartSec=0",  # reaches the default start limit quickly
    ]
    add_drop_in(container, SHIM, "\n".join(["[Service]", *settings]))
    container.run(f"systemctl start --no-block {SHIM}")
    await wait_until(lambda: int(container.show(SHIM, "NRestarts")) > 5, within=TIMEOUT_SECONDS)
    container.run(f"systemctl start {ARRAY}")
    await wait_until(lambda: container.show(SHIM, "ActiveState") == "active", within=TIMEOUT_SECONDS)
    await assert_data(shim_port, CHAP, write=True)
    await assert_data(port, CHAP)
