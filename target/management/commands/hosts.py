"""The commands ``host add``, ``host set``, ``host remove`` and ``host list``. [IO]

They change the hosts of the catalog, also while the peer is not connected.
"""

import logging
import secrets
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from ipaddress import ip_network

from storage_model.disk_identity import MIGRATED_PREFIX
from storage_model.errors import ErrorCode, UserError, suggest_name
from storage_model.formats import Message, Request
from storage_model.nexus import is_full_name, normalise_name
from storage_model.options.address import Address, peer_address, split_address
from storage_model.options.secret import check_new_secret, make_secret
from storage_model.options.token import ShimToken
from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME, is_shim_name, name_shim
from storage_model.quoting import shorten
from storage_model.shell import format_command
from target.api.commands.hosts import (
    HOST_ADD,
    HOST_LIST,
    HOST_REMOVE,
    HOST_SET,
    HostAddRequest,
    HostAddResult,
    HostListResult,
    HostPaths,
    HostRemoveRequest,
    HostRemoveResult,
    HostShim,
    HostVolume,
    ListedHost,
    Portal,
    SiteHosts,
    expand_short_name,
)
from target.api.plan import Loss, LossKind, Plan
from target.array.portals import list_portals
from target.catalog.catalog import Account, Catalog, GroupGrant, Host, VolumeMapping
from target.catalog.grants import list_granted_groups, without_lapsed_grants
from target.catalog.groups import Groups, Member
from target.configuration.access import check_chap_user, parse_network
from target.configuration.config import check_iqn
from target.configuration.rules import SiteInventory, check_change
from target.iscsi.access import NOBODY, AccessRule
from target.iscsi.transport import PortalConnection
from target.management.commands.catalog_change import CatalogChange, changing_catalog
from target.management.execution.context import Context, PeerUnavailable, handles, step
from target.management.reconcile.site_volume import SiteVolume

log = logging.getLogger("pairvol.management")

MUTUAL_USER = "pairvol"
"""The name with which both arrays authenticate in mutual CHAP."""
_SECRET_BYTES = 12  # 16 characters, the longest secret that Windows accepts


class _SiteFacts(Message, frozen=True):
    """The state of one site. ``paths`` has the volumes that hosts can use."""

    inventory: SiteInventory
    paths: HostPaths
    rule_count: int
    logged_in: tuple[str, ...]
    """The initiators that have a session with access to all volumes."""
    portal_name: str = ""
    """The host of the first portal as it is configured, which may be a name. "" if the portal is not bound there."""

    @property
    def serial(self) -> str:
        return self.inventory.serial

    @property
    def volumes(self) -> set[str]:
        return {volume.name for volume in self.paths.volumes}


class _HostRequest(Request, frozen=True):
    """The initiator ``name`` and, for a check, its future settings without accounts, and its volumes at the site."""

    name: str
    host: Host | None = None
    volumes: tuple[str, ...] = ()
    has_new_account: bool = False


def list_sessions(context: Context) -> dict[str, list[PortalConnection]]:
    """Return the sessions of hosts, and of shims that have their own access rule, by initiator name."""
    sessions: dict[str, list[PortalConnection]] = {}
    for connection in context.array.portal.logged_in:
        nexus = connection.nexus
        if nexus is None or connection.local_user is not None:
            continue
        if nexus.initiator_name not in (ADMIN_INITIATOR_NAME, connection.mask.shim):
            sessions.setdefault(nexus.initiator_name, []).append(connection)
    return sessions


