"""The commands ``volume remove`` and ``volume set``, which delete a volume's pair. [IO]

``volume set`` keeps the volume. For another mode, it orders a new pair on the same stores. For another group, fence
level or read mode, it keeps the pair too.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from storage_model.errors import UnknownName, UserError, did_you_mean, suggest_name
from storage_model.health.facts import name_volume
from storage_model.management.catalog import (
    Catalog,
    Mode,
    Reconfiguration,
    Removal,
    VolumeSettings,
)
from storage_model.management.command import Request
from storage_model.management.plan import Loss, LossKind, Plan
from storage_model.management.volumes import (
    VOLUME_REMOVE,
    VOLUME_SET,
    RemovedStore,
    VolumeRemoveRequest,
    VolumeRemoveResult,
    VolumeResult,
    VolumeSetRequest,
)
from storage_model.pair.states import PairRole, PairState
from target.ceph.rbd_snapshots import NAME_PREFIX
from target.ceph.rbd_volume import RbdVolume
from target.configuration.volumes import Pending, check_name
from target.management.commands.catalog_change import CatalogChange, Unfinished, changing_catalog
from target.management.commands.snapshots import list_space_needs
from target.management.commands.volume import add
from target.management.commands.volume.accept import list_snapshot_losses
from target.management.commands.volume.facts import (
    InspectedSite,
    VolumeFacts,
    VolumeRequest,
    check_is_managed,
    describe_lost_registration,
    inspect_sites,
    list_dead_hosts,
    list_replicas,
    open_volume,
)
from target.management.commands.volume.grouping import check_rules, choose_local_group, list_schedule_losses
from target.management.execution.context import Context, handles, intent, step
from target.management.execution.space import measure_allocation
from target.management.reconcile.shared_catalog import HOSTS
from target.management.reconcile.site_volume import SiteVolume
from target.replication.resync.data_scan import has_data
from target.volumes.file_volume import FileVolume
from target.volumes.network_volume import REQUEST_TIMEOUT_SECONDS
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
    volume, name = open_volume(context, request.name), request.name
    is_unpaired = volume.config is not None and context.reloader.config.find_pair(volume.config) is None
    async with changing_catalog(context, needs_peer=False, is_alone=is_unpaired) as change:
        sites = await inspect_sites(change.sites, name)
        own, entry = sites[0].facts.volume, change.catalog.volumes.get(name)
        is_local = own is not None and not own.has_pair
        replicas = list_replicas(sites[:1]) if is_local else [each for each in list_replicas(sites) if each[1].has_pair]
        if not (replicas or entry or sites[0].facts.was_removed):
            guess = did_you_mean(name, sites[0].facts.volumes_by_lun.values())
            raise UnknownName(
                f"there is no volume {name} at {context.site}{guess or suggest_name(name, context.array.volumes)}", name
            )
        await _check_disks(replicas, name)
        plan, dead_hosts = Plan(), list_dead_hosts(sites, name, replicas)
        for site, each in replicas:
            _check_managed(site, each, name)
            plan += await _plan_removal(site, each, name, should_erase=request.erase)
        plan += Plan(losses=tuple(describe_lost_registration(name, host) for host in dead_hosts))
        is_replicated = not is_local and bool(replicas or entry)
        # An absent peer may keep serving the volume, and then still needs its schedules.
        emptied = () if is_replicated and change.absent_site else _list_emptied_names(change, name, replicas)
        plan += _plan_schedule_ends(change.catalog, emptied)
        await context.present(plan + _plan_absent_peer(change, name) if is_replicated else plan)
        if is_local:
            await _remove_local(context, volume, _LocalRemoval(name, request.erase, emptied), dead_hosts)
        elif is_replicated:
            await _unpair(change, name, replicas, Removal((), request.erase, dead_hosts, ended_schedules=emptied))
        elif request.erase:
            context.note("nothing was erased; if an earlier removal has kept the data, delete its store by hand")
        if emptied:
            context.note(f"the schedules of {', '.join(emptied)} have ended")
    stores = (RemovedStore(site.facts.name, each.location, request.erase) for site, each in replicas)
    return VolumeRemoveResult(name, tuple(stores), change.absent_site if is_replicated else None)


def _list_emptied_names(
    change: CatalogChange, name: str, replicas: Sequence[tuple[InspectedSite, VolumeFacts]]
) -> tuple[str, ...]:
    """Return the scheduled names, of the volume and its group, that select no volume after its removal."""
    config, catalog = change.context.reloader.config, change.catalog
    names = {each for _, volume in replicas for each in (name, volume.settings.group)}
    names -= change.context.array.volumes.groups.without(name).names
    schedules = (*catalog.schedules.items(), *catalog.backups.items())
    if not any(volume.has_pair for _, volume in replicas):  # the peer may have a volume of the same name
        names -= {key for key, each in schedules if each.site != config.serial}
    return tuple(sorted(names.intersection(key for key, _ in schedules)))


def _plan_schedule_ends(catalog: Catalog, names: Sequence[str]) -> Plan:
    texts = (
        f"the backups of {each} end, and a restore then needs --vault TOKEN"
        for each in names
        if each in catalog.backups
    )
    actions = tuple(f"end the schedules of {each}" for each in names)
    return Plan(actions, tuple(Loss(LossKind.REDUNDANCY, text) for text in texts))


def _check_managed(site: InspectedSite, volume: VolumeFacts, name: str) -> None:
    """Raise UserError unless a command may remove the volume or its pair."""
    where = f"volume {name} at {site.facts.name}"
    first = "delete its pair with pairvol cci pairsplit -S, " if volume.is_paired else ""
    check_is_managed(site, volume, name, f"{first}change its sections there, and run pairvol config reload")
    if volume.is_offline and volume.has_pair:
        raise UserError(f"{where} is offline, so its pair cannot be deleted", fix="see pairvol health")


async def _check_disks(replicas: Sequence[tuple[InspectedSite, VolumeFacts]], name: str) -> None:
    for site, volume in replicas:
        if volume.is_paired:
            await site.site.run(check_disk, VolumeRequest(name))


@step("volume.check-disk", is_read_only=True)
async def check_disk(context: Context, request: VolumeRequest) -> None:
    """Raise UserError if the replica's disk hangs, because the deletion of its pair would wait for that disk."""
    array = context.array
    try:
        if (volume := array.volumes.get(request.name)) is not None:  # an earlier removal may have hidden it
            await volume.check_responds()
    except StoreUnresponsive:
        command = f"pairvol volume move {request.name} --site {array.config.site or array.config.serial}"
        is_connected = array.peer is not None and array.peer.rpc is not None
        raise UserError(
            f"volume {request.name}: disk I/O is stalled at {context.site}, so its pair cannot be deleted",
            fix=f"repair the disk, or first run {command}" if is_connected else "see pairvol health",
        ) from None


