"""The array's handlers of ``health`` and ``status``. Their logic is in ``status.py``. [IO]"""

from collections.abc import Collection

from target.api.array_report import ArrayReport
from target.api.commands.status import HEALTH, STATUS, HealthRequest, Status, StatusRequest
from target.api.health_report import Health
from target.health import status
from target.management.commands.array_pairs import ArrayPairs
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
    return await status.report_status(_PairsWithOneReport(context), request)
