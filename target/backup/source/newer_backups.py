"""The parts of a plan that name newer data than the command keeps, as far as a vault knows of it. [IO]"""

import asyncio
from contextlib import suppress

from storage_model.errors import UserError, list_names
from target.api.plan import Plan
from target.api.schedule_status import NewerPoint
from target.backup.model.protocol import LIST, Inventory, ListRequest, RecoveryPoint, VaultAccess
from target.backup.source.job import BackupJob
from target.backup.vault.vault import Vault
from target.configuration.config import ArrayConfig
from target.management.commands.newer_data import plan_data_loss
from target.management.execution.context import Context

VAULT_TIMEOUT_SECONDS = 2.0
"""How long a vault may delay a takeover. After that, its last reply is used."""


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
    return plan_data_loss(context, inventory.site, text)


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
    return plan_data_loss(context, sites[0], text)


async def _list_points(job: BackupJob) -> Inventory | None:
    with suppress(UserError, TimeoutError), job.connect() as vault:
        async with asyncio.timeout(VAULT_TIMEOUT_SECONDS):
            return await vault.call(LIST, ListRequest(job.name))
    return job.inventory


async def find_newer(config: ArrayConfig, job: BackupJob, source: str | None) -> NewerPoint | None:
    """Return a point of ``job`` that may have data which the site ``source`` lacks, as for ``Backups.list_newer``."""
    inventory = await _list_points(job)
    if inventory is None or not inventory.points:
        return None
    if source in (config.site_name, config.serial) or (source is None and job.status.is_active):
        return job.find_newer(inventory)

    # The kept data is not this site's, so its place among the points is unknown here.
    newest = inventory.points[-1]
    is_discarded = source == "" or (newest.site == config.site_name and not newest.provenance.sender.is_mirrored)
    return newest.as_newer(inventory.site) if is_discarded else None
