"""The plan that replicates a volume, and its entry into the catalog, for ``volume add`` and ``volume set``. [IO]"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

from storage_model.disk_identity import DiskIdentity
from storage_model.errors import UserError
from storage_model.formats import Request
from storage_model.options.sizes import format_exact_size
from storage_model.pair.states import PairRole
from storage_model.shell import format_command
from target.api.commands.volumes import VolumeAddRequest
from target.api.plan import Loss, LossKind, Plan
from target.api.site_facts import name_volume
from target.catalog.catalog import Creation, Host, Removal, VolumeEntry
from target.catalog.settings import Mode, ReadMode, VolumeSettings
from target.configuration.site_record import Store
from target.configuration.volumes import Pending
from target.management.commands.catalog_change import CatalogChange, Unfinished
from target.management.commands.volume.add_options import parse_identity
from target.management.commands.volume.add_stores import (
    NewStore,
    StoreRequest,
    advise_erase,
    choose_own_store,
    choose_store,
    plan_filling,
    plan_store,
)
from target.management.commands.volume.grouping import grant_new_member, plan_membership
from target.management.commands.volume.lun_choice import choose_lun
from target.management.commands.volume_facts import (
    InspectedSite,
    VolumeRequest,
    VolumeSurvey,
    check_is_managed,
    describe_lost_registration,
    list_dead_hosts,
    list_replicas,
    measure_data,
    open_volume,
    probe_data,
)
from target.management.execution.context import Context, step
from target.management.reconcile.shared_catalog import HOSTS
from target.management.reconcile.stores import list_overwrite_losses
from target.replication.resync.data_scan import Content


class _DeadHostsRequest(Request, frozen=True):
    name: str
    hosts: tuple[str, ...]


@dataclass(slots=True)
class _ReplicaStores:
    """The stores of a planned pair. ``new`` has those that ``plan`` adds, by the serial number of their site."""

    plan: Plan = field(default_factory=Plan)
    new: dict[str, NewStore] = field(default_factory=dict)
    given: Store | None = None
    """This site's new store, if the request names one."""
    with_data: list[InspectedSite] = field(default_factory=list)
    unchecked: list[InspectedSite] = field(default_factory=list)
    """The sites whose stores look empty, but were only sampled."""


@dataclass(frozen=True, slots=True)
class Addition:
    """The planned entry of a replicated volume. ``own_store`` is this site's store, if it was given."""

    entry: VolumeEntry
    plan: Plan
    own_store: Store | None
    identity: DiskIdentity | None
    dead_hosts: tuple[str, ...]
    """The hosts whose registrations the local volumes lose, because a pair cannot inherit them."""
    hosts: dict[str, Host]
    """The new settings of the hosts that have a grant of the volume's group."""


def check_not_in_catalog(change: CatalogChange, name: str) -> None:
    if name in change.catalog.volumes:
        peer = change.context.array.config.peer_site_name
        raise UserError(
            f"an earlier command for volume {name} has not completed at both sites",
            fix=f"choose another name, or wait until {peer} is connected and pairvol health lists no pending change",
        )


