"""The parts of the fixture ``linux_cluster`` that need no guest. The cluster tests run the rest."""

import re
import subprocess
import sys
from types import SimpleNamespace
from xml.etree import ElementTree

import pytest

from pairvol.testing import LinuxCluster, UserError
from target.testing.linux.cluster_files import format_corosync_conf, format_resources
from tests.support.pages import ROOT, page

pytestmark = pytest.mark.sample("none")

ADDRESSES = {"node1": "192.0.2.101", "node2": "192.0.2.102"}
SHARED_SUITE = """
import pytest
import pairvol.testing
from target.testing.linux.cluster_sites import ActiveActiveSites

class ClusterWithoutNodes:
    def __init__(self, network, directory):
        self.network = network
        self.sites = ActiveActiveSites(directory, {"data": "1M"})
        self.close = self.sites.close

pairvol.testing.LinuxCluster = ClusterWithoutNodes

@pytest.fixture(scope="module")
def cluster(module_linux_cluster):
    return module_linux_cluster()

@pytest.mark.parametrize("lba", [11, 22])
def test_fails(cluster, lba):
    cluster.sites.b.device().read(lba)
    cluster.sites.link.delay(lba / 1e6)
    assert False
"""


def list_statements(text):
    return [line.split() for line in text.replace("\\\n", "").splitlines() if not line.startswith("#")]


def read_from_page(path):
    (text,) = (block.text for block in page("target/docs/pacemaker.md").blocks if block.text.startswith(f"# {path}\n"))
    return list_statements(text)


def test_corosync_conf_is_that_of_the_page():
    own = list_statements(format_corosync_conf(ADDRESSES, has_quorum_disk=True))
    assert own == read_from_page("/etc/corosync/corosync.conf")


@pytest.mark.parametrize("has_quorum_disk", [True, False])
def test_corosync_conf_of_three_nodes_lacks_the_settings_for_two(has_quorum_disk):
    text = format_corosync_conf({name: name for name in "abc"}, has_quorum_disk=has_quorum_disk)
    assert "nodeid: 3" in text and "consensus" not in text and "two_node" not in text


def test_corosync_conf_for_other_fencing_has_the_changes_for_stonith():
    own = list_statements(format_corosync_conf(ADDRESSES, has_quorum_disk=False))
    expected = [line for line in read_from_page("/etc/corosync/corosync.conf") if line[0] != "consensus:"]
    expected.insert(expected.index(["provider:", "corosync_votequorum"]) + 1, ["two_node:", "1"])
    assert own == expected


@pytest.mark.parametrize(("mount_point", "members"), [("/srv/shop", ["quorum", "files"]), (None, ["quorum"])])
def test_group_has_a_file_system_only_with_a_mount_point(mount_point, members):
    group = ElementTree.fromstring(format_resources(mount_point)).find("resources/group")  # noqa: S314 - our own text
    assert [each.get("id") for each in group] == members


def test_examples_of_the_manual_are_cluster_tests():
    tests = (ROOT / "tests/system/clusters/test_linux_cluster.py").read_text()
    examples = [block.text for block in page("target/docs/linux-hosts.md").blocks if "linux_cluster" in block.text]
    assert len(examples) == 3
    for example in examples:
        for definition in example.split("\n\n\n"):
            assert definition.strip() in tests


def test_example_of_the_readme_is_a_cluster_test():
    tests = (ROOT / "tests/system/clusters/test_linux_cluster.py").read_text()
    (example,) = (block.text for block in page("README.md").blocks if "linux_cluster" in block.text)
    definitions = re.sub(r"(?m)^@pytest\.mark\.suite.*\n", "", tests).split("\n\n\n")
    assert example.removeprefix("# test_cluster.py\n").strip() in definitions


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"files": "srv/shop"}, "is no mount point"),
        ({"files": "/srv/shop fstype=xfs"}, "is no mount point"),
        ({"stop_after": "storage"}, 'give "corosync"'),
        ({"files": "/srv/shop", "stop_after": "corosync"}, "nothing would fence the volume"),
    ],
)
def test_invalid_argument_is_refused_before_a_node_boots(linux_network, tmp_path, options, message):
    with pytest.raises(UserError, match=message):
        LinuxCluster(linux_network, tmp_path, **options)
    assert not linux_network.hosts


def test_second_cluster_in_a_network_is_refused(tmp_path):
    network = SimpleNamespace(hosts=[SimpleNamespace(name="node1")])
    with pytest.raises(UserError, match="one cluster per test"):
        LinuxCluster(network, tmp_path)


@pytest.mark.slow
def test_each_test_of_a_shared_cluster_reports_its_own_commands_and_events(tmp_path):
    (tmp_path / "test_suite.py").write_text(SHARED_SUITE)
    command = [sys.executable, "-m", "pytest", "-rN", f"--basetemp={tmp_path / 'temp'}"]
    output = subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True, timeout=300).stdout

    reports = re.findall(r"pairvol's commands and events(.*?)The whole log", output, re.DOTALL)
    assert [re.findall(r"\[b\] .*READ.*LBA (\d+)", each) for each in reports] == [["11"], ["22"]], output
    assert [re.findall(r"delayed by (\S+)", each) for each in reports] == [["1.1e-05"], ["2.2e-05"]]
