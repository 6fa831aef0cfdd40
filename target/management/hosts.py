"""The commands ``host add``, ``host remove`` and ``host list``, and their steps at the peer. [IO]

A command reads the state of both sites, computes the host's rule for each, and stores it. Only the secrets, addresses
and ``read_only`` are the same at both: ``near`` is opposite, and each site lists its own replicas.
"""

import secrets
from collections import Counter
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace

from storage_model.errors import UserError, did_you_mean
from storage_model.nexus import normalise_name
from storage_model.protocol.management import JsonObject
from storage_model.protocol.pair_cdb import PAIRCTL_INITIATOR_NAME
from target.configuration.access import AccessConfig, parse_network
from target.configuration.config import check_iqn
from target.management import host_rules
from target.management.context import Arguments, Command, Context, PeerSession, PeerUnavailable
from target.management.host_rules import Host
from target.management.portals import list_portals

_SECRET_BYTES = 12  # 16 characters, the longest secret that Windows accepts


async def _describe_step(context: Context, arguments: Arguments) -> JsonObject:
    state = _describe(context, arguments.take("name", str, required=True))
    if (host := state["host"]) and not host_rules.is_link_private(context):
        host |= {key: host[key] and "withheld" for key in ("secret", "mutual_secret")}
    return state


def _describe(context: Context, name: str) -> JsonObject:
    """Return this site's volumes, portals and sessions, and its state of the host ``name``."""
    config, host = context.reloader.config, host_rules.read_host(context, name)
    pairs = {pair.volume: pair for pair in config.pairs}
    return {
        "site": config.site_name,
        "serial": config.serial,
        "target": config.iqn,
        "portals": list_portals(context.array),
        "luns": {volume.name: volume.lun for volume in config.volumes},
        "pairs": {volume: pair.name for volume, pair in pairs.items()},
        "groups": {volume: pair.group for volume, pair in pairs.items()},
        "has_rules": bool(config.access),
        "logged_in": sorted(host_rules.list_sessions(context)),
        "reserved": host_rules.list_reserved_volumes(context, name),
        "host": host and host.as_json(),
    }


async def _check_step(context: Context, arguments: Arguments) -> JsonObject:
    host_rules.check_undisturbed(context, Host.from_json(arguments.take("host", dict, required=True)))
    return {}


async def _write_step(context: Context, arguments: Arguments) -> JsonObject:
    hosts = [Host.from_json(host) for host in arguments.take("hosts", list, required=True)]
    await host_rules.write_hosts(context, hosts, arguments.take("removed", list, []))
    return {}


async def _list_step(context: Context, arguments: Arguments) -> JsonObject:
    """Return this site's access rules, each with the number of its sessions."""
    config, portal = context.reloader.config, context.array.portal
    matched = (
        portal.access.find_rule(name, connection.host)
        for name, connections in host_rules.list_sessions(context).items()
        for connection in connections
    )
    in_use = Counter((rule.initiator, rule.addresses) for rule in matched if rule is not None)
    managed = set(host_rules.list_host_names(context))
    rules = []
    for rule in config.access:
        if rule.initiator != host_rules.NOBODY:
            sessions = in_use.pop((rule.initiator, rule.addresses), 0)
            rules.append(_describe_rule(context, rule) | {"managed": rule.initiator in managed, "sessions": sessions})
            managed.discard(rule.initiator)  # a later rule for the same name is hand-written
    return {"site": config.site_name, "has_rules": bool(config.access), "hosts": rules}


def _describe_rule(context: Context, rule: AccessConfig) -> JsonObject:
    config = context.reloader.config
    by_lun = None if rule.luns is None else [volume.name for volume in config.volumes if volume.lun in rule.luns]
    return {
        "name": rule.initiator,
        "volumes": by_lun if rule.volumes is None else list(rule.volumes),
        "near": None if rule.near is None else config.site_name if rule.near else config.peer_site_name,
        "read_only": rule.read_only,
        "admin": rule.admin,
        "chap": "mutual" if rule.mutual else "one-way" if rule.chap else "none",
        "addresses": [str(network) for network in rule.addresses],
    }


