"""The commands ``snapshot create``, ``list``, ``delete``, ``export`` and ``unexport``. [IO]"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import asdict, replace
from itertools import groupby
from typing import TypeVar

from storage_model.errors import UserError, did_you_mean
from storage_model.management.command import ResultT
from storage_model.management.plan import Loss, LossKind, Plan, SpaceNeed
from storage_model.management.snapshot import (
    SNAPSHOT_CREATE,
    SNAPSHOT_DELETE,
    SNAPSHOT_LIST,
    SnapshotInfo,
    SnapshotList,
    SnapshotListRequest,
    SnapshotRequest,
    SnapshotResult,
)
from storage_model.nexus import normalise_name
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.protocol.management import JsonObject
from storage_model.protocol.pair_cdb import PAIRCTL_INITIATOR_NAME
from storage_model.snapshot import SnapshotExport, SnapshotExported, SnapshotKind, SnapshotRecord, SnapshotState
from storage_model.volume import VolumeError
from target.array.array import Array
from target.array.snapshots.exports import make_export_identity
from target.array.snapshots.operations import (
    check_creation,
    check_deletion,
    create_snapshot,
    delete_snapshot,
    find_snapshot,
    find_volumes,
)
from target.array.snapshots.pairs import is_left_behind
from target.configuration.config import check_iqn
from target.configuration.volumes import check_name
from target.iscsi.access import ALLOW_ALL, AccessRule
from target.management.catalog.host_drop_in import NOBODY
from target.management.context import Arguments, Command, Context, Handler, PeerUnavailable, Site, Step, handles, step
from target.management.portals import list_portals
from target.scsi.unit.lun_mask import NO_RULES
from target.volumes.volume_identity import generate_volume_id

PROGRESS_SECONDS = 2.0
MAX_LISTED_SNAPSHOTS = 4096
"""The limit for one site's list, so that both fit into a reply. All snapshots of a volume always fit."""
_STATE_PRECEDENCE = (SnapshotState.INVALID, SnapshotState.RESTORING, SnapshotState.CREATING, SnapshotState.VALID)

T = TypeVar("T")


async def export_snapshot(context: Context, arguments: Arguments) -> JsonObject:
    """Export a snapshot to one host, and return the LUNs. Repeating the command only returns them."""
    async with context.array.volumes.exports.lock:
        return await _export(context, arguments)


async def _export(context: Context, arguments: Arguments) -> JsonObject:
    array, records = context.array, _find_records(context, arguments)
    host = _find_host(context, arguments.take("host", str, required=True))
    is_writable = arguments.take("writable", bool, False)
    first, rule = records[0], _find_rule(context, host)
    if first.kind is SnapshotKind.RESYNC:
        raise UserError(
            "a resync image cannot be exported, because it ends with the resync", fix="create a snapshot later"
        )
    if is_writable and (rule.mask or NO_RULES).read_only:
        raise UserError(f"the access rule of {host} is read-only", fix="omit --writable, or choose another host")
    if (old := next((each.export for each in records if each.export), None)) is None:
        luns = array.volumes.exports.choose_luns(len(records), [each.lun for each in context.reloader.lun_history])
        exports = [SnapshotExport(host, lun, generate_volume_id(), is_writable) for lun in luns]
        try:
            await array.snapshots.export(first.number, {a.volume: b for a, b in zip(records, exports, strict=True)})
        except VolumeError as error:
            raise UserError(f"snapshot {first.name} was not exported: {error}") from None
    elif (old.host, old.is_writable) != (host, is_writable) or not all(map(array.volumes.exports.is_served, records)):
        access = "writable" if old.is_writable else "read-only"
        raise SnapshotExported(f"snapshot {first.name} has a {access} export to {old.host}", first.scope, first.name)
    result = _describe(context, array.snapshots.list_records(number=first.number))
    return result | {"host": host, "writable": is_writable, "warning": _describe_risk(context, host, rule, records)}


async def unexport_snapshot(context: Context, arguments: Arguments) -> JsonObject:
    """End the export of a snapshot, if it has one, and return the LUNs that it had."""
    async with context.array.volumes.exports.lock:
        records = _find_records(context, arguments)
        try:
            await context.array.snapshots.unexport(records[0].number)
        except VolumeError as error:
            raise UserError(f"cannot unexport snapshot {records[0].name}: {error}", fix="repeat the command") from None
    return _describe(context, records)


