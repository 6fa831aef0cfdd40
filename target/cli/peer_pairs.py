"""Pair control at the other site, through the array of this one. [IO]"""

from collections.abc import Iterable

from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.pair_control.display import PairUnit
from storage_model.management.pair import PAIR_FORWARD, PAIR_PEER_STATUS, Action, ForwardRequest, PeerStatusRequest
from storage_model.protocol.pair_cdb import PAIR_CONTROL_IN, PairControlOut, PairOption, PairOut
from storage_model.standards.scsi_sense import SenseData, encode_sense
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import Buffer
from target.cli.connection import call_array

_ACTIONS: dict[PairOut, Action] = {PairOut.SWAP_RESYNC: "swap", PairOut.VERIFY: "verify"}


class PeerPairs:
    """A ``CommandExecutor`` on which the local LUNs of ``units`` address the peer's replicas.

    Those LUNs support only REPORT PAIR STATUS and the commands in ``_ACTIONS``. Other LUNs stay local.
    """

    def __init__(self, session: IscsiSession, units: Iterable[PairUnit]) -> None:
        self._session = session
        self._names = {unit.lun: unit.status.pair_name for unit in units}

    async def execute(
        self, lun: int, cdb: bytes, data_out: Buffer = b"", data_in_length: int = 0, timeout: float = 30.0
    ) -> ScsiOutcome:
        """Execute a pair-control command. Raises SessionError, or UserError if the peer is unavailable."""
        if (name := self._names.get(lun)) is None:
            return await self._session.execute(lun, cdb, data_out, data_in_length, timeout)
        if cdb[0] == PAIR_CONTROL_IN:
            status = await call_array(self._session, PAIR_PEER_STATUS, PeerStatusRequest(name), timeout)
            return ScsiOutcome(ScsiStatus.GOOD, data_in=status.data)
        command = PairControlOut.decode(cdb)
        is_group = PairOption.GROUP in command.options
        request = ForwardRequest(name, _ACTIONS[command.service_action], command.expected_epoch, is_group)
        if sense := (await call_array(self._session, PAIR_FORWARD, request, timeout)).sense:
            return ScsiOutcome(ScsiStatus.CHECK_CONDITION, encode_sense(SenseData(*sense)))
        return ScsiOutcome(ScsiStatus.GOOD)
