"""The lookup, creation and deletion of the snapshots that an operator names. [IO]"""

from collections.abc import Sequence
from functools import partial

from storage_model.errors import UnknownName, UserError, did_you_mean, suggest_name
from storage_model.quoting import shorten
from storage_model.shell import format_command
from storage_model.snapshot import RESYNC_IMAGE_NAME, TRANSFER_NAME, SnapshotKind, SnapshotRecord
from target.array.array import Array
from target.configuration.volumes import check_snapshot_name


def find_volumes(array: Array, name: str) -> list[str]:
    """Return the volumes of the consistency group, volume or pair ``name``. Raises UserError.

    The volumes may be offline. A name that is no longer configured selects the volumes of its snapshots.
    """
    config = array.config
    members = sorted(array.volumes.groups.select(name), key=lambda member: member.lun)
    if members:
        return [member.volume for member in members]

    records = array.snapshots.table.list_records()
    if former := [record.volume for record in records if name in (record.scope, record.volume)]:
        return list(dict.fromkeys(former))

    hint = suggest_name(name, array.volumes.groups.names)
    if scope := next((each.scope for each in records if each.name == name), None):
        hint = f"; it is a snapshot, so put the volume or group first: {scope} {name}"
    elif array.peer is not None and not did_you_mean(name, array.volumes.groups.names):
        hint += f"; if it is local to {config.peer_site_name}, run the command there"
    raise UnknownName(f"{config.site_name} serves no volume or group {shorten(name)}{hint}", name)


def find_snapshot(array: Array, name: str, snapshot: str, *, may_be_deleted: bool = False) -> list[SnapshotRecord]:
    """Return the records, one per volume, of the snapshot ``snapshot`` of ``name``. Raises UserError.

    ``name`` is a volume or a group. A record's ``scope`` is the name of which the snapshot was taken, and all records
    of one snapshot have the same ``number``. With ``may_be_deleted``, a deleted snapshot whose space is not free yet is
    found too.
    """
    volumes = find_volumes(array, name)
    site = array.config.site_name
    known = array.snapshots.table.list_related(name, volumes)

    # Among snapshots of the same name, prefer those that are not deleted, and then those taken of exactly ``name``.
    records = [each for each in known if each.name == snapshot]
    records = [each for each in records if not each.state.is_deleted] or (records if may_be_deleted else [])
    records = [each for each in records if each.scope == name] or records
    if not records:
        listing = format_command("; see pairvol snapshot list {}", name)
        if array.peer is not None:
            listing += f", and if it is at {array.config.peer_site_name}, run the command there"
        hint = did_you_mean(snapshot, {each.name for each in known} - {snapshot}) or listing
        raise UnknownName(f"{name} has no snapshot {shorten(snapshot)} at {site}{hint}", name, snapshot)

    if records[0].kind is SnapshotKind.TRANSFER and not records[0].state.is_deleted:
        raise UserError(f"{snapshot} belongs to a running backup, and ends with it", fix="see pairvol backup list")
    if len({each.number for each in records}) > 1:
        scopes = ", ".join(sorted({each.scope for each in records}))
        raise UserError(f"several snapshots are called {snapshot}", fix=f"instead of {name}, give one of {scopes}")
    if len(array.snapshots.table.list_records(number=records[0].number)) > len(records):
        scope = records[0].scope
        raise UserError(f"snapshot {snapshot} covers all of {scope}", fix=f"give {scope} instead of {name}")
    return records


def check_creation(array: Array, name: str, snapshot: str) -> list[str]:
    """Return the volumes of ``name``. Raises UserError unless the snapshot ``snapshot`` of them can be taken now."""
    if check_snapshot_name(snapshot) in (RESYNC_IMAGE_NAME, TRANSFER_NAME):
        raise UserError(f"snapshot name: {snapshot} is reserved", fix="choose another name")
    volumes = find_volumes(array, name)
    check_consistent(array, volumes)
    for volume in volumes:
        array.snapshots.check_can_create(volume, snapshot, SnapshotKind.USER)
    return volumes


def check_consistent(array: Array, volumes: Sequence[str]) -> None:
    """Raise UserError unless ``volumes`` have data of one point in time now."""
    array.volumes.check_no_operation(volumes)
    for volume in volumes:
        unit = array.volumes[volume].unit
        if unit.is_restoring:
            raise UserError(f"volume {volume} is being restored", fix="complete that first (see pairvol health)")
        if unit.offline is not None:
            raise UserError(f"volume {volume} serves no host, and may not have its data yet", fix="see pairvol health")

    if controls := array.volumes.list_controls(volumes):
        from target.array.restores.restore_pairs import check_snapshot_point  # see import_deferred_modules

        check_snapshot_point([control.replica for control in controls])


async def create_snapshot(array: Array, name: str, snapshot: str) -> list[SnapshotRecord]:
    """Take a snapshot of the volume, pair or group ``name``, and return its records.

    Raises UserError or VolumeError.
    """
    return await take_snapshot(array, check_creation(array, name, snapshot), name, snapshot, SnapshotKind.USER)


async def take_snapshot(
    array: Array, volumes: Sequence[str], scope: str, snapshot: str, kind: SnapshotKind, *, is_replacement: bool = False
) -> list[SnapshotRecord]:
    """Take a durable snapshot of ``volumes``, and return its records. Raises UserError or VolumeError."""
    check = partial(check_consistent, array, volumes)
    number = await array.snapshots.create(volumes, scope, snapshot, kind, check, is_replacement=is_replacement)
    await array.volumes.stamps.stamp(volumes)  # an earlier copy of a file would falsify the snapshot
    return array.snapshots.table.list_records(number=number)


def check_deletion(array: Array, name: str, snapshot: str) -> list[SnapshotRecord]:
    """Return the records of a snapshot of ``name``. Raises UserError unless an operator can delete it now."""
    records = find_snapshot(array, name, snapshot, may_be_deleted=True)
    if records[0].kind is SnapshotKind.RESYNC:
        raise UserError(
            f"{snapshot} is this site's only consistent copy of {name}; the array deletes it when the resync completes",
            fix="to free it now, delete the pair",
        )
    array.snapshots.check_can_delete(records)
    return records


async def delete_snapshot(array: Array, name: str, snapshot: str) -> list[SnapshotRecord]:
    """Delete a snapshot of ``name``, wait until its space is free, and return its former records.

    If it became invalid during its restore, that is aborted first. Raises UserError or VolumeError.
    """
    records = check_deletion(array, name, snapshot)
    if any(each.is_restore_failed for each in records):
        await array.restores.abort(records[0].number)
    await array.snapshots.delete(records[0].number)
    return records
