"""The commands ``snapshot schedule``, and the checks that ``backup add`` shares with them. [IO]"""

from collections.abc import Iterable, Mapping
from dataclasses import replace

from storage_model.errors import UserError
from storage_model.formats import Request
from storage_model.snapshot import MAX_RETAINED_SNAPSHOTS, SnapshotKind
from target.api.commands.schedule import (
    SNAPSHOT_SCHEDULE,
    SNAPSHOT_SCHEDULES,
    ScheduleList,
    ScheduleRequest,
    ScheduleResult,
)
from target.api.commands.snapshot import SnapshotListRequest
from target.api.plan import Loss, LossKind, Plan
from target.api.schedule_status import ScheduleKind
from target.array.serving.served_volume import ServedVolume
from target.array.snapshot_operations import find_volumes
from target.catalog.catalog import SCHEDULE, BackupSchedule, Catalog, Schedule, SnapshotSchedule, name_entry
from target.catalog.periods import (
    DAY_SECONDS,
    choose_time_of_day,
    format_interval,
    format_timing,
    parse_interval,
    parse_time_of_day,
)
from target.catalog.retention import parse_retention
from target.configuration.rules import check_change
from target.configuration.volumes import check_name
from target.management.commands.catalog_change import CatalogChange, changing_catalog
from target.management.commands.snapshots import list_snapshots
from target.management.execution.context import Context, handles
from target.management.execution.scheduled_job import list_members


@handles(SNAPSHOT_SCHEDULE)
async def schedule_snapshots(context: Context, request: ScheduleRequest) -> ScheduleResult:
    """Add, change or end the snapshot schedule of a volume or group."""
    name = check_name(request.name, "NAME")
    schedule = None
    entry = name_entry(SCHEDULE, name)
    async with changing_catalog(context, needs_peer=False) as change:
        if request.off:
            if (request.every, request.at, request.keep) != (None, None, None):
                raise UserError("--off takes none of --every, --at and --keep", fix="omit them")
            await context.present(_plan_schedule_end(context, name, change.catalog))
        else:
            old = change.catalog.schedules.get(name)
            schedule = keep_site(context, name, _parse_schedule(context, request, old), old)
            check_can_schedule(context, name, change.catalog.schedules, change.catalog.with_schedule(name, schedule))

            plan = await _plan_schedule(context, name, schedule, old)
            if old is not None and request.keep is not None:
                plan += Plan(losses=list_interval_losses(LossKind.SNAPSHOTS, SCHEDULE, name, old, schedule))
            await context.present(plan)

        await change.commit(lambda catalog: catalog.with_schedule(name, schedule), entry)
    return describe_change(change, ScheduleKind.SNAPSHOT, name)


def _plan_schedule_end(context: Context, name: str, catalog: Catalog) -> Plan:
    """Plan to end the schedule of ``name``. Raises UserError if it has none, but is unknown or has scheduled parts."""
    if name in catalog.schedules:
        return Plan((f"end the snapshot schedule of {name}, and keep its snapshots",))
    if name_entry(SCHEDULE, name) in catalog.overridden:
        return Plan((f"accept that the snapshot schedule of {name} has ended",))
    find_volumes(context.array, name)  # for its advice on an unknown name
    for member in context.array.volumes.groups.select(name):
        for other in member.names.intersection(catalog.schedules):
            raise UserError(f"the schedule of {other} includes volume {member.volume}", fix=f"give {other} instead")
    return Plan()


def _parse_schedule(context: Context, request: ScheduleRequest, old: SnapshotSchedule | None) -> SnapshotSchedule:
    others = context.catalog.version.catalog.schedules.values()
    every_seconds, at_seconds = parse_timing(request.every, request.at, old, others)
    if str(request.keep) == "0":
        raise UserError("--keep 0 keeps no snapshot", fix="to end the schedule, use --off")
    keep = (old.keep if old else None) if request.keep is None else parse_retention(str(request.keep), "--keep")
    if not every_seconds or keep is None:
        raise UserError("a new schedule needs --every and --keep", fix="add both, such as --every 1h --keep 24")

    if (count := keep.count_most(every_seconds)) > MAX_RETAINED_SNAPSHOTS:
        raise UserError(
            f"--keep {keep} keeps {count} snapshots at this interval, and the limit is {MAX_RETAINED_SNAPSHOTS}",
            fix="shorten all:AGE, or raise --every",
        )
    return SnapshotSchedule(context.array.config.serial, every_seconds, keep, at_seconds)