async def _plan_removal(site: InspectedSite, volume: VolumeFacts, name: str, *, should_erase: bool = False) -> Plan:
    """Plan to remove the volume from one site. Raises UserError."""
    where = f"volume {name} at {site.facts.name}"
    losses = tuple(Loss(LossKind.HOST_DISK, f"{host} loses {where}, which it is using") for host in volume.used_by)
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
    losses = list(list_snapshot_losses(context.array.snapshots.list_records(volume=volume.name), context.site))
    if request.erase and await has_data(context.array.volumes[volume.name].store):
        losses.append(Loss(LossKind.DATA, f"the data of volume {volume.name} at {context.site} is erased"))
    if _find_imposed_removal(context, volume.name) is not None and volume.has_served_alone:
        text = f"volume {volume.name} loses any writes that {context.site} has acknowledged alone"
        losses.append(Loss(LossKind.DATA, text))
    return tuple(losses)


def _find_imposed_removal(context: Context, name: str) -> Removal | None:
    """Return the removal of this site's replica that the peer has ordered alone, if there is one."""
    entry = context.catalog.version.catalog.volumes.get(name)
    removal = None if entry is None else entry.removal
    return removal if removal is not None and removal.is_imposed_on(context.array.config.serial) else None


async def _check_erasable(context: Context, volume: SiteVolume) -> None:
    """Raise UserError unless the volume has a file or an RBD image that responds, and is known to be its own."""
    if (served := context.array.volumes.get(volume.name)) is None:  # its store may be unmounted, or swapped
        location = volume.path or volume.require().remote_url
        raise UserError(f"volume {volume.name} is offline, so {location} may not be its store", fix="omit --erase")
    await served.check_responds()
    if isinstance(served.store, RbdVolume):
        await _check_has_only_own_snapshots(served.store)
    elif served.backend.regular_file is None:
        problem = f"--erase deletes only regular files and RBD images, and volume {volume.name} has neither"
        raise UserError(problem, fix="omit the option")
    elif isinstance(store := served.store, FileVolume) and not await access_store(store.path, store.is_at_path):
        raise UserError(f"{store.path} is no longer the file of volume {volume.name}", fix="omit --erase")


