"""dm-multipath without a cluster manager, on an active/active volume, and Debian's kernel with its ALUA handler."""

import re
import time
from contextlib import contextmanager

import pytest

from tests.support.clusters.faults import start_service
from tests.support.clusters.records import parse_errors
from tests.support.clusters.service import LONG_FAULT_SECONDS, MAX_FREEZE_PAUSE_SECONDS, RECOVERY_SECONDS, Service

pytestmark = [pytest.mark.system]

FAULT_SECONDS = 20
WRITE_UNTIL_DONE = "until [ -e /run/done ]; do sleep 1; dd if=/dev/zero of=/dev/pairvol/log count=1 oflag=direct; done"
HAS_BEST_PATH = """
    paths=$(multipathd show topology | tee /dev/stderr)
    grep -q 'prio=50 status=active' <<<$paths
    grep -q 'prio=10 status=enabled' <<<$paths
    [ $(grep -c 'active ready' <<<$paths) = 2 ]"""


@contextmanager
def link_cut(pair, host):
    pair.link.cut(silent=True)
    yield
    pair.link.restore()


@contextmanager
def primary_killed(pair, host):
    pair.a.kill()
    yield
    pair.a.restart()


@contextmanager
def primary_frozen(pair, host):
    pair.a.freeze()
    yield
    pair.a.thaw()


@contextmanager
def path_to_the_primary_cut(pair, host):
    host.cut(pair.a)
    yield
    host.restore()


@pytest.mark.parametrize(
    "kernel",
    [
        pytest.param("user-mode", marks=pytest.mark.suite("clusters")),
        pytest.param("debian", marks=pytest.mark.suite("alua")),
    ],
)
def test_host_keeps_writing_and_finds_the_best_path_after_each_fault(
    kernel, active_active_pair_factory, linux_host, tmp_path, record_property
):
    """The faults follow each other on one host, because an emulated one takes minutes to start."""
    pair = active_active_pair_factory(size="256M")
    host = linux_host("node1", kernel=kernel, shared=tmp_path)
    script = pair.b.pairvol("host", "add", host.initiator_name, "--volume", "data", "--script").stdout
    host.run("sh", input=script, timeout=RECOVERY_SECONDS)
    if kernel == "debian":
        assert host.run("cat /sys/block/sd?/device/dh_state").stdout == "alua\nalua\n"

    service = Service([host], tmp_path)
    service.install(host)
    host.run(["date", f"--set=@{time.time()}"])
    host.run("mkfs.ext4 -q /dev/pairvol/data; mount --mkdir /dev/pairvol/data /srv/shop; systemctl start shop")

    for fault in link_cut, primary_killed, primary_frozen, path_to_the_primary_cut:
        pair.a.pairvol("pair", "swap", "data")
        pair.wait_until_protected(RECOVERY_SECONDS)
        host.wait_until(HAS_BEST_PATH, RECOVERY_SECONDS)
        service.keep_writing(host)

        began = time.time()
        with fault(pair, host):
            service.keep_writing(host, FAULT_SECONDS)
        pair.wait_until_protected(RECOVERY_SECONDS)
        host.wait_until(HAS_BEST_PATH, RECOVERY_SECONDS)
        service.keep_writing(host)

        disruption = service.measure_since(began)
        record_property(f"multipath, {kernel}, {fault.__name__}", str(disruption))
        assert not parse_errors(service.read_log(host))
        service.assert_no_record_is_lost(host)
        assert max(disruption.outage_seconds, default=0) <= MAX_FREEZE_PAUSE_SECONDS


@pytest.mark.suite("alua")
def test_owner_with_two_volumes_keeps_writing_while_its_array_restarts(linux_cluster, tmp_path):
    """With the ALUA handler, which sends its own commands to each path."""
    cluster = linux_cluster(files="/srv/shop", volumes={"log": "64M"}, kernel="debian", shared=tmp_path)
    for node in cluster.nodes:
        node.run(["date", f"--set=@{time.time()}"])
    service = start_service(cluster, tmp_path)

    with service.surviving(restarts=0) as (owner, standby):
        assert owner.run("cat /sys/block/dm-*/slaves/*/device/dh_state").stdout == "alua\n" * 4
        writer = owner.submit(WRITE_UNTIL_DONE)
        owner.site.stop()
        service.keep_writing(owner, LONG_FAULT_SECONDS)
        assert re.search(rf"{owner.name} +\w+ +owner", standby.site.pairvol("status", check=False).stdout)
        owner.site.restart()

    owner.run("touch /run/done")
    assert writer.result(RECOVERY_SECONDS).returncode == 0
