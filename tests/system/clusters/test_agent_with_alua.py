"""The resource agent on a kernel with the ALUA handler, with two data volumes and without a witness.

The guest's processor is emulated, and too slow for Pacemaker. The test therefore calls the agent's actions itself, and
runs the shim outside the guest.
"""

import re
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from target.testing.harness.arrays import Shim
from target.testing.harness.processes import running
from target.testing.harness.waiting import wait_until
from tests.support.page_commands import PLACEHOLDERS
from tests.system.clusters.quorum_cluster import (
    LONG_FAULT_SECONDS,
    RECOVERY_SECONDS,
    Report,
    SitesWithoutWitness,
    newest_node_files,
)
from tests.system.clusters.records import measure, missing, parse, parse_errors
from tests.system.clusters.sites import ClusterSites, address
from tests.system.linux.guide_machines import HostMachine

pytestmark = pytest.mark.system

NODE = "iqn.1993-08.org.debian:node1"
SHIM = f"{address(0)}:3261"


class Owner:
    """A node that writes records to a file system on each of the volumes ``wwids``."""

    def __init__(self, sites: ClusterSites, host: HostMachine, wwids: list[str]) -> None:
        self.sites = sites
        self.wwids = wwids
        self._host = host

    async def run(self, command: str) -> str:
        status, output = await self._host.run(command)
        assert status == 0, output
        return output

    async def call_agent(self, action: str) -> None:
        variables = f"OCF_RESKEY_group=shop OCF_RESKEY_shim={SHIM} PYTHONPYCACHEPREFIX=/tmp/pyc"
        agent = "$PAIRVOL_VENV/bin/python -m initiator_shim.resource_agent"
        await self.run(f"cd $PAIRVOL_ROOT; {variables} {agent} {action}")

    async def start(self) -> None:
        async def has_maps() -> bool:
            status, _ = await self._host.run("udevadm settle; [ $(ls -d /sys/block/dm-*/slaves/* | wc -l) = 4 ]")
            return status == 0

        await wait_until(has_maps, within=RECOVERY_SECONDS, interval=5, what="two maps with two paths each")
        for wwid in self.wwids:
            assert "hwhandler='1 alua'" in await self.run(f"multipath -ll {wwid}")
        await self.call_agent("start")

        writer = "$PAIRVOL_ROOT/tests/system/clusters/guest/records.py"
        await self.run(f"date --set=@{time.time()}")
        for wwid in self.wwids:
            await self.run(f"mkfs.ext4 -q /dev/mapper/{wwid}; mount --mkdir /dev/mapper/{wwid} /m/{wwid}")
            await self.run(f"touch /share/{wwid}; python3 {writer} /m/{wwid}/records /share/{wwid} &>/dev/null &")

    def read_log(self, wwid: str) -> str:
        return (self._host.share / wwid).read_text()

    async def keep_writing(self, seconds: float) -> None:
        """Repeat the monitor action until each volume has a record that is ``seconds`` later than this call."""
        end = time.time() + seconds

        async def has_written() -> bool:
            await self.call_agent("monitor")
            logs = list(map(self.read_log, self.wwids))
            assert not any(map(parse_errors, logs))
            return all(any(record.time > end for record in parse(log, 0)) for log in logs)

        await wait_until(has_written, within=RECOVERY_SECONDS, interval=5, what="records on both volumes")


@pytest.fixture
async def owner(require_root: None, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Owner]:
    directory: Path = tmp_path_factory.mktemp("alua")
    sites = await SitesWithoutWitness.start(directory)
    try:
        files = sites.cleanup.enter_context(newest_node_files(in_qemu=True))
        await sites.cli(0, "volume", "add", "quorum", "16M", "--quorum", "--group=shop")
        wwids = []
        for name in ("data", "log"):
            added = await sites.cli(0, "volume", "add", name, "64M", "--active-passive", "--group=shop")
            wwids.append(PLACEHOLDERS["WWID"].findall(added)[0])

        setup = await sites.cli(0, "host", "add", NODE, "--near=berlin", "--group=shop", "--script")
        (token,) = re.findall(r"^shim_token=(ps1\w+)", setup, re.MULTILINE)
        shim = Shim(directory, token, "--listen", SHIM, name="shim", wrapper=sites.arrays["berlin"].inside())
        await sites.cleanup.enter_async_context(running(shim))

        host = await sites.boot_host(1, "node1", files)
        await host.start(NODE)
        # The shim runs already, so the script must not start one.
        setup = setup.replace("set_up_host </dev/null", "pairvol() { cat >/dev/null; }; set_up_host </dev/null")
        status, output = await host.run_setup(setup.replace("127.0.0.1:3261", SHIM))
        assert status == 0, output

        node = Owner(sites, host, wwids)
        await node.start()
        yield node
    finally:
        await sites.stop()


async def test_owner_keeps_writing_while_its_array_restarts(owner: Owner, record_property: Report) -> None:
    sites = owner.sites
    await owner.keep_writing(0)
    began = time.time()

    await sites.stop_array(0)
    await owner.keep_writing(LONG_FAULT_SECONDS)
    assert re.search("node1 +berlin +owner", (await sites.run(1, "status")).output)

    await sites.start_array(0)
    await sites.until_whole()
    await owner.keep_writing(LONG_FAULT_SECONDS)
    assert f"owned by {NODE} at berlin" in await sites.cli(0, "health")

    for number, wwid in enumerate(owner.wwids, 1):
        records = parse(owner.read_log(wwid), 0)
        record_property(f"ALUA handler, volume {number}", str(measure(records, [], began, records[-1].time)))
        assert not missing(records, await owner.run(f"dd if=/m/{wwid}/records bs=1M iflag=direct status=none"))
