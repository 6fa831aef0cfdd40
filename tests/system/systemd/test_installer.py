"""Upgrades with ``scripts/install``, from the previous release, while its array, shim and agents are in use.

The tests share one machine, and the last one completes the upgrade.
"""

import re
from contextlib import contextmanager

import pytest
import pytest_asyncio

from target.testing.harness.processes import free_port
from tests.support.quorum_sites import quorum_sites
from tests.system.systemd.machine import SOURCE, USER, fresh_machine
from tests.upgrade.history import export_release

HOST = "iqn.2026-11.org.example:host"
INSTALL = f"{SOURCE}/scripts/install"
INSTALLATIONS = "/usr/local/lib/pairvol.d"
PREVIOUS = "/usr/local/lib/pairvol"
AGENT = "/usr/lib/ocf/resource.d/pairvol/quorum"
SERVICES = "pairvol pairvol-shim 'pairvol-shim-port@*'"
# The monitor of a resource that is not started needs Python, and returns OCF_NOT_RUNNING.
USE = f"""
    pairvol --version && pairvol volume list >/dev/null && {AGENT} meta-data | grep -q '<resource-agent' &&
    [ "$(OCF_RESOURCE_INSTANCE=shop {AGENT} monitor || echo $?)" = 7 ]
"""


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def node(root, tmp_path_factory):
    """A machine on which 0.7.0 is installed with the Python /opt/chosen/bin/python3, and runs an array and a shim."""
    async with (
        fresh_machine(root, "node", tmp_path_factory.mktemp("installer")) as machine,
        quorum_sites(tmp_path_factory.mktemp("sites")) as lab,
    ):
        (machine.root / "opt/previous").mkdir()
        export_release("0.7.0", machine.root / "opt/previous", (".",))
        machine.run("apt-get -qq update; apt-get -qq install --no-install-recommends python3", is_online=True)
        machine.run("mkdir -p /opt/chosen/bin; ln -s /usr/bin/python3 /opt/chosen/bin/")
        machine.run("PYTHON=/opt/chosen/bin/python3 /opt/previous/scripts/install", is_online=True)
        machine.run(
            f"pairvol init rome --systemd --address 127.0.0.1 --iscsi-port {free_port()} --link-port {free_port()}"
        )
        machine.run("pairvol volume add data 16MiB")
        setup = await lab.run(f"host add {HOST} --volume quorum --near berlin")
        (start_shim,) = re.findall(r"^echo .* pairvol shim .*", setup, re.MULTILINE)
        machine.run(f"{start_shim} --listen 127.0.0.1:{free_port()}")
        yield machine


@contextmanager
def in_constant_use(node):
    """Run the command and the agent in a loop. All must succeed. Yields a list that then has the versions they saw."""
    node.write("/opt/use", f"while [ ! -e /run/enough ]; do {{ {USE} }} || echo FAILED; done >/run/uses 2>&1")
    pids = node.show("pairvol", "MainPID"), node.show("pairvol-shim", "MainPID")
    node.run("rm -f /run/enough /run/uses; systemd-run --quiet --collect --unit=use sh /opt/use")
    node.run("until [ -s /run/uses ]; do sleep 0.1; done")
    versions = []
    try:
        yield versions
    finally:
        node.run("touch /run/enough; while systemctl is-active --quiet use; do sleep 0.1; done")
    lines = node.run(f"cat /run/uses; {USE}").splitlines()
    assert all(line.startswith("pairvol 0.") for line in lines), lines
    assert (node.show("pairvol", "MainPID"), node.show("pairvol-shim", "MainPID")) == pids
    versions += dict.fromkeys(line.split()[1][:3] for line in lines)


def list_installations(node):
    return node.run(f"ls -d {PREVIOUS} {INSTALLATIONS}/[0-9]* 2>/dev/null || true").split()


def test_unreachable_index_changes_nothing(node):
    index = f"PIP_CONFIG_FILE=/dev/null PIP_RETRIES=0 PIP_INDEX_URL=http://127.0.0.1:{free_port()}"
    with in_constant_use(node) as versions:
        result = node.attempt(f"{index} PYTHON=/usr/bin/python3 {INSTALL}", is_online=True)
    assert result.returncode == 2 and "pip has failed" in result.stderr and "nothing was changed" in result.stderr
    assert (versions, list_installations(node)) == (["0.7"], [PREVIOUS])


@pytest.mark.parametrize(
    ("exposure", "exposed"),
    [
        (f"chown {USER} /opt/other/bin/python3", "/opt/other/bin/python3"),
        ("chmod o+w /opt/other", "/opt/other"),
        (f"chgrp {USER} /opt/other/lib/python3.99/os.py; chmod -R g+w /opt/other", "/opt/other/lib/python3.99/os.py"),
    ],
)
def test_python_that_another_user_can_change_is_refused_before_it_runs(node, exposure, exposed):
    node.write("/opt/other/bin/python3", "#!/bin/sh\ntouch /run/has-run\n", "755")
    node.write("/opt/other/lib/python3.99/os.py", "")
    node.run(f"ln -sf /opt/other/bin/python3 /opt/link; {exposure}")
    result = node.attempt(f"PYTHON=/opt/link {INSTALL}")
    node.run("rm -r /opt/other; test ! -e /run/has-run")
    assert result.returncode == 2 and f"can write to {exposed}," in result.stderr


def test_python_that_services_cannot_read_is_refused(node):
    node.run("mkdir -p /home/public/bin; ln -s /usr/bin/python3 /home/public/bin/")
    with in_constant_use(node) as versions:
        result = node.attempt(f"PYTHON=/home/public/bin/python3 {INSTALL}", is_online=True)
    assert result.returncode == 2 and "a service cannot run the new installation" in result.stderr
    assert (versions, list_installations(node)) == (["0.7"], [PREVIOUS])


def test_killed_upgrade_is_completed_by_the_next_and_old_code_goes_when_it_is_unused(node):
    has_library = f"ls {INSTALLATIONS}/*/lib/*/site-packages/msgspec >/dev/null 2>&1"
    with in_constant_use(node) as versions:
        node.run(
            f"setsid {INSTALL} >/dev/null 2>&1 & until {has_library}; do kill -0 $!; sleep 0.05; done; kill -9 -- -$!",
            is_online=True,
        )
    assert versions == ["0.7"] and len(list_installations(node)) == 2

    with in_constant_use(node) as versions:
        output = node.run(INSTALL, is_online=True)
    assert versions == ["0.7", "0.8"] and f"{PREVIOUS} is still in use" in output
    new = node.run(f"realpath {INSTALLATIONS}/current")
    assert f"exec {new}/bin/python " in node.run(f"cat {AGENT}")
    assert node.run(f"readlink {new}/bin/python3") == "/opt/chosen/bin/python3"
    assert "--systemd" in node.run("man pairvol-init", user=USER)

    node.run(f"systemctl restart {SERVICES}")
    node.run(INSTALL, is_online=True)
    assert list_installations(node) == [new, node.run(f"realpath {INSTALLATIONS}/current")]
    node.run(f"systemctl restart {SERVICES}; {USE}")
    assert node.run("find /usr/local -xtype l") == ""
