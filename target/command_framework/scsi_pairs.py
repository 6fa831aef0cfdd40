"""The pairs of an array, reached with the vendor CDBs. [C]"""

from collections.abc import Collection, Sequence
from contextlib import suppress

from initiator_shim.initiator.command_executor import CommandExecutor
from initiator_shim.initiator.logical_units import report_luns
from initiator_shim.pair_client import (
    PairCommandFailed,
    report_array,
    report_pair_names,
    report_pair_status,
    send_pair_control,
)
from storage_model.protocol.pair_cdb import PairControlOut
from storage_model.protocol.pair_status import PairStatus, StatusFlag, mark_shared_names
from target.api.array_report import ArrayReport
from target.api.commands.pair import PairUsage
from target.management.pair_control.access import Rejection
from target.management.pair_control.display import PairUnit


class ScsiPairs:
    """A ``PairAccess`` to the LUNs that a session sees. ``timeout`` limits each command, in seconds."""

    def __init__(self, executor: CommandExecutor, timeout: float) -> None:
        self._executor = executor
        self._timeout = timeout

    async def find(self, names: Collection[str] = ()) -> list[PairUnit]:
        """Return the configured pairs. ``names`` of pairs or groups only saves queries: others may be returned too."""
        luns = await report_luns(self._executor, self._timeout)
        if names and len(luns) > 1:
            with suppress(PairCommandFailed):  # the first LUN is not a volume, or has just been removed
                listed = await report_pair_names(self._executor, luns[0], self._timeout)
                # A pair in a requested group may have the name of another group. Query that group too, so that
                # ``mark_shared_names`` detects the ambiguous name.
                wanted = {*names, *(pair for _, pair, group in listed if group in names)}
                luns = sorted(lun for lun, pair, group in listed if pair in names or group in wanted)

        found: dict[int, PairStatus] = {}
        for lun in luns:
            try:
                status = await self.read_status(lun)
            except PairCommandFailed as refused:
                if refused.sense is None:
                    raise
                continue  # not a volume, or a volume without a configured pair
            if status.flags & StatusFlag.CONFIGURED:
                found[lun] = status
        return list(map(PairUnit, found, mark_shared_names(found.values()), strict=True))

    async def read_status(self, lun: int) -> PairStatus:
        return await report_pair_status(self._executor, lun, self._timeout)

    async def send(self, lun: int, command: PairControlOut, parameter_list: bytes = b"") -> Rejection | None:
        try:
            await send_pair_control(self._executor, lun, command, parameter_list, self._timeout)
        except PairCommandFailed as refused:
            return Rejection(refused.refusal, str(refused))
        return None

    async def report_array(self, luns: Collection[int] | None = None) -> ArrayReport:
        lun = min(await report_luns(self._executor, self._timeout), default=0)
        return await report_array(self._executor, lun, self._timeout, ArrayReport)

    async def fetch_usage(self, units: Sequence[PairUnit]) -> PairUsage:
        """Return no usage, because no CDB reports it. A plan then assumes that each replica has its own writes."""
        return PairUsage({}, {})
