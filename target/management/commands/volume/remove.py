"""The command ``volume remove``, and the deletion of a pair, which ``volume set`` also needs. [IO]"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from storage_model.errors import UnknownName, UserError, did_you_mean, suggest_name
from storage_model.formats import Request
from storage_model.pair.states import PairRole
from storage_model.shell import format_command
from target.api.commands.volumes import (
    VOLUME_REMOVE,
    RemovedStore,
    VolumeRemoveRequest,
    VolumeRemoveResult,
)
from target.api.plan import Loss, LossKind, Plan
from target.api.site_facts import name_volume
from target.catalog.catalog import (
    Catalog,
    Removal,
)
from target.ceph.rbd_snapshots import NAME_PREFIX
from target.ceph.rbd_volume import RbdVolume
from target.configuration.volumes import Pending
from target.management.commands.catalog_change import CatalogChange, Unfinished, changing_catalog
from target.management.commands.fence_plans import plan_fences
from target.management.commands.volume.accept import list_snapshot_losses
from target.management.commands.volume_facts import (
    InspectedSite,
    VolumeRequest,
    VolumeSurvey,
    check_is_managed,
    describe_lost_registration,
    inspect_sites,
    list_dead_hosts,
    list_replicas,
    open_volume,
)
from target.management.execution.context import Context, handles, intent, step
from target.management.reconcile.shared_catalog import HOSTS
from target.management.reconcile.site_volume import SiteVolume
from target.replication.resync.data_scan import Content, scan_content
from target.volumes.file_volume import FileVolume
from target.volumes.network.network_volume import REQUEST_TIMEOUT_SECONDS
from target.volumes.store_access import StoreUnresponsive, access_store


class _RemovalRequest(Request, frozen=True):
    name: str
    erase: bool = False


class _LocalRemoval(Request, frozen=True):
    name: str
    should_erase: bool
    ended_schedules: tuple[str, ...]


@handles(VOLUME_REMOVE)
async def remove_volume(context: Context, request: VolumeRemoveRequest) -> VolumeRemoveResult:
    """Remove a volume, at both sites if it is replicated. Return what has become of its data at each site."""
    volume = open_volume(context, request.name)
    name = request.name
    is_unpaired = volume.config is not None and context.reloader.config.find_pair(volume.config) is None
    async with changing_catalog(context, needs_peer=False, is_alone=is_unpaired) as change:
        sites = await inspect_sites(change.sites, name)
        replicas = _select_replicas(change, sites, name)
        # A volume that is neither local nor replicated has already been removed, and the command is a repetition.
        is_local = any(not survey.has_pair for _, survey in replicas)
        is_replicated = not is_local and (bool(replicas) or name in change.catalog.volumes)

        await check_disks(replicas, name)
        dead_hosts = list_dead_hosts(sites, name, replicas)  # registered or reserving, but not logged in
        plan = Plan()
        for site, survey in replicas:
            check_is_removable(site, survey, name)
            plan += await plan_removal(site, survey, name, should_erase=request.erase)
            if survey.is_half_copied and not request.erase:
                plan += _plan_kept_half_copy(site, name)
        plan += Plan(losses=tuple(describe_lost_registration(name, host) for host in dead_hosts))

        # The schedules of the volume, and of its group if that becomes empty, end with the volume.
        emptied = _list_emptied_names(change, name, replicas)
        plan += _plan_schedule_ends(change.catalog, emptied)
        if is_replicated:
            plan += plan_absent_peer(change, name) + plan_fences(context, {}, removed=[name])
        await context.present(plan)

        if is_local:
            await _remove_local(context, volume, _LocalRemoval(name, request.erase, emptied), dead_hosts)
        elif is_replicated:
            await unpair(change, name, replicas, Removal((), request.erase, dead_hosts, ended_schedules=emptied))
        elif request.erase:
            context.note("nothing was erased; if an earlier removal has kept the data, delete its store by hand")

        if emptied:
            is_deferred = is_replicated and change.absent_site
            outcome = f"end when {change.absent_site} has removed the volume" if is_deferred else "have ended"
            context.note(f"the schedules of {', '.join(emptied)} {outcome}")

    stores = (RemovedStore(site.facts.name, each.location, request.erase) for site, each in replicas)
    return VolumeRemoveResult(name, tuple(stores), change.absent_site if is_replicated else None)


def _select_replicas(
    change: CatalogChange, sites: Sequence[InspectedSite], name: str
) -> list[tuple[InspectedSite, VolumeSurvey]]:
    """Return this site's local volume ``name``, or else the remaining replicas of that pair. Raises UnknownName."""
    here = sites[0].facts
    if here.volume is not None and not here.volume.has_pair:
        return [(sites[0], here.volume)]

    # A local volume of this name at the peer is another volume, and stays.
    replicas = [(site, survey) for site, survey in list_replicas(sites) if survey.has_pair]
    if not (replicas or name in change.catalog.volumes or here.was_removed):
        guess = did_you_mean(name, here.volumes_by_lun.values()) or suggest_name(name, change.context.array.volumes)
        raise UnknownName(f"there is no volume {name} at {change.context.site}{guess}", name)
    return replicas


