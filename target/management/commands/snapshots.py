"""The commands ``snapshot create``, ``list`` and ``delete``. [IO]"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, replace

from storage_model.errors import ErrorCode, UserError
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.shell import format_command
from storage_model.snapshot import (
    SnapshotExported,
    SnapshotRecord,
    SnapshotState,
    describe_lost_regions,
    describe_suspicion,
)
from target.api.commands.snapshot import (
    ABSENT,
    SNAPSHOT_CREATE,
    SNAPSHOT_DELETE,
    SNAPSHOT_LIST,
    SnapshotInfo,
    SnapshotList,
    SnapshotListRequest,
    SnapshotRequest,
    SnapshotResult,
)
from target.api.plan import Loss, LossKind, Plan, SpaceNeed
from target.api.progress import Progress
from target.array.array import Array
from target.array.restores.restore_pairs import is_left_behind
from target.array.snapshot_operations import (
    check_creation,
    check_deletion,
    create_snapshot,
    delete_snapshot,
    find_volumes,
)
from target.configuration.volumes import check_name, check_snapshot_name
from target.management.execution.context import PROGRESS_SECONDS, Context, PeerUnavailable, Site, Step, handles, step

MAX_LISTED_SNAPSHOTS = 4096
"""The limit for one site's list, so that both fit into a reply. All snapshots of a volume always fit."""
_STATE_PRECEDENCE = (SnapshotState.INVALID, SnapshotState.RESTORING, SnapshotState.CREATING, SnapshotState.VALID)


def describe_snapshot(array: Array, records: Sequence[SnapshotRecord]) -> SnapshotInfo:
    """Return the description of a snapshot, given its records."""
    first = records[0]
    states = {each.state for each in records}
    problem = next((f"volume {each.volume}: {each.problem}" for each in records if each.problem), None)
    if any(each.is_restore_failed for each in records):
        problem = f"{problem} (the volumes are half restored)"
    if problem is None and (lost := describe_lost_regions(records)):
        problem = f"bad blocks have cost it {lost}"
    if problem is None and (suspicion := describe_suspicion(records)):
        problem = f"it may have wrong data, because {suspicion}"

    return SnapshotInfo(
        site=array.config.site_name,
        name=first.scope,
        snapshot=first.name,
        kind=first.kind.value,
        created_at=first.created_at,
        state=next((state.value for state in _STATE_PRECEDENCE if state in states), "deleting"),
        problem=problem,
        used_bytes=sum(map(array.snapshots.get_used_bytes, records)),
        exported_to=next((each.export.host for each in records if each.export), None),
        volumes=tuple(each.volume for each in records),
    )


def list_abort_losses(array: Array, volumes: Sequence[str]) -> tuple[Loss, ...]:
    """Return the losses of giving up the restore of ``volumes``."""
    peer = array.config.peer_site_name
    pairs = array.restores.find_pairs(volumes)
    paired = [each.replica.identity.volume_name for each in pairs.paired]
    outcomes = (
        (paired, f"is replaced with that of {peer}, which lacks any writes since the pairs were last in sync"),
        ([each for each in volumes if each not in paired], "is served half restored, under a new WWID"),
    )
    losses = [Loss(LossKind.DATA, name, f"the data of {name} {text}") for names, text in outcomes for name in names]
    return (*losses, *(describe_wwid_loss(each.replica.identity.name) for each in pairs.list_reverted()))


def describe_wwid_loss(pair: str) -> Loss:
    """Return the loss for the hosts of a pair that returns to the older data of the peer."""
    text = f"the hosts of pair {pair} get older data, under a new WWID, and need pairvol host reattach"
    return Loss(LossKind.HOST_DISK, pair, text)


async def report_while[T](context: Context, work: Awaitable[T], describe: Callable[[], Progress | str]) -> T:
    """Await ``work``, and meanwhile send the operator the result of ``describe`` at intervals."""

    async def report() -> None:
        while True:
            await asyncio.sleep(PROGRESS_SECONDS)
            context.progress(describe())

    reporting = asyncio.create_task(report())
    try:
        return await work
    finally:
        reporting.cancel()


def name_for_peer(array: Array, name: str) -> str:
    """Return the name by which the peer knows ``name``. The volumes of a pair may have different names."""
    volumes = find_volumes(array, name)
    member = array.volumes.groups.members.get(name)
    return member.shared_name if member is not None and volumes == [name] else name


