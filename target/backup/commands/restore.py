"""The commands ``backup restore`` and ``backup promote``: the choice of the point, and of the kind of restore. [IO]"""

from contextlib import ExitStack
from dataclasses import replace
from functools import partial

from storage_model.errors import UserError
from target.backup.lookup import check_backup_name, connect, explain_no_backup, require_vault
from target.backup.model.protocol import RecoveryPoint, VaultAccess
from target.backup.model.requests import (
    BACKUP_PROMOTE,
    BACKUP_RESTORE,
    BackupRestoreRequest,
    BackupRestoreResult,
    PromoteRequest,
)
from target.backup.restore.in_place import abort_in_place, check_options, find_volume, restore_in_place
from target.backup.restore.new_volumes import add_new_volumes, adding_volumes, join_restore, plan_new_volumes
from target.backup.restore.recovery_points import describe_point, find_point, select_volumes
from target.backup.source.newer_backups import plan_beside_restore
from target.backup.vault.vault import Vault
from target.configuration.volumes import Pending, PointUse
from target.management.execution.context import Context, handles


@handles(BACKUP_RESTORE)
async def restore_backup(context: Context, request: BackupRestoreRequest) -> BackupRestoreResult:
    """Restore a recovery point: in place for the volumes that exist, and as new volumes otherwise."""
    check_options(request)
    if request.abort:
        return await abort_in_place(context, request)

    connections = connect(context, check_backup_name(request.name), request.token)
    destinations = [(name, each.vault) for name, each in context.catalog.version.catalog.backups.items()]
    with ExitStack() as stack:
        vaults = [stack.enter_context(each) for each in connections]
        if (found := await find_point(vaults, request, destinations)) is None:
            raise explain_no_backup(context, request.name, "recovery point", "see pairvol backup list")
        if len(vaults) > 1:
            context.note(f"using {describe_point(found.point)} at vault {found.site}")
        return replace(await _restore(context, found.vault, found.point, request), vault=found.site)


async def _restore(
    context: Context, vault: VaultAccess, point: RecoveryPoint, request: BackupRestoreRequest
) -> BackupRestoreResult:
    """Restore ``point``: overwrite those of its volumes that exist at this site, and add the missing ones.

    If an earlier command is still adding the missing volumes, ``join_restore`` waits for it and returns its result.
    Otherwise ``join_restore`` returns None, and this command adds them.
    """
    existing = _list_existing(context, point, request)
    missing = [each.name for each in point.volumes if each.name not in existing]
    if not missing:
        return await restore_in_place(context, vault, point, request)
    if not existing:
        return await join_restore(context, vault, point, request) or await _add(context, vault, point, request)

    # There are both kinds. The operator confirms one plan for both, before either changes anything.
    roll_back = partial(
        restore_in_place, vault=vault, point=select_volumes(point, existing), request=replace(request, directory=None)
    )
    rollback_plan = await context.preview(roll_back)
    if existing != _list_existing(context, point, request):  # an earlier command has completed its new volumes
        return await _restore(context, vault, point, request)

    if added := await join_restore(context, vault, select_volumes(point, missing), request, rollback_plan):
        in_place = await roll_back(context)
    else:
        new = await plan_new_volumes(context, vault, select_volumes(point, missing), request, PointUse.COPY)
        await context.present(new.plan + rollback_plan)
        # The new volumes stay hidden until the others have the data of the same point.
        async with adding_volumes(context, vault, new) as complete:
            in_place = await roll_back(context)
            added = await complete()

    damaged = in_place.point.damaged | added.point.damaged
    problem = added.point.problem or in_place.point.problem
    return replace(added, point=replace(point, damaged=damaged, problem=problem), restored=in_place.restored)


def _list_existing(context: Context, point: RecoveryPoint, request: BackupRestoreRequest) -> list[str]:
    """Return the volumes of ``point`` to restore in place. One that a restore is still adding does not exist yet."""
    hidden = [name for name, each in context.record.volumes.items() if each.pending is Pending.RESTORE]
    shapes = point.volumes if request.new_name is None else ()
    return [each.name for each in shapes if find_volume(context, each) not in (None, *hidden)]


async def _add(
    context: Context, vault: VaultAccess, point: RecoveryPoint, request: BackupRestoreRequest
) -> BackupRestoreResult:
    if request.file is not None or request.keep_wwid:
        name = point.volumes[0].name
        problem = f"--file and --keep-wwid apply only to a restore in place, and {name} no longer exists"
        raise UserError(problem, fix="omit them; --directory selects the place of new volumes")
    new = await plan_new_volumes(context, vault, point, request, PointUse.COPY)
    new = new.with_torn_groups(context)
    await context.present(new.plan)
    return await add_new_volumes(context, vault, new)


@handles(BACKUP_PROMOTE)
async def promote_backup(context: Context, request: PromoteRequest) -> BackupRestoreResult:
    """Serve a recovery point at the vault, as new volumes that read from it. No write changes the point."""
    vault = require_vault(context).vault
    if (found := await find_point([vault], request)) is None:
        raise explain_no_backup(context, request.name, "recovery point", "see pairvol backup list")
    return replace(await _promote(context, vault, found.point, request), vault=found.site, is_promotion=True)


async def _promote(
    context: Context, vault: Vault, point: RecoveryPoint, request: PromoteRequest
) -> BackupRestoreResult:
    if joined := await join_restore(context, vault, point, request):
        return joined
    is_drill = request.new_name is not None
    new = await plan_new_volumes(context, vault, point, request, PointUse.DRILL if is_drill else PointUse.BACKING)
    new = new.with_torn_groups(context)
    await context.present(new.plan if is_drill else new.plan + plan_beside_restore(context, vault, point))
    return await add_new_volumes(context, vault, new, ends_backup=not is_drill and point.name == request.name)
