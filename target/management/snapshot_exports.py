"""The steps of the commands ``snapshot export`` and ``snapshot unexport``, at the site of the snapshot. [IO]"""

from collections.abc import Sequence

from storage_model.errors import UserError
from storage_model.nexus import normalise_name
from storage_model.options.suggestion import did_you_mean
from storage_model.protocol.management import JsonObject
from storage_model.protocol.pair_cdb import PAIRCTL_INITIATOR_NAME
from storage_model.snapshot import SnapshotExport, SnapshotKind, SnapshotRecord
from storage_model.volume import VolumeError
from target.array.snapshots.exports import make_export_identity
from target.array.snapshots.scope import find_snapshot
from target.configuration.config import check_iqn
from target.iscsi.access import ALLOW_ALL, AccessRule
from target.management import host_rules
from target.management.context import Arguments, Context
from target.management.portals import list_portals
from target.scsi.unit.lun_mask import NO_RULES
from target.volumes.volume_identity import generate_volume_id


async def export_snapshot(context: Context, arguments: Arguments) -> JsonObject:
    """Export a snapshot to one host, and return the LUNs. Repeating the command only returns them."""
    async with context.array.exports.lock:
        return await _export(context, arguments)


async def _export(context: Context, arguments: Arguments) -> JsonObject:
    array, records = context.array, _find_records(context, arguments)
    host = _find_host(context, arguments.take("host", str, required=True))
    is_writable = arguments.take("writable", bool, False)
    first, rule = records[0], _find_rule(context, host)
    if first.kind is SnapshotKind.RESYNC:
        raise UserError("a resync image cannot be exported, because it ends with the resync; create a snapshot later")
    if is_writable and (rule.mask or NO_RULES).read_only:
        raise UserError(f"the access rule of {host} is read-only; omit --writable, or choose another host")
    if (old := next((each.export for each in records if each.export), None)) is None:
        luns = array.exports.choose_luns(len(records), [each.lun for each in context.reloader.lun_history])
        exports = [SnapshotExport(host, lun, generate_volume_id(), is_writable) for lun in luns]
        try:
            await array.snapshots.export(first.number, {a.volume: b for a, b in zip(records, exports, strict=True)})
        except VolumeError as error:
            raise UserError(f"snapshot {first.name} was not exported: {error}") from None
    elif (old.host, old.is_writable) != (host, is_writable) or not all(map(array.exports.is_served, records)):
        access, fix = "writable" if old.is_writable else "read-only", f"unexport {first.scope} {first.name}"
        raise UserError(f"snapshot {first.name} has a {access} export to {old.host}; first run pairctl snapshot {fix}")
    result = _describe(context, array.snapshots.list_records(number=first.number))
    return result | {"host": host, "writable": is_writable, "warning": _describe_risk(context, host, rule, records)}


async def unexport_snapshot(context: Context, arguments: Arguments) -> JsonObject:
    """End the export of a snapshot, if it has one, and return the LUNs that it had."""
    async with context.array.exports.lock:
        records = _find_records(context, arguments)
        try:
            await context.array.snapshots.unexport(records[0].number)
        except VolumeError as error:
            raise UserError(f"cannot unexport snapshot {records[0].name}: {error}; repeat the command") from None
    return _describe(context, records)


def _find_records(context: Context, arguments: Arguments) -> list[SnapshotRecord]:
    name, snapshot = (arguments.take(key, str, required=True) for key in ("name", "snapshot"))
    return find_snapshot(context.array, name, snapshot)


def _find_host(context: Context, text: str) -> str:
    """Return the initiator name for ``text``, which may be the part of a known host's name after the colon."""
    name, reserved = normalise_name(text[:1024]), {PAIRCTL_INITIATOR_NAME, host_rules.NOBODY}
    if name in reserved:
        raise UserError(f"--host {name}: the name is reserved; give the initiator name of the host")
    if name.startswith(("iqn.", "eui.", "naa.")):
        return check_iqn(name, "--host")
    in_rules = (normalise_name(rule.initiator) for rule in host_rules.get_portal(context).access.rules)
    known = {each for each in in_rules if set(each).isdisjoint("*?[")} - reserved
    match sorted(each for each in known if each.partition(":")[2] == name):
        case [host]:
            return host
        case []:
            hint = did_you_mean(name, {each.partition(":")[2] for each in known})
            hint = hint or "; give its initiator name (iqn.…), or add it with pairctl host add"
            raise UserError(f"--host {text[:40]}: no such host{hint}")
        case hosts:
            raise UserError(f"--host {text} is ambiguous; give one of {', '.join(hosts)}")


def _find_rule(context: Context, host: str) -> AccessRule:
    """Return the first access rule for ``host``. Raises UserError if it cannot log in."""
    for rule in host_rules.get_portal(context).access.rules or [ALLOW_ALL]:
        if rule.matches_name(host):
            return rule
    raise UserError(f"no access rule lets {host} log in; first run pairctl host add {host}")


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