PEER_STEPS = {
    "host.describe": Command(_describe_step, is_read_only=True),
    "host.check": Command(_check_step, is_read_only=True),
    "host.write": Command(_write_step),
    "host.list": Command(_list_step, is_read_only=True),
}


@dataclass(frozen=True, slots=True)
class _Site:
    """One site during a command: this array if ``peer`` is None. ``state`` is the result of ``host.describe``."""

    context: Context
    peer: PeerSession | None
    state: JsonObject

    async def call(self, step: str, /, **arguments: object) -> JsonObject:
        if self.peer is not None:
            return await self.peer.call(step, **arguments)
        return await PEER_STEPS[step].handler(self.context, Arguments(step, arguments))

    @property
    def name(self) -> str:
        return str(self.state["site"])

    @property
    def host(self) -> Host | None:
        return None if self.state["host"] is None else Host.from_json(self.state["host"])

    def find_replicas(self, volumes: Collection[str], other: "_Site") -> set[str]:
        """Return this site's replicas of the ``other`` site's ``volumes``. A missing replica gets its peer's name."""
        own = {pair: volume for volume, pair in self.state["pairs"].items()}
        paired = {volume: pair for volume, pair in other.state["pairs"].items() if volume in volumes}
        unrelated = self.state["luns"]
        return {own.get(pair, volume) for volume, pair in paired.items() if pair in own or volume not in unrelated}


@asynccontextmanager
async def _lock_sites(context: Context, name: str) -> AsyncIterator[list[_Site]]:
    """Lock and describe this site and, if it has one, its peer."""
    async with context.this_site() if context.array.peer is None else context.both_sites() as peer:
        others = [] if peer is None else [_Site(context, peer, await peer.call("host.describe", name=name))]
        yield [_Site(context, None, _describe(context, name)), *others]


def _take_name(arguments: Arguments) -> str:
    name = check_iqn(normalise_name(arguments.take("name", str, required=True)[:1024]), "IQN")
    if name in (PAIRCTL_INITIATOR_NAME, host_rules.NOBODY):
        raise UserError(f"{name} is reserved", fix="use the name in the host's /etc/iscsi/initiatorname.iscsi")
    return name


def _select_volumes(sites: Sequence[_Site], volumes: Sequence[str], groups: Sequence[str]) -> list[set[str]]:
    """Return the named volumes, by site. A name that both sites have means this site's volume. Raises UserError."""
    selected = [{volume for volume, group in site.state["groups"].items() if group in groups} for site in sites]
    known_groups = {group for site in sites for group in site.state["groups"].values() if group}
    for group in set(groups) - known_groups:
        raise UserError(f"--group {group}: no such group{_suggest(group, known_groups)}")
    for volume in volumes:
        position = next((number for number, site in enumerate(sites) if volume in site.state["luns"]), None)
        if position is None:
            known = {name for site in sites for name in site.state["luns"]}
            raise UserError(f"--volume {volume}: no such volume{_suggest(volume, known)}")
        selected[position].add(volume)
    return selected


def _suggest(name: str, known: Collection[str]) -> str:
    return did_you_mean(name, known) or "; see pairctl volume list"


def _add_replicas(sites: Sequence[_Site], volumes: Sequence[set[str]]) -> list[set[str]]:
    """Extend each site's ``volumes`` with its replicas of the other site's."""
    if len(sites) == 1:
        return list(volumes)
    return [volumes[own] | sites[own].find_replicas(volumes[1 - own], sites[1 - own]) for own in (0, 1)]


