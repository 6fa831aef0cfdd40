"""The commands ``reload``, ``config show``, and ``site set`` for one site's settings. [IO]"""

import asyncio
from dataclasses import replace
from functools import partial
from pathlib import Path

from storage_model.errors import UserError
from storage_model.formats import Request
from storage_model.options.address import Address, is_wildcard_address, parse_address, split_address
from storage_model.process.host_name import get_host_name
from storage_model.process.listening_sockets import Purpose
from target.api.commands.configuration import (
    CONFIG_SHOW,
    PORTAL_SET,
    RELOAD,
    STORE_SET,
    WEB_SET,
    PortalSetRequest,
    PortalSetResult,
    ReloadResult,
    StoreSetRequest,
    StoreSetResult,
    WebSetRequest,
    WebSetResult,
)
from target.api.plan import Loss, LossKind, Plan
from target.api.protocol import JsonObject
from target.array.reload import check_reloadable
from target.configuration.config import ArrayConfig, config_document
from target.configuration.credentials import changed_secrets, load_secrets
from target.configuration.portals import all_portal_groups
from target.configuration.reload import describe_changes, volume_changes
from target.configuration.site_record import DefaultStore, Setup
from target.configuration.volume_files import keep_equivalent_paths
from target.management.commands.cache_flush import wait_for_cache_flushes
from target.management.commands.fence_plans import plan_fences
from target.management.commands.hosts import list_sessions
from target.management.commands.listener_probe import probe_listener
from target.management.execution.context import Context, handles
from target.management.setup.default_store import check_default_store, parse_default_store
from target.management.setup.site_directory import SiteDirectory
from target.volumes.store_access import access_store


@handles(RELOAD)
async def reload(context: Context, request: Request) -> ReloadResult:
    """Read the configuration files again, and apply them.

    Like SIGHUP, this does not take the command lock, so it works while another command is stuck.
    """

    async def present(config: ArrayConfig) -> None:
        await context.present(await _plan_reload(context, config))

    with context.job.protected():
        changes = await context.reloader.reload(present)
    await wait_for_cache_flushes(context, list(context.array.volumes))
    return ReloadResult(context.site, tuple(changes), has_file=bool(context.reloader.sources.file))


async def _plan_reload(context: Context, new: ArrayConfig) -> Plan:
    """Return the plan of a reload to ``new``. Each host that uses a removed volume is a loss."""
    array = context.array
    old = context.reloader.config
    new = replace(new, iqn=new.iqn or old.iqn, serial=new.serial or old.serial)
    # Another spelling of the same path must not count as a change of the backing store.
    equivalent = await keep_equivalent_paths(array.config, new)
    if context.is_dry_run:  # the reload itself makes these checks as it opens and drains the volumes
        await check_reloadable(array, equivalent)

    removed = volume_changes(array.config, equivalent).removed
    losses = tuple(
        Loss(LossKind.HOST_DISK, volume.name, f"host {host} loses volume {volume.name} at {context.site}")
        for volume in removed
        for host in sorted(set(array.list_initiators(volume.lun)))
    )

    changes = await asyncio.to_thread(describe_changes, old, new)
    secrets = await asyncio.to_thread(load_secrets, new)
    actions = [f"apply: {change}" for change in changes]
    actions += [f"apply the new contents of {key}" for key in changed_secrets(array.secrets.digests, secrets.digests)]
    actions += [f"try to bring volume {name} online" for name in sorted(array.volumes.offline.volume_names)]

    # The volume of a pair that the new configuration lacks is either removed with it, or stays in service.
    groups: dict[str, str | None] = {pair.name: None for pair in old.pairs} | {
        pair.name: pair.group for pair in new.pairs
    }
    kept = {volume.name for volume in new.volumes}
    gone = [pair.name for pair in old.pairs if groups[pair.name] is None and pair.volume not in kept]
    return Plan(tuple(actions), losses) + plan_fences(context, groups, gone)


@handles(CONFIG_SHOW)
async def show_config(context: Context, request: Request) -> JsonObject:
    """Return the configuration in effect, including offline volumes."""
    return config_document(context.reloader.config)


def check_is_this_site(context: Context, site: str | None) -> None:
    """Raise UserError if the operator has named a ``site``, and that is another one."""
    config = context.array.config
    if site is not None and config.find_serial(site, "SITE") != config.serial:
        raise UserError(f"this is {context.site}, not {site}", fix=f"run this command on the machine of {site}")


@handles(PORTAL_SET)
async def set_portals(context: Context, request: PortalSetRequest) -> PortalSetResult:
    """Make ``addresses`` the portals of this site."""
    # Check the syntax first, so that the user is not sent to the other site with addresses that are invalid anyway.
    _parse(request.addresses, default_port=0)
    check_is_this_site(context, request.site)

    async with context.this_site():
        if (old := context.record.setup) is None:
            problem = f"the portals are set in {context.reloader.config.source}"
            raise UserError(problem, fix="edit them there, and run pairvol config reload")

        new = replace(old, portals=_parse(request.addresses, old.portals[0].port))
        config = await context.reloader.preview(lambda record: replace(record, setup=new))
        if set(_list_groups(config)[new.portal_group_tag]) != set(map(new.localize, new.portals)):
            problem = "the array runs with --portal, which overrides the portals"
            raise UserError(problem, fix="restart it without that option")
        await _probe_portals(context, old, new)

        removed = tuple(str(address) for address in old.portals if address not in new.portals)
        actions = [f"accept logins at {address}" for address in new.portals if address not in old.portals]
        actions += [f"stop accepting logins at {address}; its sessions stay open" for address in removed]
        if not actions and new.portals != old.portals:
            actions = [f"list the portals in the order {', '.join(map(str, new.portals))}"]
        await context.present(Plan(tuple(actions), _list_portal_losses(context, old, new)))

        await context.change_record(lambda record: replace(record, setup=new))
    return PortalSetResult(context.site, tuple(map(str, new.portals)), removed)


