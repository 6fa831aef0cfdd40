"""The routine work of ``pacemaker-operations.md``, by its own commands. Each test undoes its settings."""

import re
import time

import pytest

from initiator_shim.resource_agent.ownership import RENEWAL_TIMEOUT_SECONDS
from tests.support.clusters.machines import Machines
from tests.support.clusters.service import (
    CLOSED_PATH_SECONDS,
    MAX_PAUSE_SECONDS,
    assert_fenced,
    read_journal,
)
from tests.support.guide_hosts import run_as_typed
from tests.support.pages import page

pytestmark = [pytest.mark.system, pytest.mark.suite("clusters")]

TOLERATED_PAUSE_SECONDS = 8


@pytest.fixture
def set_up_machines():
    def set_up(network, directory):
        machines = Machines(network, directory)
        machines.set_up()
        return machines

    return set_up


def find_span(start):
    (span,) = (each for each in page("target/docs/pacemaker-operations.md").code_spans if each.startswith(start))
    return span


@pytest.mark.covers("Move the service", "Check a standby")
def test_service_moves_to_a_checked_standby(machines):
    with machines.service.surviving(restarts=1) as (owner, standby):
        machines.follow("Check a standby", as_node1=owner)
        machines.follow("Move the service", as_node1=owner)
        machines.service.keep_writing(standby)


@pytest.mark.covers("Maintain or upgrade an array")
def test_maintenance_of_both_arrays_restarts_nothing(machines):
    with machines.service.surviving(restarts=0, max_pause=MAX_PAUSE_SECONDS) as nodes:
        for node in nodes:
            machines.follow("Maintain or upgrade an array", as_node1=node)


@pytest.mark.covers("Upgrade a node")
def test_upgrade_of_the_owner_moves_the_service(machines):
    with machines.service.surviving(restarts=1) as (owner, standby):
        machines.follow("Upgrade a node", as_node1=owner)
        machines.service.keep_writing(standby)


@pytest.mark.covers("Change a node's secret")
def test_nodes_log_in_again_after_a_change_of_both_secrets(machines):
    began = time.time()
    with machines.service.surviving(restarts=1) as (owner, standby):
        for node in standby, owner:
            machines.follow("Change a node's secret", as_node1=node)
            machines.service.wait_for_owner()

        for node in machines.nodes:
            node.run("systemctl restart iscsid")
        machines.service.keep_writing(standby, CLOSED_PATH_SECONDS)
    assert not re.findall("I/O error,? (?:on )?dev dm-.*|EXT4-fs error.*", read_journal(owner, began))


@pytest.mark.covers("Rename the group")
def test_renamed_group_stays_fenced_and_starts_under_its_new_name(machines):
    for old, new in ("shop", "store"), ("store", "shop"):
        with machines.service.surviving(restarts=1) as (owner, standby):
            began = time.time()
            run_as_typed(owner, find_span("pairvol group rename").replace("shop", old).replace("NEW", new))
            machines.service.keep_writing(owner, RENEWAL_TIMEOUT_SECONDS)
            machines.service.assert_undisturbed(owner, began)
            assert_fenced(standby)

            owner.run(f'cibadmin --query --scope resources | sed \'/name="group"/s/"{old}"/"{new}"/\' >/root/new')
            owner.run("cibadmin --replace --scope resources --xml-file /root/new; crm_resource --wait", timeout=300)


@pytest.mark.covers("Reads over a long link")
def test_service_with_read_leases_fails_over(machines):
    with machines.service.surviving(restarts=1) as (owner, standby):
        run_as_typed(
            owner, find_span("pairvol volume set shop --reads lease") + " --accept data:data --accept data:quorum"
        )
        owner.power_off()
        machines.service.keep_writing(standby)
        owner.power_on()
    standby.site.pairvol("volume", "set", "shop", "--reads", "confirmed")


@pytest.mark.covers("Tolerate longer pauses")
def test_longer_token_tolerates_a_paused_owner(machines):
    with machines.service.surviving(restarts=0) as (owner, _):
        machines.follow("Tolerate longer pauses")
        owner.freeze()
        time.sleep(TOLERATED_PAUSE_SECONDS)
        owner.thaw()
        machines.service.keep_writing(owner, RENEWAL_TIMEOUT_SECONDS)

    for node in machines.nodes:
        node.run("sed -i '/^token: /d' /etc/corosync/corosync.conf")
        node.run("iscsiadm -m node -o update -n 'node.conn[0].timeo.noop_out_timeout' -v 5")
    owner.run("corosync-cfgtool -R")