async def _check_has_only_own_snapshots(store: RbdVolume) -> None:
    try:
        names = await asyncio.wait_for(store.image.list_snapshots(), REQUEST_TIMEOUT_SECONDS)
    except TimeoutError:
        raise UserError(f"{store.name}: no response from Ceph", fix="check ceph status") from None
    if foreign := [name for name in names if not name.startswith(NAME_PREFIX)]:
        fix = f"run rbd snap rm {store.image.name.spec}@{foreign[0]}, or omit --erase"
        raise UserError(f"{store.name} has snapshots that pairvol has not made", fix=fix)


def _plan_absent_peer(change: CatalogChange, name: str) -> Plan:
    if (peer := change.absent_site) is None:
        return Plan()
    text = (
        f"{peer}, which is not connected and may be serving {name}, takes it from its hosts when it connects (if it has"
        " acknowledged writes alone, they are never replicated, and the removal needs a confirmation there)"
    )
    return Plan(
        (f"remove volume {name} at {peer} when it connects, and keep its store",), (Loss(LossKind.HOST_DISK, text),)
    )


async def _remove_local(
    context: Context, volume: SiteVolume, removal: _LocalRemoval, dead_hosts: Sequence[str]
) -> None:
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


async def _unpair(
    change: CatalogChange, name: str, replicas: Sequence[tuple[InspectedSite, VolumeFacts]], removal: Removal
) -> None:
    """Commit ``removal``, and wait for it. If a site refuses it while the pair exists, serve the volume as before."""
    context = change.context
    if (before := change.catalog.volumes.get(name)) is None:
        raise UserError(f"an earlier command has already removed the pair of {name}", fix="see pairvol health")

    def is_same_pair() -> bool:
        entry = change.catalog.volumes.get(name)
        return entry is not None and replace(entry, removal=None) == replace(before, removal=None)

    with_snapshots = tuple(site.facts.serial for site, volume in replicas if volume.has_snapshots)
    removal = replace(removal, loses_snapshots_at=with_snapshots)  # the plan has listed them
    if (earlier := _find_imposed_removal(context, name)) is not None and earlier.is_kept_alone:
        removal = replace(removal, kept_at=(*removal.kept_at, earlier.alone_at))  # with its hosts and the WWID
    if change.peer is None:
        removal = replace(removal, alone_at=context.array.config.serial)
    try:
        await change.remove_volume(name, replace(before, removal=removal))
    except Unfinished:
        raise
    except UserError:
        control = open_volume(context, name).control
        if is_same_pair() and control is not None and control.replica.role is not PairRole.SMPL:
            with suppress(UserError):
                await change.commit(lambda catalog: catalog.with_volume(name, before), name_volume(name))
        raise
    if is_same_pair() and change.catalog.volumes[name].removal is None:
        raise UserError(
            f"the primary replica of {name} has moved or failed during the command, so nothing was changed",
            fix="see pairvol health",
        )


