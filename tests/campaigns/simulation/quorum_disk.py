"""Two cluster nodes that compete for an active/active quorum disk with SCSI-2 RESERVE, like MSCS."""

import asyncio
from contextlib import suppress

from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.session_errors import SessionError
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction
from tests.campaigns.simulation.arrays import LUNS
from tests.campaigns.simulation.features import QUORUM
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.journal import Journal
from tests.campaigns.simulation.multipath import MultipathHost
from tests.support.cdbs import RELEASE_6, RESERVE_6

_TIMEOUT_SECONDS = 5.0
_RETRY_SECONDS = 1.0


async def win_quorum(node: MultipathHost, rival: MultipathHost, journal: Journal) -> None:
    """Make ``node`` the owner, with a reset if the disk is reserved. Then check that ``rival`` is excluded."""
    if not await _send(node, RESERVE_6):
        await node.call(lambda: _reset(node))
        while not await _send(node, RESERVE_6):  # noqa: ASYNC110 (time is virtual)
            await asyncio.sleep(_RETRY_SECONDS)
    journal.note(node.name, "owns the quorum disk")
    journal.outcomes["quorum disk won"] += 1
    challenge = asyncio.create_task(_send(rival, RESERVE_6))
    await asyncio.wait([challenge], timeout=_RETRY_SECONDS)  # the rival may be dead
    if challenge.done() and challenge.result():
        journal.violated(Invariant.ONE_OWNER, f"{rival.name} reserved the quorum disk while {node.name} owned it")
    challenge.cancel()


async def release_quorum(node: MultipathHost) -> None:
    await _send(node, RELEASE_6)


async def _send(node: MultipathHost, cdb: bytes) -> bool:
    """Send a command once, and return True if its status is GOOD."""

    async def send() -> bool:
        with suppress(SessionError):
            client = node.paths[node.array].client
            outcome = await execute_with_ua_retry(client, LUNS[QUORUM], cdb, b"", 0, _TIMEOUT_SECONDS)
            return outcome.status == ScsiStatus.GOOD
        return False

    return await node.call(send)


async def _reset(node: MultipathHost) -> None:
    with suppress(SessionError):
        session = await node.paths[node.array].client.session()
        await session.task_management(TaskFunction.LOGICAL_UNIT_RESET, LUNS[QUORUM], timeout=_TIMEOUT_SECONDS)
