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
from initiator_shim.named_commands import build_command
from storage_model.options.secret import Secret
from target.cli.systemd import UNITS
from target.testing.harness.processes import free_port
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import RESERVE_6, SYNCHRONIZE_CACHE, TEST_UNIT_READY, read_cdb, write_cdb
from tests.support.loop_device import AttachLoop
from tests.support.managed_sites import ManagedSite
from tests.support.other_user import connecting_as
from tests.support.quorum_sites import quorum_sites, send
from tests.support.shims import GOOD
from tests.system.systemd.machine import SOURCE, TIMEOUT_SECONDS, USER, Machine

pytestmark = pytest.mark.suite("systemd")

ARRAY = "pairvol"
SHIM = "pairvol-shim"
VOLUME = '[[volumes]]\nname = "data"\nsize = "16MiB"\n'
CHAP_RULE = '[[access]]\nchap_user = "host"\nchap_secret_file = "$CREDENTIALS_DIRECTORY/chap"\n'
HOST = "iqn.2026-11.org.example:host"
SECRET = "correct horse battery"
CHAP = ChapCredentials("host", Secret(SECRET.encode()))
DATA = os.urandom(1 << 20)
WRITE = write_cdb(0, len(DATA) // 512)
READ = read_cdb(0, len(DATA) // 512)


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
        await session.execute(0, TEST_UNIT_READY)  # clears the power-on unit attention
        yield session
    finally:
        await session.logout()


async def assert_data(port: int, chap: ChapCredentials | None = None, *, write: bool = False) -> None:
    """Read DATA from LUN 0 with one command, after writing and flushing it if ``write`` is true."""
    async with logged_in(port, chap) as session:
        if write:
            assert (await session.execute(0, WRITE, DATA)).status == 0
            assert (await session.execute(0, SYNCHRONIZE_CACHE)).status == 0
        outcome = await session.execute(0, READ, data_in_length=len(DATA))
        assert outcome.status == 0 and outcome.data_in == DATA


async def count_luns(port: int) -> int:
    async with logged_in(port) as session:
        outcome = await session.execute(0, *build_command("REPORT LUNS", read=256))
        return int.from_bytes(outcome.data_in[:4]) // 8


@pytest.mark.suite("hosts")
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


@pytest.mark.suite("hosts")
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
    assert "cannot listen: Address already in use" in line
    machine.run(init_command(free_port()))


@pytest.mark.suite("hosts")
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
    machine.run_udev_rules("disk/by-id/wwn-0x5000")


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
    async with logged_in(port) as session:
        write_atomic = build_command("WRITE ATOMIC(16)", lba=4096, blocks=1).cdb
        assert (await session.execute(0, write_atomic, bytes(512))).status == 0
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


async def test_device_is_granted_again_when_its_node_has_been_recreated(
    machine: Machine, port: int, attach_loop: AttachLoop
) -> None:
    add_device(machine, attach_loop(), "sdb")
    machine.run(init_command(port))
    add_volume(machine, "/dev/sdb")
    await assert_data(port, write=True)
    machine.run(f"systemctl stop {ARRAY} pairvol-paths.target; systemctl stop pairvol-paths.service")
    machine.run("mknod -m 600 /dev/new b $(stat -c '%Hr %Lr' /dev/sdb); mv /dev/new /dev/sdb")
    assert not can_reach(machine, "/dev/sdb")
    machine.run(f"systemctl start {ARRAY}")
    await assert_data(port)


def test_unreachable_volume_path_is_refused_with_its_cause(machine: Machine, port: int) -> None:
    def check(path: str, expected: str) -> None:
        assert expected in refusal(machine, f"sudo pairvol volume add data 4M --file {path}")

    machine.run(f"{init_command(port)}; mkdir -p /media/cd; mount -t tmpfs -o ro tmpfs /media/cd")
    check("/usr/local/x.img", "unit makes /usr/local read-only; choose another directory")
    check("/media/cd/x.img", "read-only file system; mount it read-write")
    check("/srv/none/x.img", "no such directory; create or mount /srv/none")
    check("/dev/sdz", "no such device")
    check("/srv", "not a regular file")
    check("/dev/null", "not a regular file")
    assert list_grants(machine) == [] and machine.run("find /usr/local -name 'x.img*'") == ""


def list_grants(machine: Machine) -> list[str]:
    return [each["path"] for each in json.loads(machine.run("pairvol path list --json"))["paths"]]


def can_reach(machine: Machine, path: str, flags: str = "O_RDONLY") -> bool:
    """Return whether the array's user can open ``path``."""
    script = f"python3 -c 'import os; os.open(\"{path}\", os.{flags}, 0o600)'"
    result = machine.attempt(f"cd /; runuser -u pairvol -- {script}")
    assert result.returncode == 0 or "PermissionError" in result.stderr, result.stderr
    return result.returncode == 0


AS_ARRAY = "sudo -u pairvol PAIRVOL_STATE_DIR=/var/lib/pairvol"


def test_array_reaches_only_granted_paths_and_names_the_command_for_others(
    machine: Machine, port: int, attach_loop: AttachLoop
) -> None:
    private = f"/home/{USER}/private.img"
    machine.run(f"{init_command(port)}; truncate -s 4M {private}; chown {USER} {private}; chmod 600 {private}")
    add_device(machine, attach_loop(), "sdb")
    status = machine.run(f"cat /proc/{machine.show(ARRAY, 'MainPID')}/status")
    assert set(re.findall(r"Cap(?:Prm|Eff|Inh|Amb):\t(\w+)", status)) == {f"{1 << 28:016x}"}  # CAP_LEASE
    for number, (options, grant) in enumerate(
        [
            ("--file /etc/shadow --write-protected", "--read-only /etc/shadow"),
            (f"--file {private}", private),
            ("--file /dev/sdb", "/dev/disk/by-id/wwn-0x5000"),
            ("4M --file /srv/wanted.img", "/srv/wanted.img"),
        ]
    ):
        command = f"{AS_ARRAY} pairvol volume add v{number} {options}"
        assert refusal(machine, command).endswith(f"run sudo pairvol path grant {grant}\n")
        if "shadow" not in grant:
            machine.run(f"sudo pairvol path grant {grant}; {command}", user=USER)
    assert "needs root" in refusal(machine, f"{AS_ARRAY} pairvol path grant /etc/shadow")
    assert not can_reach(machine, "/etc/pairvol/paths.json", "O_WRONLY")
    assert not can_reach(machine, "/srv/other.img", "O_CREAT")
    assert not can_reach(machine, f"/home/{USER}")


async def test_grant_ends_with_a_dry_run_a_refusal_or_the_volume(
    machine: Machine, port: int, attach_loop: AttachLoop
) -> None:
    machine.run(f"{init_command(port)}; mkdir -m 700 /srv/g; umask 077; head -c 4M /dev/urandom >/srv/g/old.img")
    add_device(machine, attach_loop(), "sdb")
    describe = "ls -ld /srv/g/* /dev/sdb; ls -ld /srv/g | cut -c-11"
    before = machine.run(describe)
    for path in ("/srv/g/new.img", "/srv/g/old.img", "/dev/sdb"):
        machine.run(f"pairvol volume add data 4M --file {path} --dry-run")
        refusal(machine, f"sudo pairvol volume add data 4M --file {path} --block 7")
    assert (list_grants(machine), machine.run(describe)) == ([], before)

    machine.run("for each in new old; do pairvol volume add $each 4M --file /srv/g/$each.img; done")
    machine.run("pairvol volume add device --file /dev/sdb; pairvol volume remove new --erase --force")
    assert can_reach(machine, "/srv/g/old.img", "O_RDWR") and can_reach(machine, "/dev/sdb", "O_RDWR")
    machine.run("pairvol volume remove old --force")
    assert not can_reach(machine, "/srv/g/old.img")
    assert machine.run("ls /srv/g") == "old.img"
    machine.run(f"{AS_ARRAY} pairvol volume remove device --force")  # as from the other site, without root
    await wait_until(lambda: not list_grants(machine), within=TIMEOUT_SECONDS, what="the revocation")
    assert not can_reach(machine, "/dev/sdb")


async def test_grant_ends_if_its_volume_is_removed_while_the_grants_are_applied(machine: Machine, port: int) -> None:
    machine.run(f"{init_command(port)}; pairvol volume add data 4M --file /srv/data.img")
    hold = "test -e /run/is-done || touch /run/is-held; while test -e /run/is-held; do sleep 0.1; done"
    add_drop_in(machine, "pairvol-paths", f"[Service]\nExecStartPost=/bin/sh -c '{hold}'\n")
    machine.run("pairvol volume add other 1M")
    await wait_until(lambda: machine.attempt("test -e /run/is-held").returncode == 0, within=TIMEOUT_SECONDS)
    machine.run(f"{AS_ARRAY} pairvol volume remove data --erase --force")
    machine.run("mv /run/is-held /run/is-done")
    await wait_until(lambda: not list_grants(machine), within=30, what="the revocation")


def test_array_cannot_extend_a_grant(machine: Machine, port: int) -> None:
    machine.run(f"mkdir /srv/store; {init_command(port)} --store /srv/store; pairvol volume add inside 1M")
    machine.run("truncate -s 1M /srv/store/data.img; pairvol volume add data --file /srv/store/data.img")
    machine.run("pairvol snapshot create inside one; test -f /srv/store/inside.img")
    machine.run(f"{AS_ARRAY} sh -c 'cd /srv/store; ! ln -sf /etc/shadow data.img && ln -s /etc/shadow new.img'")
    assert "symbolic link" in refusal(machine, "sudo pairvol volume add new --file /srv/store/new.img")
    machine.run("sed -i s,/srv/store/inside.img,/etc/gshadow, /var/lib/pairvol/secrets/site.json")
    machine.attempt(f"systemctl restart {ARRAY}")
    assert not can_reach(machine, "/etc/shadow") and not can_reach(machine, "/etc/gshadow")


async def test_hand_written_file_grants_its_paths_at_the_start_and_at_a_reload(machine: Machine, port: int) -> None:
    rule = CHAP_RULE.replace("$CREDENTIALS_DIRECTORY/chap", "secrets/chap")
    first = f'{VOLUME}file = "/root/hand.img"\n'
    second = VOLUME.replace("data", "more") + 'file = "/srv/more.img"\n'
    configure(machine, port, first + rule)
    machine.write("/etc/pairvol/secrets/chap", SECRET, "600")
    machine.run(f"chmod -R go= /etc/pairvol; systemctl start {ARRAY}")
    await assert_data(port, CHAP, write=True)
    configure(machine, port, first + second + rule)
    machine.write("/etc/pairvol/secrets/chap", SECRET, "600")  # a new inode
    machine.run(f"systemctl reload {ARRAY}; pairvol snapshot create data one -a /var/lib/pairvol")
    assert can_reach(machine, "/srv/more.img", "O_RDWR")
    configure(machine, port, first + rule)
    machine.run("sudo pairvol config reload -a /var/lib/pairvol", user=USER)
    assert not can_reach(machine, "/srv/more.img")
    machine.run(f"systemctl restart {ARRAY}")
    await assert_data(port, CHAP)


async def test_replica_moves_to_a_granted_file_and_loses_the_old_one(
    machine: Machine, port: int, tmp_path: Path
) -> None:
    token = json.loads(machine.run(f"{init_command(port)} --json"))["token"]
    paris = ManagedSite(tmp_path, "paris")
    await paris.join(token)
    await paris.start()
    try:
        await wait_until(lambda: machine.attempt("pairvol health").returncode == 0, within=TIMEOUT_SECONDS)
        machine.run("pairvol volume add data 4M --lun 0 --file /srv/first.img --active-passive")
        machine.run(f"pairvol host add {HOST} --no-chap --volume data")
        await assert_data(port, write=True)
        machine.run("pairvol volume move data --site berlin --file /root/second.img --force")
        assert list_grants(machine) == ["/root/second.img"] and not can_reach(machine, "/srv/first.img")
        assert (machine.root / "root/second.img").read_bytes().startswith(DATA)
        await paris.manage("volume remove", name="data", force=True)
        await wait_until(lambda: not list_grants(machine), within=TIMEOUT_SECONDS, what="the revocation")
    finally:
        await paris.kill()


async def test_accepted_reload_is_in_force_when_systemctl_returns(machine: Machine, port: int) -> None:
    configure(machine, port)
    machine.run(f"systemctl start {ARRAY}")
    configure(machine, port, VOLUME + VOLUME.replace("data", "more"))
    machine.run(f"systemctl reload {ARRAY}")
    assert await count_luns(port) == 2


async def test_refused_reload_fails_and_keeps_the_old_configuration(machine: Machine, port: int) -> None:
    configure(machine, port)
    machine.run(f"systemctl start {ARRAY}")
    pid = machine.show(ARRAY, "MainPID")
    two_volumes = VOLUME + VOLUME.replace("data", "more")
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
    ]
    add_drop_in(machine, SHIM, "\n".join(["[Service]", *settings]))
    machine.run(f"systemctl start {SHIM}")  # does not wait for the array, which would delay the boot
    machine.run(f"systemctl start {ARRAY}")
    assert machine.show(SHIM, "NRestarts") == "0"
    await assert_data(shim_port, CHAP, write=True)
    await assert_data(port, CHAP)


async def test_shim_without_a_rule_serves_only_root_and_keeps_its_port_while_it_is_down(machine, port):
    configure(machine, port)
    shim_port = free_port()
    add_drop_in(machine, SHIM, f"[Service]\nEnvironment=LISTEN=127.0.0.1:{shim_port} ARRAY=127.0.0.1:{port}")
    machine.run(f"systemctl start {ARRAY}; systemctl start {SHIM}")
    await assert_data(shim_port, write=True)
    for each in port, shim_port:
        with connecting_as(), pytest.raises(LoginRefused):
            await assert_data(each)

    machine.run(f"systemctl stop {SHIM}")
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", shim_port))
    for is_shared in False, True:
        with pytest.raises(OSError, match="Address already in use"):
            socket.create_server(("127.0.0.1", shim_port), reuse_port=is_shared)
    machine.run(f"systemctl start {SHIM}; systemctl restart {SHIM}")
    await assert_data(shim_port)


async def test_printed_shim_command_starts_the_service_and_only_a_valid_new_token_restarts_it(
    machine: Machine, port: int, tmp_path: Path
) -> None:
    async with quorum_sites(tmp_path) as lab:

        async def read_setup(host_command: str) -> tuple[str, ChapCredentials]:
            output = await lab.run(host_command)
            (command,) = re.findall(r"^echo .* pairvol shim .*", output, re.MULTILINE)
            (secret,) = re.findall(r"CHAP secret: (\S+)", output)
            command = command.replace("| pairvol", "| sudo pairvol")
            return f"{command} --listen 127.0.0.1:{port}", ChapCredentials(HOST, Secret(secret.encode()))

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


@pytest.mark.suite("hosts")
async def test_upgrade_keeps_the_service_running_and_removal_keeps_the_data(machine: Machine, port: int) -> None:
    """This test is the last one, because it removes the installation."""
    machine.run(init_command(port))
    add_volume(machine, "/srv/kept.img")
    await assert_data(port, write=True)
    machine.run(f"sed -i 's/^Description=.*/& 2/' {SOURCE}/target/cli/units/pairvol.service", user=USER)
    machine.run("ln -sf /opt/removed/python3 /usr/local/lib/pairvol.d/current/bin/python3.14")  # an earlier PYTHON=
    assert "systemctl restart pairvol" in machine.run(f"sudo {SOURCE}/scripts/install", user=USER, is_online=True)
    await assert_data(port)
    machine.run(f"systemctl restart {ARRAY}; {init_command(port).partition(' --link-port')[0]}")
    assert machine.show(ARRAY, "Description").endswith(" 2")  # --systemd has written the unit of the new package
    await assert_data(port)

    uninstall = f"sudo {SOURCE}/scripts/install --uninstall"
    refused = machine.attempt(uninstall, user=USER)
    assert refused.returncode == 2 and f"run sudo systemctl stop {ARRAY.removesuffix('.service')}," in refused.stderr
    await assert_data(port)
    machine.run(f"pairvol --version; systemctl stop {ARRAY}")
    remains = machine.run(uninstall, user=USER)
    assert "  /var/lib/pairvol: " in remains and "the user pairvol," in remains
    assert machine.show(ARRAY, "ActiveState") == "inactive"
    assert machine.run("find /usr/local /etc/systemd -name '*pairvol*'") == ""
    assert (machine.root / "srv/kept.img").read_bytes().startswith(DATA)