@step("host.inspect", is_read_only=True)
async def inspect_site(context: Context, request: _HostRequest) -> _SiteFacts:
    """Return this site's volumes, portals and sessions. Raises UserError if commands cannot change its rules."""
    config = context.reloader.config
    units = context.array.units
    sessions = list_sessions(context)
    if any(rule.origin.source.startswith("--access") for rule in config.access):
        raise UserError(
            "the array's --access options replace all other rules", fix="move them to its configuration file"
        )

    known = (volume for volume in config.volumes if volume.lun in units)
    passive = {pair.volume for pair in config.pairs if not pair.is_active_active}
    confirmed = {pair.volume for pair in config.pairs if pair.needs_arbiter and not pair.uses_read_lease}
    volumes = tuple(
        HostVolume(
            volume.name,
            volume.lun,
            units[volume.lun].identity.linux_wwid,
            needs_shim=volume.quorum and volume.name in passive,
            is_migrated=units[volume.lun].identity.serial.startswith(MIGRATED_PREFIX),
            needs_reattach=context.array.server.attachments.is_stale(request.name, units[volume.lun]),
            has_confirmed_reads=volume.name in confirmed,
        )
        for volume in known
    )

    locate = partial(context.array.portal.hooks.locate_portal, request.name, reached_at=None)
    portals = tuple(Portal(locate(each.address), each.tag) for each in list_portals(context.array))
    paths = HostPaths(context.site, config.iqn, portals, volumes, request.name in sessions)
    portal_name = _find_portal_name(context, paths)

    # Another user's session with the volumes in memory must not earn a rule for the private ones.
    logged_in = tuple(sorted(name for name in sessions if any(each.mask.luns is None for each in sessions[name])))
    return _SiteFacts(context.array.remote.inventory, paths, len(config.access), logged_in, portal_name)


def _find_portal_name(context: Context, paths: HostPaths) -> str:
    """Return the configured host of the socket that is bound to the first portal of ``paths``, or ""."""
    first = {split_address(portal.address) for portal in paths.portals[:1]}
    return next((each.address.host for each in context.array.sockets if first.intersection(each.bound)), "")


@step("host.check", is_read_only=True)
async def list_losses(context: Context, request: _HostRequest) -> Plan:
    """Return what the initiator would lose at this site with the settings ``request.host``, or by its removal."""
    name = request.name
    is_removal = request.host is None

    causes = (_find_disturbance(context, request, connection) for connection in list_sessions(context).get(name, ()))
    texts = [f"{name}, which is logged in at {context.site}, {cause}" for cause in causes if cause]

    catalog = context.catalog.version.catalog
    granted = catalog.list_host_volumes(catalog.hosts.get(name, Host()), context.array.config.serial)
    for volume_name in granted:
        volume = SiteVolume(context.array, context.reloader, volume_name)
        if volume.name not in request.volumes and volume.config and name in volume.list_reserving_hosts():
            texts.append(f"{name} loses volume {volume.name}, on which it keeps a reservation or registration")

    texts += [
        f"{name} loses the export of snapshot {record.name} of {record.scope} at {context.site}"
        for record in context.array.snapshots.table.list_exported()
        if is_removal and record.export is not None and record.export.host == name
    ]
    # Adding plans removes duplicate losses, which arise if the host has several sessions.
    return Plan() + Plan(losses=tuple(Loss(LossKind.HOST_DISK, name, text) for text in texts))


def _find_disturbance(context: Context, request: _HostRequest, connection: PortalConnection) -> str:
    """Return the effect of the requested settings on one session, as the predicate of a sentence, or ""."""
    host = request.host
    mask = connection.mask
    if host is None:
        return "is disconnected"
    if request.has_new_account:
        return "cannot log in without the new CHAP account"
    if not AccessRule(addresses=tuple(map(ip_network, host.addresses))).matches_address(peer_address(connection.host)):
        return f"is disconnected, because --address lacks {connection.host}"
    if host.is_read_only and not mask.read_only:
        return "is disconnected, because it has write access"
    visible = (volume.name for volume in context.array.config.volumes if mask.luns is None or volume.lun in mask.luns)
    lost = [name for name in visible if name not in request.volumes]
    return f"loses volume {', '.join(lost)}" if lost else ""


async def _inspect(change: CatalogChange, name: str) -> list[_SiteFacts]:
    return [await site.run(inspect_site, _HostRequest(name)) for site in change.sites]