def _list_emptied_names(
    change: CatalogChange, name: str, replicas: Sequence[tuple[InspectedSite, VolumeSurvey]]
) -> tuple[str, ...]:
    """Return the scheduled names, of the volume and its group, that select no volume after its removal."""
    config = change.context.reloader.config
    catalog = change.catalog
    names = {each for _, volume in replicas for each in (name, volume.settings.group)}
    names -= change.context.array.volumes.groups.without(name).names
    schedules = (*catalog.schedules.items(), *catalog.backups.items())
    if not any(volume.has_pair for _, volume in replicas):  # the peer may have a volume of the same name
        names -= {key for key, each in schedules if each.site != config.serial}
    return tuple(sorted(names.intersection(key for key, _ in schedules)))


def _plan_kept_half_copy(site: InspectedSite, name: str) -> Plan:
    text = (
        f"{site.facts.name} loses its record that the data of volume {name} is from a copy that never finished, and"
        " would back it up if you added the store again"
    )
    return Plan(losses=(Loss(LossKind.DATA, name, text),))


def _plan_schedule_ends(catalog: Catalog, names: Sequence[str]) -> Plan:
    losses = (
        Loss(LossKind.REDUNDANCY, each, f"the backups of {each} end, and a restore then needs --vault TOKEN")
        for each in names
        if each in catalog.backups
    )
    actions = tuple(f"end the schedules of {each}" for each in names)
    return Plan(actions, tuple(losses))


def check_is_removable(site: InspectedSite, volume: VolumeSurvey, name: str) -> None:
    """Raise UserError unless a command may remove the volume or its pair."""
    where = f"volume {name} at {site.facts.name}"
    first = "delete its pair with pairvol cci pairsplit -S, " if volume.is_paired else ""
    fix = f"{first}change its sections there, and run pairvol config reload"
    check_is_managed(site, volume, name, fix, "restart the array without its --volume")
    if volume.is_offline and volume.has_pair:
        raise UserError(f"{where} is offline, so its pair cannot be deleted", fix="see pairvol health")


async def check_disks(replicas: Sequence[tuple[InspectedSite, VolumeSurvey]], name: str) -> None:
    for site, volume in replicas:
        if volume.is_paired:
            await site.site.run(check_disk, VolumeRequest(name))


@step("volume.check-disk", is_read_only=True)
async def check_disk(context: Context, request: VolumeRequest) -> None:
    """Raise UserError if the replica's disk hangs, because the deletion of its pair would wait for that disk."""
    array = context.array
    try:
        if (volume := array.volumes.get(request.name)) is not None:  # an earlier removal may have hidden it
            await volume.stalls.check_responds()
    except StoreUnresponsive:
        command = format_command(
            "pairvol volume move {} --site {}", request.name, array.config.site or array.config.serial
        )
        is_connected = array.peer is not None and array.peer.rpc is not None
        raise UserError(
            f"volume {request.name}: disk I/O is stalled at {context.site}, so its pair cannot be deleted",
            fix=f"repair the disk, or first run {command}" if is_connected else "see pairvol health",
        ) from None


