"""The commands ``snapshot export`` and ``snapshot unexport``. [IO]

Each runs two steps at the snapshot's site. The first returns the plan, and the second executes it.
"""

from collections.abc import Sequence

from storage_model.errors import UserError, did_you_mean
from storage_model.nexus import is_full_name, normalise_name
from storage_model.options.sizes import format_bytes, parse_size
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME
from storage_model.quoting import shorten
from storage_model.shell import format_command
from storage_model.snapshot import (
    SnapshotExport,
    SnapshotExported,
    SnapshotKind,
    SnapshotRecord,
    SnapshotState,
    describe_suspicion,
)
from storage_model.volume import VolumeError
from target.api.commands.exports import (
    SNAPSHOT_EXPORT,
    SNAPSHOT_UNEXPORT,
    ExportedLun,
    ExportRequest,
    ExportResult,
    UnexportResult,
)
from target.api.commands.hosts import expand_short_name
from target.api.commands.snapshot import SnapshotRequest
from target.api.plan import Loss, LossKind, Plan
from target.array.portals import list_portals
from target.array.snapshot_operations import find_snapshot
from target.array.snapshots.snapshot_exports import HIGHEST_EXPORT_LUN, make_export_identity
from target.configuration.config import check_iqn
from target.iscsi.access import ALLOW_ALL, NOBODY, AccessRule
from target.management.commands.lun_space import inspect_peer, is_target_shared, list_private_luns
from target.management.commands.snapshots import execute_at_site, list_space_needs
from target.management.execution.context import Context, handles, step
from target.scsi.unit.lun_mask import NO_RULES
from target.volumes.companions.volume_identity import generate_volume_id

MIN_DEFAULT_QUOTA_BYTES = 1 << 30
DEFAULT_QUOTA_DIVISOR = 10
"""By default, a host may change a tenth of an exported volume, but at least ``MIN_DEFAULT_QUOTA_BYTES``."""


@handles(SNAPSHOT_EXPORT)
async def export_snapshot(context: Context, request: ExportRequest) -> ExportResult:
    """Export a snapshot to one host, and return the LUNs. Repeating the command only returns them."""
    return await execute_at_site(context, request, _plan_export, _export, "exporting")


@handles(SNAPSHOT_UNEXPORT)
async def unexport_snapshot(context: Context, request: SnapshotRequest) -> UnexportResult:
    """End the export of a snapshot, if it has one, and return the LUNs that it had."""
    return await execute_at_site(context, request, _plan_unexport, _unexport, "ending the export of")


@step("snapshot.plan-export", is_read_only=True)
async def _plan_export(context: Context, request: ExportRequest) -> Plan:
    """Return the plan of an export. Raises UserError if it is impossible."""
    preferred = await _list_preferred_luns(context, request)
    records = find_snapshot(context.array, request.name, request.snapshot)
    exports = _choose_exports(context, request, records, preferred)
    if records[0].export is not None:  # already exported as requested
        return Plan()

    host = exports[records[0].volume].host
    actions = tuple(
        f"export snapshot {each.name} of {each.volume} to {host} as LUN {export.lun} at {context.site}"
        for each, export in zip(records, exports.values(), strict=True)
    )

    # A snapshot has the file system UUIDs of its live volume, so a host that sees both may confuse them. Without access
    # rules, every host could see the live volume, so only a host that already knows its LUN counts.
    known = context.array.server.attachments.list_known_luns(host)
    has_rules = bool(context.array.portal.access.rules)
    at_risk = [name for name, lun in _find_live_volumes(context, host, records).items() if has_rules or lun in known]
    risk = f"{host} gets a second disk with the UUIDs of its live {', '.join(at_risk)}, and may mount the wrong one"
    space = await list_space_needs(context, {name: REGION_BYTES for name, each in exports.items() if each.is_writable})
    return Plan(actions, (Loss(LossKind.HOST_DISK, host, risk),) if at_risk else (), space)


