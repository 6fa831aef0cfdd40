"""The commands ``snapshot create``, ``list``, ``delete``, ``restore``, ``export`` and ``unexport``. [IO]"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from itertools import groupby
from typing import TypeVar

from storage_model.errors import UserError, did_you_mean
from storage_model.nexus import normalise_name
from storage_model.options.sizes import format_bytes
from storage_model.pair.record import PairRefused
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairRole, PairState, PairVerb
from storage_model.protocol.management import JsonObject
from storage_model.protocol.pair_cdb import PAIRCTL_INITIATOR_NAME
from storage_model.snapshot import SnapshotExport, SnapshotExported, SnapshotKind, SnapshotRecord, SnapshotState
from storage_model.volume import VolumeError
from target.array.array import Array
from target.array.snapshots.exports import make_export_identity
from target.array.snapshots.operations import create_snapshot, delete_snapshot, find_snapshot, find_volumes
from target.array.snapshots.pairs import POLL_SECONDS, SETTLE_SECONDS, is_left_behind
from target.array.snapshots.restore import Restore
from target.configuration.config import check_iqn
from target.configuration.volumes import check_name
from target.iscsi.access import ALLOW_ALL, AccessRule
from target.management import host_rules
from target.management.context import Arguments, Command, Context, Handler, PeerUnavailable
from target.management.portals import list_portals
from target.management.volume.steps import find_pair, is_this_site
from target.replication.control.control import PairControl
from target.replication.data_path.status_report import build_pair_status
from target.scsi.unit.lun_mask import NO_RULES
from target.volumes.volume_identity import generate_volume_id

PROGRESS_SECONDS = 2.0
MAX_LISTED_VOLUMES = 2048
"""The limit for the volumes of all snapshots in one site's list, because a reply of the peer must be small."""
_STATE_PRECEDENCE = (SnapshotState.INVALID, SnapshotState.RESTORING, SnapshotState.CREATING, SnapshotState.VALID)

T = TypeVar("T")

MAX_NAMED_HOSTS = 8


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
    name, reserved = normalise_name(text[:1024]), {PAIRCTL_INITIATOR_NAME, host_rules.NOBODY}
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
            "urls": [f"iscsi://{portal['address']}/{config.iqn}/{each.export.lun}" for portal in portals],
        }
        for each in records
        if each.export is not None
    ]
    return {"site": config.site_name, "name": records[0].scope, "snapshot": records[0].name, "luns": luns}


def take_names(arguments: Arguments) -> tuple[str, str]:
    """Return the arguments ``name``, which is a volume, pair or group, and ``snapshot``. Raises UserError."""
    name, snapshot = (arguments.take(key, str, required=True) for key in ("name", "snapshot"))
    return check_name(name, "NAME"), check_name(snapshot, "snapshot name")


def describe_snapshot(array: Array, records: Sequence[SnapshotRecord]) -> JsonObject:
    """Return the JSON object for a snapshot, given its records. Its state is the worst of theirs."""
    first, states = records[0], {each.state for each in records}
    return {
        "site": array.config.site_name,
        "name": first.scope,
        "snapshot": first.name,
        "kind": first.kind.value,
        "created_at": first.created_at,
        "state": next((state.value for state in _STATE_PRECEDENCE if state in states), "deleting"),
        "problem": next((f"volume {each.volume}: {each.problem}" for each in records if each.problem), None),
        "used_bytes": sum(map(array.snapshots.get_used_bytes, records)),
        "exported_to": next((each.export.host for each in records if each.export), None),
        "volumes": [each.volume for each in records],
    }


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
    pair = find_pair(array.config, name)
    return pair.name if pair is not None and volumes == [name] else name


def _at_site(step: str, handler: Handler, activity: str, **option_types: type) -> Handler:
    """Return the handler of a command that runs ``handler`` here or, if its ``site`` is the peer, ``step`` there."""

    async def run(context: Context, arguments: Arguments) -> JsonObject:
        (name, snapshot), site = take_names(arguments), arguments.take("site", str)
        options = {key: arguments.take(key, kind) for key, kind in option_types.items()}
        line = f"{activity} snapshot {snapshot} of {name}"
        if site is None or is_this_site(context.array.config, site):
            work = handler(context, Arguments(step, {"name": name, "snapshot": snapshot, **options}))
            return await report_while(context, work, lambda: line)
        async with context.both_sites() as peer:
            call = peer.call(step, name=_name_for_peer(context.array, name), snapshot=snapshot, **options)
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


async def _create(context: Context, arguments: Arguments) -> JsonObject:
    result = describe_snapshot(context.array, await create_snapshot(context.array, *take_names(arguments)))
    replicas = [control.replica for control in context.array.volumes.list_controls(result["volumes"])]
    note = "is suspended, so the snapshot lacks what hosts have written to its P-VOL since"
    return result | {"notes": [f"pair {each.identity.name} {note}" for each in replicas if is_left_behind(each)]}