async def _plan_host(change: CatalogChange, sites: Sequence[_SiteFacts], name: str, host: Host | None) -> Plan:
    """Return the plan for giving the initiator ``name`` the settings ``host``, or for removing it."""
    catalog = change.catalog
    before = catalog.hosts.get(name)
    if host == before:
        return Plan()

    old = before or Host()
    without_secrets = host and replace(host, chap=None, mutual=None)
    has_new_account = bool(host and host.chap and (host.chap, host.mutual) != (old.chap, old.mutual))

    plan = Plan()
    for site, facts in zip(change.sites, sites, strict=True):
        volumes = () if host is None else tuple(catalog.list_host_volumes(host, facts.serial))
        action = f"remove {name}" if host is None else f"give {name} {', '.join(volumes) or 'no volume'}"
        plan += Plan((f"{action} at {site.site}",))
        plan += await site.run(list_losses, _HostRequest(name, without_secrets, volumes, has_new_account))

    if host is not None:
        plan += Plan(tuple(_describe_access(name, old, host)), tuple(_list_chap_losses(name, old, host)))

    if (absent := change.absent_site) and before is not None and before.loses_access(host):
        text = f"{name} may be using {absent}, which is not connected, and applies the change when it learns of it"
        plan += Plan(losses=(Loss(LossKind.HOST_DISK, name, text),))
    elif absent and not sites[0].rule_count:
        text = f"hosts that use {absent} without an access rule are locked out when that site connects"
        plan += Plan(losses=(Loss(LossKind.HOST_DISK, absent, text),))
    return plan


def _describe_access(name: str, old: Host, new: Host) -> Iterator[str]:
    """Yield an action for each restriction that the host has with the settings ``new``, and for each that ends."""
    old_groups, new_groups = ({each.group for each in host.grants} for host in (old, new))
    yield from (f"give {name} the later volumes of group {group}" for group in sorted(new_groups - old_groups))
    yield from (f"give {name} no later volume of group {group}" for group in sorted(old_groups - new_groups))
    if new.is_read_only or old.is_read_only:
        yield f"make all volumes of {name} {'read-only' if new.is_read_only else 'writable'} for that host"
    if new.addresses:
        yield f"admit {name} only from {', '.join(new.addresses)}"
    if dropped := [each for each in old.addresses if each not in new.addresses]:
        yield f"remove {', '.join(dropped)} from the addresses of {name}"
    if new.chap or old.chap:
        method = "mutual CHAP" if new.mutual else "one-way CHAP" if new.chap else "no CHAP"
        yield f"require {method} from {name}"


def _list_chap_losses(name: str, old: Host, new: Host) -> Iterator[Loss]:
    if old.chap and not new.chap:
        yield Loss(LossKind.SECURITY, name, f"any initiator can log in as {name} without a CHAP secret")
    elif old.chap and old.mutual and not new.mutual:
        yield Loss(LossKind.SECURITY, name, f"{name} can no longer authenticate the arrays with mutual CHAP")


def _check_name(text: str) -> str:
    try:
        name = check_iqn(normalise_name(text[:1024]), "IQN")
    except UserError as error:
        raise error.followed_by("on a Linux host, it is in /etc/iscsi/initiatorname.iscsi") from None
    if name in (ADMIN_INITIATOR_NAME, NOBODY):
        raise UserError(f"{name} is reserved", fix="use the name in the host's /etc/iscsi/initiatorname.iscsi")
    return name


def _check_new_name(text: str) -> str:
    name = _check_name(text)
    if is_shim_name(name):
        raise UserError(f"{name} is the name of a shim", fix="add its host instead, which also admits the shim")
    return name


def _explain_unknown_host(text: str, known: Collection[str]) -> UserError:
    for host in known:
        if name_shim(host) == text:
            return UserError(f"{text} is the shim of {host}, and has no settings of its own", fix="give that host")
    return UserError(f"there is no host {shorten(text, 223)}{suggest_name(text, known)}", code=ErrorCode.NOT_FOUND)


def _check_existing_name(context: Context, text: str) -> str:
    """Like ``_check_name``, but also accept the part of an existing host's name after the colon."""
    if not is_full_name(normalise_name(text[:1024])):
        known = context.catalog.version.catalog.hosts
        if name := expand_short_name(text, known):
            log.info("host %s: selected as %r by %s", name, text, context.origin)  # for pairvol events IQN
            return name
        raise _explain_unknown_host(text, known)
    return _check_name(text)


def _has_existed(context: Context, name: str) -> bool:
    """Return whether the event history has a completed command for the host. The catalog forgets removed hosts."""
    history = context.array.history
    return any(event.subject == name for event in (*history.local.events, *history.peer_copy.events))


def _index_groups(sites: Sequence[_SiteFacts]) -> dict[str, Groups]:
    return {site.serial: Groups(site.inventory.members) for site in sites}