def _find_records(context: Context, arguments: Arguments) -> list[SnapshotRecord]:
    name, snapshot = (arguments.take(key, str, required=True) for key in ("name", "snapshot"))
    return find_snapshot(context.array, name, snapshot)


def _find_host(context: Context, text: str) -> str:
    """Return the initiator name for ``text``, which may be the part of a known host's name after the colon."""
    name, reserved = normalise_name(text[:1024]), {PAIRCTL_INITIATOR_NAME, NOBODY}
    if name in reserved:
        raise UserError(f"--host {name}: the name is reserved", fix="give the initiator name of the host")
    if name.startswith(("iqn.", "eui.", "naa.")):
        return check_iqn(name, "--host")
    in_rules = (normalise_name(rule.initiator) for rule in context.array.portal.access.rules)
    known = {each for each in in_rules if set(each).isdisjoint("*?[")} - reserved
    match sorted(each for each in known if each.partition(":")[2] == name):
        case [host]:
            return host
        case []:
            hint = did_you_mean(name, {each.partition(":")[2] for each in known})
            hint = hint or "; give its initiator name (iqn.…), or add it with pairctl host add"
            raise UserError(f"--host {text[:40]}: no such host{hint}")
        case hosts:
            raise UserError(f"--host {text} is ambiguous", fix=f"give one of {', '.join(hosts)}")


def _find_rule(context: Context, host: str) -> AccessRule:
    """Return the first access rule for ``host``. Raises UserError if it cannot log in."""
    for rule in context.array.portal.access.rules or [ALLOW_ALL]:
        if rule.matches_name(host):
            return rule
    raise UserError(f"no access rule lets {host} log in", fix=f"first run pairctl host add {host}")


def _describe_risk(context: Context, host: str, rule: AccessRule, records: Sequence[SnapshotRecord]) -> str | None:
    """Return a warning if the host sees a volume as well as its snapshot."""
    luns, names = (rule.mask or NO_RULES).luns, {each.volume for each in records}
    volumes = (each for each in context.array.config.volumes if each.name in names)
    if seen := [each.name for each in volumes if luns is None or each.lun in luns]:
        return (
            f"{host} also sees the live {', '.join(seen)}, with the same file system and LVM UUIDs; on that host, do"
            " not mount by UUID or label, and do not activate volume groups"
        )
    return None


def _describe(context: Context, records: Sequence[SnapshotRecord]) -> JsonObject:
    config, portals = context.array.config, list_portals(context.array)
    luns = [
        {
            "volume": each.volume,
            "lun": each.export.lun,
            "wwid": make_export_identity(each.export).linux_wwid,
            "urls": [f"iscsi://{portal.address}/{config.iqn}/{each.export.lun}" for portal in portals],
        }
        for each in records
        if each.export is not None
    ]
    return {"site": config.site_name, "name": records[0].scope, "snapshot": records[0].name, "luns": luns}


def take_names(arguments: Arguments) -> tuple[str, str]:
    """Return the arguments ``name``, which is a volume, pair or group, and ``snapshot``. Raises UserError."""
    name, snapshot = (arguments.take(key, str, required=True) for key in ("name", "snapshot"))
    return check_name(name, "NAME"), check_name(snapshot, "snapshot name")


def describe_snapshot(array: Array, records: Sequence[SnapshotRecord]) -> SnapshotInfo:
    """Return the description of a snapshot, given its records."""
    first, states = records[0], {each.state for each in records}
    problem = next((f"volume {each.volume}: {each.problem}" for each in records if each.problem), None)
    if any(each.is_restore_failed for each in records):
        problem = f"{problem} (the volumes are half restored)"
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


def list_abort_losses(array: Array, records: Sequence[SnapshotRecord]) -> tuple[Loss, ...]:
    """Return the losses of giving up the restore of a snapshot."""
    volumes, peer = [each.volume for each in records], array.config.peer_site_name
    paired = [each.replica.identity.volume_name for each in array.restores.find_pairs(volumes).paired]
    outcomes = (
        (paired, f"is replaced with that of {peer}, which lacks any writes since the pairs were last in sync"),
        ([each for each in volumes if each not in paired], "is served half restored"),
    )
    return tuple(Loss(LossKind.DATA, f"the data of {', '.join(names)} {text}") for names, text in outcomes if names)


async def report_while(context: Context, work: Awaitable[T], describe: Callable[[], str]) -> T:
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


