"""The command ``group rename``. [IO]

One version of the catalog has the new name for the replicated volumes, the grants and the schedules, and each site
configures all volumes of the group in one write. The fence depends on that
(``target.replication.replica.configured_groups``). An intent covers what the catalog lacks: the snapshots of each site
and, for a local group, the step from the site record to the catalog.
"""

from collections.abc import Sequence
from dataclasses import replace

from storage_model.errors import UnknownName, UserError, suggest_name
from storage_model.protocol.hello_frames import FENCE_VERSION
from storage_model.shell import format_command
from target.api.commands.groups import GROUP_RENAME, GroupRenameRequest, GroupRenameResult
from target.api.plan import Loss, LossKind, Plan
from target.api.site_facts import name_volume
from target.catalog.catalog import BACKUP, SCHEDULE, Catalog, GroupGrant, name_entry
from target.catalog.groups import Group
from target.catalog.settings import Mode
from target.configuration.rules import check_change
from target.configuration.volumes import check_name
from target.management.commands.catalog_change import CatalogChange, changing_catalog
from target.management.commands.fence_plans import plan_fences
from target.management.commands.volume import outcome
from target.management.commands.volume.grouping import is_cluster_running
from target.management.commands.volume.set import check_can_configure
from target.management.commands.volume_facts import (
    InspectedSite,
    check_is_managed,
    inspect_sites,
    list_replicas,
    open_volume,
)
from target.management.execution.context import Context, Site, handles, intent, require_second_site, step
from target.management.reconcile.site_volume import configure_volumes


@handles(GROUP_RENAME)
async def rename_group(context: Context, request: GroupRenameRequest) -> GroupRenameResult:
    """Give a group another name, with its hosts, snapshots and schedules. Its volumes stay in service, and fenced."""
    check_name(request.new_name, "NEW")
    async with changing_catalog(context, needs_peer=_is_replicated(_find_group(context, request))) as change:
        group = _find_group(context, request)
        if group.name == request.new_name:  # the command is a repetition
            await context.present(Plan())
            if request.name != group.name:
                context.note(f"nothing was renamed: there is no group {request.name}, and {group.name} exists already")
            await change.commit(lambda catalog: catalog, *map(name_volume, group.volumes))
        else:
            await context.present(await _plan(change, group, request))
            if (backup := change.catalog.backups.get(group.name)) is not None:
                command = format_command("pairvol backup remove {} --received", group.name)
                context.note(f"so that {backup.vault} expects no more backups of {group.name}, run there: {command}")
            await _drop_lapsed_grants(change, group, request.new_name)
            async with context.intending(resume_renaming, group.name, request):
                await _rename_volumes(change, group, request)
                await _rename_rest(change, _find_group(context, request), request)

        paired = [each.volume for each in group.members if each.pair]
        results = [outcome.describe_result(name, [], await inspect_sites([context], name)) for name in paired]

    warnings = [(await outcome.wait_until_protected(context, each)).warning for each in results]
    return GroupRenameResult(request.new_name, tuple(group.volumes), next(filter(None, warnings), ""))


@intent("group rename")
async def resume_renaming(context: Context, request: GroupRenameRequest) -> None:
    """Complete a renaming that has reached the catalog or the site record."""
    groups = context.array.volumes.groups.by_name
    if (group := groups.get(request.name) or groups.get(request.new_name)) is None:
        return

    async with changing_catalog(context, needs_peer=_is_replicated(group)) as change:
        await change.commit(lambda catalog: catalog, *map(name_volume, group.volumes))  # waits for the reconcilers
        groups = context.array.volumes.groups.by_name
        if request.name not in groups and request.new_name in groups:
            await _rename_rest(change, groups[request.new_name], request)


def _find_group(context: Context, request: GroupRenameRequest) -> Group:
    """Return the group under its old name, or else under the new one. Raises UserError."""
    groups = context.array.volumes.groups.by_name
    member = context.array.volumes.groups.members.get(request.name)
    if member is not None and request.name not in groups and member.group != request.new_name:
        raise UserError(f"{request.name} is a volume, not a group", fix=f"give the name of its group, {member.group}")
    if (group := groups.get(request.name) or groups.get(request.new_name)) is None:
        name = request.name
        raise UnknownName(f"there is no group {name} at {context.site}{suggest_name(name, groups)}", name)
    return group


def _is_replicated(group: Group) -> bool:
    return group.modes != {Mode.LOCAL}


def _list_sites(change: CatalogChange, group: Group) -> Sequence[Site]:
    return change.sites if _is_replicated(group) else change.sites[:1]


def _list_serials(context: Context, group: Group) -> tuple[str, ...]:
    sites = context.array.sites
    return (sites.serial, sites.peer_serial) if _is_replicated(group) else (sites.serial,)


def _rename_entries(context: Context, group: Group, request: GroupRenameRequest, catalog: Catalog) -> Catalog:
    return catalog.with_group_name(request.name, request.new_name, _list_serials(context, group))


