"""The commands ``snapshot create``, ``list`` and ``delete``. Each snapshot belongs to one array. [IO]"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Sequence
from itertools import groupby
from typing import TypeVar

from storage_model.errors import UserError
from storage_model.protocol.management import JsonObject
from storage_model.snapshot import SnapshotRecord, SnapshotState
from target.array.array import Array
from target.array.snapshots.lifecycle import create_snapshot, delete_snapshot
from target.array.snapshots.scope import find_controls, find_volumes
from target.array.snapshots.snapshot_point import is_left_behind
from target.configuration.volumes import check_name
from target.management.context import Arguments, Command, Context, Handler, PeerUnavailable
from target.management.snapshot_exports import export_snapshot, unexport_snapshot
from target.management.volume.steps import find_pair, is_this_site

PROGRESS_SECONDS = 2.0
MAX_LISTED_VOLUMES = 2048
"""The limit for the volumes of all snapshots in one site's list, because a reply of the peer must be small."""
_STATE_PRECEDENCE = (SnapshotState.INVALID, SnapshotState.RESTORING, SnapshotState.CREATING, SnapshotState.VALID)
_SUGGESTED_COMMAND = re.compile(r"pairctl snapshot (delete|unexport) \S+ \S+$")

T = TypeVar("T")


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


def _at_site(step: str, activity: str, **option_types: type) -> Handler:
    """Return the handler of a command that runs ``step`` at the site of its argument ``site``, by default here."""

    async def run(context: Context, arguments: Arguments) -> JsonObject:
        (name, snapshot), site = take_names(arguments), arguments.take("site", str)
        options = {key: arguments.take(key, kind) for key, kind in option_types.items()}
        line = f"{activity} snapshot {snapshot} of {name}"
        if site is None or is_this_site(context.array.config, site):
            work = STEPS[step].handler(context, Arguments(step, {"name": name, "snapshot": snapshot, **options}))
            return await report_while(context, work, lambda: line)
        async with context.both_sites() as peer:
            call = peer.call(step, name=_name_for_peer(context.array, name), snapshot=snapshot, **options)
            try:
                return await report_while(context, call, lambda: line)
            except UserError as error:
                if _SUGGESTED_COMMAND.search(str(error)):  # without --site, it would select a snapshot of this site
                    raise UserError(f"{error} --site {site}") from None
                raise

    return run


async def _create(context: Context, arguments: Arguments) -> JsonObject:
    result = describe_snapshot(context.array, await create_snapshot(context.array, *take_names(arguments)))
    replicas = [control.replica for control in find_controls(context.array, result["volumes"])]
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


STEPS = {
    "snapshot.create": Command(_create),
    "snapshot.delete": Command(_delete),
    "snapshot.export": Command(export_snapshot),
    "snapshot.unexport": Command(unexport_snapshot),
    "snapshot.list": Command(_list_here, is_read_only=True),
}

COMMANDS = {
    "snapshot create": Command(_at_site("snapshot.create", "flushing the volumes for")),
    "snapshot delete": Command(_at_site("snapshot.delete", "freeing the space of")),
    "snapshot export": Command(_at_site("snapshot.export", "exporting", host=str, writable=bool)),
    "snapshot unexport": Command(_at_site("snapshot.unexport", "ending the export of")),
    "snapshot list": Command(list_snapshots, is_read_only=True),
}