async def _delete(context: Context, arguments: Arguments) -> JsonObject:
    records = await delete_snapshot(context.array, *take_names(arguments))
    is_abandoned = any(each.is_restore_failed for each in records)
    notes = ["the volumes are half restored; restore another snapshot or a backup, or see pairctl health for a pair"]
    return describe_snapshot(context.array, records) | {"state": "deleted", "notes": notes if is_abandoned else []}


async def _list_here(context: Context, arguments: Arguments) -> JsonObject:
    """Return this site's snapshots that include a volume of ``name``, or all of them, oldest first."""
    array, name, notes = context.array, arguments.take("name", str), []
    wanted = None if name is None else set(find_volumes(array, name))
    by_number = (list(records) for _, records in groupby(array.snapshots.list_records(), lambda each: each.number))
    found = [
        records
        for records in by_number
        if wanted is None or records[0].scope == name or any(each.volume in wanted for each in records)
    ]
    omitted, count = 0, sum(map(len, found))
    while count > MAX_LISTED_VOLUMES:
        omitted, count = omitted + 1, count - len(found[omitted])
    if omitted:
        notes.append(f"the {omitted} oldest snapshots of {array.config.site_name} are omitted; give a NAME")
    return {"snapshots": [describe_snapshot(array, records) for records in found[omitted:]], "notes": notes}


async def list_snapshots(context: Context, arguments: Arguments) -> JsonObject:
    """Return the snapshots of both sites, oldest first. A note replaces those of a peer that does not reply."""
    array, name = context.array, arguments.take("name", str)
    result = await _list_here(context, Arguments("snapshot list", {"name": name}))
    paired = {pair.volume for pair in array.config.pairs}
    if array.peer is not None and (name is None or not paired.isdisjoint(find_volumes(array, name))):
        try:
            peer = await context.query_peer("snapshot.list", name=name and _name_for_peer(array, name))
        except UserError as error:
            cause = "it is not reachable; see pairctl health" if isinstance(error, PeerUnavailable) else error
            note = f"the snapshots of {array.config.peer_site_name} are not listed: {cause}"
            peer = {"snapshots": [], "notes": [note]}
        result = {key: result[key] + peer[key] for key in result}
    result["snapshots"].sort(key=lambda each: each["created_at"])
    return result


async def restore_snapshot(context: Context, arguments: Arguments) -> JsonObject:
    """Restore the volumes of ``name`` to ``snapshot``. ``notes`` lists the steps that are left to the operator."""
    array, (name, snapshot), site = context.array, take_names(arguments), arguments.take("site", str)
    if site is not None and not is_this_site(array.config, site):
        raise UserError(f"--site {site}: a restore runs at the snapshot's site", fix="run the command there, or use -a")
    records = find_snapshot(array, name, snapshot)
    volumes = [record.volume for record in records]
    controls = array.restores.find_pairs(volumes).controls
    s_vols = [each for each in controls if each.replica.role is PairRole.S_VOL]
    armed = [each for each in controls if each.replica.is_armed]
    restore = array.restores.start(records, lambda: _check_no_hosts(context, volumes))
    try:
        await report_while(context, restore.wait(), lambda: _describe_progress(restore))
    except UserError as error:
        has_moved = any(each.replica.role is PairRole.P_VOL for each in s_vols)
        if has_moved and not array.snapshots.find_unfinished_restore(volumes[0]):
            raise error.followed_by(*await _settle_pairs(context, controls, s_vols, armed)) from None
        raise
    notes = await _settle_pairs(context, controls, s_vols, armed)
    if added := [each for each in find_volumes(array, name) if each not in volumes]:
        notes.append(f"the snapshot does not include {', '.join(added)}, which kept the present data")
    result = describe_snapshot(array, array.snapshots.list_records(number=records[0].number) or records)
    states = {each.replica.identity.name: each.replica.state.name for each in controls}
    return result | {"restored_bytes": restore.total_bytes, "pairs": states, "notes": notes}


def _describe_progress(restore: Restore) -> str:
    if restore.total_bytes is None:
        return f"checking {restore.label}"
    return f"restoring {restore.label}: {format_bytes(restore.done_bytes)} of {format_bytes(restore.total_bytes)}"


def _list_hosts(context: Context, volumes: Sequence[str]) -> list[str]:
    """Return the initiators, other than pairctl, that are logged in and may see any of ``volumes``."""
    array = context.array
    luns = [array.volumes.require(volume).unit.lun for volume in volumes]
    nexuses = [each.nexus for each in array.portal.logged_in if each.nexus and each.origin != context.origin]
    hosts = {each.initiator_name for each in nexuses if any(lun in array.server.visible_units(each) for lun in luns)}
    hosts.update(host for lun in luns for host in array.list_initiators(lun))
    return sorted(hosts - {PAIRCTL_INITIATOR_NAME})


async def _list_hosts_for_peer(context: Context, arguments: Arguments) -> JsonObject:
    pairs = arguments.take("pairs", list, required=True)
    return {"hosts": _list_hosts(context, [each.volume for each in context.array.config.pairs if each.name in pairs])}