async def plan_addition(
    change: CatalogChange,
    sites: Sequence[InspectedSite],
    name: str,
    settings: VolumeSettings,
    request: VolumeAddRequest | None = None,
) -> Addition | None:
    """Plan to replicate the volume ``name``, or return None if its pair exists. Raises UserError.

    ``request`` is that of ``volume add``, and None for ``volume set``.
    """
    context = change.context
    replicas = list_replicas(sites)
    if _is_paired(change, name, replicas):
        return None

    physical = next((volume.settings.physical for _, volume in replicas), settings.physical)
    requested_lun = None if request is None else request.lun
    settings = replace(settings, lun=choose_lun(change, sites, name, requested_lun), physical=physical)
    plan = plan_membership(context, sites, name, settings)
    dead_hosts = list_dead_hosts(sites, name, replicas)  # registered or reserving, but not logged in
    plan += Plan(losses=tuple(describe_lost_registration(name, host) for host in dead_hosts))

    stores = await _choose_stores(context, sites, name, settings, request)
    plan += stores.plan

    identity = None if request is None else parse_identity(request)
    # With an identity, this site must be the source, which gives the pair its WWID.
    if identity is not None and sites[0] not in stores.with_data:
        stores.with_data.append(sites[0])
    _check_device_is_empty(sites, stores, name)
    source = _choose_source(context, sites, stores.with_data, name, settings)
    _check_has_no_twin(sites, source, name)

    # Choose the LUN again, now that the source is known. If both sites have the volume, the source keeps its LUN,
    # because hosts know that one.
    source_first = sorted(sites, key=lambda site: site is not source)
    settings = replace(settings, lun=choose_lun(change, source_first, name, requested_lun))
    for site, volume in replicas:
        plan += _plan_lun_change(site, volume, name, settings.lun)
    plan += await _plan_initial_copy(sites, source, name, settings, stores)

    creation = Creation(
        source.facts.serial,
        after_epoch=max(site.facts.epoch for site in sites),
        is_empty=not (replicas or stores.with_data or stores.unchecked),
        should_overwrite=_find_replaced(replicas) is not None,
    )
    adopted_at = tuple(site.facts.serial for site, _ in replicas)
    if stores.given:
        adopted_at += (sites[0].facts.serial,)
    entry = VolumeEntry(settings, creation, adopted_at)

    action = f"replicate volume {name} from {source.facts.name}, in group {settings.group}"
    plan += Plan((action,), list_read_losses(name, settings))
    if name not in change.catalog.volumes:
        plan += plan_inherited_hosts(change, name, sites, source)
    hosts = grant_new_member(change.catalog, sites, name, settings, is_new=not _is_served(replicas))
    return Addition(entry, plan, stores.given, identity, dead_hosts, hosts)


def _is_served(replicas: Sequence[tuple[InspectedSite, VolumeSurvey]]) -> bool:
    """Return False if the volume is absent, or only an interrupted ``volume add`` has left it, hidden."""
    return any(volume.pending not in (Pending.CREATE, Pending.IMPORT) for _, volume in replicas)


def list_read_losses(name: str, settings: VolumeSettings, before: ReadMode = ReadMode.CONFIRMED) -> tuple[Loss, ...]:
    """Return the loss by a change from the read mode ``before`` to that of ``settings``."""
    text = f"hosts can read stale data from {name} after a site's machine was paused, as a VM can be"
    return (
        (Loss(LossKind.DATA, name, text),) if settings.reads is ReadMode.LEASE and before is not ReadMode.LEASE else ()
    )


async def _choose_stores(
    context: Context,
    sites: Sequence[InspectedSite],
    name: str,
    settings: VolumeSettings,
    request: VolumeAddRequest | None,
) -> _ReplicaStores:
    """Adopt each site's existing volume or choose a new store, and find out which have data. Raises UserError."""
    stores = _ReplicaStores()
    replaced = _find_replaced(list_replicas(sites))  # the site of a former S-VOL, which may be overwritten
    for site in sites:
        if (volume := site.facts.volume) is not None:
            _check_adoption(site, volume, name, settings)
            content = Content.EMPTY if site is replaced else await site.site.run(probe_data, VolumeRequest(name))
        else:
            # A store in the request is for this site, which is the first.
            if request is not None and site is sites[0] and (request.file or request.nbd or request.rbd):
                store, stores.given = await choose_own_store(context, request, settings)
            else:
                store = await site.site.run(choose_store, StoreRequest(name, settings))
            stores.new[site.facts.serial] = store
            stores.plan += plan_store(site, store, settings)
            content = store.content

        if content is Content.DATA:
            stores.with_data.append(site)
        elif content is Content.UNKNOWN:
            stores.unchecked.append(site)
    return stores