def _name_for_peer(array: Array, name: str) -> str:
    """Return the name by which the peer knows ``name``. The volumes of a pair may have different names."""
    volumes = find_volumes(array, name)
    pair = next((each for each in array.config.pairs if each.volume == name), None)
    return pair.name if pair is not None and volumes == [name] else name


def _at_site(step_name: str, handler: Handler, activity: str, **option_types: type) -> Handler:
    """Return the handler of a command that runs ``handler`` here or, if its ``site`` is the peer, its step there."""

    async def run(context: Context, arguments: Arguments) -> JsonObject:
        (name, snapshot), site = take_names(arguments), arguments.take("site", str)
        options = {key: arguments.take(key, kind) for key, kind in option_types.items()}
        line = f"{activity} snapshot {snapshot} of {name}"
        if site is None or context.array.config.is_this_site(site):
            work = handler(context, Arguments(step_name, {"name": name, "snapshot": snapshot, **options}))
            return await report_while(context, work, lambda: line)
        async with context.both_sites() as peer:
            call = peer.call(step_name, name=_name_for_peer(context.array, name), snapshot=snapshot, **options)
            return await report_while(context, call, lambda: line)

    return run


def _for_peer(handler: Handler) -> Command:
    """Return the step that runs ``handler`` for an operator at the peer, whose next command needs ``--site`` too."""

    async def run(context: Context, arguments: Arguments) -> JsonObject:
        try:
            return await handler(context, arguments)
        except SnapshotExported as error:
            config = context.array.config
            raise UserError(error.problem, fix=f"{error.fix} --site {config.site or config.serial}") from None

    return Command(run)


async def _execute(
    context: Context,
    request: SnapshotRequest,
    plan: Step[SnapshotRequest, Plan],
    work: Step[SnapshotRequest, ResultT],
    activity: str,
) -> ResultT:
    """Present the result of ``plan``, and run ``work``, both at the site of the snapshot."""
    array, line = context.array, f"{activity} snapshot {request.snapshot} of {request.name}"
    check_names(request)
    async with AsyncExitStack() as stack:
        site: Site = context
        if request.site is not None and not array.config.is_this_site(request.site):
            site = await stack.enter_async_context(context.both_sites())
            request = replace(request, name=_name_for_peer(array, request.name))
        await context.present(await site.run(plan, request))
        return await report_while(context, site.run(work, request), lambda: line)


def check_names(request: SnapshotRequest) -> None:
    """Raise UserError if a name in ``request`` is malformed."""
    check_name(request.name, "NAME")
    check_name(request.snapshot, "snapshot name")


@handles(SNAPSHOT_CREATE)
async def create(context: Context, request: SnapshotRequest) -> SnapshotResult:
    """Take a snapshot at one site."""
    return await _execute(context, request, _plan_creation, _create, "flushing the volumes for")


@step("snapshot.plan-creation", is_read_only=True)
async def _plan_creation(context: Context, request: SnapshotRequest) -> Plan:
    volumes = check_creation(context.array, request.name, request.snapshot)
    space = await list_space_needs(context, dict.fromkeys(volumes, REGION_BYTES), leaves_reserve=False)
    for files in filter(None, (context.array.volumes[volume].side_files for volume in volumes)):
        await files.check_space(REGION_BYTES)  # concurrent commands would each claim a reserve that is in the plan
    return Plan((f"create snapshot {request.snapshot} of {', '.join(volumes)} at {context.site}",), space=space)


@step("snapshot.create")
async def _create(context: Context, request: SnapshotRequest) -> SnapshotResult:
    info = describe_snapshot(context.array, await create_snapshot(context.array, request.name, request.snapshot))
    replicas = [control.replica for control in context.array.volumes.list_controls(info.volumes)]
    note = "is suspended, so the snapshot lacks what hosts have written to its P-VOL since"
    notes = tuple(f"pair {each.identity.name} {note}" for each in replicas if is_left_behind(each))
    return SnapshotResult(**asdict(info), notes=notes)


async def list_space_needs(
    context: Context, sizes: Mapping[str, int], *, leaves_reserve: bool = True
) -> tuple[SpaceNeed, ...]:
    """Return the needs for ``sizes``, in bytes by volume, beside the volumes' side files. Raises UserError.

    With ``leaves_reserve``, they include the reserve of each file system, without which other snapshots are lost.
    """
    needs: dict[int, SpaceNeed] = {}  # by file system
    for name, size_bytes in sizes.items():
        if (files := context.array.volumes[name].side_files) is not None:
            device, reserve_bytes = await files.measure_reserve()
            if not size_bytes:  # the measurement has still shown that the file system responds
                continue
            need = needs.get(device) or SpaceNeed(context.site, str(files.directory), reserve_bytes * leaves_reserve)
            needs[device] = replace(need, size_bytes=need.size_bytes + size_bytes)
    return tuple(needs.values())


