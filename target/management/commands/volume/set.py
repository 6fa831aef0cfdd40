"""The command ``volume set``, which changes the settings of a volume and keeps its data. [IO]

For another mode, it orders a new pair on the same stores. For another group, failover setting or read mode, it keeps
the pair too. The failover setting belongs to the group, so one version of the catalog changes all its volumes.
The tuning is not part of an epoch, so it can also change while the pair is copying or suspended.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from storage_model.errors import UnknownName, UserError, suggest_name
from storage_model.pair.states import PairRole, PairState
from storage_model.shell import format_command
from target.api.commands.hosts import WwidChanges
from target.api.commands.volumes import VOLUME_SET, VolumeResult, VolumeSetRequest
from target.api.plan import Loss, LossKind, Plan
from target.api.site_facts import name_volume
from target.catalog.catalog import Reconfiguration, Removal
from target.catalog.grants import list_gaining_hosts
from target.catalog.groups import Group
from target.catalog.settings import Mode, VolumeSettings
from target.catalog.tuning import list_options
from target.configuration.options import list_volume_settings
from target.configuration.volumes import Pending, check_name
from target.management.commands.cache_flush import wait_for_cache_flushes
from target.management.commands.catalog_change import CatalogChange, Unfinished, changing_catalog
from target.management.commands.snapshots import list_space_needs
from target.management.commands.volume import outcome, pairing
from target.management.commands.volume.grouping import (
    apply_request,
    choose_local_group,
    grant_new_member,
    plan_membership,
    warn_of_manual_failover,
)
from target.management.commands.volume.remove import (
    check_disks,
    check_is_removable,
    find_imposed_removal,
    plan_absent_peer,
    plan_removal,
    unpair,
)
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
from target.management.execution.context import Context, handles, step
from target.management.execution.space import measure_allocation
from target.replication.control.control import PairControl
from target.volumes.companions.volume_identity import generate_volume_id


@handles(VOLUME_SET)
async def set_volume(context: Context, request: VolumeSetRequest) -> VolumeResult:
    """Start or stop replicating a volume, or change its mode, group, failover setting, read mode or tuning."""
    name = check_name(request.name, "volume name")
    if request.new_wwid:
        return await _renew_wwid(context, request)

    # A group that is local or changes its mode is changed one volume at a time. Any other request for a whole group is
    # a single change of the catalog.
    group = context.array.volumes.groups.find_group(name)
    if group and request.group in (None, name) and _needs_each_member(group, request.mode):
        return await _set_members(context, group, request)
    if group and request.group not in (None, name):
        command = format_command("pairvol group rename {} {}", name, request.group)
        fix = f"to rename it, run {command}; to move a volume, give one of its volumes: {', '.join(group.volumes)}"
        raise UserError(f"{name} is a group, but --group moves one volume", fix=fix)
    if _select_group(context, request):
        return await _set_group(context, request)

    volume = open_volume(context, name)
    # With a second site, a name that is unknown here may be that of a volume there.
    config = volume.require() if context.array.peer is None else volume.config
    is_local = config is not None and not context.reloader.config.is_paired(config)
    stays_local = is_local and request.mode is None
    async with changing_catalog(context, needs_peer=request.mode is not Mode.LOCAL and not stays_local) as change:
        with suppress(UserError):  # a removal that is stuck is reported below
            await change.wait_for_removal(name)

        before = await inspect_sites(change.sites, name)
        replicas = list_replicas(before)
        modes = [request.mode or each.settings.mode for _, each in replicas]
        # A volume that is to be local must exist at this site, which is the first in the list.
        if not replicas or (modes[0] is Mode.LOCAL and before[0].facts.volume is None):
            raise UnknownName(
                f"there is no volume {name} at {context.site}{suggest_name(name, context.array.volumes)}", name
            )

        catalog = change.catalog
        settings = await _change_volume(change, before, request)

        # The hosts of the new group get the volume only once it has joined, so that a failure exposes no data.
        if hosts := grant_new_member(change.catalog, before, name, settings):
            await change.commit_hosts(hosts)
        new_hosts = list_gaining_hosts(catalog, grant_new_member(catalog, before, name, settings))

        sites = change.sites[:1] if settings.mode is Mode.LOCAL else change.sites
        result = outcome.describe_result(name, before[: len(sites)], await inspect_sites(sites, name))

    result = replace(result, new_hosts=new_hosts)
    if settings.mode is Mode.LOCAL or _is_only_tuning(request):
        return result
    return await outcome.wait_until_protected(context, warn_of_manual_failover(result, request.fence))


async def _change_volume(
    change: CatalogChange, sites: Sequence[InspectedSite], request: VolumeSetRequest
) -> VolumeSettings:
    """Plan and apply ``request`` for one existing volume, and return its new settings. Raises UserError.

    The cases, in the order of the branches:
    - The volume is to be local, and a change of its mode was interrupted: abandon that change.
    - It is to be local, and has a pair: delete the pair.
    - It stays local: store its new settings.
    - Its pair has another mode: replace the pair.
    - Its pair has, or is about to get, other settings: commit the requested ones.
    - It is to be replicated, and is not yet: create the pair.
    """
    context = change.context
    name = request.name
    replicas = list_replicas(sites)
    volume = replicas[0][1]
    # The catalog may have settings from an earlier command that are not in force yet.
    in_catalog = _find_ordered(change, name, volume.settings)
    settings = _merge_settings(context, in_catalog, request)
    will_be_local = settings.mode is Mode.LOCAL
    if request.tuning and will_be_local and name in change.catalog.volumes:
        raise UserError(f"volume {name} cannot become local and change its tuning at once", fix="run two commands")

    # If the peer has abandoned the new pair, the old replica is still hidden, because it lacks the peer's writes.
    # While the catalog has the volume, that pair may still be created, and would overwrite the writes of hosts.
    is_left_hidden = volume.pending is Pending.REPLACE and name not in change.catalog.volumes
    if will_be_local and not volume.is_paired and (is_left_hidden or _find_reconfiguration(change, name)):
        await _abandon_reconfiguration(change, name)
    elif will_be_local and volume.has_pair:
        await _stop_replicating(change, sites, name, settings)
    elif will_be_local and settings != volume.settings:
        await _configure_local(change, replicas[0], name, settings)
    elif volume.has_pair and settings.mode is not volume.settings.mode:
        await _replicate_again(change, sites, name, settings)
    elif volume.has_pair and not settings == in_catalog == volume.settings:
        await context.present(await _plan_settings(change, sites, name, settings))
        await _commit_settings(change, {name: settings})
    elif not will_be_local and (addition := await pairing.plan_addition(change, sites, name, settings)):
        await context.present(addition.plan)
        await pairing.replicate(change, name, addition)
    else:
        await context.present(Plan())
    return settings


def _is_only_tuning(request: VolumeSetRequest) -> bool:
    """Return True if the command must not wait for a running copy, because its purpose may be to slow that down."""
    return bool(request.tuning) and request == VolumeSetRequest(request.name, tuning=request.tuning)


async def _renew_wwid(context: Context, request: VolumeSetRequest) -> VolumeResult:
    """Give a local volume a random WWID. Its hosts are rejected until they have detached the old disk."""
    name = request.name
    if request != VolumeSetRequest(name, new_wwid=True):
        raise UserError("--new-wwid cannot be combined with another setting", fix="run two commands")

    async with context.this_site():
        open_volume(context, name).require()
        served = context.array.volumes.require(name)
        if served.control is not None or context.array.config.is_shared_image(served.config):
            raise UserError(f"volume {name} shares its WWID with another array", fix="use --new-wwid on a local volume")
        await served.stalls.check_responds()
        # Also without a session, because a disconnected host may still have the disk mounted.
        loss = Loss(LossKind.HOST_DISK, name, f"any host of {name} at {context.site} loses it until it is reattached")
        await context.present(Plan((f"give volume {name} at {context.site} a new WWID",), (loss,)))

        old_wwid = served.unit.identity.linux_wwid
        with context.job.protected():
            await served.set_wwid(generate_volume_id())
        context.array.publish_health()
        result = outcome.describe_result(name, [], await inspect_sites([context], name))
    stale_hosts = tuple(context.array.server.attachments.list_stale_hosts(served.unit))
    return replace(result, wwid_changes=WwidChanges({name: old_wwid}, {name: result.wwid}, stale_hosts))


def _needs_each_member(group: Group, mode: Mode | None) -> bool:
    """Return True if the group is local or changes its mode, so that one version of the catalog cannot change it."""
    return group.modes == {Mode.LOCAL} or (mode is not None and group.modes != {mode})


async def _set_members(context: Context, group: Group, request: VolumeSetRequest) -> VolumeResult:
    """Change the volumes one by one, and keep them in ``group``. Return the first with a warning, or else the last."""
    if {Mode.ACTIVE_PASSIVE, Mode.ACTIVE_ACTIVE} <= {request.mode, *group.modes} and group.members[1:]:
        command = format_command("pairvol volume set {} --local", group.name)
        raise UserError(
            f"the volumes of group {group.name} cannot change between active/active and active/passive together",
            fix=f"run {command} first, or move each to a new --group with the new mode: {', '.join(group.volumes)}",
        )

    # The quorum disk is first, because the others inherit its automatic failover.
    names = [each.volume for each in sorted(group.members, key=lambda each: not each.is_quorum)]
    requests = {name: replace(request, name=name, group=group.name) for name in names}
    results = await set_volume.run_for_each(context, requests)

    return replace(
        next((each for each in results if each.warning), results[-1]),
        is_changed=any(each.is_changed for each in results),
        group_volumes=tuple(group.volumes),
    )


def _select_group(context: Context, request: VolumeSetRequest) -> list[str]:
    """Return the replicated volumes of a group if ``request`` applies to them all. Raises UserError.

    It does if it names the group, or sets the fence of a paired member, and keeps the mode and the group.
    """
    groups = context.array.volumes.groups
    named = groups.members.get(request.name)
    control = open_volume(context, request.name).control
    is_paired = control is not None and control.replica.role is not PairRole.SMPL
    if named is not None and (request.fence is None or not is_paired):
        return []
    if (group := groups.by_name.get(request.name if named is None else named.group)) is None:
        return []

    members = [each for each in group.members if each.pair]
    if members and request.mode in (None, members[0].mode) and request.group in (None, group.name):
        return [each.volume for each in members]
    groups.check_not_a_group(request.name)
    return []


async def _set_group(context: Context, request: VolumeSetRequest) -> VolumeResult:
    """Change the live settings of a whole group. Return the named volume, or else the first."""
    async with changing_catalog(context, needs_peer=True) as change:
        if not (names := _select_group(context, request)):
            raise UserError(f"another command has just changed {request.name}", fix="repeat the command")

        plan = Plan()
        changed = {}
        for name in names:
            sites = await inspect_sites(change.sites, name)
            in_force = _list_paired(sites, name)[0][1].settings
            # The catalog may have settings from an earlier command that are not in force yet.
            in_catalog = _find_ordered(change, name, in_force)
            member_request = replace(request, name=name)
            # If the request names one volume, the other members get only its failover setting.
            if request.name in names and request.name != name:
                member_request = replace(member_request, reads=None, tuning={})
            settings = _merge_settings(context, in_catalog, member_request)
            if not settings == in_catalog == in_force:
                plan += await _plan_settings(change, sites, name, settings)
                changed[name] = settings

        local_plan, changed_local = await _plan_local_members(context, request)

        await context.present(plan + local_plan)
        if changed:
            await _commit_settings(change, changed)
        for name, settings in changed_local.items():
            with context.job.protected():
                await open_volume(context, name).configure(settings)
        await wait_for_cache_flushes(context, changed_local)

        shown = request.name if request.name in names else names[0]
        result = outcome.describe_result(shown, [], await inspect_sites(change.sites, shown))
    group_volumes = () if names == [request.name] else (*names, *changed_local)
    result = replace(result, is_changed=bool(changed or changed_local), group_volumes=group_volumes)
    return result if _is_only_tuning(request) else await outcome.wait_until_protected(context, result)


async def _plan_local_members(context: Context, request: VolumeSetRequest) -> tuple[Plan, dict[str, VolumeSettings]]:
    """Plan to give the local volumes of the named group the tuning that needs no pair. Also return their settings."""
    group = context.array.volumes.groups.find_group(request.name)
    texts = {name: text for name, text in request.tuning.items() if not list_options()[name].needs_pair}
    if group is None or not texts:
        return Plan(), {}

    plan = Plan()
    changed = {}
    for name in (member.volume for member in group.members if not member.pair):
        sites = await inspect_sites([context], name)
        before = list_replicas(sites)[0][1].settings
        settings = replace(before, tuning=before.tuning.with_options(texts))
        if settings != before:
            plan += _plan_tuning(sites, name, settings)
            changed[name] = settings
    return plan, changed


def _find_ordered(change: CatalogChange, name: str, in_force: VolumeSettings) -> VolumeSettings:
    """Return the settings that the volume will have once the pair has committed those of earlier commands."""
    entry = None if in_force.mode is Mode.LOCAL else change.catalog.volumes.get(name)
    return in_force if entry is None else in_force.with_live_settings(entry.settings)


def _merge_settings(context: Context, settings: VolumeSettings, request: VolumeSetRequest) -> VolumeSettings:
    """Return ``settings`` with those of ``request``, and with the defaults that follow from them. Raises UserError."""
    mode = request.mode or settings.mode
    if request.group is not None:
        group = check_name(request.group, "--group")
    elif mode is Mode.LOCAL:
        group = choose_local_group(context.array.volumes.groups, request.name, settings)
    else:
        group = settings.group or request.name

    kept_fence = settings.fence if mode is settings.mode else None
    return apply_request(context, request.name, replace(settings, mode=mode, group=group), request, kept_fence)


def _check_source(site: InspectedSite, volume: VolumeSurvey, name: str) -> None:
    """Raise UserError unless the replica at ``site`` keeps all data and the WWID when its pair is deleted."""
    check_is_removable(site, volume, name)
    if volume.role is PairRole.S_VOL or not volume.is_current:
        group = volume.settings.group
        raise UserError(
            f"volume {name} at {site.facts.name} is not the primary replica with all data",
            fix=format_command(
                "run the command at the other site, or first run pairvol pair swap {0} here (if that site is lost:"
                " pairvol pair takeover {0})",
                group,
            ),
        )

    if volume.is_half_copied:  # only the pair records that, so backups would resume without it
        raise UserError(
            f"the data of volume {name} at {site.facts.name} is from a copy that never finished",
            fix="first restore or accept it (see pairvol health)",
        )


async def _configure_local(
    change: CatalogChange, replica: tuple[InspectedSite, VolumeSurvey], name: str, settings: VolumeSettings
) -> None:
    """Give a local volume another group or tuning, in one write of the site record. Its hosts notice nothing."""
    context = change.context
    site, volume = replica
    plan = Plan()
    if settings.group != volume.settings.group:
        check_is_managed(site, volume, name, *_advise_edit("group", settings.group))
        plan = plan_membership(context, [site], name, settings)
        plan += Plan((f"put volume {name} into group {settings.group}",))
    if settings.tuning != volume.settings.tuning:
        plan += _plan_tuning([site], name, settings)
    await context.present(plan)

    with context.job.protected():
        await open_volume(context, name).configure(settings)
    await wait_for_cache_flushes(context, [name])


def _plan_tuning(sites: Sequence[InspectedSite], name: str, settings: VolumeSettings) -> Plan:
    """Plan to give a volume the tuning of ``settings``. Raises UserError."""
    wanted = settings.tuning.as_options()
    for site, volume in list_replicas(sites):
        present = volume.tuning.as_options()
        edits = [
            _advise_edit(key, wanted.get(key, "")) for key in list_options() if wanted.get(key) != present.get(key)
        ]
        check_is_managed(site, volume, name, "; ".join(each[0] for each in edits), "; ".join(each[1] for each in edits))
    return Plan((f"give volume {name} {settings.tuning.describe() or 'the default tuning'}",))


def _advise_edit(key: str, text: str) -> tuple[str, str]:
    """Return how to give a hand-written volume a setting: in a file, and in ``--volume``. "" is the default."""
    setting = key.replace("_", "-")
    if setting not in list_volume_settings():
        edit = f'set {key} = "{text}" for all volumes in [array]'
        return f"{edit} there, and run pairvol config reload", f"start the array with --config FILE, and {edit} there"

    in_file = f'set {key} = "{text}" in' if text else f"delete {key} from"
    in_option = f"set {setting}={text} in" if text else f"delete {setting}= from"
    return (
        f"{in_file} its [[volumes]] section there, and run pairvol config reload",
        f"{in_option} its --volume, and restart the array",
    )


def _find_reconfiguration(change: CatalogChange, name: str) -> Reconfiguration | None:
    entry = change.catalog.volumes.get(name)
    return entry.removal if entry is not None and isinstance(entry.removal, Reconfiguration) else None


async def _abandon_reconfiguration(change: CatalogChange, name: str) -> None:
    """Serve the volume as a local one, although an interrupted command has ordered a new pair for it."""
    context = change.context
    serial = context.array.config.serial
    order = _find_reconfiguration(change, name)  # None if the peer has withdrawn it

    losses = [Loss(LossKind.REDUNDANCY, name, f"volume {name} is not replicated again, and each site keeps its own")]
    if order is None or order.hidden_at == serial:
        text = f"volume {name} at {context.site} has a new WWID, and lacks all writes since its pair was deleted"
        losses.append(Loss(LossKind.DATA, name, text))
    await context.present(Plan((f"make volume {name} a local volume at {context.site}",), tuple(losses)))

    if order is not None:
        entry = replace(change.catalog.volumes[name], removal=Removal(order.kept_at, dead_hosts=order.dead_hosts))
        await change.commit(lambda catalog: catalog.with_volume(name, entry), name_volume(name))
    await open_volume(context, name).set_pending(None)


async def _stop_replicating(
    change: CatalogChange, sites: Sequence[InspectedSite], name: str, settings: VolumeSettings
) -> None:
    """Delete the pair. This site keeps its replica as a local volume, and the peer stops serving its own."""
    replicas = [(site, volume) for site, volume in list_replicas(sites) if volume.has_pair]
    (here, own), *others = replicas
    _check_source(here, own, name)
    membership = plan_membership(change.context, [here], name, settings)

    # The local volume keeps the pair's WWID, so the peer must not serve other data under it.
    if (earlier := find_imposed_removal(change.context, name)) is not None and earlier.is_kept_alone:
        raise UserError(f"the other site has kept volume {name} and its WWID", fix="see pairvol health")
    control = open_volume(change.context, name).control
    if change.absent_site and control is not None and control.replica.is_failover_ready:
        raise UserError(
            f"{change.absent_site} is not connected and may still take over volume {name}, so nothing was changed",
            fix="repeat the command when the tiebreak is decided; see pairvol health",
        )
    await check_disks(replicas, name)

    dead_hosts = list_dead_hosts(sites, name, replicas)
    losses = (
        Loss(LossKind.REDUNDANCY, name, f"volume {name} exists only at {here.facts.name}"),
        *(describe_lost_registration(name, host) for host in dead_hosts),
    )
    plan = Plan((f"make volume {name} a local volume at {here.facts.name}",), losses) + membership
    for site, volume in others:
        check_is_removable(site, volume, name)
        plan += await plan_removal(site, volume, name)
    await change.context.present(plan + plan_absent_peer(change, name))

    kept_at = (here.facts.serial,)
    removal = Removal(kept_at, dead_hosts=dead_hosts, source=here.facts.serial, group=settings.group)
    await unpair(change, name, replicas, removal)


@step("volume.plan-overwriting", is_read_only=True)
async def plan_overwriting(context: Context, request: VolumeRequest) -> Plan:
    """Return the space in which the volume's snapshots preserve its data while a copy overwrites all of it."""
    volume = context.array.volumes.require(request.name)
    records = context.array.snapshots.table.list_records(volume=request.name)
    if not any(each.is_usable and not each.kind.is_temporary for each in records):
        return Plan()
    await volume.stalls.check_responds()
    file = volume.backend.regular_file
    data_bytes = volume.size_bytes if file is None else await measure_allocation(file)
    return Plan(space=await list_space_needs(context, {volume.name: data_bytes}))