async def _plan_initial_copy(
    sites: Sequence[InspectedSite], source: InspectedSite, name: str, settings: VolumeSettings, stores: _ReplicaStores
) -> Plan:
    """Return the space that the copy needs, and the possible loss of data in the unchecked stores."""
    imported = stores.new.get(source.facts.serial)
    data_bytes = imported.allocated_bytes if imported else await source.site.run(measure_data, VolumeRequest(name))

    plan = Plan()
    for site in sites:
        path = stores.new[site.facts.serial].path if site.facts.volume is None else site.facts.volume.location
        plan += await plan_filling(site, path, settings, data_bytes)
        if site in stores.unchecked and site is not source:
            plan += Plan(losses=list_overwrite_losses(Content.UNKNOWN, f"{path} at {site.facts.name}"))
    return plan


def _is_paired(change: CatalogChange, name: str, replicas: Sequence[tuple[InspectedSite, VolumeSurvey]]) -> bool:
    """Return True if the pair ``name`` exists at either site. Raises UserError if it is half removed or configured."""
    known = change.catalog.volumes.get(name)
    paired_count = sum(volume.is_paired for _, volume in replicas)
    if known is not None and known.removal is not None and paired_count < 2:  # too late to cancel the removal
        check_not_in_catalog(change, name)
    if paired_count and known is None and sum(volume.has_pair for _, volume in replicas) < 2:
        raise UserError(f"only one site has pair {name} in its configuration", fix="see pairvol health")
    return paired_count > 0


def plan_inherited_hosts(
    change: CatalogChange, name: str, sites: Sequence[InspectedSite], source: InspectedSite
) -> Plan:
    """Return the exposure of the volume of ``source`` to the hosts of other volumes with its name."""
    hosts = change.catalog.list_volume_hosts(name, [site.facts.serial for site in sites])
    own = change.catalog.list_volume_hosts(name, [source.facts.serial] if source.facts.volume else [])
    text = f"gets access to the data of {name}, because it was given another volume with that name"
    return Plan(losses=tuple(Loss(LossKind.DATA, host, f"{host} {text}") for host in hosts if host not in own))


def _find_replaced(replicas: Sequence[tuple[InspectedSite, VolumeSurvey]]) -> InspectedSite | None:
    """Return the site of a former S-VOL that may be overwritten, because the other site still has the former P-VOL."""
    marked = [site for site, volume in replicas if volume.pending is Pending.REPLACE]
    if len(marked) != 1 or len(replicas) < 2:
        return None
    # A source that was replaced or restored since has an earlier epoch.
    return marked[0] if all(site.facts.epoch >= marked[0].facts.epoch for site, _ in replicas) else None


def check_not_half_removed(site: InspectedSite, volume: VolumeSurvey, name: str) -> None:
    if volume.pending is Pending.REMOVE:
        problem = f"the removal of volume {name} at {site.facts.name} was interrupted"
        raise UserError(problem, fix=format_command("first run pairvol volume remove {} there", name))


def _check_adoption(site: InspectedSite, volume: VolumeSurvey, name: str, settings: VolumeSettings) -> None:
    """Raise UserError unless an existing volume can become a replica."""
    where = f"volume {name} at {site.facts.name}"
    adoption = format_command("and add it with --file {} --local", volume.location)
    fix = f"delete its section there, run pairvol config reload, {adoption}"
    if volume.has_pair:
        fix = format_command("run pairvol cci paircreate {}", name)
    check_is_managed(site, volume, name, fix, f"restart the array without its --volume, {adoption}")
    if volume.is_offline:
        raise UserError(f"{where} is offline", fix="see pairvol health")

    if volume.pairing_obstacle:
        problem = f"{where} cannot be replicated: it {volume.pairing_obstacle}"
        raise UserError(problem, fix="add another volume without that setting, and copy the data at a host")
    own = volume.settings
    if (own.block, own.is_thin, own.is_quorum) != (settings.block, settings.is_thin, settings.is_quorum):
        problem = f"{where} has another block size, provisioning or quorum setting"
        fix = format_command("if its data is not needed, first run pairvol volume remove {} there", name)
        if own.is_thin != settings.is_thin:  # a device without WRITE ZEROES implies --full
            fix += "; or remove the volume that is thin, and add it again with its --file, --full and --local"
        raise UserError(problem, fix=fix)
    if own.size_bytes > settings.size_bytes:
        larger, smaller = format_exact_size(own.size_bytes), format_exact_size(settings.size_bytes)
        fix = f"run this command there; or, if it is empty, remove it and add it with the size {smaller} and --local"
        raise UserError(f"{where} has {larger}, and cannot shrink to {smaller}", fix=fix)

    if volume.pending is Pending.RESTORE:
        raise UserError(f"{where} is being restored", fix="see pairvol job list")
    check_not_half_removed(site, volume, name)
    if volume.reserved_by and volume.has_pair:
        raise UserError(
            f"{where} is reserved or registered by {', '.join(volume.reserved_by)}", fix="stop the cluster that uses it"
        )