async def execute_at_site[RequestT: SnapshotRequest, ResultT](
    context: Context,
    request: RequestT,
    plan: Step[RequestT, Plan],
    work: Step[RequestT, ResultT],
    activity: str,
) -> ResultT:
    """Present the result of ``plan``, and run ``work``, both at the site of the snapshot.

    No command lock is held, because ``work`` waits for the volumes' disks, whose replacement needs that lock.
    """
    array = context.array
    line = f"{activity} snapshot {request.snapshot} of {request.name}"
    check_names(request)

    site: Site = context
    if request.site is not None and not array.config.is_this_site(request.site):
        site = await context.reach_peer()
        name = request.name
        request = replace(request, name=name_for_peer(array, request.name))
        # If the snapshot exists only here, say so, instead of the peer's "no such snapshot".
        if work is not _create and await has_snapshot(context, name, request.snapshot):
            await _require_at_peer(context, site, request)

    await context.present(await site.run(plan, request))
    return await report_while(context, site.run(work, request), lambda: line)


async def has_snapshot(site: Site, name: str, snapshot: str) -> bool:
    """Return whether ``site`` lists that snapshot of the volume or group ``name``. Raises PeerUnavailable."""
    try:
        listed = await site.run(_list, SnapshotListRequest(name))
    except PeerUnavailable:
        raise
    except UserError:  # it has no such volume
        return False
    return any(each.snapshot == snapshot for each in listed.snapshots)


async def _require_at_peer(context: Context, peer: Site, request: SnapshotRequest) -> None:
    """Raise UserError if the peer lacks a snapshot that this site has."""
    if not await has_snapshot(peer, request.name, request.snapshot):
        raise UserError(
            f"snapshot {request.snapshot} of {request.name} exists only at {context.site}, not at {request.site}",
            fix=f"omit --site {request.site}",
        )


def check_names(request: SnapshotRequest) -> None:
    """Raise UserError if a name in ``request`` is malformed."""
    check_name(request.name, "NAME")
    check_snapshot_name(request.snapshot)


@handles(SNAPSHOT_CREATE)
async def create(context: Context, request: SnapshotRequest) -> SnapshotResult:
    """Take a snapshot at one site."""
    return await execute_at_site(context, request, _plan_creation, _create, "flushing the volumes for")


@step("snapshot.plan-creation", is_read_only=True)
async def _plan_creation(context: Context, request: SnapshotRequest) -> Plan:
    volumes = check_creation(context.array, request.name, request.snapshot)
    await check_disks_respond(context.array, volumes)
    space = await list_space_needs(context, dict.fromkeys(volumes, REGION_BYTES), leaves_reserve=False)
    for files in filter(None, (context.array.volumes[volume].side_files for volume in volumes)):
        await files.check_space(REGION_BYTES)  # concurrent commands would each claim a reserve that is in the plan
    return Plan((f"create snapshot {request.snapshot} of {', '.join(volumes)} at {context.site}",), space=space)


@step("snapshot.create", needs_lock=False)
async def _create(context: Context, request: SnapshotRequest) -> SnapshotResult:
    info = describe_snapshot(context.array, await create_snapshot(context.array, request.name, request.snapshot))
    replicas = [control.replica for control in context.array.volumes.list_controls(info.volumes)]
    note = "is suspended, so the snapshot lacks what hosts have written to its primary since"
    notes = tuple(f"pair {each.identity.name} {note}" for each in replicas if is_left_behind(each))
    return SnapshotResult(**asdict(info), notes=notes)


async def check_disks_respond(array: Array, volumes: Iterable[str]) -> None:
    """Raise UserError if the disk of one of ``volumes`` hangs. The work on snapshots has no deadline of its own."""
    for volume in filter(None, map(array.volumes.get, volumes)):
        await volume.stalls.check_responds()


async def list_space_needs(
    context: Context, sizes: Mapping[str, int], *, leaves_reserve: bool = True
) -> tuple[SpaceNeed, ...]:
    """Return the needs for ``sizes``, in bytes by volume, beside the volumes' side files. Raises UserError.

    With ``leaves_reserve``, they include the reserve of each file system, which no snapshot may use.
    """
    needs: dict[int, SpaceNeed] = {}  # by file system
    for name, size_bytes in sizes.items():
        if size_bytes and (files := context.array.volumes[name].side_files) is not None:
            device, reserve_bytes = await files.measure_reserve()
            if not leaves_reserve:
                reserve_bytes = 0
            need = needs.get(device) or SpaceNeed(context.site, str(files.directory), reserve_bytes, reserve_bytes)
            needs[device] = replace(need, size_bytes=need.size_bytes + size_bytes)
    return tuple(needs.values())


