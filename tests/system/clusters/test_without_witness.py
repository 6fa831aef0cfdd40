"""The variant "Without a witness" of ``pacemaker-operations.md``."""

import pytest

from tests.support.clusters.machines import Machines
from tests.support.clusters.service import FAILED_START, LONG_FAULT_SECONDS, MAX_PAUSE_SECONDS, wait_until_logged

pytestmark = [pytest.mark.system, pytest.mark.suite("clusters"), pytest.mark.covers("Without a witness")]


@pytest.fixture
def set_up_machines():
    def set_up(network, directory):
        machines = Machines(network, directory, has_witness=False)
        machines.set_up()
        return machines

    return set_up


def test_stopped_array_of_the_owner_hands_the_volumes_over(machines):
    with machines.service.surviving(restarts=0, max_pause=MAX_PAUSE_SECONDS) as (owner, _):
        owner.site.stop()
        machines.service.keep_writing(owner, LONG_FAULT_SECONDS)
        owner.site.restart()


def test_owner_continues_if_the_sites_are_partitioned(machines):
    with machines.service.surviving(restarts=0, max_pause=MAX_PAUSE_SECONDS) as (owner, standby):
        owner.cut(standby)
        machines.service.keep_writing(owner, LONG_FAULT_SECONDS)
        owner.restore()


def test_forced_takeover_loses_no_record(machines):
    with machines.service.surviving(restarts=2) as (owner, standby):
        owner.power_off()
        wait_until_logged(standby, FAILED_START)
        machines.follow("Without a witness", as_node1=owner)
        machines.service.keep_writing(standby)

        standby.run("crm_resource --restart --resource shop")  # its RELEASE must not undo the takeover
        machines.service.keep_writing(standby)
        owner.power_on()
