"""The variant "Add a third node" of ``pacemaker-operations.md``. That node has no array of its own."""

import pytest

from tests.support.clusters.machines import Machines
from tests.support.clusters.service import RECOVERY_SECONDS, assert_fenced
from tests.support.guide_hosts import write_file
from tests.support.page_commands import list_commands

pytestmark = [pytest.mark.system, pytest.mark.suite("clusters")]

NODE3 = "nodelist {\n  node {\n    name: node3\n    nodeid: 3\n    ring0_addr: 192.0.2.103\n  }"


@pytest.mark.covers("Add a third node", "Arrays on their own machines")
def test_third_node_joins_and_the_last_node_continues_without_a_majority(linux_network, tmp_path):
    machines = Machines(linux_network, tmp_path, nodes=3)
    machines.set_up()
    service = machines.service
    node1, node2, node3 = machines.nodes

    with service.surviving(restarts=0):
        (line,) = list_commands("Arrays on their own machines")
        machines.enter(line._replace(text=line.text.replace("node1", "node3"), shown=()))

        conf = node1.run("grep -v consensus /etc/corosync/corosync.conf").stdout.replace("nodelist {", NODE3)
        for node in machines.nodes:
            write_file(node, "/etc/corosync/corosync.conf", conf)
        node1.run("corosync-cfgtool -R")
        node3.run("systemctl restart corosync pacemaker")
        service.nodes.append(node3)
    assert_fenced(node3)

    with service.surviving(restarts=1):
        node3.run("crm_resource --move --resource shop --node node3", timeout=RECOVERY_SECONDS)
        service.keep_writing(node3)
        node3.run("crm_resource --clear --resource shop")
    assert_fenced(node1)

    node1.power_off()
    node3.power_off()
    service.keep_writing(node2)
    service.assert_no_record_is_lost(node2)