def _list_portal_losses(context: Context, old: Setup, new: Setup) -> tuple[Loss, ...]:
    """Return a loss for each host that is logged in at a portal which ``new`` lacks.

    Behind NAT, a session does not show which public address its host uses, so it counts for each possible portal.
    """
    unavailable = context.array.sockets.list_unavailable(Purpose.PORTAL)  # their sessions only wait for a timeout
    removed = [each for each in old.portals if each not in new.portals and old.localize(each) not in unavailable]

    losses = []
    for host, connections in sorted(list_sessions(context).items()):
        used = {split_address(connection.local_address) for connection in connections}
        dropped = [address for address in used if not any(_accepts(portal, address) for portal in new.portals)]
        losses += [
            Loss(LossKind.HOST_DISK, host, f"{host}, which is logged in at {portal}, cannot log in there again")
            for portal in removed
            if any(_accepts(old.localize(portal), address) for address in dropped)
        ]
    return tuple(losses)


def _accepts(listener: Address, address: Address) -> bool:
    """Return True if a socket that listens at ``listener`` accepts connections to ``address``."""
    is_same_family = (":" in listener.host) == (":" in address.host)
    is_any_host = is_same_family and is_wildcard_address(listener.host)
    return listener.port == address.port and (is_any_host or address.host in get_host_name(listener.host).poll())


async def _probe_portals(context: Context, old: Setup, new: Setup) -> None:
    """Raise UserError unless the array can listen at each portal that ``new`` adds."""
    wanted = set(map(new.localize, new.portals))
    bound = set(map(split_address, context.array.portal.groups[old.portal_group_tag].addresses))
    for address in sorted(wanted - bound - set(map(old.localize, old.portals))):
        await probe_listener("--portal", address, bound - wanted)


@handles(WEB_SET)
async def set_web_ui(context: Context, request: WebSetRequest) -> WebSetResult:
    """Serve this site's web UI at ``address``, or stop serving it."""
    check_is_this_site(context, request.site)
    address = None if request.address is None else parse_address(request.address, "--http")

    async with context.this_site():
        directory = SiteDirectory(context.reloader.files.state_dir)
        config = await context.reloader.preview(lambda record: replace(record, web_address=address))
        if config.http.listen != address:
            problem = f"the web UI is set by --http or in {config.source}"
            raise UserError(problem, fix="remove that setting, and restart the array")
        if address is not None:
            served = context.reloader.config.http.listen
            await probe_listener("--http", address, () if served is None else (served,))

        action = "stop the web UI" if address is None else f"serve the web UI at {address}"
        await context.present(Plan(() if address == context.record.web_address else (action,)))
        await asyncio.to_thread(directory.provide_web_password, address)
        await context.change_record(lambda record: replace(record, web_address=address))

    if address is None:
        return WebSetResult(context.site, url=None, password_file=None)
    return WebSetResult(context.site, f"http://{address}/", config.http.token_file)


@handles(STORE_SET)
async def set_default_store(context: Context, request: StoreSetRequest) -> StoreSetResult:
    """Choose the place for the stores of this site's new volumes. Existing volumes stay where they are."""
    check_is_this_site(context, request.site)
    store = parse_default_store(request.store, request.ceph_conf, request.ceph_user)

    async with context.this_site():
        state_dir = context.reloader.files.state_dir
        check = partial(check_default_store, store)
        await (asyncio.to_thread(check) if store.pool else access_store(Path(store.directory), check))
        if store.directory == str(state_dir):
            store = DefaultStore()

        action = f"create the volumes of {context.site} in {store.describe()}"
        await context.present(Plan(() if store == context.record.default_store else (action,)))
        await context.change_record(lambda record: replace(record, default_store=store))
    return StoreSetResult(context.site, store.describe())


def _list_groups(config: ArrayConfig) -> dict[int, tuple[Address, ...]]:
    return {group.tag: group.portals for group in all_portal_groups(config.portals, config.portal_groups)}


def _parse(texts: tuple[str, ...], default_port: int) -> tuple[Address, ...]:
    addresses = tuple(dict.fromkeys(parse_address(text, "--portal", default_port) for text in texts))
    if default_port and (address := next((each for each in addresses if not each.port), None)):
        fix = f"omit the port to keep {default_port}"
        raise UserError(f"--portal '{address}': hosts cannot connect to port 0", fix=fix)
    if not addresses:
        raise UserError("a portal group needs at least one address", fix="give one with --portal")
    return addresses
