"""Upgrades with ``scripts/install``, from 0.7.0 on Debian's Python, while its array, shim and agents are in use.

The tests share one machine, and run in their order.
"""

import itertools
import json
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
import pytest_asyncio

from initiator_shim.device import Device
from target.testing.harness.processes import free_port
from tests.support.quorum_sites import quorum_sites
from tests.system.systemd.machine import SOURCE, USER, fresh_machine
from tests.upgrade.history import export_release

pytestmark = pytest.mark.suite("hosts", "systemd")

HOST = "iqn.2026-11.org.example:host"
INSTALL = f"{SOURCE}/scripts/install"
INSTALLATIONS = "/usr/local/lib/pairvol.d"
PREVIOUS = "/usr/local/lib/pairvol"
CHOSEN = "/opt/chosen/bin/python3.14"
AGENT = "/usr/lib/ocf/resource.d/pairvol/quorum"
RESTART = "systemctl restart pairvol pairvol-shim 'pairvol-shim-port@*'"
# The monitor of a resource that is not started needs Python, and returns OCF_NOT_RUNNING.
USE = f"""
    pairvol --version && pairvol volume list >/dev/null && {AGENT} meta-data | grep -q '<resource-agent' &&
    [ "$(OCF_RESOURCE_INSTANCE=shop {AGENT} monitor || echo $?)" = 7 ]
"""


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def node(root, tmp_path_factory):
    """A machine without a compiler, on which 0.7.0 runs a shim, and an array with the NBD volume at ``node.url``."""
    async with (
        fresh_machine(root, "node", tmp_path_factory.mktemp("installer")) as machine,
        quorum_sites(tmp_path_factory.mktemp("sites")) as lab,
    ):
        (machine.root / "opt/previous").mkdir()
        export_release("0.7.0", machine.root / "opt/previous", (".",))
        packages = "python3-libnbd nbdkit acl"
        machine.run(f"apt-get -qq update; apt-get -qq install --no-install-recommends {packages}", is_online=True)
        machine.run("/opt/previous/scripts/install", is_online=True)

        nbd_port, port = free_port(), free_port()
        machine.run(f"systemd-run --property=Type=forking nbdkit --ipaddr 127.0.0.1 --port {nbd_port} memory 16M")
        machine.run(f"pairvol init rome --systemd --address 127.0.0.1 --iscsi-port {port} --link-port {free_port()}")
        machine.run(f"pairvol volume add data --lun 0 --nbd nbd://127.0.0.1:{nbd_port} --force")
        (site,) = json.loads(machine.run(f"pairvol host add {HOST} --no-chap --volume data --json"))["sites"]
        machine.url = f"iscsi://127.0.0.1:{port}/{site['target']}/0"

        setup = await lab.run(f"host add {HOST} --volume quorum --near berlin")
        (start_shim,) = re.findall(r"^echo .* pairvol shim .*", setup, re.MULTILINE)
        start_shim = start_shim.replace(" --quorum-only", "")  # which 0.7.0 lacks
        machine.run(f"{start_shim} --listen 127.0.0.1:{free_port()}")
        yield machine


def write_until(url, has_ended):
    """Write to the volume and read it, in one session, until the event is set."""
    with Device(url, HOST) as device:
        for number in itertools.count():
            data = number.to_bytes(512)
            device.write(0, data)
            assert device.read(0, 1) == data
            if has_ended.wait(0.1):
                break


@contextmanager
def in_constant_use(node):
    """Use the volume, the command and the agent in loops, without a failure. Yields a list for the versions seen."""
    node.write("/opt/use", f"while [ ! -e /run/enough ]; do {{ {USE} }} || echo FAILED; done >/run/uses 2>&1")
    pids = node.show("pairvol", "MainPID"), node.show("pairvol-shim", "MainPID")
    node.run("rm -f /run/enough /run/uses; systemd-run --quiet --collect --unit=use sh /opt/use")
    node.run("until [ -s /run/uses ]; do sleep 0.1; done")
    versions = []
    has_ended = threading.Event()
    with ThreadPoolExecutor() as threads:
        writer = threads.submit(write_until, node.url, has_ended)
        try:
            yield versions
        finally:
            has_ended.set()
            node.run("touch /run/enough; while systemctl is-active --quiet use; do sleep 0.1; done")
    writer.result()
    lines = node.run(f"cat /run/uses; {USE}").splitlines()
    assert all(line.startswith("pairvol 0.") for line in lines), lines
    assert (node.show("pairvol", "MainPID"), node.show("pairvol-shim", "MainPID")) == pids
    versions += dict.fromkeys(line.split()[1][:3] for line in lines)


def list_installations(node):
    return node.run(f"ls -d {PREVIOUS} {INSTALLATIONS}/[0-9]* 2>/dev/null || true").split()


def refuse(node, variables):
    """Run the installer, which must fail without any effect, and return its standard error."""
    state = f"realpath /usr/local/bin/pairvol; cat {AGENT}"
    before = list_installations(node), node.run(state)
    with in_constant_use(node):
        result = node.attempt(f"{variables} {INSTALL}", is_online=True)
    assert result.returncode == 2 and "nothing was changed" in result.stderr, result.stderr
    assert (list_installations(node), node.run(state)) == before
    return result.stderr


def test_unreachable_index_changes_nothing(node):
    error = refuse(node, f"PIP_CONFIG_FILE=/dev/null PIP_RETRIES=0 PIP_INDEX_URL=http://127.0.0.1:{free_port()}")
    assert "cannot fetch Python 3.14" in error and "set PYTHON=" in error