@step("snapshot.export", needs_lock=False)
async def _export(context: Context, request: ExportRequest) -> ExportResult:
    """Export a snapshot, unless it is exported already."""
    array = context.array
    preferred = await _list_preferred_luns(context, request)
    records = find_snapshot(context.array, request.name, request.snapshot)
    exports = _choose_exports(context, request, records, preferred)
    first = records[0]
    warnings = []
    host = exports[first.volume].host
    is_writable = exports[first.volume].is_writable

    if first.export is None:
        known = array.server.attachments.list_known_luns(host)
        if reused := ", ".join(str(each.lun) for each in exports.values() if each.lun in known):
            fix = format_command("detach it, and run pairvol host reattach {}", host)
            warnings.append(f"{host} may still have an earlier disk at LUN {reused}; {fix}")
        try:
            await array.volumes.exports.export(first, exports)
        except VolumeError as error:
            problem = f"snapshot {first.name} was not exported: {error}"
            raise UserError(problem, fix="a --read-only export needs no space" if is_writable else "") from None

    if live := _find_live_volumes(context, host, records):
        warnings.append(
            f"{host} also sees the live {', '.join(live)}, with the same file system and LVM UUIDs; on that host, do"
            " not mount by UUID or label, and do not activate volume groups"
        )

    luns = _describe_luns(context, array.snapshots.table.list_records(number=first.number))
    return ExportResult(context.site, first.scope, first.name, luns, host, is_writable, "; ".join(warnings) or None)


async def _list_preferred_luns(context: Context, request: ExportRequest) -> list[int]:
    """Return the LUNs that no volume has had, and that a peer with the same target name does not use, best first."""
    candidates = range(1, HIGHEST_EXPORT_LUN + 1)
    avoided = {each.lun for each in context.reloader.lun_history}
    if is_target_shared(context):
        if peers := await inspect_peer(context, request.name):
            avoided.update(peers[0].facts.avoided_luns)
        else:
            candidates = list_private_luns(context)
    return [lun for lun in candidates if lun not in avoided]