@handles(SNAPSHOT_DELETE)
async def delete(context: Context, request: SnapshotRequest) -> SnapshotResult:
    """Delete a snapshot at one site, and wait until its space is free."""
    try:
        return await execute_at_site(context, request, _plan_deletion, _delete, "freeing the space of")
    except UserError as error:
        if error.code is not ErrorCode.NOT_FOUND or not await _is_absent(context, request):
            raise
    await context.present(Plan())
    site = request.site or context.site
    return SnapshotResult(site, request.name, request.snapshot, "", 0, ABSENT, None, 0, None, (), ())


async def _is_absent(context: Context, request: SnapshotRequest) -> bool:
    """Return True if the volume exists, and both sites report that they lack the snapshot."""
    try:
        listed = await list_snapshots.function(context, SnapshotListRequest(request.name))
    except UserError:
        return False
    return not listed.notes and all(each.snapshot != request.snapshot for each in listed.snapshots)


@step("snapshot.plan-deletion", is_read_only=True)
async def _plan_deletion(context: Context, request: SnapshotRequest) -> Plan:
    """Plan the deletion of a snapshot. That also aborts its failed restore, and its merge may need space."""
    array = context.array
    label = f"snapshot {request.snapshot} of {request.name} at {context.site}"
    try:
        records = check_deletion(array, request.name, request.snapshot)
    except SnapshotExported as error:
        option = format_command(" --site {}", request.site) if request.site else ""
        raise UserError(error.problem, fix=error.fix + option) from None

    losses: tuple[Loss, ...] = ()
    if any(each.is_restore_failed for each in records):
        volumes = [each.volume for each in records]
        losses = Plan(losses=list_abort_losses(array, volumes)).for_group(request.name, volumes).losses
    elif all(each.state is SnapshotState.VALID for each in records):
        losses = (Loss(LossKind.SNAPSHOTS, request.name, f"{label} is lost"),)

    await check_disks_respond(array, (each.volume for each in records))
    chains = {each.volume: array.volumes[each.volume].filter.chain for each in records if each.volume in array.volumes}
    sizes = {volume: await chain.measure_merge(records[0].number) for volume, chain in chains.items()}
    return Plan((f"delete {label}",), losses, await list_space_needs(context, sizes, leaves_reserve=False))


@step("snapshot.delete", needs_lock=False)
async def _delete(context: Context, request: SnapshotRequest) -> SnapshotResult:
    records = await delete_snapshot(context.array, request.name, request.snapshot)
    info = replace(describe_snapshot(context.array, records), state="deleted")
    is_aborted = any(each.is_restore_failed for each in records)
    note = "the restore is aborted; restore another snapshot or a backup, or see pairvol health for a pair"
    return SnapshotResult(**asdict(info), notes=(note,) if is_aborted else ())


@handles(SNAPSHOT_LIST)
async def list_snapshots(context: Context, request: SnapshotListRequest) -> SnapshotList:
    """Return the snapshots of both sites. A note replaces those of a peer that does not reply."""
    array = context.array
    name = request.name
    here = await context.run(_list, request)

    there = SnapshotList((), ())
    paired = {each.volume for each in array.volumes.groups.members.values() if each.pair}
    if array.peer is not None and (name is None or not paired.isdisjoint(find_volumes(array, name))):
        try:
            there = await context.peer.run(_list, SnapshotListRequest(name and name_for_peer(array, name)))
        except UserError as error:
            cause = "it is not reachable; see pairvol health" if isinstance(error, PeerUnavailable) else error
            there = SnapshotList((), (f"the snapshots of {array.config.peer_site_name} are not listed: {cause}",))

    snapshots = sorted(here.snapshots + there.snapshots, key=lambda each: each.created_at)
    return SnapshotList(tuple(snapshots), here.notes + there.notes)


@step("snapshot.list", is_read_only=True)
async def _list(context: Context, request: SnapshotListRequest) -> SnapshotList:
    """Return this site's snapshots of a volume or group, or all, up to ``MAX_LISTED_SNAPSHOTS``."""
    array = context.array
    name = request.name
    table = array.snapshots.table
    selected = table.list_records() if name is None else table.list_related(name, find_volumes(array, name))
    found = [table.list_records(number=number) for number in sorted({each.number for each in selected})]

    omitted = len(found[MAX_LISTED_SNAPSHOTS:])
    note = f"the {omitted} newest snapshots of {context.site} are omitted; give the name of a volume"
    snapshots = tuple(describe_snapshot(array, records) for records in found[:MAX_LISTED_SNAPSHOTS])
    return SnapshotList(snapshots, (note,) if omitted else ())