@handles(VOLUME_SET)
async def set_volume(context: Context, request: VolumeSetRequest) -> VolumeResult:
    """Start or stop replicating a volume, or change its mode, group, fence level or read mode."""
    name = check_name(request.name, "volume name")
    if (config := open_volume(context, name).config) is not None:
        config.check_not_in_vault()
    is_local = config is not None and not context.reloader.config.is_paired(config)
    stays_local = is_local and request.mode is None
    async with changing_catalog(context, needs_peer=request.mode is not Mode.LOCAL and not stays_local) as change:
        with suppress(UserError):  # a removal that is stuck is reported below
            await change.wait_for_removal(name)
        before = await inspect_sites(change.sites, name)
        replicas = list_replicas(before)
        if not (replicas if request.mode is not Mode.LOCAL else before[0].facts.volume):
            raise UnknownName(
                f"there is no volume {name} at {context.site}{suggest_name(name, context.array.volumes)}", name
            )
        volume = replicas[0][1]
        entry = change.catalog.volumes.get(name) if volume.has_pair else None
        ordered = volume.settings if entry is None else volume.settings.with_pair_settings(entry.settings)
        settings = _merge_settings(context, ordered, request)
        if settings.mode is Mode.LOCAL and not volume.is_paired and _find_reconfiguration(change, name):
            await _abandon_reconfiguration(change, name)
        elif settings.mode is Mode.LOCAL and volume.has_pair:
            await _stop_replicating(change, before, name, settings)
        elif settings.mode is Mode.LOCAL and settings != volume.settings:
            await _regroup_local(change, replicas[0], name, settings)
        elif volume.has_pair and settings.mode is not volume.settings.mode:
            await _replicate_again(change, before, name, settings)
        elif volume.has_pair and not settings == ordered == volume.settings:
            await _change_settings(change, before, name, settings)
        elif settings.mode is not Mode.LOCAL and (addition := await add.plan_addition(change, before, name, settings)):
            await context.present(addition.plan)
            await add.replicate(change, name, addition)
        else:
            await context.present(Plan())
        sites = change.sites[:1] if settings.mode is Mode.LOCAL else change.sites
        result = add.describe_result(name, before[: len(sites)], await inspect_sites(sites, name))
    return result if settings.mode is Mode.LOCAL else await add.wait_until_protected(context, result)


def _merge_settings(context: Context, settings: VolumeSettings, request: VolumeSetRequest) -> VolumeSettings:
    mode = request.mode or settings.mode
    add.check_fence(request.fence, mode)
    add.check_reads(request.reads, mode)
    settings = replace(settings, reads=(request.reads or settings.reads) if mode is Mode.STRETCHED else "confirmed")
    if mode is Mode.LOCAL:
        default = choose_local_group(context.array.volumes.groups, request.name, settings)
        group = default if request.group is None else check_name(request.group, "--group")
        return replace(settings, mode=mode, group=group, fence="never")
    group = check_name(settings.group or request.name if request.group is None else request.group, "--group")
    merged = replace(settings, mode=mode, group=group)
    default = settings.fence if mode is settings.mode else add.choose_default_fence(context.reloader.config, merged)
    return replace(merged, fence=request.fence or default)


def _check_source(site: InspectedSite, volume: VolumeFacts, name: str) -> None:
    """Raise UserError unless the replica at ``site`` keeps all data and the WWID when its pair is deleted."""
    _check_managed(site, volume, name)
    if volume.role is PairRole.S_VOL or not volume.is_current:
        group = volume.settings.group
        raise UserError(
            f"volume {name} at {site.facts.name} is not the primary replica with all data",
            fix=f"run the command at the other site, or first run pairvol pair swap {group} here (if that site is"
            f" lost: pairvol pair takeover {group})",
        )


async def _regroup_local(
    change: CatalogChange, replica: tuple[InspectedSite, VolumeFacts], name: str, settings: VolumeSettings
) -> None:
    """Move a local volume to another group, in one write of the site record. Its hosts notice nothing."""
    context = change.context
    site, volume = replica
    check_is_managed(site, volume, name, "set its key group there, and run pairvol config reload")
    check_rules(context, [site], name, settings)
    losses = list_schedule_losses(context, name, volume.settings.group, settings.group)
    plan = Plan((f"put volume {name} into group {settings.group}",), tuple(losses))
    await context.present(plan + add.plan_inherited_backups(context, name, [site], settings.group))
    with context.job.protected():
        await open_volume(context, name).set_group(settings.group)


