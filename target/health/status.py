"""The commands ``health`` and ``status``. They also run in the client, for an array with only iSCSI portals. [IO]"""

from target.api.commands.status import HealthRequest, Status, StatusRequest
from target.api.health_report import Health
from target.health.advice import confirm_advice
from target.management.pair_control.access import PairAccess
from target.management.pair_control.display import format_owners
from target.management.pair_control.progress import format_copy_details, list_progress
from target.management.pair_control.selection import Selection


async def report_health(pairs: PairAccess, request: HealthRequest) -> Health:
    """Return the health of both sites, limited to the volume or group that the request names."""
    report = await pairs.report_array()
    return await confirm_advice(pairs, report.health, Selection(request.name, request.single))


async def report_status(pairs: PairAccess, request: StatusRequest) -> Status:
    """Return the health, and the details that the request asks for."""
    report = await pairs.report_array()
    health = await confirm_advice(pairs, report.health, Selection(request.name, request.single))

    names = {volume.pair for volume in health.volumes if volume.pair}
    found = await pairs.find(names) if names and (request.verbose or request.progress) else []
    units = [unit for unit in found if unit.status.pair_name in names]
    details = format_owners(units) + format_copy_details(units) if request.verbose else ""

    return Status(
        **{name: getattr(health, name) for name in Health.__struct_fields__},
        progress=list_progress(unit.status for unit in units),
        array=report if request.verbose else None,
        pair_details=tuple(details.splitlines()),
    )
