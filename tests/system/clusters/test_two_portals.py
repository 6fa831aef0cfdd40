"""A cluster whose sites have two portals each, so that a node has four paths to its data."""

import pytest

from tests.support.clusters.machines import Machines
from tests.support.clusters.service import LONG_FAULT_SECONDS, MAX_FREEZE_PAUSE_SECONDS, MAX_PAUSE_SECONDS
from tests.support.guide_hosts import get_guide_address

pytestmark = [pytest.mark.system, pytest.mark.suite("clusters")]


def get_second_address(node):
    return get_guide_address(node).replace("192.0.2.", "198.51.100.")


@pytest.fixture
def set_up_machines():
    def set_up(network, directory):
        machines = Machines(network, directory)
        machines.service.path_count = 4
        machines.set_up_sites()
        for node in machines.nodes:
            node.run(f"ip address add {get_second_address(node)}/24 dev vec0")
            portals = f"{get_guide_address(node)}:3260", f"{get_second_address(node)}:3260"
            node.site.pairvol("site", "set", "--portal", *portals)
        machines.follow("Set up the storage")
        machines.set_up_cluster()
        return machines

    return set_up


def test_service_continues_and_moves_while_one_portal_of_each_site_is_silent(machines):
    service = machines.service
    with service.surviving(restarts=1) as (owner, standby):
        try:
            for node in machines.nodes:
                node.run(f"ip address delete {get_second_address(node)}/24 dev vec0")
            service.keep_writing(owner, MAX_FREEZE_PAUSE_SECONDS)
            machines.follow("Move the service", as_node1=owner)
            service.keep_writing(standby)
        finally:
            for node in machines.nodes:
                node.run(f"ip address replace {get_second_address(node)}/24 dev vec0")


def test_owner_writes_through_the_other_array_while_its_own_is_down(machines):
    with machines.service.surviving(restarts=0, max_pause=MAX_PAUSE_SECONDS) as (owner, _):
        owner.run("systemctl kill --signal=KILL pairvol; systemctl stop pairvol")
        machines.service.keep_writing(owner, LONG_FAULT_SECONDS)
        owner.site.restart()