async def plan_removal(site: InspectedSite, volume: VolumeSurvey, name: str, *, should_erase: bool = False) -> Plan:
    """Plan to remove the volume from one site. Raises UserError."""
    where = f"volume {name} at {site.facts.name}"
    losses = tuple(
        Loss(LossKind.HOST_DISK, name, f"{host} loses {where}, which it is using") for host in volume.used_by
    )
    if volume.is_named_by_lun:
        problem = f"{where}: an access rule in {site.facts.source} lists LUN {volume.settings.lun}"
        raise UserError(problem, fix="delete it from the rule first")
    losses += await site.site.run(check_removal, _RemovalRequest(name, should_erase))
    action = "erase" if should_erase else "keep"
    return Plan((f"remove {where}, and {action} {volume.location}",), losses)


@step("volume.check-removal", is_read_only=True)
async def check_removal(context: Context, request: _RemovalRequest) -> tuple[Loss, ...]:
    """Return the data, snapshots and exports that the removal loses at this site. Raises UserError."""
    volume = open_volume(context, request.name)
    volume.check_snapshots(may_lose=True)
    if request.erase:
        await _check_erasable(context, volume)
    losses = list(list_snapshot_losses(context.array.snapshots.table.list_records(volume=volume.name), context.site))

    # A volume that still reads from a recovery point has data that its own store lacks.
    config = volume.require()
    point = config.source_point
    is_backed = point is not None and point.is_backing and config.pending is None
    if request.erase and (is_backed or not await _is_empty(context, volume.name)):
        losses.append(Loss(LossKind.DATA, volume.name, f"the data of volume {volume.name} at {context.site} is erased"))
    elif is_backed:
        text = f"the store of volume {volume.name} at {context.site} becomes unusable, because it is not flattened"
        losses.append(Loss(LossKind.DATA, volume.name, text))

    # The peer has ordered the removal while disconnected, and this site has continued to serve hosts.
    if find_imposed_removal(context, volume.name) is not None and volume.has_served_alone:
        text = f"volume {volume.name} loses any writes that {context.site} has acknowledged alone"
        losses.append(Loss(LossKind.DATA, volume.name, text))
    return tuple(losses)


def find_imposed_removal(context: Context, name: str) -> Removal | None:
    """Return the removal of this site's replica that the peer has ordered alone, if there is one."""
    entry = context.catalog.version.catalog.volumes.get(name)
    removal = None if entry is None else entry.removal
    return removal if removal is not None and removal.is_imposed_on(context.array.config.serial) else None


async def _is_empty(context: Context, name: str) -> bool:
    served = context.array.volumes[name]
    return await served.stalls.run_while_responding(lambda: scan_content(served.store)) is Content.EMPTY


async def _check_erasable(context: Context, volume: SiteVolume) -> None:
    """Raise UserError unless the volume has a file or an RBD image that responds, and is known to be its own."""
    if (served := context.array.volumes.get(volume.name)) is None:  # its store may be unmounted, or swapped
        location = volume.path or volume.require().remote_url
        raise UserError(f"volume {volume.name} is offline, so {location} may not be its store", fix="omit --erase")
    await served.stalls.check_responds()

    if isinstance(served.store, RbdVolume):
        await _check_has_only_own_snapshots(served.store)
    elif served.backend.regular_file is None:
        problem = f"--erase deletes only regular files and RBD images, and volume {volume.name} has neither"
        raise UserError(problem, fix="omit the option")
    elif isinstance(store := served.store, FileVolume) and not await access_store(store.path, store.file.is_at_path):
        raise UserError(f"{store.path} is no longer the file of volume {volume.name}", fix="omit --erase")


async def _check_has_only_own_snapshots(store: RbdVolume) -> None:
    try:
        names = await asyncio.wait_for(store.image.list_snapshots(), REQUEST_TIMEOUT_SECONDS)
    except TimeoutError:
        raise UserError(f"{store.name}: no response from Ceph", fix="check ceph status") from None
    if foreign := [name for name in names if not name.startswith(NAME_PREFIX)]:
        fix = format_command("run rbd snap rm {}@{}, or omit --erase", store.image.name.spec, foreign[0])
        raise UserError(f"{store.name} has snapshots that pairvol has not made", fix=fix)