@handles(SNAPSHOT_DELETE)
async def delete(context: Context, request: SnapshotRequest) -> SnapshotResult:
    """Delete a snapshot at one site, and wait until its space is free."""
    return await _execute(context, request, _plan_deletion, _delete, "freeing the space of")


@step("snapshot.plan-deletion", is_read_only=True)
async def _plan_deletion(context: Context, request: SnapshotRequest) -> Plan:
    array, label = context.array, f"snapshot {request.snapshot} of {request.name} at {context.site}"
    try:
        records = check_deletion(array, request.name, request.snapshot)
    except SnapshotExported as error:
        raise UserError(error.problem, fix=error.fix + (f" --site {request.site}" if request.site else "")) from None
    losses: tuple[Loss, ...] = ()
    if any(each.is_restore_failed for each in records):
        losses = list_abort_losses(array, records)
    elif all(each.state is SnapshotState.VALID for each in records):
        losses = (Loss(LossKind.SNAPSHOTS, f"{label} is lost"),)
    chains = {each.volume: array.volumes[each.volume].filter.chain for each in records if each.volume in array.volumes}
    sizes = {volume: await chain.measure_merge(records[0].number) for volume, chain in chains.items()}
    return Plan((f"delete {label}",), losses, await list_space_needs(context, sizes, leaves_reserve=False))


@step("snapshot.delete")
async def _delete(context: Context, request: SnapshotRequest) -> SnapshotResult:
    records = await delete_snapshot(context.array, request.name, request.snapshot)
    info = replace(describe_snapshot(context.array, records), state="deleted")
    is_aborted = any(each.is_restore_failed for each in records)
    note = "the restore is aborted; restore another snapshot or a backup, or see pairctl health for a pair"
    return SnapshotResult(**asdict(info), notes=(note,) if is_aborted else ())


@handles(SNAPSHOT_LIST)
async def list_snapshots(context: Context, request: SnapshotListRequest) -> SnapshotList:
    """Return the snapshots of both sites. A note replaces those of a peer that does not reply."""
    array, name = context.array, request.name
    here, there = await context.run(_list, request), SnapshotList((), ())
    paired = {pair.volume for pair in array.config.pairs}
    if array.peer is not None and (name is None or not paired.isdisjoint(find_volumes(array, name))):
        try:
            there = await context.peer.run(_list, SnapshotListRequest(name and _name_for_peer(array, name)))
        except UserError as error:
            cause = "it is not reachable; see pairctl health" if isinstance(error, PeerUnavailable) else error
            there = SnapshotList((), (f"the snapshots of {array.config.peer_site_name} are not listed: {cause}",))
    snapshots = sorted(here.snapshots + there.snapshots, key=lambda each: each.created_at)
    return SnapshotList(tuple(snapshots), here.notes + there.notes)


@step("snapshot.list", is_read_only=True)
async def _list(context: Context, request: SnapshotListRequest) -> SnapshotList:
    array, name = context.array, request.name
    wanted = None if name is None else set(find_volumes(array, name))
    by_number = (list(records) for _, records in groupby(array.snapshots.list_records(), lambda each: each.number))
    found = [
        records
        for records in by_number
        if wanted is None or records[0].scope == name or any(each.volume in wanted for each in records)
    ]
    omitted = len(found[MAX_LISTED_SNAPSHOTS:])
    note = f"the {omitted} newest snapshots of {context.site} are omitted; give the name of a volume"
    snapshots = tuple(describe_snapshot(array, records) for records in found[:MAX_LISTED_SNAPSHOTS])
    return SnapshotList(snapshots, (note,) if omitted else ())


STEPS = {
    "snapshot.export": _for_peer(export_snapshot),
    "snapshot.unexport": Command(unexport_snapshot),
}

COMMANDS = {
    "snapshot export": Command(_at_site("snapshot.export", export_snapshot, "exporting", host=str, writable=bool)),
    "snapshot unexport": Command(_at_site("snapshot.unexport", unexport_snapshot, "ending the export of")),
}
