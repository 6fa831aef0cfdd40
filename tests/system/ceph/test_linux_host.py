"""Two gateways under a Linux host with the ALUA handler, which activates a gateway by itself."""

import asyncio
import signal
import time

import pytest

from tests.support.cli import cli
from tests.support.clusters.records import parse_errors
from tests.support.clusters.service import RECOVERY_SECONDS, Service
from tests.support.guide_hosts import write_file
from tests.support.pages import page

pytestmark = [pytest.mark.system, pytest.mark.suite("ceph", "hosts")]

HAS_ACTIVE_AND_STANDBY_PATH = """
    paths=$(multipathd show topology | tee /dev/stderr)
    grep -q 'prio=50 status=active' <<<$paths
    grep -q 'prio=1 status=enabled' <<<$paths"""


async def test_each_fault_moves_the_lu_at_most_once_and_keeps_records_and_keys(ceph, gateways, linux_host, tmp_path):
    (directory := tmp_path / "records").mkdir()
    host = linux_host("node1", kernel="debian", shared=directory)
    for tag in 1, 2:
        await gateways.start(tag)

    (settings,) = (each.text for each in page("target/docs/multipath.md").blocks if "devices {" in each.text)
    settings = settings.replace("prio alua", "prio alua\ndetect_pgpolicy_use_tpg yes")
    write_file(host, "/etc/multipath.conf", f"defaults {{\nreservation_key 0xa1\n}}\n{settings}")
    disk = host.attach(*(array.urls[0] for array in gateways.arrays.values()), timeout=RECOVERY_SECONDS)
    host.run(f"mpathpersist --out --register --param-sark=0xa1 {disk}")
    host.run(f"mpathpersist --out --reserve --param-rk=0xa1 --prout-type=5 {disk}")

    service = Service([host], directory)
    service.install(host)
    host.run(["date", f"--set=@{time.time()}"])
    host.run(f"mkfs.ext4 -q {disk}; mount --mkdir {disk} /srv/shop; systemctl start shop")

    def count_moves():
        return sum(array.log.count("gateway standby -> active") for array in gateways.arrays.values())

    async def check_move():
        await asyncio.to_thread(host.wait_until, HAS_ACTIVE_AND_STANDBY_PATH, RECOVERY_SECONDS)
        await asyncio.to_thread(service.keep_writing, host, 20)
        assert count_moves() == moves + 1
        assert not parse_errors(service.read_log(host))
        service.assert_no_record_is_lost(host)
        assert "Key=0xa1" in host.wait_until(f"sg_persist --read-reservation {disk}").stdout

    await asyncio.to_thread(service.keep_writing, host)
    moves = count_moves()
    gateways.send(1, signal.SIGSTOP)
    await asyncio.to_thread(service.keep_writing, host, 20)
    gateways.send(1, signal.SIGCONT)
    await check_move()

    moves = count_moves()
    assert (await cli(gateways.arrays[1].address[1], "volume", "activate", "0"))[0] == 0
    await check_move()

    moves = count_moves()
    ceph.signal_osd(0, signal.SIGKILL)
    await gateways.arrays[1].process.kill()
    await asyncio.to_thread(service.keep_writing, host, 20)
    await asyncio.to_thread(ceph.repair)
    assert count_moves() == moves + 1
    service.assert_no_record_is_lost(host)