async def _check_no_hosts(context: Context, volumes: Sequence[str]) -> None:
    """Raise UserError if a host is logged in here, or at a connected peer. No host can write at a disconnected one."""
    config, replicas = context.array.config, [each.replica for each in context.array.volumes.list_controls(volumes)]
    hosts = [f"{host} at {config.site_name}" for host in _list_hosts(context, volumes)]
    if pairs := [each.identity.name for each in replicas if each.is_connected and each.role is not PairRole.SMPL]:
        try:
            reply = await context.query_peer("snapshot.hosts", pairs=pairs)
        except PeerUnavailable as error:
            raise UserError(f"cannot check for hosts, because {error}", fix="repeat the command") from None
        hosts += [f"{host} at {config.peer_site_name}" for host in reply["hosts"]]
    if hosts:
        more = f" and {len(hosts) - MAX_NAMED_HOSTS} more" if hosts[MAX_NAMED_HOSTS:] else ""
        raise UserError(
            f"hosts are logged in: {', '.join(hosts[:MAX_NAMED_HOSTS])}{more}",
            fix="log them out, or take the volumes from them with pairctl host remove, and repeat the command",
        )


async def _settle_pairs(
    context: Context, controls: Sequence[PairControl], s_vols: Sequence[PairControl], armed: Sequence[PairControl]
) -> list[str]:
    """Wait for the resync, return active/passive P-VOLs to the peer, and arm quorum disks. Return the steps left."""
    if not controls:
        return []
    peer, notes = context.array.config.peer_site_name, []
    name = controls[0].group_name if len(controls) > 1 else controls[0].replica.identity.name
    is_in_sync = await _wait_for_resync(context, controls)
    if not is_in_sync and controls[0].replica.is_connected:
        notes.append(f"{name} is still suspended; see pairctl health")
    elif not is_in_sync:
        notes.append(f"{peer} is not connected; {name} resyncs when it is. If it does not, run pairctl resync {name}")
    if moved := [each for each in s_vols if not each.replica.identity.is_stretched]:
        with suppress(UserError):
            if is_in_sync:
                async with context.both_sites() as session:
                    await session.call("snapshot.swap", pair=moved[0].replica.identity.name)
                await _wait_for_resync(context, controls)
        if moved[0].replica.role is PairRole.P_VOL:
            notes.append(f"the P-VOL has moved to this site; to move it back, run pairctl takeover {name} at {peer}")
    for control in armed:
        with suppress(PairRefused):
            await control.request(PairRequest(PairVerb.SPLIT, control.serial))
        if control.replica.state is not PairState.PSUS:
            notes.append(f"the quorum disk is not armed; run pairctl split {control.replica.identity.name}")
    return notes


async def _wait_for_resync(context: Context, controls: Sequence[PairControl]) -> bool:
    """Report the progress of the resync until all pairs are in PAIR. Return False if they stay suspended."""

    async def wait() -> bool:
        clock = asyncio.get_running_loop().time
        deadline = clock() + SETTLE_SECONDS
        while (states := {each.replica.state for each in controls}) != {PairState.PAIR}:
            if PairState.COPY in states:
                deadline = clock() + SETTLE_SECONDS
            elif clock() > deadline or not controls[0].replica.is_connected:
                return False
            await asyncio.sleep(POLL_SECONDS)
        return True

    def describe() -> str:
        left_bytes = sum(build_pair_status(each.replica).differing_bytes for each in controls)
        return f"resyncing the pairs: {format_bytes(left_bytes)} left"

    return await report_while(context, wait(), describe)


async def _swap_for_peer(context: Context, arguments: Arguments) -> JsonObject:
    """Take back the P-VOLs of the group of ``pair``, which the peer has needed for a restore."""
    name, peer = arguments.take("pair", str, required=True), context.array.peer
    if peer is None or (control := peer.controls.get(name)) is None:
        raise UserError(f"pair {name} is offline", fix="see pairctl health")
    try:
        await control.request(PairRequest(PairVerb.SWAP_RESYNC, control.serial, group=True))
    except PairRefused as refused:
        raise UserError(f"pair {name}: swap refused: {refused.describe(peer.sites)}") from None
    return {}


STEPS = {
    "snapshot.create": Command(_create),
    "snapshot.delete": _for_peer(_delete),
    "snapshot.export": _for_peer(export_snapshot),
    "snapshot.unexport": Command(unexport_snapshot),
    "snapshot.list": Command(_list_here, is_read_only=True),
    "snapshot.hosts": Command(_list_hosts_for_peer, is_read_only=True),
    "snapshot.swap": Command(_swap_for_peer),
}

COMMANDS = {
    "snapshot create": Command(_at_site("snapshot.create", _create, "flushing the volumes for")),
    "snapshot delete": Command(_at_site("snapshot.delete", _delete, "freeing the space of")),
    "snapshot export": Command(_at_site("snapshot.export", export_snapshot, "exporting", host=str, writable=bool)),
    "snapshot unexport": Command(_at_site("snapshot.unexport", unexport_snapshot, "ending the export of")),
    "snapshot list": Command(list_snapshots, is_read_only=True),
    "snapshot restore": Command(restore_snapshot),
}