def _select_access(
    context: Context, sites: Sequence[_SiteFacts], volumes: Collection[str], groups: Collection[str]
) -> set[VolumeMapping]:
    """Return the mappings of the named volumes and groups, and the grants of those groups. Raises UserError."""
    everything = Groups(member for site in sites for member in site.inventory.members)

    # The name of a group is accepted in place of a volume.
    selected = set(_select_volumes(context, sites, [name for name in volumes if not everything.find_group(name)]))
    for group in (*groups, *filter(everything.find_group, volumes)):
        members = set(_select_volumes(context, sites, (), [group]))
        selected |= members | {GroupGrant(each.site, group).as_mapping() for each in members}
    return selected


def _select_volumes(
    context: Context, sites: Sequence[_SiteFacts], volumes: Collection[str], groups: Collection[str] = ()
) -> Iterator[VolumeMapping]:
    """Yield a mapping for each named volume, each member of a named group, and their replicas. Raises UserError.

    If both sites have a volume or group of the same name, the name selects the one at this site.
    """
    indexes = _index_groups(sites)
    selected: list[tuple[str, Member]] = []
    for name in groups:
        serial = next((serial for serial, index in indexes.items() if name in index.by_name), None)
        if serial is None:
            known = {group for each in indexes.values() for group in each.by_name}
            raise UserError(f"--group {name}: no such group{suggest_name(name, known)}")
        selected += ((serial, member) for member in indexes[serial].by_name[name].members)

    for name in volumes:
        site = next((site for site in sites if name in site.volumes), None)
        if site is None:
            known = {volume for site in sites for volume in site.volumes}
            raise UserError(f"--volume {name}: no such volume{suggest_name(name, known)}")
        selected.append((site.serial, indexes[site.serial].members[name]))

    for serial, member in selected:
        yield VolumeMapping(serial, member.volume)
        if not member.pair:
            continue
        # The peer is not connected. Assume that its replica has the same name, although a hand-written configuration
        # may give it another.
        if len(sites) == 1:
            yield VolumeMapping(context.array.sites.peer_serial, member.volume)
        for other in sites:
            replicas = (each for each in other.inventory.members if each.pair == member.pair)
            yield from (VolumeMapping(other.serial, each.volume) for each in replicas)


def _merge_settings(context: Context, before: Host | None, name: str, request: HostAddRequest) -> Host:
    """Return the existing host, or a new one, with the options of ``request``. Raises UserError."""
    host = before or Host()
    config = context.array.config

    # An omitted option keeps the host's setting, unless an account implies it. A new host gets CHAP.
    uses_chap = request.chap
    if uses_chap is None:
        uses_chap = before is None or bool(host.chap or request.chap_account)
    is_mutual = request.mutual
    if is_mutual is None:
        is_mutual = bool(request.mutual_account or (uses_chap and host.mutual))

    if not uses_chap and (is_mutual or request.chap_account or request.new_secret):
        raise UserError("--mutual, --new-secret and --chap-user require CHAP", fix="add --chap")
    if request.mutual_account and not is_mutual:
        raise UserError("--mutual-user contradicts --no-mutual", fix="omit one of them")

    def choose_account(given: Account | None, old: Account | None, user: str) -> Account:
        if given is not None:
            given_user = check_chap_user(given.user, "a CHAP user")
            label = f"the secret of {shorten(given_user)}"
            check_new_secret(given.secret, label)
            return Account(given_user, make_secret(given.secret.encode(), label).value.decode())
        if old is not None and not request.new_secret:
            return old
        return Account(user if old is None else old.user, secrets.token_urlsafe(_SECRET_BYTES))

    return replace(
        host,
        near=host.near if request.near is None else config.find_serial(request.near, "--near"),
        is_read_only=host.is_read_only if request.read_only is None else request.read_only,
        addresses=tuple(str(parse_network(text, "--address")) for text in request.addresses) or host.addresses,
        chap=choose_account(request.chap_account, host.chap, name) if uses_chap else None,
        mutual=choose_account(request.mutual_account, host.mutual, MUTUAL_USER) if is_mutual else None,
    )


