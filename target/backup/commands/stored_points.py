"""The commands ``backup verify`` and ``backup delete``. [IO]

A deletion has no step, so the peer of a vault cannot request one.
"""

from contextlib import ExitStack

from storage_model.errors import UserError
from storage_model.shell import format_command
from target.api.plan import Loss, LossKind, Plan
from target.api.progress import Progress
from target.backup.data_path.copier import Copier
from target.backup.data_path.transfer import verify_points
from target.backup.lookup import connect, explain_no_backup, require_vault
from target.backup.model.protocol import LIST, ListRequest, RecoveryPoint, VaultAccess
from target.backup.model.requests import (
    BACKUP_DELETE,
    BACKUP_VERIFY,
    BackupListRequest,
    BackupVerifyResult,
    DeleteRequest,
    DeleteResult,
)
from target.backup.restore.recovery_points import describe_point, list_named, select_point, select_volumes
from target.backup.service import get_backups
from target.backup.vault.vault import Vault
from target.management.commands.snapshots import report_while
from target.management.execution.context import Context, handles


@handles(BACKUP_VERIFY)
async def verify_backups(context: Context, request: BackupListRequest) -> BackupVerifyResult:
    """Have the vault read all data of one backup or of all, and return their points with any damage."""
    with ExitStack() as connections:
        vaults = [connections.enter_context(each) for each in connect(context, request.name, request.token)]
        backups = [(vault, points) for vault in vaults for points in await _list_backups(vault, request.name)]
        if request.name is not None and not backups:
            raise explain_no_backup(context, request.name, "recovery point", "see pairvol backup list")

        actions = (f"read the data of all recovery points of {points[0].name}" for _, points in backups)
        await context.present(Plan(tuple(actions)))
        verified: list[RecoveryPoint] = []
        for vault, points in backups:
            verified += await _verify(context, vault, points)

    # Let health show the result now, and not only after the next refresh.
    jobs = get_backups(context).list_jobs()
    for job in [jobs[name] for name in {each.name for each in verified} if name in jobs]:
        await job.refresh_damage()
    context.scheduler.update()
    return BackupVerifyResult(tuple(verified))


async def _list_backups(vault: VaultAccess, name: str | None) -> list[tuple[RecoveryPoint, ...]]:
    """Return the points that ``name`` means, or else all, with one tuple for each backup."""
    if name is None:
        names = [each.name for each in (await vault.call(LIST, ListRequest())).points]
        return list(filter(None, [(await vault.call(LIST, ListRequest(each))).points for each in names]))
    points = (await list_named(vault, name)).points
    names = list(dict.fromkeys(each.name for each in points))
    return [tuple(each for each in points if each.name == backup) for backup in names]


async def _verify(context: Context, vault: VaultAccess, points: tuple[RecoveryPoint, ...]) -> list[RecoveryPoint]:
    name = points[0].name
    copier = Copier()
    work = verify_points(vault, points, copier)
    await report_while(context, work, lambda: Progress(f"verifying {name}", copier.done_bytes, copier.total_bytes))
    volumes = {each.id: [shape.name for shape in each.volumes] for each in points}
    present = (await vault.call(LIST, ListRequest(name))).points
    return [select_volumes(each, volumes[each.id]) for each in present if each.id in volumes]


@handles(BACKUP_DELETE)
async def delete_points(context: Context, request: DeleteRequest) -> DeleteResult:
    """Delete one recovery point of this vault or all of a backup, and free the space that only they use."""
    vault = require_vault(context).vault
    name = request.name
    if request.all == (request.point is not None):
        raise UserError(
            "the command needs either POINT or --all", fix=format_command("see pairvol backup list {}", name[:80])
        )
    points = vault.list_points().get(name, [])
    if not (points or request.all):
        raise explain_no_backup(context, name, "recovery point", "see pairvol backup list")
    doomed = points if request.point is None else [select_point(points, name, request.point)]

    plan = _plan_deletion(vault, name, doomed, is_all=len(doomed) == len(points))
    await context.present(plan if vault.has_data(name) else Plan())

    await report_while(context, vault.delete(name, [each.id for each in doomed]), lambda: "freeing the space")
    context.scheduler.update()
    return DeleteResult(name, tuple(each.point for each in doomed), len(vault.list_points().get(name, [])))


def _plan_deletion(vault: Vault, name: str, doomed: list[RecoveryPoint], *, is_all: bool) -> Plan:
    vault.check_unpinned(doomed)
    restored = {each.point for each in vault.get_policy(name).restores.values()}
    leased = [each for each in doomed if each.point in restored or vault.is_leased(name, each.id)]
    # A lease outlasts its reader, so only a recorded restore needs a confirmation of its own.
    kind = LossKind.DATA if any(each.point in restored for each in doomed) else LossKind.SNAPSHOTS
    losses = [Loss(kind, name, f"any running restore of {describe_point(each)} fails") for each in leased]
    subject = f"all backed-up data of {name}" if is_all else describe_point(doomed[0])
    return Plan((f"delete {subject}",), (Loss(LossKind.SNAPSHOTS, name, f"{subject} is lost"), *losses[:1]))