def _check_has_no_twin(sites: Sequence[InspectedSite], source: InspectedSite, name: str) -> None:
    """Raise UserError if the new replica would get the WWID of another volume at its site."""
    wwid = "" if source.facts.volume is None else source.facts.volume.wwid
    for site in sites:
        if (twin := site.facts.volumes_by_wwid.get(wwid, name)) != name:
            raise UserError(f"volume {twin} at {site.facts.name} has the WWID of {name}", fix="see pairvol health")


def _plan_lun_change(site: InspectedSite, volume: VolumeSurvey, name: str, lun: int) -> Plan:
    """Plan to give an existing volume the ``lun`` of its new pair. Raises UserError."""
    if volume.settings.lun == lun:
        return Plan()

    where = f"volume {name} at {site.facts.name}"
    source = site.facts.source
    move = f"{where} from LUN {volume.settings.lun} to LUN {lun}"
    if volume.is_named_by_lun:
        raise UserError(f"both sites need the same LUN, and {source} names it", fix=f"edit it to move {move}")
    losses = (Loss(LossKind.HOST_DISK, name, f"{host} loses {where} until it rescans") for host in volume.used_by)
    return Plan((f"move {move}",), tuple(losses))


def _check_device_is_empty(sites: Sequence[InspectedSite], stores: _ReplicaStores, name: str) -> None:
    """Raise UserError if both this site's new device and the peer's volume have data."""
    device = stores.new.get(sites[0].facts.serial)
    if device is None or not device.device_bytes or len(stores.with_data) < 2:
        return

    keep = f"to keep it, remove the volume at {sites[1].facts.name}, and add it there with --local on an erased device"
    raise UserError(
        f"volume {name} has data at {sites[1].facts.name}, and so has {device.path}",
        fix=f"to discard the device's data, run {advise_erase(device.path)}; {keep}",
    )


def _choose_source(
    context: Context,
    sites: Sequence[InspectedSite],
    with_data: Sequence[InspectedSite],
    name: str,
    settings: VolumeSettings,
) -> InspectedSite:
    """Return the site that gets the P-VOL, and is the source of the initial copy. Raises UserError.

    The candidates are the sites whose store has data, or else those whose volume hosts use, or else those that have the
    volume, or else both. Among them, the site of the group's P-VOLs is preferred, and then this site.
    """
    replaced = _find_replaced(list_replicas(sites))
    replicas = list_replicas(site for site in sites if site is not replaced)
    if len(with_data) > 1:
        fix = format_command("pairvol volume remove {} at the site whose data you do not need", name)
        if any(volume.has_pair for _, volume in replicas):  # that would remove both volumes
            fix = format_command("pairvol cci paircreate {} --overwrite at the site whose data you want to keep", name)
        raise UserError(
            f"volume {name} has data at both sites, and pairing would overwrite one of them",
            fix=f"run {fix}, and then repeat this command",
        )

    used = [site for site, volume in replicas if volume.used_by]
    candidates = with_data or used or [site for site, _ in replicas] or sites
    group_site = find_group_site(context, sites, name, settings.group)
    source = next((site for site in candidates if site is group_site), candidates[0])

    for site, volume in replicas:
        if site is not source and volume.used_by:
            raise UserError(
                f"volume {name} at {site.facts.name} would be overwritten, but {', '.join(volume.used_by)} uses it",
                fix="log that host out, and repeat this command",
            )
    check_group_site(group_site, source, name, settings)
    return source


