"""The ``[[portal_groups]]`` sections, which define the iSCSI portal groups."""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Annotated

from msgspec import Meta, field

from storage_model.errors import UserError
from storage_model.options.address import Address, format_address, is_wildcard_address, parse_address
from storage_model.standards.scsi_target_port_groups import SETTABLE_STATES, AccessState, parse_access_state
from target.configuration.schema import ADDRESSES, Converted, Table, check_unique

MAX_PORTAL_GROUPS = 64
MAX_PORTALS = 64
"""The maximum number of portals in one portal group."""
DEFAULT_GROUP_TAG = 1
"""The tag of the portal group whose addresses are ``array.portals``."""


def _parse_reachable_address(text: str, where: str) -> str:
    """Validate an address that initiators will connect to, and return it as ``host:port``. Raises UserError."""
    address = parse_address(text, where)
    if not address[1]:
        raise UserError(f"{where} = {text!r}: initiators cannot connect to port 0", fix="give the actual port")
    if is_wildcard_address(address[0]):
        raise UserError(f"{where} = {text!r}: wildcard address", fix="give the address that initiators connect to")
    return format_address(address)


def _parse_redirect(text: str, where: str) -> str:
    return text and _parse_reachable_address(text, where)


def _parse_advertised(value: object, where: str) -> tuple[str, ...]:
    texts = value if isinstance(value, list) else [value]
    if len(texts) > MAX_PORTALS:
        raise UserError(f"{where} has {len(texts)} addresses, at most {MAX_PORTALS} are possible")
    return tuple(_parse_reachable_address(str(text), where) for text in texts)


def _parse_alua_state(name: str, where: str) -> AccessState:
    if (state := parse_access_state(name)) is None:
        raise UserError(f"{where} = {name!r} must be one of {', '.join(map(str, SETTABLE_STATES))}")
    return state


class PortalGroupConfig(Table, frozen=True, kw_only=True):
    """One iSCSI portal group. ``tag`` is also the number of its SCSI target port and of its ALUA target port group."""

    tag: Annotated[int, Meta(ge=1, le=0xFFFF)]
    """The portal group tag, 1 to 65535. If the array has replicated volumes, the tag must be below 32768, and must
    differ from the tags of the other site."""
    portals: Annotated[tuple[Address, ...], ADDRESSES] = ()
    """1 to 64 listening addresses. Omit it for tag 1, which uses `array.portals`."""
    access_state: Annotated[AccessState, Converted(_parse_alua_state)] = field(
        name="alua", default=AccessState.ACTIVE_OPTIMIZED
    )
    """The initial ALUA state. The others are `"active/non-optimized"`, `"standby"` and `"unavailable"`."""
    redirect: Annotated[str, Converted(_parse_redirect)] = ""
    """The address to which logins are redirected."""
    advertise: Annotated[tuple[str, ...], Converted(_parse_advertised, list, object)] = ()
    """The addresses that discovery reports to initiators. Set it if they differ from the listening addresses, as behind
    NAT or in a container. Default: the portals."""

    def check(self) -> None:
        where = self.origin.label("portals")
        if self.tag == DEFAULT_GROUP_TAG and self.portals:
            raise UserError(f"{where}: set the portals of group {DEFAULT_GROUP_TAG} in array.portals instead")


def all_portal_groups(portals: Sequence[Address], groups: Iterable[PortalGroupConfig]) -> tuple[PortalGroupConfig, ...]:
    """Return all portal groups that have a portal, sorted by tag.

    Group 1 takes its addresses from ``portals``, and its other settings from ``groups`` if it is listed there.
    """
    by_tag = {DEFAULT_GROUP_TAG: PortalGroupConfig(tag=DEFAULT_GROUP_TAG)} | {group.tag: group for group in groups}
    by_tag[DEFAULT_GROUP_TAG] = replace(by_tag[DEFAULT_GROUP_TAG], portals=tuple(portals))
    return tuple(group for _, group in sorted(by_tag.items()) if group.portals)


def check_portal_groups(groups: Sequence[PortalGroupConfig], portals: Sequence[Address]) -> None:
    """Raise UserError if groups share a tag or an address, or one redirects to itself. ``portals`` are group 1's."""
    check_unique(groups, "tag")

    # Port 0 selects a free port, so such an address may be repeated.
    tag_by_address = {address: DEFAULT_GROUP_TAG for address in portals if address.port}
    for group in groups:
        if group.tag != DEFAULT_GROUP_TAG and not 1 <= len(group.portals) <= MAX_PORTALS:
            raise UserError(f"{group.origin.label('portals')} must name 1 to {MAX_PORTALS} addresses")

        for address in group.portals:
            if address in tag_by_address:
                where = group.origin.label("portals")
                raise UserError(
                    f"{where}: {str(address)!r} belongs to portal group {tag_by_address[address]} already",
                    fix="choose another address or port",
                )
            if address.port:
                tag_by_address[address] = group.tag

        group_portals = portals if group.tag == DEFAULT_GROUP_TAG else group.portals
        if group.redirect in (*map(format_address, group_portals), *group.advertise):
            raise UserError(
                f"{group.origin.label('redirect')} = {group.redirect!r} is a portal of the group itself",
                fix="give a portal of another group",
            )
