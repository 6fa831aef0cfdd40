"""``scripts/install``, ``--systemd`` and the units under a real systemd."""

import errno
import json
import os
import re
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import pytest

from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.initiator.session_errors import LoginRefused
from initiator_shim.initiator.transport import IscsiSession
from scripts.harness.managed_sites import ManagedSite
from storage_model.options.secret import Secret
from target.cli.systemd import UNITS
from target.harness.processes import free_port
from target.harness.waiting import wait_until
from tests.support.loop_device import AttachLoop
from tests.support.pages import page
from tests.support.pair_of_arrays import write_cdb
from tests.support.quorum_sites import quorum_sites, send
from tests.support.shims import GOOD, RESERVE_6
from tests.system.systemd.machine import SOURCE, TIMEOUT_SECONDS, USER, Machine

ARRAY, SHIM = "pairvol", "pairvol-shim"
VOLUME = '[[volumes]]\nname = "data"\nsize = "16MiB"\n'
CHAP_RULE = '[[access]]\nchap_user = "host"\nchap_secret_file = "$CREDENTIALS_DIRECTORY/chap"\n'
HOST = "iqn.2026-11.org.example:host"
SECRET = "correct horse battery"
CHAP = ChapCredentials("host", Secret(SECRET.encode()))
DATA = os.urandom(1 << 20)
WRITE = write_cdb(0, len(DATA) // 512)
READ = b"\x28" + WRITE[1:]


@pytest.fixture
def port() -> int:
    return free_port()


def configure(machine: Machine, port: int, sections: str = VOLUME) -> None:
    machine.write("/etc/pairvol/array.toml", f'[array]\nportals = ["127.0.0.1:{port}"]\n{sections}')


def add_drop_in(machine: Machine, unit: str, text: str) -> None:
    machine.write(f"/etc/systemd/system/{unit}.service.d/test.conf", text)
    machine.run("systemctl daemon-reload")


def add_credential(machine: Machine) -> None:
    machine.write("/etc/pairvol/secrets/chap", SECRET, "600")
    add_drop_in(
        machine, ARRAY, "[Service]\nLoadCredential=chap:/etc/pairvol/secrets/chap\nRefreshOnReload=credentials\n"
    )


@asynccontextmanager
async def logged_in(port: int, chap: ChapCredentials | None = None) -> AsyncIterator[IscsiSession]:
    session = await IscsiSession.connect("127.0.0.1", port, None, HOST, timeout=TIMEOUT_SECONDS, chap=chap)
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


async def test_data_survives_a_restart(machine: Machine, port: int) -> None:
    configure(machine, port)
    machine.run(f"systemctl start {ARRAY}")
    await assert_data(port, write=True)
    machine.run(f"systemctl stop {ARRAY}")
    assert machine.show(ARRAY, "Result") == "success"
    machine.run(f"systemctl start {ARRAY}")
    await assert_data(port)
    assert machine.show(ARRAY, "NRestarts") == "0"


def init_command(port: int) -> str:
    return f"pairvol init berlin --systemd --address 127.0.0.1 --iscsi-port {port} --link-port {free_port()}"


def refusal(machine: Machine, command: str) -> str:
    """Run a command of the user that must fail with one line, and return that line."""
    result = machine.attempt(command, user=USER)
    assert result.returncode == 2 and result.stderr.count("\n") == 1, result.stdout + result.stderr
    return result.stderr


def test_installation_has_manual_pages_and_completions_and_leaves_the_source_alone(machine: Machine) -> None:
    assert "--systemd" in machine.run("man pairvol-init", user=USER)
    load = ". /usr/share/bash-completion/bash_completion; _completion_loader pairvol || true"
    assert "_shtab_pairvol" in machine.run(f"{load}; complete -p pairvol", user=USER)
    assert machine.run(f"find {SOURCE} -user root") == ""


def test_user_with_an_unreadable_data_directory_can_run_the_installer(machine: Machine) -> None:
    machine.run("mkdir -p ~/.local/share; mkdir -m 0 ~/.local/share/containers", user=USER)
    assert "is removed from /home" in machine.run(f"{SOURCE}/scripts/install --uninstall", user=USER)


async def test_init_starts_the_service_once_and_the_site_can_be_joined(
    machine: Machine, port: int, tmp_path: Path
) -> None:
    machine.run(init := f"sudo {init_command(port)}", user=USER)
    assert (machine.show(ARRAY, "ActiveState"), machine.show(ARRAY, "UnitFileState")) == ("active", "enabled")
    pid = machine.show(ARRAY, "MainPID")
    token = json.loads(machine.run(f"{init} --json", user=USER))["token"]
    assert machine.show(ARRAY, "MainPID") == pid
    assert (await ManagedSite(tmp_path, "paris").join(token))["status"] == "joined"
    machine.run(f"systemctl reload {ARRAY}; systemctl stop {ARRAY}; {init}")
    assert 'peer_site = "paris"' in machine.run("pairvol config show")
    assert "use sudo" in refusal(machine, "pairvol status")


def test_systemd_option_is_refused_before_anything_changes(machine: Machine, port: int) -> None:
    init = init_command(port)
    assert "needs root; repeat the command with sudo" in refusal(machine, init)
    assert "not in /srv/state; omit --state-dir" in refusal(machine, f"sudo {init} --state-dir /srv/state")
    without_systemd = f"sudo unshare --mount sh -c 'mount -t tmpfs tmpfs /run; {init}'"
    assert "systemd does not run" in refusal(machine, without_systemd)
    assert "run sudo scripts/install" in refusal(machine, f"sudo PYTHONDONTWRITEBYTECODE=1 PYTHONPATH={SOURCE} {init}")
    machine.run(f"for each in /var/lib/pairvol /srv/state ~{USER}/.local/state; do test ! -e $each; done")


def test_failed_start_names_its_cause_and_can_be_corrected(machine: Machine) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other_target:
        line = refusal(machine, f"sudo {init_command(other_target.getsockname()[1])}")
    assert "pairvol.service did not start" in line and "in use" in line
    machine.run(init_command(free_port()))


async def test_killed_array_is_restarted_with_its_data(machine: Machine, port: int) -> None:
    configure(machine, port)
    machine.run(f"systemctl start {ARRAY}")
    await assert_data(port, write=True)
    machine.run(f"kill -9 {machine.show(ARRAY, 'MainPID')}")
    await wait_until(
        lambda: machine.show(ARRAY, "NRestarts") == "1" and machine.show(ARRAY, "ActiveState") == "active",
        within=TIMEOUT_SECONDS,
    )
    await assert_data(port)
    machine.run(f"systemctl reload {ARRAY}")


@pytest.mark.parametrize("unit", [ARRAY, SHIM])
def test_system_call_outside_the_filter_fails_without_killing(machine: Machine, unit: str) -> None:
    probe = "import ctypes; libc = ctypes.CDLL(None, use_errno=True); libc.swapoff(None); exit(ctypes.get_errno())"
    settings = "Type=oneshot\nRestart=no\nExecStart="
    add_drop_in(machine, unit, f'[Service]\n{settings}\nExecStart=python3 -c "{probe}"\n')
    machine.attempt(f"systemctl start {unit}")
    assert (machine.show(unit, "Result"), machine.show(unit, "ExecMainStatus")) == ("exit-code", str(errno.ENOSYS))


async def test_chap_secret_is_read_from_a_credential_at_start_and_reload(machine: Machine, port: int) -> None:
    configure(machine, port, VOLUME + CHAP_RULE)
    add_credential(machine)
    machine.run(f"systemctl start {ARRAY}; systemctl reload {ARRAY}")
    await assert_data(port, CHAP, write=True)
    machine.write("/etc/pairvol/secrets/chap", "some other secret", "600")
    can_refresh = machine.show(ARRAY, "RefreshOnReload") != ""  # systemd 252 and 257 lack this property
    machine.run(f"systemctl {'reload' if can_refresh else 'restart'} {ARRAY}")
    await assert_data(port, ChapCredentials("host", Secret(b"some other secret")))
    with pytest.raises(LoginRefused):
        await assert_data(port, CHAP)


def add_device(machine: Machine, device: Path, name: str) -> None:
    """Do as the kernel and udev do for a new disk, which they do not in a container."""
    number = device.stat().st_rdev
    machine.run(
        f"rm -f /dev/sd?; mknod -m 660 /dev/{name} b {os.major(number)} {os.minor(number)}; chgrp disk /dev/{name};"
        f"mkdir -p /dev/disk/by-id; ln -sf ../../{name} /dev/disk/by-id/wwn-0x5000"
    )


def add_volume(machine: Machine, path: str) -> None:
    machine.run(f"sudo pairvol volume add data 4M --lun 0 --file {path}", user=USER)
    machine.run(f"pairvol host add {HOST} --no-chap --volume data")


@pytest.mark.parametrize("path", [f"/home/{USER}/new.img", "/root/old.img", "/srv/new.img", "/var/tmp/new.img"])
async def test_volume_in_any_directory_survives_a_restart_with_its_snapshot(
    machine: Machine, port: int, path: str
) -> None:
    machine.run(f"{init_command(port)}; umask 077; truncate -s 4M /root/old.img")
    add_volume(machine, path)
    await assert_data(port, write=True)
    machine.run(f"pairvol snapshot create data one; systemctl restart {ARRAY}; pairvol health")
    await assert_data(port)
    assert (machine.root / path[1:]).read_bytes().startswith(DATA)


@pytest.mark.parametrize("is_mounted", [False, True], ids=["renamed device", "mount"])
async def test_disk_that_appears_after_the_start_is_served(
    machine: Machine, port: int, attach_loop: AttachLoop, is_mounted: bool
) -> None:
    device = attach_loop()
    machine.run(f"{init_command(port)}; pairvol volume add other 1M --lun 1")
    add_device(machine, device, "sdb")
    if is_mounted:
        machine.run("mkfs.ext4 -q /dev/sdb; mount /dev/sdb /mnt")
    add_volume(machine, "/mnt/data.img" if is_mounted else "/dev/sdb")
    await assert_data(port, write=True)
    machine.run(f"systemctl stop {ARRAY}; umount /mnt || true; rm -r /dev/sdb /dev/disk; systemctl start {ARRAY}")
    assert "offline" in machine.attempt("pairvol health").stdout
    add_device(machine, device, "sdc")
    if is_mounted:
        machine.run("mount /dev/sdc /mnt")
    await wait_until(lambda: machine.attempt("pairvol health").returncode == 0, within=30)
    await assert_data(port)
    machine.run(f"systemctl stop {ARRAY}; umount /mnt || true")


async def test_unreachable_volume_path_is_refused_with_its_cause(
    machine: Machine, port: int, attach_loop: AttachLoop
) -> None:
    def check(path: str, expected: str) -> None:
        assert expected in refusal(machine, f"sudo pairvol volume add data 4M --file {path}")

    machine.run(f"{init_command(port)}; mkdir -p /media/cd; mount -t tmpfs -o ro tmpfs /media/cd")
    add_device(machine, attach_loop(), "sdb")
    check("/usr/local/x.img", "unit makes /usr/local read-only; choose another directory")
    check("/media/cd/x.img", "read-only file system; mount it read-write")
    check("/srv/none/x.img", "no such directory; create or mount /srv/none")
    check("/dev/sdz", "no such device")
    (confinement,) = (each.text for each in page("target/docs/installation.md").blocks if each.language == "ini")
    add_drop_in(machine, ARRAY, confinement)
    machine.run(f"systemctl restart {ARRAY}; pairvol volume add inside 1M; pairvol snapshot create inside one")
    check("/srv/x.img", "unit makes /srv read-only")
    check(f"/home/{USER}/x.img", f"unit hides /home/{USER}")
    check("/dev/sdb", "unit hides /dev")
    add_drop_in(machine, ARRAY, "[Service]\nAmbientCapabilities=\n")
    machine.run(f"systemctl restart {ARRAY}")
    check("/srv/x.img", "/srv is read-only for the array's user pairvol")
    check(f"/home/{USER}/x.img", f"user pairvol may not enter /home/{USER}")
    check("/dev/sdb", "user pairvol may not read it")


async def test_accepted_reload_is_in_force_when_systemctl_returns(machine: Machine, port: int) -> None:
    configure(machine, port)
    machine.run(f"systemctl start {ARRAY}")
    configure(machine, port, VOLUME + VOLUME.replace("data", "more"))
    machine.run(f"systemctl reload {ARRAY}")
    assert await count_luns(port) == 2


async def test_refused_reload_fails_and_keeps_the_old_configuration(machine: Machine, port: int) -> None:
    configure(machine, port)
    machine.run(f"systemctl start {ARRAY}")
    pid, two_volumes = machine.show(ARRAY, "MainPID"), VOLUME + VOLUME.replace("data", "more")
    for sections, reason in (
        (two_volumes + "[", "not TOML"),
        (two_volumes + '[[portal_groups]]\ntag = 2\nportals = ["127.0.0.1:0"]', "portal group 2 cannot be added"),
        (two_volumes + 'file = "/usr/more.img"', "/usr/more.img"),
    ):
        configure(machine, port, sections)
        assert machine.attempt(f"systemctl reload {ARRAY}").returncode != 0
        assert re.search(f"configuration not reloaded.*{reason}", machine.journal(ARRAY))
        assert (machine.show(ARRAY, "ActiveState"), machine.show(ARRAY, "MainPID")) == ("active", pid)
        assert await count_luns(port) == 1


async def test_web_ui_is_served_with_a_password_from_a_credential(machine: Machine, port: int) -> None:
    address = f"127.0.0.1:{free_port()}"
    configure(machine, port, f'{VOLUME}[http]\nlisten = "{address}"\ntoken_file = "$CREDENTIALS_DIRECTORY/chap"\n')
    add_credential(machine)
    machine.run(f"systemctl start {ARRAY}")
    async with aiohttp.ClientSession(f"http://{address}") as client:
        async with client.get("/") as response:
            assert response.status == 401
        for path, expected in ("/", "<title>"), ("/metrics", 'volume="data"'):
            async with client.get(path, headers={"Authorization": f"Bearer {SECRET}"}) as response:
                assert expected in await response.text()


async def test_shim_waits_for_the_array_and_relays_with_chap(machine: Machine, port: int) -> None:
    configure(machine, port, VOLUME + CHAP_RULE)
    add_credential(machine)
    machine.write("/etc/pairvol/secrets/shim", SECRET, "600")
    documented = re.findall(r"^#   ((?:LoadCredential|Environment)=.+)", (UNITS / f"{SHIM}.service").read_text(), re.M)
    shim_port = free_port()
    settings = [
        *(line.replace("--chap-user shim", "--chap-user host") for line in documented),
        f"Environment=LISTEN=127.0.0.1:{shim_port} ARRAY=127.0.0.1:{port}",
        "RestartSec=0",  # reaches the default start limit quickly
    ]
    add_drop_in(machine, SHIM, "\n".join(["[Service]", *settings]))
    machine.run(f"systemctl start --no-block {SHIM}")
    await wait_until(lambda: int(machine.show(SHIM, "NRestarts")) > 5, within=TIMEOUT_SECONDS)
    machine.run(f"systemctl start {ARRAY}")
    await wait_until(lambda: machine.show(SHIM, "ActiveState") == "active", within=TIMEOUT_SECONDS)
    await assert_data(shim_port, CHAP, write=True)
    await assert_data(port, CHAP)


async def test_printed_shim_command_starts_the_service_and_only_a_valid_new_token_restarts_it(
    machine: Machine, port: int, tmp_path: Path
) -> None:
    async with quorum_sites(tmp_path) as lab:

        async def read_setup(host_command: str) -> tuple[str, ChapCredentials]:
            output = await lab.run(host_command)
            (command,) = re.findall(r"^pairvol shim .*", output, re.MULTILINE)
            (secret,) = re.findall(r"CHAP secret: (\S+)", output)
            return f"sudo {command} --listen 127.0.0.1:{port}", ChapCredentials(HOST, Secret(secret.encode()))

        first, _ = await read_setup(f"host add {HOST} --volume quorum --near paris")
        machine.run(first, user=USER)
        assert (machine.show(SHIM, "ActiveState"), machine.show(SHIM, "UnitFileState")) == ("active", "enabled")
        assert machine.attempt("cat /etc/pairvol/shim.token", user=USER).returncode
        pid = machine.show(SHIM, "MainPID")
        machine.run(first, user=USER)
        assert machine.show(SHIM, "MainPID") == pid

        second, chap = await read_setup(f"host set {HOST} --new-secret")
        machine.run(second, user=USER)
        assert machine.show(SHIM, "MainPID") != pid
        assert "refused the token" in refusal(machine, first)
        machine.run(f"systemctl restart {SHIM}")
        async with logged_in(port, chap) as session:
            assert await send(session, RESERVE_6) == GOOD


async def test_upgrade_keeps_the_service_running_and_removal_keeps_the_data(machine: Machine, port: int) -> None:
    """This test is the last one, because it removes the installation."""
    machine.run(init_command(port))
    add_volume(machine, "/srv/kept.img")
    await assert_data(port, write=True)
    machine.run(f"sed -i 's/^Description=.*/& 2/' {SOURCE}/target/cli/units/pairvol.service", user=USER)
    machine.run("ln -sf /opt/removed/python3 /usr/local/lib/pairvol/bin/python3")  # an earlier PYTHON=
    assert "systemctl restart pairvol" in machine.run(f"sudo {SOURCE}/scripts/install", user=USER, is_online=True)
    await assert_data(port)
    machine.run(f"systemctl restart {ARRAY}; {init_command(port).partition(' --link-port')[0]}")
    assert machine.show(ARRAY, "Description").endswith(" 2")  # --systemd has written the unit of the new package
    await assert_data(port)
    machine.run(f"sudo {SOURCE}/scripts/install --uninstall", user=USER)
    assert machine.show(ARRAY, "ActiveState") == "inactive"
    assert machine.run("find /usr/local /etc/systemd -name '*pairvol*'") == ""
    assert (machine.root / "srv/kept.img").read_bytes().startswith(DATA)
