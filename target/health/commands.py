"""The array's handlers of ``health`` and ``status``. Their logic is in ``status.py``. [IO]"""

from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace

from storage_model.errors import UserError
from target.api.array_report import ArrayReport
from target.api.commands.status import HEALTH, STATUS, HealthRequest, Status, StatusRequest
from target.api.health_report import Health
from target.health import status
from target.management.commands.array_pairs import ArrayPairs
from target.management.commands.monitoring import fetch_peer_report
from target.management.execution.context import Context, handles


class _PairsWithOneReport(ArrayPairs):
    """Pairs whose array is evaluated once, because each dry run of health's advice would otherwise repeat that."""

    _report: ArrayReport | None = None

    async def report_array(self, luns: Collection[int] | None = None) -> ArrayReport:
        self._report = self._report or await super().report_array()
        return self._report


@handles(HEALTH)
async def report_health(context: Context, request: HealthRequest) -> Health:
    return await status.report_health(_PairsWithOneReport(context), request)


@handles(STATUS)
async def report_status(context: Context, request: StatusRequest) -> Status:
    peer_array = None
    if request.verbose:
        with suppress(UserError, ValueError):  # there is no peer, it does not respond, or its report is malformed
            peer_array = ArrayReport.from_json((await fetch_peer_report(context)).get("array"))
    return replace(await status.report_status(_PairsWithOneReport(context), request), peer_array=peer_array)
