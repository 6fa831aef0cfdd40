"""Two cluster nodes that fence each other with persistent reservations on an active/active volume, like fence_scsi."""

import asyncio

from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.initiator.task import ScsiOutcome
from storage_model.pair.timeouts import HOST_COMMAND_TIMEOUT_SECONDS
from storage_model.reservations.persistent import ReservationType
from storage_model.standards.scsi_cdb import PrInAction, PrOutAction
from storage_model.standards.scsi_persistent_reservation import BasicParameters
from tests.campaigns.simulation.arrays import LUNS
from tests.campaigns.simulation.features import DATA
from tests.campaigns.simulation.journal import Journal
from tests.campaigns.simulation.multipath import MultipathHost, Verdict, judge
from tests.campaigns.simulation.oracle import Oracle
from tests.support.cdbs import pr_in_cdb, pr_out_cdb

_RETRY_SECONDS = 0.2
_TYPE = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
_Out = PrOutAction


class Fencers:
    """The fence agents of ``nodes``, by the name of their array. Each method retries until an array answers.

    Each registration uses a new key, so that a command that is executed late has no effect.
    """

    def __init__(self, nodes: dict[str, MultipathHost], oracle: Oracle, journal: Journal) -> None:
        self._nodes = nodes
        self._oracle = oracle
        self._journal = journal
        self._keys = dict.fromkeys(nodes, 0)
        for node in nodes.values():
            node.may_be_registered = True

    async def register(self, array: str) -> None:
        self._keys[array] = self._oracle.new_value()
        await self._send_out(array, _Out.REGISTER_AND_IGNORE_EXISTING_KEY, self._keys[array])

    async def reserve(self, array: str) -> None:
        """Exclude all unregistered hosts from writing."""
        self._oracle.on_reserve_sent()
        if await self._send_out(array, _Out.RESERVE):
            self._oracle.on_reserved()

    async def preempt(self, array: str) -> bool:
        """Remove the other node's key with PREEMPT AND ABORT. Return False if this node has lost its own key."""
        (victim,) = (key for name, key in self._keys.items() if name != array)
        if await self._send_out(array, _Out.PREEMPT_AND_ABORT, victim):
            return True
        data = (await self._send(array, pr_in_cdb(PrInAction.READ_KEYS, 64), b"", 64)).data_in
        keys = [int.from_bytes(data[at : at + 8]) for at in range(8, len(data), 8)]
        return keys == [self._keys[array]]  # an earlier attempt with an unknown outcome has succeeded

    async def clear(self, array: str) -> None:
        """Remove the reservation and all keys."""
        self._oracle.on_release_sent()
        while not await self._send_out(array, _Out.CLEAR):
            await self.register(array)
        self._oracle.on_cleared()

    async def _send_out(self, array: str, action: PrOutAction, action_key: int = 0) -> bool:
        data = BasicParameters(self._keys[array], action_key).encode()
        verdict = judge(await self._send(array, pr_out_cdb(action, _TYPE, len(data)), data, 0))
        self._journal.note(self._nodes[array].name, action.name, verdict.name)
        self._journal.outcomes[f"{action.name} {verdict.name}"] += 1
        return verdict is Verdict.GOOD

    async def _send(self, array: str, cdb: bytes, data: bytes, length: int) -> ScsiOutcome:
        """Send a command until its status is GOOD or RESERVATION CONFLICT."""
        return await self._nodes[array].call(lambda: self._retry(array, cdb, data, length))

    async def _retry(self, array: str, cdb: bytes, data: bytes, length: int) -> ScsiOutcome:
        path = self._nodes[array].paths[array]
        while True:
            try:
                await path.open(DATA)
                outcome = await path.client.execute(LUNS[DATA], cdb, data, length, HOST_COMMAND_TIMEOUT_SECONDS)
            except SessionError:
                pass
            else:
                if judge(outcome) in (Verdict.GOOD, Verdict.CONFLICT):
                    return outcome
                if judge(outcome) is Verdict.RESCAN:
                    path.drop_disk(DATA)
                    path.reattach_when_idle(DATA)
                self._journal.note(self._nodes[array].name, "PR command fails:", outcome.status, outcome.sense.hex())
            await asyncio.sleep(_RETRY_SECONDS)
