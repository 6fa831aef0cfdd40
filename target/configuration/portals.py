"""Parsing of iSCSI portal groups: ``[[portal_groups]]``, ``--portal`` and ``--advertise``."""

import re
from collections.abc import Collection, Iterable, Sequence
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from storage_model.errors import UserError
from storage_model.options.address import Address, format_address, is_wildcard_address
from storage_model.standards.scsi_target_port_groups import SETTABLE_STATES, AccessState, parse_access_state
from target.configuration.table import ConfigTable, parse_address

MAX_PORTAL_GROUPS = 64
MAX_PORTALS = 64
"""The maximum number of portals in one portal group."""
DEFAULT_GROUP_TAG = 1
"""The tag of the portal group whose addresses are ``array.portals``."""


class PortalGroupConfig(Struct, frozen=True, kw_only=True):
    """One iSCSI portal group. ``tag`` is also the number of its SCSI target port and of its ALUA target port group.

    ``access_state`` is the initial ALUA state. ``redirect``, unless empty, is the ``host:port`` to which logins are
    redirected. ``advertise``, unless empty, lists the ``host:port`` addresses that discovery reports instead of
    ``portals``, for an array behind NAT.
    """

    tag: int
    portals: tuple[Address, ...] = ()
    access_state: AccessState = AccessState.ACTIVE_OPTIMIZED
    redirect: str = ""
    advertise: tuple[str, ...] = ()


def all_portal_groups(portals: Sequence[Address], groups: Iterable[PortalGroupConfig]) -> tuple[PortalGroupConfig, ...]:
    """Return all portal groups that have a portal, sorted by tag.

    Group 1 takes its addresses from ``portals``, and its other settings from ``groups`` if it is listed there.
    """
    by_tag = {DEFAULT_GROUP_TAG: PortalGroupConfig(tag=DEFAULT_GROUP_TAG)} | {group.tag: group for group in groups}
    by_tag[DEFAULT_GROUP_TAG] = replace(by_tag[DEFAULT_GROUP_TAG], portals=tuple(portals))
    return tuple(group for _, group in sorted(by_tag.items()) if group.portals)


def parse_portal_groups(source: str, entries: list[Any], portals: Sequence[Address]) -> tuple[PortalGroupConfig, ...]:
    """Parse the ``[[portal_groups]]`` tables. Raises UserError.

    ``portals`` are the addresses of group 1, which no other group may use.
    """
    if len(entries) > MAX_PORTAL_GROUPS:
        raise UserError(f"{source}: {len(entries)} portal_groups, at most {MAX_PORTAL_GROUPS} are possible")
    groups: dict[int, PortalGroupConfig] = {}
    tag_by_address = {address: DEFAULT_GROUP_TAG for address in portals if address[1]}
    for number, entry in enumerate(entries):
        table = ConfigTable(source, f"portal_groups[{number}]", entry)
        group = _parse_portal_group(table)
        if group.tag in groups:
            raise UserError(f"{table.key_location('tag')} = {group.tag} is used twice")
        for address in group.portals:
            if address in tag_by_address:
                where, text = table.key_location("portals"), format_address(address)
                raise UserError(f"{where}: {text!r} belongs to portal group {tag_by_address[address]} already")
            if address[1]:
                tag_by_address[address] = group.tag
        group_portals = portals if group.tag == DEFAULT_GROUP_TAG else group.portals
        if group.redirect in (*map(format_address, group_portals), *group.advertise):
            raise UserError(f"{table.key_location('redirect')} = {group.redirect!r} is a portal of the group itself")
        groups[group.tag] = group
    return tuple(groups.values())