def _list_paired(sites: Sequence[InspectedSite], name: str) -> list[tuple[InspectedSite, VolumeSurvey]]:
    """Return both replicas, the P-VOL first. Raises UserError unless they are paired, and commands may change them."""
    replicas = sorted(list_replicas(sites), key=lambda replica: replica[1].role is not PairRole.P_VOL)
    if len(replicas) < 2 or not all(volume.is_paired for _, volume in replicas):
        raise UserError(f"volume {name} is not paired at both sites", fix="see pairvol health")
    for site, volume in replicas:
        check_is_removable(site, volume, name)
    return replicas


def _plan_group(change: CatalogChange, sites: Sequence[InspectedSite], name: str, settings: VolumeSettings) -> Plan:
    """Like ``plan_membership``, for a volume that stays replicated."""
    context = change.context
    replicas = _list_paired(sites, name)
    source, p_vol = replicas[0]
    plan = plan_membership(context, sites, name, settings)
    if settings.group == p_vol.settings.group and settings.mode is p_vol.settings.mode:
        return plan

    pairing.check_group_site(pairing.find_group_site(context, sites, name, settings.group), source, name, settings)
    losses = tuple(
        Loss(LossKind.SNAPSHOTS, name, f"snapshot {each} at {site.facts.name} cannot be restored across two groups")
        for site, volume in replicas
        for each in (volume.group_snapshots if settings.group != volume.settings.group else ())
    )
    return plan + Plan(losses=losses)