def plan_absent_peer(change: CatalogChange, name: str) -> Plan:
    if (peer := change.absent_site) is None:
        return Plan()
    text = (
        f"{peer}, which is not connected and may be serving {name}, takes it from its hosts when it connects (if it has"
        " acknowledged writes alone, they are never replicated, and the removal needs a confirmation there)"
    )
    return Plan(
        (f"remove volume {name} at {peer} when it connects, and keep its store",),
        (Loss(LossKind.HOST_DISK, name, text),),
    )


async def _remove_local(
    context: Context, volume: SiteVolume, removal: _LocalRemoval, dead_hosts: Sequence[str]
) -> None:
    """Hide a local volume from its hosts, and remove it. After a crash, the stored intent completes that."""
    before = volume.require().pending
    with context.job.protected():
        async with context.intending(resume_removal, volume.name, removal):
            await volume.set_pending(Pending.REMOVE)
            try:
                volume.check_unreserved(dead_hosts)  # a host may have registered since the plan
            except UserError:
                await volume.set_pending(before)
                raise
            await _remove_hidden(context, volume, removal)


@intent("volume remove")
async def resume_removal(context: Context, request: _LocalRemoval) -> None:
    """Complete the removal of a local volume if it has been hidden from its hosts."""
    async with context.this_site():
        volume = open_volume(context, request.name)
        if volume.config is not None and volume.config.pending is Pending.REMOVE:
            await _remove_hidden(context, volume, request)


async def _remove_hidden(context: Context, volume: SiteVolume, removal: _LocalRemoval) -> None:
    def forget(catalog: Catalog) -> Catalog:
        catalog = catalog.without_local_volume(context.array.config.serial, volume.name)
        return catalog.without_schedules(removal.ended_schedules)

    change = CatalogChange(context, None)  # the change has no effect at the peer
    if forget(change.catalog) != change.catalog:
        await change.commit(forget, HOSTS)
    await volume.remove(should_erase=removal.should_erase)


async def unpair(
    change: CatalogChange, name: str, replicas: Sequence[tuple[InspectedSite, VolumeSurvey]], removal: Removal
) -> None:
    """Commit ``removal`` to the catalog, and wait until the sites have executed it. Raises UserError.

    If a site refuses the removal while the pair still exists, the old catalog entry is restored, so that the volume is
    served as before.
    """
    context = change.context
    if (before := change.catalog.volumes.get(name)) is None:
        raise UserError(f"an earlier command has already removed the pair of {name}", fix="see pairvol health")

    def is_same_pair() -> bool:
        entry = change.catalog.volumes.get(name)
        return entry is not None and replace(entry, removal=None) == replace(before, removal=None)

    with_snapshots = tuple(site.facts.serial for site, volume in replicas if volume.has_snapshots)
    removal = replace(removal, loses_snapshots_at=with_snapshots)  # the plan has listed them

    # The peer may have made its replica a local volume while it was disconnected. This removal must keep that volume.
    # ``kept_at`` lists the sites that keep the volume; ``alone_at`` is the site that has acted without its peer.
    peer_removal = find_imposed_removal(context, name)
    if peer_removal is not None and peer_removal.is_kept_alone:
        peer_serial = peer_removal.alone_at
        removal = replace(removal, kept_at=(*removal.kept_at, peer_serial))

    # If this command runs without the peer, record that, so that this site does not wait and the peer erases nothing.
    if change.peer is None:
        removal = replace(removal, alone_at=context.array.config.serial)

    try:
        await change.remove_volume(name, replace(before, removal=removal))
    except Unfinished:  # only the wait has ended; the removal continues in the background
        raise
    except UserError:
        control = open_volume(context, name).control
        if is_same_pair() and control is not None and control.replica.role is not PairRole.SMPL:
            with suppress(UserError):
                await change.commit(lambda catalog: catalog.with_volume(name, before), name_volume(name))
        raise

    # A reconciler cancels the removal if the replica to keep is no longer the current primary.
    if is_same_pair() and change.catalog.volumes[name].removal is None:
        raise UserError(
            f"the primary replica of {name} has moved or failed during the command, so nothing was changed",
            fix="see pairvol health",
        )