def _parse_portal_group(table: ConfigTable) -> PortalGroupConfig:
    tag = table.take("tag", int, required=True)
    if not 1 <= tag <= 0xFFFF:
        raise UserError(f"{table.key_location('tag')} = {tag} must be 1 to 65535")
    where = table.key_location("portals")
    portals = tuple(parse_address(str(text), where) for text in table.take("portals", list, []))
    if tag == DEFAULT_GROUP_TAG and portals:
        raise UserError(f"{where}: set the portals of group {DEFAULT_GROUP_TAG} in array.portals instead")
    if tag != DEFAULT_GROUP_TAG and not 1 <= len(portals) <= MAX_PORTALS:
        raise UserError(f"{where} must name 1 to {MAX_PORTALS} addresses")
    name = table.take("alua", str, str(AccessState.ACTIVE_OPTIMIZED))
    state = parse_access_state(name)
    if state is None:
        choices = ", ".join(map(str, SETTABLE_STATES))
        raise UserError(f"{table.key_location('alua')} = {name!r} must be one of {choices}")
    redirect = table.take("redirect", str, "")
    if redirect:
        redirect = _parse_reachable_address(redirect, table.key_location("redirect"))
    advertise = table.take("advertise", object, [])  # one address, or a list
    texts = advertise if isinstance(advertise, list) else [advertise]
    if len(texts) > MAX_PORTALS:
        raise UserError(
            f"{table.key_location('advertise')} has {len(texts)} addresses, at most {MAX_PORTALS} are possible"
        )
    advertised = tuple(_parse_reachable_address(str(text), table.key_location("advertise")) for text in texts)
    table.reject_unknown_keys()
    return PortalGroupConfig(tag=tag, portals=portals, access_state=state, redirect=redirect, advertise=advertised)


def _parse_reachable_address(text: str, where: str) -> str:
    """Validate an address that initiators will connect to, and return it as ``host:port``. Raises UserError."""
    address = parse_address(text, where)
    if not address[1]:
        raise UserError(f"{where} = {text!r}: initiators cannot connect to port 0", fix="give the actual port")
    if is_wildcard_address(address[0]):
        raise UserError(f"{where} = {text!r}: wildcard address", fix="give the address that initiators connect to")
    return format_address(address)


def parse_portal_option(text: str, option: str = "--portal") -> tuple[Address, int]:
    """Parse ``HOST:PORT[,TAG]`` into an address and a portal group tag, which defaults to 1. Raises UserError."""
    where = f"{option} {text}"
    address, comma, tag = text.partition(",")
    if comma and not (re.fullmatch("[0-9]{1,5}", tag) and 1 <= int(tag) <= 0xFFFF):
        raise UserError(f"{where}: {tag!r} is not a portal group tag (1 to 65535)")
    return parse_address(address, option), int(tag) if comma else DEFAULT_GROUP_TAG


def replace_portals(
    portals: tuple[Address, ...],
    groups: tuple[PortalGroupConfig, ...],
    options: Iterable[tuple[Address, int]],
    advertise: Iterable[str] = (),
) -> tuple[tuple[Address, ...], tuple[PortalGroupConfig, ...]]:
    """Apply ``--portal`` and ``--advertise``; return the addresses of group 1 and the portal groups.

    The options replace all portals, or all advertised addresses, of each group that they name. Raises UserError.
    """
    named: dict[int, tuple[Address, ...]] = {}
    for address, tag in options:
        named[tag] = (*named.get(tag, ()), address)
    portals = named.pop(DEFAULT_GROUP_TAG, portals)
    by_tag = {group.tag: group for group in groups}
    for tag, addresses in named.items():
        by_tag[tag] = replace(by_tag.get(tag, PortalGroupConfig(tag=tag)), portals=addresses)
    if len(by_tag) > MAX_PORTAL_GROUPS or any(len(addresses) > MAX_PORTALS for addresses in named.values()):
        raise UserError(f"--portal: at most {MAX_PORTAL_GROUPS} groups of {MAX_PORTALS} portals are possible")
    tags = {group.tag for group in all_portal_groups(portals, by_tag.values())}
    for tag, advertised in _parse_advertise_options(advertise, tags).items():
        by_tag[tag] = replace(by_tag.get(tag, PortalGroupConfig(tag=tag)), advertise=advertised)
    return portals, tuple(by_tag.values())


def _parse_advertise_options(options: Iterable[str], tags: Collection[int]) -> dict[int, tuple[str, ...]]:
    advertised: dict[int, tuple[str, ...]] = {}
    for text in options:
        _, tag = parse_portal_option(text, "--advertise")
        if tag not in tags:
            raise UserError(f"--advertise {text}: there is no portal group {tag} (--portal HOST:PORT,{tag} creates it)")
        advertised[tag] = (*advertised.get(tag, ()), _parse_reachable_address(text.partition(",")[0], "--advertise"))
    return advertised