async def _plan(change: CatalogChange, group: Group, request: GroupRenameRequest) -> Plan:
    """Plan to rename ``group``. Raises UserError."""
    context = change.context
    old, new = request.name, request.new_name
    if _is_replicated(group) and (
        change.peer is None or require_second_site(context.array).link.version < FENCE_VERSION
    ):
        raise UserError(f"{context.array.config.peer_site_name} cannot rename a group", fix="first upgrade that site")

    sites = await inspect_sites(_list_sites(change, group), group.volumes[0])
    catalog = change.catalog
    after = _rename_entries(context, group, request, catalog)
    _check_catalog(catalog, request)
    for site in sites:
        _check_site(site, group, request, catalog, after)
        await site.site.run(check_snapshots, request)
    for member in group.members:
        await _check_member(change, group, member.volume)

    plan = Plan((f"rename group {old} to {new}, with the volumes {', '.join(group.volumes)}",))
    plan += plan_fences(context, {each.pair: new for each in group.members if each.pair})
    if any(each.is_quorum and is_cluster_running(context, each.volume) for each in group.members):
        text = f"no node of the running cluster {old} can start its service until its agents have the group {new}"
        plan += Plan(losses=(Loss(LossKind.HOST_DISK, old, text),))
    if new in after.backups:  # a vault knows a backup only by its name
        restart = f"the backup starts again with a full transfer, and its recovery points so far keep the name {old}"
        expiry = f"any recovery points of an earlier {new} expire as new ones arrive"
        plan += Plan(losses=(Loss(LossKind.REDUNDANCY, old, restart), Loss(LossKind.SNAPSHOTS, new, expiry)))
    return plan


def _check_catalog(catalog: Catalog, request: GroupRenameRequest) -> None:
    """Raise UserError if the group would inherit a schedule, or if the sites disagree on its own."""
    for kind, schedules in ((SCHEDULE, catalog.schedules), (BACKUP, catalog.backups)):
        if request.new_name in schedules:
            raise UserError(f"{request.new_name} already has a {kind}", fix="choose another name, or end that first")
        if name_entry(kind, request.name) in catalog.overridden:
            raise UserError(f"both sites have changed the {kind} of {request.name}", fix="see pairvol health")


def _check_site(
    site: InspectedSite, group: Group, request: GroupRenameRequest, before: Catalog, after: Catalog
) -> None:
    """Raise UserError unless the whole group can get the new name at ``site``, when the catalog becomes ``after``."""
    old, new = request.name, request.new_name
    inventory = site.facts.inventory
    if any(each.group == new for each in inventory.members):
        command = format_command("pairvol volume set VOLUME --group {}", new)
        fix = f"choose another name, or move each volume with {command}"
        raise UserError(f"{site.facts.name} already has a group {new}", fix=fix)
    if old in site.facts.offline_groups:
        raise UserError(f"group {old} is offline at {site.facts.name}", fix="see pairvol health")
    if _is_replicated(group) and any(each.group == old and not each.pair for each in inventory.members):
        raise UserError(f"group {old} is only partly replicated at {site.facts.name}", fix="see pairvol health")

    members = tuple(replace(each, group=new) if each.group == old else each for each in inventory.members)
    check_change(before, inventory, after, replace(inventory, members=members))


async def _check_member(change: CatalogChange, group: Group, name: str) -> None:
    sites = await inspect_sites(_list_sites(change, group), name)
    for site, volume in list_replicas(sites):
        fix = "change the group of all its volumes there, and run pairvol config reload"
        check_is_managed(site, volume, name, fix, "change the group in each --volume, and restart the array")
    if _is_replicated(group):
        await check_can_configure(change, sites, name)


async def _drop_lapsed_grants(change: CatalogChange, group: Group, name: str) -> None:
    """Delete the grants of an earlier group ``name``, which ``group`` would revive."""
    lapsed = {GroupGrant(serial, name) for serial in _list_serials(change.context, group)}
    if hosts := {
        key: host.without_grants(lapsed) for key, host in change.catalog.hosts.items() if host.grants & lapsed
    }:
        await change.commit_hosts(hosts)


async def _rename_volumes(change: CatalogChange, group: Group, request: GroupRenameRequest) -> None:
    """Take the one durable step that decides the renaming."""
    context = change.context
    if _is_replicated(group):
        subjects = map(name_volume, group.volumes)
        await change.commit(lambda catalog: _rename_entries(context, group, request, catalog), *subjects)
        return

    records = context.record.volumes
    settings = {
        open_volume(context, name): replace(records[name].settings, group=request.new_name) for name in group.volumes
    }
    with context.job.protected():
        await configure_volumes(settings)


async def _rename_rest(change: CatalogChange, group: Group, request: GroupRenameRequest) -> None:
    """Take the steps that follow :func:`_rename_volumes`. They can be repeated."""
    if not _is_replicated(group):
        await change.commit(lambda catalog: _rename_entries(change.context, group, request, catalog))
    for site in _list_sites(change, group):
        await site.run(rename_snapshots, request)


@step("group.check-snapshots", is_read_only=True)
async def check_snapshots(context: Context, request: GroupRenameRequest) -> None:
    """Raise UserError if the new name has snapshots, which the group's schedule could delete."""
    records = context.array.snapshots.table.list_related(request.new_name, ())
    if any(not (each.kind.is_temporary or each.state.is_deleted) for each in records):
        problem = f"{context.site} has snapshots of an earlier {request.new_name}"
        raise UserError(problem, fix="choose another name, or delete those first; see pairvol snapshot list")


@step("group.rename-snapshots")
async def rename_snapshots(context: Context, request: GroupRenameRequest) -> None:
    await context.array.snapshots.table.rename_scope(request.name, request.new_name)
