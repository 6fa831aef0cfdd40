"""A quorum disk and a data volume, with hosts whose standard commands pass the shim's arbitration."""

from collections.abc import Awaitable, Callable
from dataclasses import replace

from initiator_shim.arbitration import arbitrate
from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.portal import LoopDeadline
from storage_model.nexus import ITNexus
from storage_model.pair.states import FenceLevel, PairState
from storage_model.protocol.pair_cdb import PAIR_CONTROL_OUT
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction
from storage_model.volume import Buffer
from target.scsi.unit.task import ScsiTask
from tests.support.cdbs import RESERVE_6, write_cdb
from tests.support.two_sites.array import Site, block, no_delay, sleep
from tests.support.two_sites.pairs import Group


class Session:
    """A session at the device server. ``before_claim`` is awaited once, before its next PAIR CONTROL OUT."""

    def __init__(self, site: Site, nexus: ITNexus) -> None:
        self.site = site
        self.nexus = nexus
        self.before_claim: list[Callable[[], Awaitable[None]]] = []
        site.server.nexus_established(nexus)

    async def execute(
        self, lun: int, cdb: bytes, data_out: Buffer = b"", data_in_length: int = 0, timeout: float = 30.0
    ) -> ScsiOutcome:
        if cdb[0] == PAIR_CONTROL_OUT and self.before_claim:
            await self.before_claim.pop()()
        outcome = await self.site.server.execute(ScsiTask(self.nexus, lun, 1, cdb, data_out, data_in_length))
        return ScsiOutcome(outcome.status, outcome.sense, bytes(outcome.data_in))


class Host(Session):
    """A cluster node with its shim. Its commands return True for GOOD."""

    def __init__(self, site: Site, name: str) -> None:
        super().__init__(site, site.nexus(name))
        self.shim = Session(site, site.nexus(f"shim-of-{name}"))

    async def send(self, cdb: bytes, data: bytes = b"") -> bool:
        return (await execute_with_ua_retry(self, 0, cdb, data, 0, 1)).status == ScsiStatus.GOOD

    async def reserve(self) -> bool:
        if not await self.send(RESERVE_6):
            return False
        return (await arbitrate(self.shim, self.nexus, 0, LoopDeadline(3), lambda: True)).has_won

    async def write(self, text: str = "") -> bool:
        return await self.send(write_cdb(0), block(text))

    async def reset(self, function: TaskFunction = TaskFunction.LOGICAL_UNIT_RESET) -> None:
        await self.site.server.manage_tasks(self.nexus, function, 0, 0)


class QuorumGroup(Group):
    """A quorum disk and a data volume in one group. ``disks`` has the quorum disk by site."""

    def __init__(self, *, auto_failover: bool = False) -> None:
        super().__init__({"quorum": True, "data": False}, FenceLevel.NEVER if auto_failover else FenceLevel.DATA)
        for member in self.members:
            member.identity = replace(member.identity, has_auto_failover=auto_failover)
        self.disks = {array.name: array.members["quorum"] for array in self.arrays}
        for array in self.arrays:
            array.enable_auto_resync(sleep if auto_failover else no_delay)

    def host(self, site: str, name: str = "challenger") -> Host:
        return Host(self.disks[site], name)

    async def is_armed_after(self, seconds: float) -> bool:
        await sleep(seconds)
        await self.quiet()
        assert all(array.members["data"].replica.state is not PairState.PSUS for array in self.arrays)
        return all(each.control.status().is_armed for each in self.disks.values())
