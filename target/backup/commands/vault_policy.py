"""The commands of a vault's administrator: ``backup vault``, ``hold``, ``release`` and ``expect``. [IO]

They have no step and no entry in the catalog, so neither a source nor a site that has joined the vault can run them.
"""

from collections.abc import Iterator
from dataclasses import replace

from storage_model.errors import UserError
from storage_model.options.sizes import format_bytes, parse_size
from target.api.commands.schedule import ScheduleResult
from target.api.plan import Loss, LossKind, Plan
from target.api.schedule_status import ScheduleKind
from target.backup.lookup import explain_no_backup, require_vault
from target.backup.model.policy import MAX_HOLDS, Rules
from target.backup.model.protocol import RecoveryPoint
from target.backup.model.requests import (
    BACKUP_EXPECT,
    BACKUP_HOLD,
    BACKUP_RELEASE,
    BACKUP_VAULT,
    ExpectRequest,
    PointNameRequest,
    SourceInfo,
    VaultRequest,
    VaultResult,
)
from target.backup.restore.recovery_points import choose_point, describe_point, select_point
from target.backup.vault.settings import Source, VaultSettings
from target.backup.vault.vault import Vault
from target.catalog.periods import format_interval, parse_interval
from target.catalog.retention import parse_retention
from target.configuration.volumes import check_name
from target.management.execution.context import Context, handles

MAX_SOURCES = 256


@handles(BACKUP_VAULT)
async def change_vault(context: Context, request: VaultRequest) -> VaultResult:
    """Return the settings of this vault and the token of one source, after changing them if requested."""
    service = require_vault(context)
    name = check_name(request.source, "--source")
    async with context.this_site():
        old = service.settings
        rules = _parse_rules(request, old.rules)
        source, plan = _change_source(request, old)
        has_new_quota = name in old.sources and source.quota_bytes not in (0, old.sources[name].quota_bytes)
        if has_new_quota:
            plan += _plan_quota(name, old.sources[name], source, await service.sources[name].measure())
        await context.present(_plan_rules(service.vault, rules) + plan)

        new = replace(old, rules=rules, sources=old.sources | {name: source})
        if new != old:
            await service.change(new)

    sources = [
        SourceInfo(key, not each.secret, await service.sources[key].measure(), each.quota_bytes)
        for key, each in sorted(new.sources.items())
    ]
    hold = format_interval(rules.hold_seconds)
    return VaultResult(str(new.address), str(rules.keep), new.format_token(name), hold, name, tuple(sources))


def _parse_rules(request: VaultRequest, old: Rules) -> Rules:
    return Rules(
        old.keep if request.keep is None else parse_retention(request.keep, "--keep"),
        old.hold_seconds if request.hold is None else parse_interval(request.hold, "--hold"),
    )


def _plan_rules(vault: Vault, new: Rules) -> Plan:
    actions = []
    if new.keep != vault.rules.keep:
        actions.append(f"keep recovery points for {new.keep}")
    if new.hold_seconds != vault.rules.hold_seconds:
        actions.append(f"hold manual points for {format_interval(new.hold_seconds)}")
    losses = (Loss(LossKind.SNAPSHOTS, "vault", text) for text in _list_losses(vault, new)) if actions else ()
    return Plan(tuple(actions), tuple(losses))


def _list_losses(vault: Vault, new: Rules) -> Iterator[str]:
    for name, points in vault.list_points().items():
        explained = zip(points, vault.get_policy(name).explain(points, new), strict=True)
        if count := sum(bool(before.kept) and not after.kept for before, after in explained):
            yield f"{name} loses {count} of its {len(points)} recovery points"
        every_seconds = max(points[-1].every_seconds, 1)
        if coverage := vault.rules.keep.describe_lost_coverage(every_seconds, new.keep, every_seconds):
            yield f"{name} no longer keeps {coverage}"
        if new.hold_seconds < vault.rules.hold_seconds:
            yield f"manual points are no longer held for {format_interval(vault.rules.hold_seconds)}"


def _change_source(request: VaultRequest, settings: VaultSettings) -> tuple[Source, Plan]:
    """Return the new settings of the requested source, and the plan for them. Raises UserError."""
    name = request.source
    if request.rotate and request.revoke:
        raise UserError("--rotate and --revoke exclude each other", fix="omit one")

    plan = Plan()
    if (source := settings.sources.get(name)) is None:
        if request.revoke:
            raise UserError(f"there is no source {name}", fix=f"give one of {', '.join(sorted(settings.sources))}")
        if len(settings.sources) >= MAX_SOURCES:
            raise UserError(f"the vault has {MAX_SOURCES} sources, which is the limit", fix="use another vault")
        source = Source().with_new_secret()
        plan = Plan((f"add source {name}",))
    elif request.rotate or (request.revoke and source.secret):
        text = f"each backup of source {name} stops until pairvol backup add gives it a new token"
        loss = Loss(LossKind.REDUNDANCY, name, text)
        action = f"{'replace' if request.rotate else 'revoke'} the token of source {name}"
        plan = Plan((action,), (loss,) if source.secret else ())
        source = source.with_new_secret() if request.rotate else replace(source, secret=b"")

    if request.quota is not None:
        quota_bytes = 0 if request.quota == "unlimited" else parse_size(request.quota, "--quota")
        if quota_bytes != source.quota_bytes:
            limit = format_bytes(quota_bytes) if quota_bytes else "unlimited"
            plan += Plan((f"set the quota of source {name} to {limit}",))
        source = replace(source, quota_bytes=quota_bytes)
    return source, plan


