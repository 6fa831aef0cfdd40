"""The choice of the LUN for a new volume, or for one that becomes replicated. [IO]"""

from collections.abc import Sequence
from dataclasses import replace

from storage_model.errors import UserError
from target.array.snapshots.snapshot_exports import HIGHEST_EXPORT_LUN
from target.configuration.lun_history import first_free
from target.management.commands.catalog_change import CatalogChange
from target.management.commands.lun_space import inspect_peer, is_target_shared, list_private_luns
from target.management.commands.volume_facts import InspectedSite, inspect_sites, list_replicas
from target.management.execution.context import Context


def choose_lun(change: CatalogChange, sites: Sequence[InspectedSite], name: str, requested: int | None) -> int:
    """Return a LUN that no other volume has at any of ``sites``. An existing volume keeps its own if possible."""
    taken = {entry.settings.lun: f"volume {key}" for key, entry in change.catalog.volumes.items() if key != name}
    for facts in (site.facts for site in sites):
        taken |= {lun: f"volume {key} at {facts.name}" for lun, key in facts.volumes_by_lun.items() if key != name}
    if requested in taken:
        raise UserError(f"--lun {requested} belongs to {taken[requested]}", fix="omit the option")
    own = [volume.settings.lun for _, volume in list_replicas(sites)] if requested is None else [requested]
    avoided = {*taken, *(lun for site in sites for lun in site.facts.avoided_luns)}
    known = avoided.union(*(site.facts.known_luns for site in sites))
    preferred = list_private_luns(change.context) if len(sites) == 1 else ()
    unknown = next((lun for lun in preferred if lun not in known), first_free(known, 0, 0))
    new = unknown if unknown <= HIGHEST_EXPORT_LUN else first_free(avoided, 0, 0)  # Windows scans no higher LUN
    return next((lun for lun in own if lun not in taken), new)


def choose_unpaired_lun(context: Context, sites: Sequence[InspectedSite], name: str, requested: int | None) -> int:
    """Return the LUN for a new volume at only the first of ``sites``. Raises UserError."""
    change = CatalogChange(context, None)
    if not is_target_shared(context):
        return choose_lun(change, sites if requested is None else sites[:1], name, requested)

    for facts in (site.facts for site in sites[1:]):
        if requested in facts.inventory.exports:
            raise UserError(f"--lun {requested} belongs to an exported snapshot at {facts.name}", fix="omit the option")

    # A volume with this name at the peer is another disk. Only --lun selects its LUN, in order to pair the two.
    unrelated = [replace(site, facts=replace(site.facts, volume=None)) for site in sites]
    return choose_lun(change, unrelated, name, requested)


async def choose_local_lun(context: Context, name: str, avoided: Sequence[int]) -> int:
    """Return a LUN for a new local volume, which is not in ``avoided``, and is free at a connected peer too."""
    (here,) = await inspect_sites([context], name)
    sites = [replace(here, facts=replace(here.facts, avoided_luns=(*here.facts.avoided_luns, *avoided)))]
    sites += await inspect_peer(context, name)
    return choose_unpaired_lun(context, sites, name, None)
