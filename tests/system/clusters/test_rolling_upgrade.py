"""The procedure "Upgrade each site" of ``pacemaker-operations.md``, on machines that run the previous release."""

import time

import pytest

from storage_model.process.version import PREVIOUS_RELEASE, RELEASE
from target.cli.systemd import INSTALLED_COMMAND, INSTALLED_UNITS
from target.testing.harness.processes import ROOT
from target.testing.linux.host import SYSTEM_PATH
from tests.support.clusters.machines import Machines
from tests.support.clusters.service import DATA, MAX_PAUSE_SECONDS, assert_fenced, read_journal, wait_for_usable_paths
from tests.support.page_commands import Command
from tests.upgrade.history import export_release

pytestmark = [pytest.mark.system, pytest.mark.suite("clusters")]

# The work of scripts/install, which needs the network. The host's own environment has pairvol's source in its folder 1.
INSTALL = f"""
    venv=/usr/local/lib/pairvol
    rm -rf $venv/source
    mkdir -p $venv/source
    cp -a /run/pairvol-python/{{bin,lib,pyvenv.cfg}} $venv
    cp -R $SOURCE/{{target,initiator_shim,storage_model}} $venv/source
    sed -i "1c$venv/source" $venv/lib/python*/site-packages/machine.pth
    sed -i "1c#!$venv/bin/python -I" $venv/bin/pairvol
    ln -sf $venv/bin/pairvol {INSTALLED_COMMAND}
    $venv/bin/pairvol --version
    install -D -m 644 -t {INSTALLED_UNITS} $(find $venv/source -path '*/units/pairvol*')
    systemctl daemon-reload
"""
REPEAT_SETUP = "pairvol host set $(grep ^InitiatorName /etc/iscsi/initiatorname.iscsi) --script | sh"
SHOW_SETUP = """
    iscsiadm -m node
    iscsiadm -m session
    systemctl show -p MainPID pairvol-shim
    find /etc/multipath /etc/udev /etc/systemd -type f -printf '%p %T@\\n' | sort
"""


def count_relayed_disks(node):
    return len(node.run("ls /dev/disk/by-path/ip-127.0.0.1:3261-*").stdout.split())


def install(node, source, release):
    assert f"pairvol {release}" in node.run(INSTALL, env={"SOURCE": str(source)}, timeout=300).stdout


class UpgradedMachines(Machines):
    should_convert = True

    def enter(self, command: Command, status: int = 0) -> str:
        if "--script" in command.text and not self.should_convert:
            return ""
        if command.text == "pairvol config check":  # the first command after the step "Install the new version"
            install(self.nodes[command.machine == "paris"], ROOT, RELEASE)
        return super().enter(command, status)


@pytest.mark.covers("Upgrade each site")
def test_rolling_upgrade_loses_no_record_and_keeps_the_failover(linux_network, tmp_path, tmp_path_factory):
    previous = export_release(PREVIOUS_RELEASE, tmp_path_factory.mktemp("previous"))
    machines = UpgradedMachines(linux_network, tmp_path)
    machines.for_each(lambda host: install(host, previous, PREVIOUS_RELEASE))
    machines.set_up()
    service = machines.service

    began = time.time()
    with service.surviving(restarts=1) as (owner, standby):
        machines.follow("Upgrade each site", as_node1=standby)
        wait_for_usable_paths(owner)  # health reports AT RISK while the versions differ
        assert_fenced(standby)
        machines.should_convert = False
        machines.follow("Upgrade each site", as_node1=owner)
    assert "the arrays do not fence" not in read_journal(standby, began), "the arrays of both releases fence"
    standby.wait_until(f"sg_persist --read-keys {DATA} | grep 'NO registered'")

    with service.surviving(restarts=1) as (owner, standby):
        owner.power_off()
        service.keep_writing(standby)
        owner.power_on()

    # The new owner still has the setup of the previous release.
    with service.surviving(restarts=0, max_pause=MAX_PAUSE_SECONDS) as (owner, standby):
        assert [count_relayed_disks(node) for node in (owner, standby)] == [2, 1]
        before = owner.run(SHOW_SETUP).stdout
        refused = owner.run(REPEAT_SETUP, check=False, env={"PATH": SYSTEM_PATH})
        assert refused.returncode and "put this node into standby" in refused.stderr
        assert owner.run(SHOW_SETUP).stdout == before
