"""The parts of a plan that name newer data than the command keeps, as far as a vault knows of it. [IO]"""

import asyncio
from contextlib import suppress

from storage_model.errors import UserError
from target.api.commands.schedule import NewerPoint
from target.api.health_report import list_names
from target.api.plan import Loss, LossKind, Plan
from target.backup.model.protocol import LIST, Inventory, ListRequest, RecoveryPoint, VaultAccess
from target.backup.source.job import BackupJob
from target.backup.vault.vault import Vault
from target.management.execution.context import Context

VAULT_TIMEOUT_SECONDS = 2.0
"""How long a vault may delay a takeover. After that, its last reply is used."""


async def present_with_backups(context: Context, name: str, source: str | None, plan: Plan) -> None:
    """Present the ``plan`` to keep the data that the site ``source`` has for the volume or group ``name``.

    ``source`` is "" if the volume gets other data, and None for its primary site.
    """
    if plan.losses:
        for job in list_backup_jobs(context, name):
            if newer := _find_newer(context, job, await _list_points(job), source):
                text = (
                    f"{newer.describe('this command keeps')} (to get that data afterwards, run {newer.restore_command})"
                )
                plan += _plan_loss(context, name, text)
    await context.present(plan)


async def plan_beside_promotion(context: Context, vault: VaultAccess, point: RecoveryPoint) -> Plan:
    """Return the loss of a restore of the volumes of ``point``, if the vault serves them too. Raises UserError."""
    inventory = await vault.call(LIST, ListRequest(point.name))
    promoted = [each.name for each in point.volumes if each.name in inventory.promoted]
    if not promoted or isinstance(vault, Vault):  # at the vault, the restore concerns the promoted volumes themselves
        return Plan()
    text = (
        f"the restored data lacks all writes at {inventory.site} ({inventory.site} serves {list_names(promoted)} from a"
        " promotion, and the two cannot be merged)"
    )
    return _plan_loss(context, inventory.site, text)


def plan_beside_restore(context: Context, vault: Vault, point: RecoveryPoint) -> Plan:
    """Return the loss of a promotion of ``point``, if a site has begun to restore its backup since the newest point."""
    newest_at = vault.list_points()[point.name][-1].created_at
    restores = vault.get_policy(point.name).restores.values()
    if not (sites := sorted({each.site for each in restores if not each.is_copy and each.since >= newest_at})):
        return Plan()
    text = (
        f"the promoted data lacks all writes at {list_names(sites)} ({sites[0]} has begun to restore {point.name},"
        " and serves it when that ends)"
    )
    return _plan_loss(context, sites[0], text)


def _plan_loss(context: Context, name: str, text: str) -> Plan:
    loss = Loss(LossKind.DATA, name, text)
    if context.consent.covers(loss) and not context.is_dry_run:  # the operator may not have seen the plan
        context.note(text)
    return Plan(losses=(loss,))


def list_backup_jobs(context: Context, name: str) -> list[BackupJob]:
    """Return the backups that include the volume ``name``, or a volume of that group."""
    if context.array.config.state_dir is None:
        return []
    groups = context.array.volumes.groups
    names = {each for member in groups.select(name) for each in member.names}
    jobs = context.scheduler.list_backups().values()
    return [job for job in jobs if any(member.names & names for member in groups.select(job.name))]


async def _list_points(job: BackupJob) -> Inventory | None:
    with suppress(UserError, TimeoutError), job.connect() as vault:
        async with asyncio.timeout(VAULT_TIMEOUT_SECONDS):
            return await vault.call(LIST, ListRequest(job.name))
    return job.inventory


def _find_newer(context: Context, job: BackupJob, inventory: Inventory | None, source: str | None) -> NewerPoint | None:
    if inventory is None or not inventory.points:
        return None
    config = context.array.config
    if source in (context.site, config.serial) or (source is None and job.status.is_active):
        return job.find_newer(inventory)
    newest = inventory.points[-1]
    is_discarded = source == "" or (newest.site == context.site and not newest.provenance.sender.is_mirrored)
    return newest.as_newer(inventory.site) if is_discarded else None
