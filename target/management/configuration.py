"""The commands ``reload``, ``config show``, ``profile`` and ``portal set``. [IO]"""

from storage_model.errors import UserError
from storage_model.options.address import Address, split_address
from storage_model.protocol.management import JsonObject
from storage_model.protocol.pair_cdb import PAIRCTL_INITIATOR_NAME
from target.configuration.config import ArrayConfig, config_document
from target.configuration.portals import DEFAULT_GROUP_TAG, all_portal_groups
from target.configuration.schema import Document
from target.management.context import Arguments, Context
from target.management.host_rules import is_link_private
from target.management.portals import list_portals
from target.scsi.unit.lun_mask import Privilege


async def reload(context: Context, arguments: Arguments) -> JsonObject:
    """Read the configuration files again, and apply them.

    Like SIGHUP, this does not take the command lock, which the peer can hold for any time.
    """
    return {"site": context.array.config.site_name, "changes": await context.reloader.reload()}


async def show_config(context: Context, arguments: Arguments) -> JsonObject:
    """Return the configuration in effect, including offline volumes."""
    return config_document(context.reloader.config)


async def build_profile(context: Context, arguments: Arguments) -> JsonObject:
    """Return a profile of ``pairctl``. The peer is omitted, with a progress line, if its account is unavailable."""
    arrays = [_describe_array(context)]
    if context.array.peer is not None:
        try:
            arrays.append(await context.query_peer("profile.read"))
        except UserError as error:
            context.progress(f"warning: the profile lacks {context.array.config.peer_site_name}: {error}")
    return {"arrays": arrays}


async def read_account(context: Context, arguments: Arguments) -> JsonObject:
    """Return this site's part of the peer's profile."""
    if not is_link_private(context):
        raise UserError(
            "the link has no TLS to protect the secret", fix="run pairctl profile there, and append its output"
        )
    return _describe_array(context)


def _describe_array(context: Context) -> JsonObject:
    config = context.array.config
    for rule in context.array.portal.access.rules:
        if (
            rule.matches_name(PAIRCTL_INITIATOR_NAME)
            and rule.chap
            and rule.mask
            and rule.mask.permits(Privilege.MANAGE)
        ):
            try:
                secret = rule.chap.secret.value.decode()
            except UnicodeDecodeError:
                raise UserError(
                    f"the secret of {rule.chap.user} is not text", fix="use chap_secret_file in a profile"
                ) from None
            url = f"iscsi://{list_portals(context.array)[0]['address']}/{config.iqn}"
            return {"site": config.site_name, "url": url, "chap_user": rule.chap.user, "chap_secret": secret}
    raise UserError(
        "no administrator account exists",
        fix=f"add an [[access]] rule for {PAIRCTL_INITIATOR_NAME} with admin = true, chap_user and chap_secret_file,"
        " then run pairctl reload",
    )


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
            raise UserError(
                "the array runs with --portal, which overrides the portals", fix="restart it without that option"
            )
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
        raise UserError("ADDRESS: hosts cannot connect to port 0", fix=f"omit the port to keep {default_port}")
    return addresses


def _with_portals(document: Document, tag: int, portals: list[str]) -> Document:
    if tag == DEFAULT_GROUP_TAG:
        return document | {"array": document.get("array", {}) | {"portals": portals}}
    groups = {group["tag"]: group for group in document.get("portal_groups", [])}
    groups[tag] = groups.get(tag, {"tag": tag, "overlay": True}) | {"portals": portals}
    return document | {"portal_groups": list(groups.values())}