async def _plan_settings(
    change: CatalogChange, sites: Sequence[InspectedSite], name: str, settings: VolumeSettings
) -> Plan:
    """Plan to give the pair another group, failover setting, read mode or tuning. Raises UserError."""
    local_settings = list_replicas(sites)[0][1].settings
    tuning_plan = Plan()
    # The tuning is unchanged only if it equals both the one in the catalog and the one in force.
    if not settings.tuning == _find_ordered(change, name, local_settings).tuning == local_settings.tuning:
        tuning_plan = _plan_tuning(sites, name, settings)

    replicas = _list_paired(sites, name)
    in_force = replicas[0][1].settings
    control = _require_pair(change, name)

    # Unlike the tuning, the other settings come into force with an epoch, which needs a pair that is in sync.
    needs_epoch = replace(settings, tuning=in_force.tuning) != in_force
    if tuning_plan.actions and not needs_epoch:
        return tuning_plan

    if needs_epoch:
        _check_in_sync(control, name)
    if settings.needs_arbiter and not control.settings.can_enter(settings.group):
        raise UserError(
            f"group {settings.group} is not ready to fail over, so volume {name} would lose its protection there",
            fix="repeat the command when all volumes of the group are in sync; see pairvol health",
        )
    await check_disks(replicas, name)

    action = f"give volume {name} group {settings.group}, {settings.fence.describe()} and {settings.reads} reads"
    losses = pairing.list_read_losses(name, settings, in_force.reads)
    return _plan_group(change, sites, name, settings) + Plan((action,), losses) + tuning_plan