def _keep_bystanders(sites: Sequence[_SiteFacts], name: str) -> tuple[dict[str, Host], Plan]:
    """Return a rule for each other initiator that is logged in with access to all volumes of a site without rules."""
    open_sites = [site for site in sites if not site.rule_count]
    everything = frozenset(VolumeMapping(site.serial, volume) for site in open_sites for volume in site.volumes)

    hosts = {}
    plan = Plan()
    for other in sorted({each for site in open_sites for each in site.logged_in} - {name}):
        try:
            hosts[_check_new_name(other)] = Host(everything)
            plan += Plan((f"give {other}, which is logged in, all volumes without CHAP",))
        except UserError:
            if is_shim_name(other):
                text = f"the shim {other} is locked out until it is restarted with a token from pairvol host add"
            else:
                text = f"{other!r} is locked out, because it has no [[access]] rule and is not an iSCSI name"
            plan += Plan(losses=(Loss(LossKind.HOST_DISK, other, text),))
    return hosts, plan


def _select_paths(catalog: Catalog, host: Host, site: _SiteFacts) -> HostPaths:
    granted = set(catalog.list_host_volumes(host, site.serial))
    return replace(site.paths, volumes=tuple(each for each in site.paths.volumes if each.name in granted))


def _plan_shim(
    context: Context, name: str, host: Host, sites: Sequence[_SiteFacts], paths: Mapping[str, HostPaths]
) -> HostShim | None:
    """Return the shim that the host needs, if any. ``paths`` has those of ``sites`` by serial. Raises UserError."""
    disks = [volume.name for site in paths.values() for volume in site.volumes if volume.needs_shim]
    if not disks or host.is_read_only:
        return None
    if not host.near:
        raise UserError(
            f"volume {disks[0]} is a quorum disk, which the host reserves through a shim at its own site",
            fix=format_command("add --near {} or --near {}", context.site, context.array.config.peer_site_name),
        )
    if (near := next((each for each in sites if each.serial == host.near), None)) is None:
        return None

    # With a name, the shim can try each address of its array, and follow a change.
    portal = split_address(near.paths.portals[0].address)
    array = Address(near.portal_name or portal.host, portal.port)
    accounts = tuple((each.user, each.secret) for each in (host.chap, host.mutual) if each is not None)
    token = ShimToken(name, array, near.paths.target, accounts)
    return HostShim(token.encode(), near.paths.site)


def _loses_shim(catalog: Catalog, before: Host, host: Host, sites: Sequence[_SiteFacts]) -> bool:
    """Return True if the host had a shim at a site at which it has none with its new settings."""
    volumes = (volume for site in sites for volume in _select_paths(catalog, before, site).volumes)
    had_shim = bool(before.near) and not before.is_read_only and any(volume.needs_shim for volume in volumes)
    return had_shim and (host.near != before.near or host.is_read_only)


@handles(HOST_ADD)
async def add_host(context: Context, request: HostAddRequest) -> HostAddResult:
    """Create or extend a host, and return what it needs to log in."""
    name = _check_existing_name(context, request.name) if request.must_exist else _check_new_name(request.name)
    async with changing_catalog(context, needs_peer=False) as change:
        sites = await _inspect(change, name)
        catalog = change.catalog
        if request.must_exist and name not in catalog.hosts:
            raise _explain_unknown_host(name, catalog.hosts)

        before = catalog.hosts.get(name)
        groups = _index_groups(sites)
        host = _merge_settings(context, before, name, request)
        if not (added := _select_access(context, sites, request.volumes, request.groups)) <= host.mappings:
            host = without_lapsed_grants(catalog, host, groups)
            host = replace(host, mappings=host.mappings | added)
        paths = {site.serial: _select_paths(catalog, host, site) for site in sites}
        shim = _plan_shim(context, name, host, sites, paths)

        # A site's first rule would lock out the others that are logged in (the bystanders), so they get rules too.
        bystanders, plan = _keep_bystanders(sites, name)
        hosts = {**bystanders, name: host}
        for site in sites:
            check_change(catalog, site.inventory, catalog.with_hosts(hosts), site.inventory)

        await context.present(await _plan_host(change, sites, name, host) + plan)
        await change.commit_hosts(hosts)

    near = context.array.sites.of(host.near) if host.near else None
    return HostAddResult(
        name,
        near,
        host.is_read_only,
        host.addresses,
        host.chap,
        host.mutual,
        tuple(paths.values()),
        tuple(bystanders),
        change.absent_site,
        shim,
        has_stale_shim_login=before is not None and _loses_shim(catalog, before, host, sites),
        groups=list_granted_groups(catalog, host, groups),
    )