def find_group_site(context: Context, sites: Sequence[InspectedSite], name: str, group: str) -> InspectedSite | None:
    """Return the site that has the P-VOLs of the other volumes in ``group``, if there is one."""
    replicas = () if context.array.peer is None else context.array.peer.replicas
    members = (each for each in replicas if each.is_member and each.group.name == each.identity.group == group)
    roles = {each.role for each in members if each.identity.name != name}
    if len(roles) != 1:
        return None
    return sites[0] if PairRole.P_VOL in roles else sites[1]


def check_group_site(site: InspectedSite | None, source: InspectedSite, name: str, settings: VolumeSettings) -> None:
    """Raise UserError if a new P-VOL at ``source`` cannot join a group whose P-VOLs are at ``site``."""
    follows_its_group = settings.mode is Mode.ACTIVE_ACTIVE
    if site is not None and site is not source and not follows_its_group:
        command = format_command("pairvol pair takeover {}", settings.group)
        raise UserError(
            f"volume {name} is at {source.facts.name}, but the primaries of group {settings.group} are at"
            f" {site.facts.name}",
            fix=f"choose another --group, or first run {command} at {source.facts.name}",
        )


@step("volume.drop-registrations")
async def drop_registrations(context: Context, request: _DeadHostsRequest) -> None:
    if (volume := open_volume(context, request.name)).config is not None:
        await volume.drop_registrations(request.hosts)


async def replicate(change: CatalogChange, name: str, addition: Addition) -> None:
    """Commit ``addition``, and wait until hosts see the volume. If a site refuses it, undo the addition."""
    entry = addition.entry
    volume = open_volume(change.context, name)
    is_new = name not in change.catalog.volumes
    if addition.dead_hosts:
        for site in change.sites:
            await site.run(drop_registrations, _DeadHostsRequest(name, addition.dead_hosts))
    with change.context.job.protected():
        if addition.own_store is not None:  # paths stay out of the catalog, so the reconciler adopts this store
            await volume.create(entry.settings, addition.own_store, is_hidden=True, is_raw=bool(addition.identity))
        await import_identity(change.context, name, addition.identity)

    # The undo below needs the state from before the commit.
    local_group = "" if volume.config is None else volume.config.group or ""
    is_own_file_new = volume.config is not None and volume.config.pending is Pending.CREATE
    old_hosts = {key: change.catalog.hosts[key] for key in addition.hosts}
    try:
        await change.commit(
            lambda catalog: catalog.with_volume(name, entry).with_hosts(addition.hosts), name_volume(name), HOSTS
        )
    except Unfinished:
        raise
    except UserError:
        # A site has refused the entry. It is taken back only if this command has added it, and no pair exists.
        if is_new and (volume.control is None or volume.control.replica.role is PairRole.SMPL):
            # The cause of the refusal matters more than a failure here, and volume remove undoes the rest.
            with suppress(UserError), change.context.job.protected():
                if old_hosts:
                    await change.commit_hosts(old_hosts)
                await change.remove_volume(name, replace(entry, removal=_build_undo(entry, local_group)))
                if addition.own_store is not None:
                    await volume.remove(should_erase=is_own_file_new)
        raise


async def import_identity(context: Context, name: str, identity: DiskIdentity | None) -> None:
    """Give a volume that is still pending and unpaired the ``identity`` of a migrated disk, if any."""
    served = context.array.volumes.get(name)
    if identity is None or served is None or served.wwid == identity.encode():
        return

    # A repeated command with only --wwid must not take the other names from a volume that is in service.
    is_new = open_volume(context, name).require().pending is not None and served.pair is None
    if is_new or served.unit.identity.linux_wwid != identity.linux_wwid:
        await served.set_wwid(identity.encode())


def _build_undo(entry: VolumeEntry, local_group: str) -> Removal:
    """Return the removal that keeps only the adopted volumes. One that was to be overwritten stays hidden."""
    others = (site for site in entry.adopted_at if site != entry.creation.source)
    hidden_at = next(others) if entry.creation.should_overwrite else ""
    return Removal(entry.adopted_at, should_erase=True, hidden_at=hidden_at, group=local_group)