async def check_can_configure(change: CatalogChange, sites: Sequence[InspectedSite], name: str) -> None:
    """Raise UserError unless the pair can commit new settings now, and has none pending."""
    replicas = _list_paired(sites, name)
    control = _require_pair(change, name)
    _check_in_sync(control, name)
    if control.settings.is_pending:
        raise UserError(f"an earlier command is still changing volume {name}", fix="see pairvol health")
    await check_disks(replicas, name)


def _require_pair(change: CatalogChange, name: str) -> PairControl:
    control = open_volume(change.context, name).control
    if (entry := change.catalog.volumes.get(name)) is None or entry.removal is not None or control is None:
        raise UserError(f"an earlier command is removing the pair of {name}", fix="see pairvol health")
    return control


def _check_in_sync(control: PairControl, name: str) -> None:
    if control.replica.state is not PairState.PAIR:
        raise UserError(
            f"volume {name} is {control.replica.state.label}, and its settings can change only while it is in sync",
            fix="repeat the command when it is; see pairvol health",
        )


async def _commit_settings(change: CatalogChange, settings: Mapping[str, VolumeSettings]) -> None:
    """Give the pairs their ``settings``, by name. They keep mirroring, and keep serving hosts."""
    before = {name: change.catalog.volumes[name].settings for name in settings}
    subjects = [name_volume(name) for name in settings]
    try:
        await change.commit(lambda catalog: catalog.with_live_settings(settings), *subjects)
    except Unfinished:
        raise
    except UserError:  # a site has refused the settings, so they have not come into force
        with suppress(UserError):
            await change.commit(lambda catalog: catalog.with_live_settings(before), *subjects)
        raise