def _choose_exports(
    context: Context, request: ExportRequest, records: Sequence[SnapshotRecord], preferred: Sequence[int]
) -> dict[str, SnapshotExport]:
    """Return the exports for ``request`` by volume name: the existing ones, or new ones. Raises UserError."""
    array = context.array
    first = records[0]
    host = _find_host(context, request.host)
    is_read_only_host = (_find_rule(context, host).mask or NO_RULES).read_only
    quota_bytes = None if request.quota is None else max(REGION_BYTES, parse_size(request.quota, "--quota"))
    is_writable = request.writable if quota_bytes is None else True

    if first.kind is SnapshotKind.RESYNC:
        raise UserError(
            "a resync image cannot be exported, because it ends with the resync", fix="create a snapshot later"
        )
    if quota_bytes is not None and request.writable is False:
        raise UserError("a read-only export has no quota", fix="omit --quota, which limits only writes")
    if is_writable and is_read_only_host:
        raise UserError(f"the access rule of {host} is read-only", fix="omit --writable and --quota")

    # A repeated command returns the existing export. An option that is omitted (None) matches any value.
    if (old := first.export) is not None:
        is_same = old.host == host and is_writable in (None, old.is_writable) and quota_bytes in (None, old.quota_bytes)
        if not (is_same and all(map(array.volumes.exports.is_served, records))):
            access = "writable" if old.is_writable else "read-only"
            problem = f"snapshot {first.name} has a {access} export to {old.host}"
            raise SnapshotExported(problem, first.scope, first.name, request.site)
        return {each.volume: each.export for each in records if each.export is not None}

    array.snapshots.table.require_state(first.number, SnapshotState.VALID)
    _check_not_suspect(context, records)
    luns = array.volumes.exports.choose_luns(len(records), host, preferred)
    exports = {}
    for record, lun in zip(records, luns, strict=True):
        array.volumes.require(record.volume)
        quota = quota_bytes or max(MIN_DEFAULT_QUOTA_BYTES, record.size_bytes // DEFAULT_QUOTA_DIVISOR)
        is_read_only = is_writable is False or is_read_only_host
        exports[record.volume] = SnapshotExport(host, lun, generate_volume_id(), 0 if is_read_only else quota)
    return exports


def _check_not_suspect(context: Context, records: Sequence[SnapshotRecord]) -> None:
    """Raise UserError if another program may have written data that the snapshot shares with its volumes."""
    if suspicion := describe_suspicion(records):
        volumes = [each.volume for each in records if each.is_suspect]
        commands = " and ".join(format_command("pairvol volume accept {} --same-data", each) for each in volumes)
        raise UserError(
            f"snapshot {records[0].name} may have wrong data, because {suspicion}",
            fix=f"if no other program has changed the data, run at {context.site}: {commands}",
        )


def _find_host(context: Context, text: str) -> str:
    """Return the initiator name for ``text``, which may be the part of a known host's name after the colon."""
    name = normalise_name(text[:1024])
    reserved = {ADMIN_INITIATOR_NAME, NOBODY}
    if name in reserved:
        raise UserError(f"--host {name}: the name is reserved", fix="give the initiator name of the host")
    if is_full_name(name):
        return check_iqn(name, "--host")

    in_rules = (normalise_name(rule.initiator) for rule in context.array.portal.access.rules)
    known = {each for each in in_rules if set(each).isdisjoint("*?[")} - reserved
    if host := expand_short_name(text, known):
        return host
    hint = did_you_mean(name, {each.partition(":")[2] for each in known})
    hint = hint or "; give its initiator name (iqn.…), or add it with pairvol host add"
    raise UserError(f"--host {shorten(text)}: no such host{hint}")


def _find_rule(context: Context, host: str) -> AccessRule:
    """Return the first access rule for ``host``. Raises UserError if it cannot log in."""
    for rule in context.array.portal.access.rules or [ALLOW_ALL]:
        if rule.matches_name(host):
            return rule
    raise UserError(f"no access rule lets {host} log in", fix=format_command("first run pairvol host add {}", host))


def _find_live_volumes(context: Context, host: str, records: Sequence[SnapshotRecord]) -> dict[str, int]:
    """Return the LUNs, by name, of the volumes of a snapshot that ``host`` may see."""
    luns = (_find_rule(context, host).mask or NO_RULES).luns
    names = {each.volume for each in records}
    volumes = (each for each in context.array.config.volumes if each.name in names)
    return {each.name: each.lun for each in volumes if luns is None or each.lun in luns}


@step("snapshot.plan-unexport", is_read_only=True)
async def _plan_unexport(context: Context, request: SnapshotRequest) -> Plan:
    """Return the plan of an unexport. Writes are a loss, also those of a mount, which the array cannot tell apart."""
    array = context.array
    plan = Plan()
    for record in find_snapshot(context.array, request.name, request.snapshot):
        if (current := record.export) is None:
            continue
        written_bytes = array.snapshots.get_overlay_bytes(record)
        disk = f"the export of {record.volume} at LUN {current.lun} of {context.site}"
        loss = Loss(
            LossKind.DATA,
            f"{request.name}/{request.snapshot}",
            f"{current.host} loses {disk}, with {format_bytes(written_bytes)} of writes",
        )
        plan += Plan((f"remove {disk}",), (loss,) if written_bytes else ())
    return plan


@step("snapshot.unexport", needs_lock=False)
async def _unexport(context: Context, request: SnapshotRequest) -> UnexportResult:
    """End the export of a snapshot, and discard the writes to it."""
    records = find_snapshot(context.array, request.name, request.snapshot)
    try:
        await context.array.volumes.snapshot_services.unexport(records[0])
    except VolumeError as error:
        raise UserError(f"cannot unexport snapshot {records[0].name}: {error}", fix="repeat the command") from None
    return UnexportResult(context.site, records[0].scope, records[0].name, _describe_luns(context, records))


def _describe_luns(context: Context, records: Sequence[SnapshotRecord]) -> tuple[ExportedLun, ...]:
    targets = [f"iscsi://{portal.address}/{context.array.config.iqn}" for portal in list_portals(context.array)]
    return tuple(
        ExportedLun(
            each.volume,
            each.export.lun,
            make_export_identity(each.export).linux_wwid,
            each.export.quota_bytes,
            tuple(f"{target}/{each.export.lun}" for target in targets),
        )
        for each in records
        if each.export is not None
    )