@handles(HOST_SET)
async def set_host(context: Context, request: HostAddRequest) -> HostAddResult:
    """Change or extend an existing host."""
    return await add_host.function(context, replace(request, must_exist=True))


@handles(HOST_REMOVE)
async def remove_host(context: Context, request: HostRemoveRequest) -> HostRemoveResult:
    """Remove a host, or take some volumes or groups from it."""
    name = _check_existing_name(context, request.name)
    taken = (*request.volumes, *request.groups)
    config = context.reloader.config
    async with changing_catalog(context, needs_peer=False) as change:
        sites = await _inspect(change, name)
        before = change.catalog.hosts.get(name)
        if before is None and any(normalise_name(rule.initiator) == name for rule in config.access):
            raise UserError(
                f"the rule for {name} is hand-written", fix=f"edit {config.source}, then run pairvol config reload"
            )
        if before is None and not _has_existed(context, name):  # an interrupted removal can be repeated
            raise _explain_unknown_host(name, change.catalog.hosts)

        # A mapping can be removed even if no connected site has its volume.
        mappings = frozenset() if before is None else before.mappings
        missing = {each.volume for each in mappings}.difference(*(site.volumes for site in sites))
        lost = _select_access(context, sites, set(request.volumes) - missing, request.groups)
        host = None  # None removes the whole host
        if before is not None and taken:
            kept = (each for each in mappings - lost if each.volume not in request.volumes)
            host = replace(before, mappings=frozenset(kept))

        await context.present(await _plan_host(change, sites, name, host))
        await change.commit_hosts({name: host})

    # A hand-written rule, such as a pattern, may still admit the removed host.
    rules = () if taken else context.array.portal.access.rules
    other_rule = next((rule.initiator for rule in rules if rule.matches_name(name)), None)
    changed = () if host == before else tuple(site.site for site in change.sites)
    return HostRemoveResult(name, taken, changed, other_rule, change.absent_site)


@step("host.list", is_read_only=True)
async def list_rules(context: Context, request: Request) -> SiteHosts:
    """Return this site's access rules, each with the number of its sessions."""
    config = context.reloader.config
    portal = context.array.portal
    matched = (
        portal.access.find_rule(name, connection.host)
        for name, connections in list_sessions(context).items()
        for connection in connections
    )
    in_use = Counter((rule.initiator, rule.addresses) for rule in matched if rule is not None)

    catalog = Catalog() if config.state_dir is None else context.catalog.version.catalog
    managed = dict(catalog.hosts)
    groups = {context.array.config.serial: context.array.volumes.groups}
    hosts = []
    for rule in (rule for rule in config.access if rule.initiator != NOBODY):
        by_lun = None if rule.luns is None else tuple(each.name for each in config.volumes if each.lun in rule.luns)
        host = managed.pop(rule.initiator, None)  # a later rule for the same name is hand-written
        listed = ListedHost(
            rule.initiator,
            volumes=by_lun if rule.volumes is None else rule.volumes,
            near=None if rule.near is None else config.site_name if rule.near else config.peer_site_name,
            read_only=rule.read_only,
            admin=rule.admin,
            chap="mutual" if rule.mutual else "one-way" if rule.chap else "none",
            addresses=tuple(map(str, rule.addresses)),
            managed=host is not None,
            sessions=in_use.pop((rule.initiator, rule.addresses), 0),
            groups=list_granted_groups(catalog, host, groups) if host else (),
        )
        hosts.append(listed)
    return SiteHosts(context.site, bool(config.access), tuple(hosts))


@handles(HOST_LIST)
async def list_hosts(context: Context, request: Request) -> HostListResult:
    """Return the access rules of this site and, if it responds, of the peer."""
    here = await context.run(list_rules, request)
    with suppress(PeerUnavailable):
        return HostListResult((here, await context.peer.run(list_rules, request)), None)
    return HostListResult((here,), None if context.array.peer is None else context.array.config.peer_site_name)
