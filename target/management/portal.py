"""The command ``portal set``: changes the iSCSI addresses of this site. [IO]"""

from storage_model.errors import UserError
from storage_model.options.address import Address, split_address
from storage_model.protocol.management import JsonObject
from target.configuration.config import ArrayConfig
from target.configuration.drop_ins import Document
from target.configuration.portals import DEFAULT_GROUP_TAG, all_portal_groups
from target.management.context import Arguments, Context


async def set_portals(context: Context, arguments: Arguments) -> JsonObject:
    """Make ``addresses`` the portals of the group ``tag``, or of the array's only group."""
    async with context.this_site():
        groups = _list_groups(context.array.config)
        tag = arguments.take("tag", int, next(iter(groups)) if len(groups) == 1 else None)
        if tag not in groups:
            raise UserError(f"choose a portal group with --tag; this array has {', '.join(map(str, groups))}")
        addresses = _parse(arguments.take("addresses", list, required=True), groups[tag][0].port)
        name = "portals" if context.drop_ins.read("site") is None else "site"
        before = context.drop_ins.read(name)
        await context.apply({name: _with_portals(before or {}, tag, list(map(str, addresses)))})
        if _list_groups(context.array.config)[tag] != addresses:
            await context.apply({name: before})
            raise UserError("the array runs with --portal, which overrides the portals; restart it without that option")
    return {
        "site": context.array.config.site_name,
        "tag": tag,
        "portals": list(map(str, addresses)),
        "removed": [str(address) for address in groups[tag] if address not in addresses],
    }


def _list_groups(config: ArrayConfig) -> dict[int, tuple[Address, ...]]:
    return {group.tag: group.portals for group in all_portal_groups(config.portals, config.portal_groups)}


def _parse(texts: list[object], default_port: int) -> tuple[Address, ...]:
    try:
        addresses = tuple(dict.fromkeys(split_address(str(text), default_port, brackets=True) for text in texts))
    except ValueError as error:
        raise UserError(f"ADDRESS: {error}") from None
    if not addresses:
        raise UserError("a portal group needs at least one address")
    if default_port and not all(address.port for address in addresses):
        raise UserError(f"ADDRESS: hosts cannot connect to port 0; omit the port to keep {default_port}")
    return addresses


def _with_portals(document: Document, tag: int, portals: list[str]) -> Document:
    if tag == DEFAULT_GROUP_TAG:
        return document | {"array": document.get("array", {}) | {"portals": portals}}
    groups = {group["tag"]: group for group in document.get("portal_groups", [])}
    groups[tag] = groups.get(tag, {"tag": tag, "overlay": True}) | {"portals": portals}
    return document | {"portal_groups": list(groups.values())}