def _plan_quota(name: str, old: Source, new: Source, used_bytes: int) -> Plan:
    """Return the loss if only the ``new`` quota of the source ``name`` leaves no room for a transfer."""
    if used_bytes < new.quota_bytes or 0 < old.quota_bytes <= used_bytes:
        return Plan()
    text = f"each backup of source {name} stops, because the source already uses {format_bytes(used_bytes)}"
    return Plan(losses=(Loss(LossKind.REDUNDANCY, name, text),))


def _plan_record(vault: Vault, name: str) -> Plan:
    """Return the side effect that any change has on an unreadable policy."""
    action = f"replace the unreadable policy of {name}, and hold all of its recovery points"
    return Plan((action,) if name in vault.list_unreadable_policies() else ())


def _list_points(context: Context, name: str) -> list[RecoveryPoint]:
    """Return the points of the backup ``name`` at this vault. Raises UserError if there are none."""
    if not (points := require_vault(context).vault.list_points().get(name)):
        raise explain_no_backup(context, name, "recovery point", "see pairvol backup list")
    return points


@handles(BACKUP_HOLD)
async def hold_point(context: Context, request: PointNameRequest) -> RecoveryPoint:
    """Keep a recovery point of this vault until it is released or deleted."""
    vault = require_vault(context).vault
    async with context.this_site():
        point = choose_point(_list_points(context, request.name), request.name, request.point)
        held = vault.get_policy(point.name).held
        if point.point not in held and len(held) >= MAX_HOLDS:
            problem = f"{MAX_HOLDS} points of {point.name} are held, which is the limit"
            raise UserError(problem, fix="first run pairvol backup release for one")

        plan = Plan() if point.point in held else Plan((f"hold {describe_point(point)}",))
        await context.present(_plan_record(vault, point.name) + plan)
        await vault.change_policy(point.name, lambda policy: policy.with_hold(point))
    return vault.describe(point.name, point.id)


@handles(BACKUP_RELEASE)
async def release_point(context: Context, request: PointNameRequest) -> RecoveryPoint:
    """End all holds on a recovery point of this vault, so that only the retention keeps it."""
    vault = require_vault(context).vault
    async with context.this_site():
        points = _list_points(context, request.name)
        point = select_point(points, request.name, request.point)
        policy = vault.get_policy(point.name)

        is_held = policy.without_holds(point, points) != policy
        effect = "may expire, and latest no longer considers it" if point.unresolved else "may expire"
        loss = Loss(LossKind.SNAPSHOTS, request.name, f"{describe_point(point)} {effect}")
        plan = Plan((f"release {describe_point(point)}",), (loss,)) if is_held else Plan()
        for site in (each.site for each in policy.restores.values() if each.point == point.point):
            text = f"its unfinished restore at {site} fails if it expires"
            plan += Plan(losses=(Loss(LossKind.DATA, request.name, text),))
        await context.present(_plan_record(vault, point.name) + plan)

        await vault.change_policy(point.name, lambda policy: policy.without_holds(point, points))

    context.scheduler.update()
    return vault.describe(point.name, point.id)


@handles(BACKUP_EXPECT)
async def expect_backups(context: Context, request: ExpectRequest) -> ScheduleResult:
    """Set the interval at which this vault expects the recovery points of a backup, whatever its source announces."""
    vault = require_vault(context).vault
    name = request.name
    seconds = parse_interval(request.every, "--every")

    async with context.this_site():
        _list_points(context, name)  # raises for an unknown backup
        plan = Plan((f"expect a recovery point of {name} every {format_interval(seconds)}",))
        old_seconds = vault.find_interval(name)
        if 0 < old_seconds < seconds:
            text = f"{context.site} no longer warns if {name} misses its interval of {format_interval(old_seconds)}"
            plan += Plan(losses=(Loss(LossKind.REDUNDANCY, name, text),))
        is_unchanged = vault.get_policy(name).expected_seconds == seconds
        await context.present(_plan_record(vault, name) + (Plan() if is_unchanged else plan))
        await vault.change_policy(name, lambda policy: replace(policy, expected_seconds=seconds, retired_after=""))

    statuses = (each for each in context.scheduler.update() if (each.kind, each.name) == (ScheduleKind.VAULT, name))
    return ScheduleResult(name, next(statuses, None))