async def _replicate_again(
    change: CatalogChange, sites: Sequence[InspectedSite], name: str, settings: VolumeSettings
) -> None:
    """Replace the pair by one of another mode. The P-VOL serves its hosts throughout."""
    context = change.context
    replicas = _list_paired(sites, name)
    (source, p_vol), (target, s_vol) = replicas
    _check_source(source, p_vol, name)
    await check_disks(replicas, name)

    membership = _plan_group(change, sites, name, settings)
    dead_hosts = list_dead_hosts(sites, name, replicas)
    copy = f"the replica of {name} at {target.facts.name}"
    duration = "for a moment" if settings.mode is Mode.ACTIVE_ACTIVE else "as long as that is the passive one"
    losses = (
        Loss(LossKind.REDUNDANCY, name, f"{copy} is overwritten, and is unusable until the copy has completed"),
        *pairing.list_read_losses(name, settings),
        *(Loss(LossKind.HOST_DISK, name, f"{host} loses its paths to {copy} {duration}") for host in s_vol.used_by),
        *(describe_lost_registration(name, host) for host in dead_hosts),
    )
    plan = Plan((f"make volume {name} {settings.mode}, in group {settings.group}",), losses) + membership
    await context.present(plan + await target.site.run(plan_overwriting, VolumeRequest(name)))

    # One order covers both the deletion and the new pair, so that the reconcilers complete an interrupted command.
    kept_at = source.facts.serial, target.facts.serial
    order = Reconfiguration(
        kept_at, dead_hosts=dead_hosts, hidden_at=target.facts.serial, source=source.facts.serial, settings=settings
    )
    await unpair(change, name, replicas, order)