def _merge_settings(sites: Sequence[_Site], name: str, arguments: Arguments) -> Host:
    """Return the host for the first site: the existing one, or a new one, with the options in ``arguments``."""
    existing = sites[0].host or (_mirror(sites[-1].host) if sites[-1].host else None)
    host = existing or Host(name)
    near = arguments.take("near", str)
    if near is not None:
        if not any(near in (site.name, site.state["serial"]) for site in sites):
            raise UserError(f"--near {near}: no such site", fix=f"use {' or '.join(site.name for site in sites)}")
        host = replace(host, near=near in (sites[0].name, sites[0].state["serial"]))
    uses_chap = arguments.take("chap", bool, existing is None or bool(host.secret))
    is_mutual = arguments.take("mutual", bool, uses_chap and bool(host.mutual_secret))
    if is_mutual and not uses_chap:
        raise UserError("--mutual requires CHAP", fix="add --chap")
    addresses = [str(parse_network(text, "--address")) for text in arguments.take("addresses", list, [])]
    return replace(
        host,
        read_only=arguments.take("read_only", bool, host.read_only),
        addresses=addresses or host.addresses,
        secret=(host.secret or secrets.token_urlsafe(_SECRET_BYTES)) if uses_chap else "",
        mutual_secret=(host.mutual_secret or secrets.token_urlsafe(_SECRET_BYTES)) if is_mutual else "",
    )


def _mirror(host: Host) -> Host:
    """Return the settings of ``host`` for the other site."""
    return replace(host, near=None if host.near is None else not host.near)


def _plan_hosts(sites: Sequence[_Site], host: Host, added: Sequence[set[str]]) -> list[Host]:
    """Return ``host`` for each site, with the volumes that it has at either site and those in ``added``."""
    volumes = [new.union(site.host.volumes if site.host else ()) for site, new in zip(sites, added, strict=True)]
    by_site = zip((host, _mirror(host)), _add_replicas(sites, volumes), strict=False)
    return [replace(settings, volumes=sorted(own)) for settings, own in by_site]


def _check_link(context: Context, host: Host) -> None:
    if host.secret and not host_rules.is_link_private(context):
        raise UserError(
            f"the link to {context.array.config.peer_site_name} has no TLS, so it would expose the CHAP secret of"
            f" {host.name}",
            fix="add certificates to [remote_copy] and run pairctl link reconnect, or use --no-chap with --address"
            " NETWORK",
        )


def _find_bystanders(sites: Sequence[_Site], name: str, *, force: bool) -> list[str]:
    """Return the other initiators that are logged in to a site without rules, which its first rule would lock out."""
    names = []
    for other in sorted({each for site in sites if not site.state["has_rules"] for each in site.state["logged_in"]}):
        try:
            names.append(check_iqn(other, "the first access rule would lock out a host that is logged in"))
        except UserError as error:
            if not force:
                raise error.followed_by("write an [[access]] rule for it, or add --force") from None
    return [other for other in names if other != name]


async def _write_sites(sites: Sequence[_Site], name: str, hosts: Sequence[Sequence[Host]]) -> None:
    """Store each site's ``hosts``, and remove the host ``name`` if they lack it. Undo all if the peer refuses."""
    for site, own in zip(sites, hosts, strict=True):
        removed = [] if any(host.name == name for host in own) else [name]
        try:
            await site.call("host.write", name=name, hosts=[host.as_json() for host in own], removed=removed)
        except PeerUnavailable:
            raise  # the peer may have stored them; repeating the command completes it
        except UserError:
            if site.peer is not None:
                await _undo(sites[0], [host.name for host in hosts[0]])
            raise


async def _undo(site: _Site, written: Sequence[str]) -> None:
    old = site.host
    removed = [name for name in written if old is None or name != old.name]
    await host_rules.write_hosts(site.context, [old] if old else [], removed, may_open=not site.state["has_rules"])