async def _plan_schedule(context: Context, name: str, new: SnapshotSchedule, old: SnapshotSchedule | None) -> Plan:
    """Plan to replace the schedule ``old`` with ``new``. Its losses are the snapshots that only ``old`` keeps."""
    # After conflicting changes of the schedule at the two sites, all its snapshots are held. This command ends the
    # hold, even if it repeats the present settings.
    is_held = name_entry(SCHEDULE, name) in context.catalog.version.catalog.overridden
    if new == old and not is_held:
        return Plan()

    listed = await list_snapshots.function(context, SnapshotListRequest(name))
    scheduled = (each for each in listed.snapshots if (each.name, each.kind) == (name, SnapshotKind.SCHEDULED.value))
    times = sorted(each.created_at for each in scheduled)
    kept_now = range(len(times)) if old is None or is_held else old.keep.select(times, old.every_seconds)

    kept = new.keep.select(times, new.every_seconds)
    is_replicated = any(each.pair for each in context.array.volumes.groups.select(name))
    losses = []
    if set(kept_now).difference(kept):
        losses.append(f"all but {len(kept)} of the {len(times)} scheduled snapshots of {name} are deleted")
    elif old is None and is_replicated and listed.notes:  # the peer's snapshots cannot be counted
        peer = context.array.config.peer_site_name
        losses.append(f"any snapshots that an earlier schedule has left at {peer} expire")
    if old and (coverage := old.keep.describe_lost_coverage(old.every_seconds, new.keep, new.every_seconds)):
        losses.append(f"the only schedule of {name} no longer keeps {coverage} (--keep takes several rules: 24,7d)")

    action = f"take a snapshot of {name} {format_timing(new.every_seconds, new.at_seconds)}, and keep {new.keep}"
    return Plan((action,), tuple(Loss(LossKind.SNAPSHOTS, name, text) for text in losses))


@handles(SNAPSHOT_SCHEDULES)
async def list_schedules(context: Context, request: Request) -> ScheduleList:
    return ScheduleList(tuple(each for each in context.scheduler.update() if each.kind is ScheduleKind.SNAPSHOT))


def parse_timing(
    every: str | None,
    at: str | None,
    old: SnapshotSchedule | BackupSchedule | None,
    others: Iterable[SnapshotSchedule | BackupSchedule],
) -> tuple[int, int]:
    """Return the interval, or 0 if it is missing, and the time of day. Both are in seconds."""
    every_seconds = old.every_seconds if old else 0
    at_seconds = old.at_seconds if old else choose_time_of_day({each.at_seconds for each in others})
    if at is not None:
        at_seconds = parse_time_of_day(at, "--at")
        every_seconds = every_seconds or DAY_SECONDS
    if every is not None:
        every_seconds = parse_interval(every, "--every")
    return every_seconds, at_seconds


def keep_site[ScheduleT: Schedule](context: Context, name: str, new: ScheduleT, old: ScheduleT | None) -> ScheduleT:
    """Return ``old`` if ``new`` only repeats it at the other site. The site matters only for a local volume."""
    is_replicated = any(each.pair for each in context.array.volumes.groups.select(name))
    return old if old is not None and is_replicated and replace(new, site=old.site) == old else new


def check_can_schedule(
    context: Context, name: str, schedules: Mapping[str, Schedule], after: Catalog
) -> list[ServedVolume]:
    """Return the volumes of ``name``. Raises UserError unless it can join the ``schedules`` of its kind.

    ``after`` is the catalog with the new schedule.
    """
    array = context.array
    find_volumes(array, name)  # for its advice on an unknown name
    members = list_members(array, name)

    # The catalog has one schedule per name, but each site can have a local volume of that name.
    is_local = array.peer is not None and all(each.pair is None for each in members)
    if is_local and name in schedules and schedules[name].site != array.config.serial:
        problem = f"a volume {name} at {array.config.peer_site_name} has this schedule"
        raise UserError(problem, fix="end that schedule first")

    inventory = array.remote.inventory
    check_change(context.catalog.version.catalog, inventory, after, inventory)
    return members


def list_interval_losses(kind: LossKind, noun: str, name: str, old: Schedule, new: Schedule) -> tuple[Loss, ...]:
    """Return the loss by a longer interval, for a command line that may be meant to add a second schedule.

    ``--every`` alone can only mean a change, and so needs no confirmation.
    """
    text = f"{name} can have only one {noun}, so the one every {format_interval(old.every_seconds)} ends"
    return (Loss(kind, name, text),) if new.every_seconds > old.every_seconds else ()


def describe_change(change: CatalogChange, kind: ScheduleKind, name: str) -> ScheduleResult:
    status = next((each for each in change.context.scheduler.update() if (each.kind, each.name) == (kind, name)), None)
    note = f"{change.absent_site} is not connected, and gets this change when it is"
    return ScheduleResult(name, status, (note,) if change.absent_site else ())
