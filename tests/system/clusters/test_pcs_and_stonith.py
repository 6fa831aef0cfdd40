"""The variants "Use pcs" and "Use beside STONITH" of ``pacemaker-operations.md``. The test is the power switch."""

from contextlib import contextmanager

import pytest

from target.testing.linux.fetch import CLUSTER_PACKAGES
from tests.support.clusters.machines import Machines, corosync_cut
from tests.support.clusters.service import LONG_FAULT_SECONDS, PROGRAMS, RECOVERY_SECONDS, poll

pytestmark = [pytest.mark.system, pytest.mark.suite("clusters")]

COROSYNC_CONF = "/etc/corosync/corosync.conf"
PASSWORD = "password-of-the-test"
WITHOUT_QUORUM = "crm_mon -1 | grep 'partition WITHOUT quorum'"


def answer_prompts(text):
    if text.startswith("passwd"):
        return f"echo hacluster:{PASSWORD} | chpasswd"
    return f"echo {PASSWORD} | {text}" if text.startswith("pcs host auth") else text


@pytest.fixture
def set_up_machines():
    def set_up(network, directory):
        machines = Machines(network, directory, (*CLUSTER_PACKAGES, "pcs"), memory="2GiB", edit=answer_prompts)
        machines.set_up_sites()
        machines.follow("Set up the storage")
        agent = (PROGRAMS / "fence_switch.sh").read_text().replace("/share", str(directory))
        for node in machines.nodes:
            node.run("install /dev/stdin /usr/sbin/fence_switch", input=agent)
            node.run("rm /etc/init.d/*")  # in a host, systemctl needs so long for these that pcs would time out
        machines.follow("Use pcs")
        return machines

    return set_up


@contextmanager
def using_stonith(machines):
    with machines.service.surviving(restarts=0) as (owner, _):
        owner.run("pcs stonith create switch fence_switch pcmk_host_list='node1 node2' --force --wait")
        machines.for_each(lambda node: node.run(f"sed -i.pcs /consensus/d {COROSYNC_CONF}"))
        owner.run("corosync-cfgtool -R")
        machines.follow("Use beside STONITH", as_node1=owner)
    yield

    machines.for_each(lambda node: node.run(f"mv {COROSYNC_CONF}.pcs {COROSYNC_CONF}"))
    owner.run("""
        corosync-cfgtool -R
        crm_attribute --name stonith-enabled --update false
        crm_attribute --name no-quorum-policy --update ignore
        crm_attribute --name priority-fencing-delay --delete
        crm_resource --resource shop --meta --delete-parameter priority
        pcs stonith delete switch
    """)
    for request in machines.directory.glob("switch-off-*"):
        request.unlink()


def wait_for_switch_off(machines, node):
    """Return the file with which the fence agent waits for the confirmation."""
    request = machines.directory / f"switch-off-{node.name}"
    poll(request.exists, f"the fencing of {node.name}")
    return request


@pytest.mark.covers("Use pcs")
def test_service_fails_over_without_stonith(machines):
    with machines.service.surviving(restarts=1) as (owner, standby):
        owner.power_off()
        machines.service.keep_writing(standby)
        owner.power_on()


@pytest.mark.covers("Use beside STONITH")
def test_owner_switches_the_standby_off_if_the_heartbeat_is_cut(machines):
    """The standby then boots without a heartbeat, and must not fence the owner in turn."""
    with using_stonith(machines), machines.service.surviving(restarts=0) as (owner, standby), corosync_cut(owner):
        request = wait_for_switch_off(machines, standby)
        standby.power_off()
        request.unlink()
        owner_request = machines.directory / f"switch-off-{owner.name}"

        standby.power_on()
        standby.wait_until(WITHOUT_QUORUM, RECOVERY_SECONDS)
        machines.service.keep_writing(owner, LONG_FAULT_SECONDS)
        assert not owner_request.exists()


@pytest.mark.covers("Confirm the loss of a site")
def test_service_moves_after_the_confirmation_of_a_lost_site(machines):
    with using_stonith(machines), machines.service.surviving(restarts=1) as (owner, standby):
        owner.power_off()
        wait_for_switch_off(machines, owner)
        machines.follow("Confirm the loss of a site", as_node1=owner)
        machines.service.keep_writing(standby)
        owner.power_on()


@pytest.mark.covers("Start one node alone")
def test_one_node_starts_alone(machines):
    with using_stonith(machines), machines.service.surviving(restarts=1) as (owner, standby):
        standby.power_off()
        owner.power_off()
        owner.power_on()
        owner.wait_until(WITHOUT_QUORUM, RECOVERY_SECONDS)
        machines.follow("Start one node alone", as_node1=owner)
        machines.service.keep_writing(owner)
        standby.power_on()