def _find_reconfiguration(change: CatalogChange, name: str) -> Reconfiguration | None:
    entry = change.catalog.volumes.get(name)
    return entry.removal if entry is not None and isinstance(entry.removal, Reconfiguration) else None


async def _abandon_reconfiguration(change: CatalogChange, name: str) -> None:
    """Serve the volume as a local one, although an interrupted command has ordered a new pair for it."""
    context = change.context
    serial = context.array.config.serial
    order = _find_reconfiguration(change, name)
    assert order is not None
    losses = [Loss(LossKind.REDUNDANCY, f"volume {name} is not replicated again, and each site keeps its own")]
    if order.hidden_at == serial:
        text = f"volume {name} at {context.site} has a new WWID, and lacks all writes since its pair was deleted"
        losses.append(Loss(LossKind.DATA, text))
    await context.present(Plan((f"make volume {name} a local volume at {context.site}",), tuple(losses)))
    entry = replace(change.catalog.volumes[name], removal=Removal(order.kept_at, dead_hosts=order.dead_hosts))
    await change.commit(lambda catalog: catalog.with_volume(name, entry), name_volume(name))
    await open_volume(context, name).set_pending(None)


async def _stop_replicating(
    change: CatalogChange, sites: Sequence[InspectedSite], name: str, settings: VolumeSettings
) -> None:
    replicas = [(site, volume) for site, volume in list_replicas(sites) if volume.has_pair]
    (here, own), *others = replicas
    _check_source(here, own, name)
    check_rules(change.context, [here], name, settings)
    if (earlier := _find_imposed_removal(change.context, name)) is not None and earlier.is_kept_alone:
        raise UserError(f"the other site has kept volume {name} and its WWID", fix="see pairvol health")
    control = open_volume(change.context, name).control
    if change.absent_site and control is not None and control.replica.is_failover_ready:
        raise UserError(
            f"{change.absent_site} is not connected and may still take over volume {name}, so nothing was changed",
            fix="repeat the command when the tiebreak is decided; see pairvol health",
        )
    await _check_disks(replicas, name)
    dead_hosts = list_dead_hosts(sites, name, replicas)
    losses = (
        Loss(LossKind.REDUNDANCY, f"volume {name} exists only at {here.facts.name}"),
        *list_schedule_losses(change.context, name, own.settings.group, settings.group),
        *add.plan_inherited_backups(change.context, name, [here], settings.group).losses,
        *(describe_lost_registration(name, host) for host in dead_hosts),
    )
    plan = Plan((f"make volume {name} a local volume at {here.facts.name}",), losses)
    for site, volume in others:
        _check_managed(site, volume, name)
        plan += await _plan_removal(site, volume, name)
    await change.context.present(plan + _plan_absent_peer(change, name))
    kept_at = (here.facts.serial,)
    removal = Removal(kept_at, dead_hosts=dead_hosts, source=here.facts.serial, group=settings.group)
    await _unpair(change, name, replicas, removal)


@step("volume.plan-overwriting", is_read_only=True)
async def plan_overwriting(context: Context, request: VolumeRequest) -> Plan:
    """Return the space in which the volume's snapshots preserve its data while a copy overwrites all of it."""
    volume, records = (
        context.array.volumes.require(request.name),
        context.array.snapshots.list_records(volume=request.name),
    )
    if not any(each.is_usable and not each.kind.is_temporary for each in records):
        return Plan()
    await volume.check_responds()
    file = volume.backend.regular_file
    data_bytes = volume.size_bytes if file is None else await measure_allocation(file)
    return Plan(space=await list_space_needs(context, {volume.name: data_bytes}))


def _list_paired(sites: Sequence[InspectedSite], name: str) -> list[tuple[InspectedSite, VolumeFacts]]:
    """Return both replicas, the P-VOL first. Raises UserError unless they are paired, and commands may change them."""
    replicas = sorted(list_replicas(sites), key=lambda each: each[1].role is not PairRole.P_VOL)
    if len(replicas) < 2 or not all(volume.is_paired for _, volume in replicas):
        raise UserError(f"volume {name} is not paired at both sites", fix="see pairvol health")
    for site, volume in replicas:
        _check_managed(site, volume, name)
    return replicas


