"""The commands ``reload``, ``config show`` and ``site set --portal``. [IO]"""

import asyncio
from dataclasses import replace

from storage_model.errors import UserError
from storage_model.management.command import Request
from storage_model.management.configuration import (
    CONFIG_SHOW,
    PORTAL_SET,
    RELOAD,
    PortalSetRequest,
    PortalSetResult,
    ReloadResult,
)
from storage_model.management.plan import Loss, LossKind, Plan
from storage_model.options.address import Address, split_address
from storage_model.protocol.management import JsonObject
from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME
from target.configuration.config import ArrayConfig, config_document
from target.configuration.portals import DEFAULT_GROUP_TAG, all_portal_groups
from target.configuration.reload import describe_changes, volume_changes
from target.configuration.schema import Document
from target.configuration.volume_files import keep_equivalent_paths
from target.management.execution.context import Context, handles


@handles(RELOAD)
async def reload(context: Context, request: Request) -> ReloadResult:
    """Read the configuration files again, and apply them.

    Like SIGHUP, this does not take the command lock, so it works while another command is stuck.
    """

    async def present(config: ArrayConfig) -> None:
        await context.present(await _plan_reload(context, config))

    with context.job.protected():
        return ReloadResult(context.site, tuple(await context.reloader.reload(present)))


async def _plan_reload(context: Context, new: ArrayConfig) -> Plan:
    array, old = context.array, context.reloader.config
    new = replace(new, iqn=new.iqn or old.iqn, serial=new.serial or old.serial)
    removed = volume_changes(array.config, await keep_equivalent_paths(array.config, new)).removed
    losses = tuple(
        Loss(LossKind.HOST_DISK, f"host {host} loses volume {volume.name} at {context.site}")
        for volume in removed
        for host in sorted(set(array.list_initiators(volume.lun)) - {ADMIN_INITIATOR_NAME})
    )
    changes = await asyncio.to_thread(describe_changes, old, new)
    return Plan((*(f"apply: {change}" for change in changes), "read the secrets and certificates again"), losses)


@handles(CONFIG_SHOW)
async def show_config(context: Context, request: Request) -> JsonObject:
    """Return the configuration in effect, including offline volumes."""
    return config_document(context.reloader.config)


@handles(PORTAL_SET)
async def set_portals(context: Context, request: PortalSetRequest) -> PortalSetResult:
    """Make ``addresses`` the portals of the group ``tag``, or of the array's only group."""
    if (
        request.site is not None
        and context.array.config.find_serial(request.site, "SITE") != context.array.config.serial
    ):
        _parse(request.addresses, default_port=0)  # do not refer the user to a site that would refuse them too
        raise UserError(
            f"this is {context.site}, not {request.site}", fix=f"run this command on the machine of {request.site}"
        )
    async with context.this_site():
        groups = _list_groups(context.array.config)
        tag = next(iter(groups)) if request.tag is None and len(groups) == 1 else request.tag
        if tag is None or tag not in groups:
            raise UserError(f"choose a portal group with --tag; this array has {', '.join(map(str, groups))}")
        addresses = _parse(request.addresses, groups[tag][0].port)
        removed = tuple(str(address) for address in groups[tag] if address not in addresses)
        actions = [f"accept logins at {address}" for address in addresses if address not in groups[tag]]
        actions += [f"stop accepting logins at {address}; its sessions stay open" for address in removed]
        await context.present(Plan(tuple(actions)))
        name = "portals" if context.drop_ins.read("site") is None else "site"
        before = context.drop_ins.read(name)
        await context.apply({name: _with_portals(before or {}, tag, list(map(str, addresses)))})
        if _list_groups(context.array.config)[tag] != addresses:
            await context.apply({name: before})
            raise UserError(
                "the array runs with --portal, which overrides the portals", fix="restart it without that option"
            )
    return PortalSetResult(context.site, tag, tuple(map(str, addresses)), removed)


def _list_groups(config: ArrayConfig) -> dict[int, tuple[Address, ...]]:
    return {group.tag: group.portals for group in all_portal_groups(config.portals, config.portal_groups)}


def _parse_portal(text: str, default_port: int) -> Address:
    label = f"--portal {text[:80]!r}"
    try:
        address = split_address(text, default_port, brackets=True)
    except ValueError as error:
        raise UserError(f"{label}: {error}", fix="give an address of the site, such as 192.0.2.1:3260") from None
    if default_port and not address.port:
        raise UserError(f"{label}: hosts cannot connect to port 0", fix=f"omit the port to keep {default_port}")
    return address


def _parse(texts: tuple[str, ...], default_port: int) -> tuple[Address, ...]:
    addresses = tuple(dict.fromkeys(_parse_portal(text, default_port) for text in texts))
    if not addresses:
        raise UserError("a portal group needs at least one address", fix="give one with --portal")
    return addresses


def _with_portals(document: Document, tag: int, portals: list[str]) -> Document:
    if tag == DEFAULT_GROUP_TAG:
        return document | {"array": document.get("array", {}) | {"portals": portals}}
    groups = {group["tag"]: group for group in document.get("portal_groups", [])}
    groups[tag] = groups.get(tag, {"tag": tag, "overlay": True}) | {"portals": portals}
    return document | {"portal_groups": list(groups.values())}