@pytest.mark.parametrize(
    ("exposure", "exposed"),
    [
        (f"chown {USER} /opt/other/bin/python3", "/opt/other/bin/python3"),
        ("chmod o+w /opt/other", "/opt/other"),
        (f"chgrp {USER} /opt/other/lib/python3.99/os.py; chmod -R g+w /opt/other", "/opt/other/lib/python3.99/os.py"),
        ("chmod 1777 /opt/other/lib/python3.99", "/opt/other/lib/python3.99"),
        (f"setfacl -m u:{USER}:rw /opt/other/lib/python3.99/os.py", "/opt/other/lib/python3.99/os.py"),
        (f"install -o {USER} /dev/null /opt/other/lib/libssl.so.3", "/opt/other/lib/libssl.so.3"),
    ],
    ids=["owner", "directory", "module", "sticky", "acl", "library"],
)
def test_python_that_another_user_can_change_is_refused_before_it_runs(node, exposure, exposed):
    node.write("/opt/other/bin/python3", "#!/bin/sh\ntouch /run/has-run\n", "755")
    node.write("/opt/other/lib/python3.99/os.py", "")
    node.run(f"ln -sf /opt/other/bin/python3 /opt/link; {exposure}")
    result = node.attempt(f"PYTHON=/opt/link {INSTALL}")
    node.run("rm -r /opt/other; test ! -e /run/has-run")
    assert result.returncode == 2 and f"can write to {exposed}," in result.stderr


def test_bindings_of_the_distribution_count_for_any_python_of_their_version(node):
    node.run(f"mkdir -p /opt/copy/bin /opt/copy/lib/$(ls {PREVIOUS}/lib); ln -s /opt/python3 /opt/copy/bin/")
    script = f". {SOURCE}/scripts/lib/installations.sh; list_bindings /opt/copy"
    assert node.run(script) == "nbd"
    assert node.run(f"mv /opt/copy/lib/* /opt/copy/lib/python3.9; {script}") == ""


def test_killed_upgrade_leaves_the_previous_release_working(node):
    has_library = f"ls {INSTALLATIONS}/*/lib/*/site-packages/msgspec >/dev/null 2>&1"
    with in_constant_use(node) as versions:
        node.run(
            f"setsid {INSTALL} >/dev/null 2>&1 & until {has_library}; do kill -0 $!; sleep 0.05; done; kill -9 -- -$!",
            is_online=True,
        )
    assert versions == ["0.7"] and len(list_installations(node)) == 2


def test_upgrade_fetches_a_python_builds_the_binding_and_keeps_the_running_code(node):
    with in_constant_use(node) as versions:
        output = node.run(INSTALL, is_online=True)
    assert versions == ["0.7", "0.8"] and f"{PREVIOUS} is still in use" in output
    new = node.run(f"realpath {INSTALLATIONS}/current")
    assert f"exec {new}/bin/python " in node.run(f"cat {AGENT}")
    assert "--systemd" in node.run("man pairvol-init", user=USER)

    with Device(node.url, HOST) as device:
        device.write(1, b"kept" * 128)
    node.run(RESTART)
    assert node.run(f"readlink /proc/{node.show('pairvol', 'MainPID')}/exe") == f"{new}/python/bin/python3.14"
    with Device(node.url, HOST) as device:
        assert device.read(1, 1) == b"kept" * 128


@pytest.mark.parametrize("python", ["python/bin/python3.14", "bin/python"])
def test_python_of_an_installation_is_refused_because_it_would_be_deleted(node, python):
    result = node.attempt(f"PYTHON={INSTALLATIONS}/current/{python} {INSTALL}")
    assert result.returncode == 2 and "belongs to an installation that the next one deletes" in result.stderr


def test_chosen_python_is_used_and_unused_installations_are_removed(node):
    running = node.run(f"realpath {INSTALLATIONS}/current; cp -a {INSTALLATIONS}/current/python /opt/chosen")
    node.run(f"PYTHON={CHOSEN} {INSTALL}", is_online=True)
    assert list_installations(node) == [running, node.run(f"realpath {INSTALLATIONS}/current")]
    node.run(RESTART)
    assert node.run("find /usr/local -xtype l") == ""


def test_next_run_keeps_that_python_and_stops_if_it_cannot_build_a_binding(node):
    node.write("/opt/broken/gcc", "#!/bin/sh\necho no space left >&2; exit 1\n", "755")
    error = refuse(node, "PATH=/opt/broken:$PATH")
    assert f" with {CHOSEN} " in error and "cannot provide the binding nbd: gcc has failed:\nno space left" in error


def test_uninstall_is_refused_while_an_array_runs_outside_the_services(node):
    serve = f"/usr/local/bin/pairvol serve --volume 1M --portal 127.0.0.1:{free_port()}"
    node.run(f"systemctl stop pairvol pairvol-shim; systemd-run --unit=own --property=Type=notify {serve}")
    result = node.attempt(f"{INSTALL} --uninstall")
    node.run("systemctl stop own; systemctl is-enabled pairvol; systemctl start pairvol pairvol-shim")
    assert result.returncode == 2 and "a program of this installation is running" in result.stderr


def test_python_that_services_cannot_read_is_refused(node):
    node.run("cp -a /opt/chosen /home/public")
    assert "a service cannot run the new installation" in refuse(node, "PYTHON=/home/public/bin/python3.14")