async def add_host(context: Context, arguments: Arguments) -> JsonObject:
    """Create or extend the rule of a host at both sites, and return what the host needs to log in."""
    name, force = _take_name(arguments), arguments.take("force", bool, False)
    async with _lock_sites(context, name) as sites:
        added = _select_volumes(sites, arguments.take("volumes", list, []), arguments.take("groups", list, []))
        hosts = _plan_hosts(sites, _merge_settings(sites, name, arguments), added)
        _check_link(context, hosts[0])
        for site, host in () if force else zip(sites, hosts, strict=True):
            await site.call("host.check", host=host.as_json())
        bystanders = _find_bystanders(sites, name, force=force)
        kept = [
            [] if site.state["has_rules"] else [Host(other, list(site.state["luns"])) for other in bystanders]
            for site in sites
        ]
        await _write_sites(sites, name, [[*others, host] for others, host in zip(kept, hosts, strict=True)])
    host = hosts[0]
    return {
        "name": name,
        "near": next((site.name for site, each in zip(sites, hosts, strict=True) if each.near), None),
        "read_only": host.read_only,
        "addresses": host.addresses,
        "chap": {"user": name, "secret": host.secret} if host.secret else None,
        "mutual": {"user": host_rules.MUTUAL_USER, "secret": host.mutual_secret} if host.mutual_secret else None,
        "sites": [_describe_paths(site, each) for site, each in zip(sites, hosts, strict=True)],
        "kept_hosts": bystanders,
    }


def _describe_paths(site: _Site, host: Host) -> JsonObject:
    state = site.state
    volumes = [{"name": name, "lun": lun} for name, lun in state["luns"].items() if name in host.volumes]
    paths = {key: state[key] for key in ("site", "target", "portals")}
    return paths | {"volumes": volumes, "logged_in": host.name in state["logged_in"]}


async def remove_host(context: Context, arguments: Arguments) -> JsonObject:
    """Delete the rule of a host at both sites, or take some volumes out of it."""
    name, volumes = _take_name(arguments), arguments.take("volumes", list, [])
    force, changed = arguments.take("force", bool, False), []
    async with _lock_sites(context, name) as sites:
        if not any(site.host for site in sites):
            _check_not_hand_written(context, name)
        granted = {volume for site in sites if site.host for volume in site.host.volumes}
        _select_volumes(sites, [volume for volume in volumes if volume not in granted], ())  # rejects unknown names
        remaining: list[list[Host]] = []
        for site, selected in zip(sites, _add_replicas(sites, [set(volumes)] * len(sites)), strict=True):
            remaining.append([])
            if (host := site.host) is None:
                continue
            lost = selected.intersection(host.volumes) if volumes else set(host.volumes)
            if volumes:
                _check_link(context, host)
                remaining[-1].append(replace(host, volumes=sorted(set(host.volumes) - lost)))
            if lost or not volumes:
                changed.append(site.name)
                if not force:
                    _check_unused(site, name, lost)
        await _write_sites(sites, name, remaining)
    rules = () if volumes else context.array.portal.access.rules
    other = next((rule.initiator for rule in rules if rule.matches_name(name)), None)
    return {"name": name, "volumes": volumes, "sites": changed, "still_admitted_by": other}


def _check_not_hand_written(context: Context, name: str) -> None:
    config = context.reloader.config
    if any(normalise_name(rule.initiator) == name for rule in config.access):
        raise UserError(f"the rule for {name} is hand-written", fix=f"edit {config.source}, then run pairctl reload")


def _check_unused(site: _Site, name: str, volumes: Collection[str]) -> None:
    for volume in set(site.state["reserved"]).intersection(volumes):
        raise UserError(
            f"{name} has a reservation or registration on volume {volume}",
            fix="release it at the host, or add --force, which leaves persistent reservations in place",
        )
    if name in site.state["logged_in"]:
        raise UserError(
            f"{name} is logged in at {site.name} and may be using {', '.join(sorted(volumes)) or 'its session'}",
            fix="log it out, or stop that use and add --force",
        )


async def list_hosts(context: Context, arguments: Arguments) -> JsonObject:
    """Return the access rules of this site and, if it responds, of the peer."""
    sites, absent = [await _list_step(context, arguments)], None
    if context.array.peer is not None:
        absent = context.array.config.peer_site_name
        with suppress(PeerUnavailable):
            sites.append(await context.query_peer("host.list"))
            absent = None
    return {"sites": sites, "absent_site": absent}


COMMANDS = {
    "host add": Command(add_host, local_only=True),
    "host list": Command(list_hosts, is_read_only=True),
    "host remove": Command(remove_host),
}
