"""Commands on a group with automatic failover, while the owner of its quorum disk renews and writes."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.transport import IscsiSession
from storage_model.standards.scsi_task import ScsiStatus
from target.testing.harness.waiting import wait_until
from tests.support.cdbs import RESERVE_6, read_cdb, write_cdb
from tests.support.managed_sites import TIMEOUT_SECONDS, ManagedSites
from tests.support.management import local_cli
from tests.support.quorum_sites import QUORUM_LUN, QuorumSites

pytestmark = pytest.mark.sample("none")

DATA_LUN = 1
BLOCK_BYTES = 512
ROUND_SECONDS = 0.05
IN_TRANSITION = (0x2, 0x04, 0x0A)


async def execute(session: IscsiSession, lun: int, cdb: bytes, data: bytes = b"", length: int = 0) -> bytes:
    """Run a command, which may fail only with a status that hosts retry. Return its data."""
    while True:
        outcome = await execute_with_ua_retry(session, lun, cdb, data, length, TIMEOUT_SECONDS)
        if outcome.status == ScsiStatus.GOOD:
            return bytes(outcome.data_in)
        is_in_transition = outcome.sense and (outcome.sense[2], *outcome.sense[12:14]) == IN_TRANSITION
        assert outcome.status in (ScsiStatus.BUSY, ScsiStatus.TASK_SET_FULL) or is_in_transition, (
            f"{cdb.hex()}: {outcome}"
        )
        await asyncio.sleep(ROUND_SECONDS)


class RunningShop:
    """The group ``shop``, whose owner at berlin renews its reservation and writes a new block in each round."""

    def __init__(self, sites: QuorumSites, quorum: IscsiSession, data: IscsiSession) -> None:
        self.sites = sites
        self._quorum = quorum
        self._data = data
        self._blocks: list[bytes] = []
        self.owner = asyncio.create_task(self._own())

    async def _own(self) -> None:
        while True:
            await execute(self._quorum, QUORUM_LUN, RESERVE_6)
            number = len(self._blocks)
            block = (number + 1).to_bytes(8) * (BLOCK_BYTES // 8)
            await execute(self._data, DATA_LUN, write_cdb(number), block)
            self._blocks.append(block)
            await asyncio.sleep(ROUND_SECONDS)

    async def check_service(self, after: str) -> None:
        """Check that the owner continues, and has all its data."""
        goal = len(self._blocks) + 2
        await wait_until(lambda: len(self._blocks) >= goal or self.owner.done(), what=f"writes after {after}")
        assert not self.owner.done(), f"{after}: {self.owner.exception()}"

        read = read_cdb(0, goal)
        assert await execute(self._data, DATA_LUN, read, length=goal * BLOCK_BYTES) == b"".join(self._blocks[:goal])

    async def run(self, line: str, status: int = 0) -> str:
        """Run a command at berlin, which must not disturb the owner. Return all its output."""
        exit_status, output, error = await local_cli(self.sites.sites.berlin.state, *line.split())
        assert exit_status == status, f"{line}: {output}{error}"
        await self.check_service(line)
        return output + error


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[RunningShop]:
    async with ManagedSites(tmp_path) as managed, AsyncExitStack() as cleanup:
        sites = QuorumSites(managed, cleanup)
        await sites.run("volume add quorum 1M --quorum --group shop")
        await sites.run("volume add data 4M --active-passive --group shop")
        host = await sites.add_host("node1", "berlin", "--group shop")
        cluster = RunningShop(sites, await host.log_in(), await host.log_in(managed.berlin))
        cleanup.callback(cluster.owner.cancel)
        await cluster.check_service("the start")
        yield cluster


async def test_one_command_changes_the_whole_group_under_its_owner(cluster: RunningShop) -> None:
    async def collect_settings() -> set[tuple[str, str]]:
        sites = cluster.sites.sites
        statuses = [await site.status(lun) for site in (sites.berlin, sites.paris) for lun in (QUORUM_LUN, DATA_LUN)]
        return {(each.fence.name, each.arbiter.name) for each in statuses}

    assert "shop would no longer fail over" in await cluster.run("witness remove", status=2)

    assert "group shop changed: active/passive, fence level data" in await cluster.run(
        "volume set data --fence data --accept redundancy:shop"
    )
    assert await collect_settings() == {("DATA", "NONE")}

    assert "protected: if either site is lost" in await cluster.run(
        "volume set shop --auto-failover --accept redundancy:shop"
    )
    assert "group shop is unchanged" in await cluster.run("volume set shop --auto-failover")
    assert await collect_settings() == {("NEVER", "WITNESS")}


SLOW_COMMANDS = {
    "stores": (
        "volume move data --site paris --force",
        "volume move quorum --site paris --force",
        "volume move quorum --site berlin --force",
        "volume grow data 8M",
        "volume grow quorum 2M",
        "volume verify shop",
    ),
    "members": (
        "volume add log 1M --active-passive --group shop",
        "snapshot create log one",
        "snapshot restore log one --force",
        "volume move log --site berlin --force",
        "volume add files 1M --active-passive --fence data",
        "volume set log --group files --accept redundancy:log --accept host_disk:shop/log --accept data:shop",
        "volume set log --group shop --accept redundancy:log",
        "volume set log --local --force",
        "volume set log --active-passive --group shop",
        "volume remove log --force",
    ),
    "link": ("site reconnect", "volume set shop --reads lease --force", "snapshot create shop one"),
}


@pytest.mark.parametrize(
    "lines",
    [
        pytest.param(("volume move data --site berlin --force",), id="primary-store"),
        *(pytest.param(lines, id=name, marks=pytest.mark.slow) for name, lines in SLOW_COMMANDS.items()),
    ],
)
async def test_command_keeps_the_owner_in_service_and_ends_protected(
    cluster: RunningShop, lines: tuple[str, ...]
) -> None:
    for line in lines:
        await cluster.run(line)
        await cluster.run("pair wait shop protected -t 30")