def _plan_group(
    change: CatalogChange, sites: Sequence[InspectedSite], name: str, settings: VolumeSettings
) -> tuple[Loss, ...]:
    """Return what a replicated volume loses in the group of ``settings``. Raises UserError if it cannot be there."""
    context = change.context
    replicas = _list_paired(sites, name)
    source, p_vol = replicas[0]
    check_rules(context, sites, name, settings)
    if settings.group == p_vol.settings.group and settings.mode is p_vol.settings.mode:
        return ()
    add.check_group_site(add.find_group_site(context, sites, name, settings.group), source, name, settings)
    return (
        *list_schedule_losses(context, name, p_vol.settings.group, settings.group),
        *add.plan_inherited_backups(context, name, sites, settings.group).losses,
        *(
            Loss(LossKind.SNAPSHOTS, f"snapshot {each} at {site.facts.name} cannot be restored across two groups")
            for site, volume in replicas
            for each in (volume.group_snapshots if settings.group != volume.settings.group else ())
        ),
    )


async def _change_settings(
    change: CatalogChange, sites: Sequence[InspectedSite], name: str, settings: VolumeSettings
) -> None:
    """Give the pair another group, fence level or read mode. It keeps mirroring, and both sites keep serving hosts."""
    context = change.context
    replicas = _list_paired(sites, name)
    in_force = replicas[0][1].settings
    control = open_volume(context, name).control
    if (before := change.catalog.volumes.get(name)) is None or before.removal is not None or control is None:
        raise UserError(f"an earlier command is removing the pair of {name}", fix="see pairvol health")
    if control.replica.state is not PairState.PAIR and settings != in_force:
        raise UserError(
            f"volume {name} is {control.replica.state.label}, and its settings can change only while it is in sync",
            fix="repeat the command when it is; see pairvol health",
        )
    if not control.settings.can_enter(settings.group):
        raise UserError(
            f"group {settings.group} is not ready to fail over, so volume {name} would lose its protection there",
            fix="repeat the command when all volumes of the group are in sync; see pairvol health",
        )
    await _check_disks(replicas, name)
    action = f"give volume {name} group {settings.group}, fence level {settings.fence} and {settings.reads} reads"
    await context.present(Plan((action,), _plan_group(change, sites, name, settings)))
    entry = replace(before, settings=before.settings.with_pair_settings(settings))
    try:
        await change.commit(lambda catalog: catalog.with_volume(name, entry), name_volume(name))
    except Unfinished:
        raise
    except UserError:  # a site has refused the settings, so they have not come into force
        with suppress(UserError):
            await change.commit(lambda catalog: catalog.with_volume(name, before), name_volume(name))
        raise


async def _replicate_again(
    change: CatalogChange, sites: Sequence[InspectedSite], name: str, settings: VolumeSettings
) -> None:
    """Replace the pair by one of another mode. The P-VOL serves its hosts throughout."""
    context = change.context
    replicas = _list_paired(sites, name)
    (source, p_vol), (target, s_vol) = replicas
    _check_source(source, p_vol, name)
    await _check_disks(replicas, name)
    group_losses = _plan_group(change, sites, name, settings)
    dead_hosts = list_dead_hosts(sites, name, replicas)
    copy = f"the replica of {name} at {target.facts.name}"
    duration = "for a moment" if settings.mode is Mode.STRETCHED else "as long as that is the passive one"
    losses = (
        Loss(LossKind.REDUNDANCY, f"{copy} is overwritten, and is unusable until the copy has completed"),
        *group_losses,
        *(Loss(LossKind.HOST_DISK, f"{host} loses its paths to {copy} {duration}") for host in s_vol.used_by),
        *(describe_lost_registration(name, host) for host in dead_hosts),
    )
    plan = Plan((f"make volume {name} {settings.mode}, in group {settings.group}",), losses)
    await context.present(plan + await target.site.run(plan_overwriting, VolumeRequest(name)))
    kept_at = source.facts.serial, target.facts.serial
    order = Reconfiguration(
        kept_at, dead_hosts=dead_hosts, hidden_at=target.facts.serial, source=source.facts.serial, settings=settings
    )
    await _unpair(change, name, replicas, order)
