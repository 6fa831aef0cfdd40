"""The hosts of one site: access rules that ``pairctl host`` keeps in drop-ins, and the sessions that use them. [IO]"""

from collections.abc import Collection, Sequence
from ipaddress import ip_network

from storage_model.errors import UserError
from storage_model.formats import Message
from storage_model.options.address import is_loopback, peer_address
from storage_model.protocol.pair_cdb import PAIRCTL_INITIATOR_NAME
from target.configuration.schema import Document
from target.iscsi.access import AccessRule
from target.iscsi.transport import PortalConnection
from target.management.context import Context

MUTUAL_USER = "pairvol"
"""The name with which both arrays authenticate in mutual CHAP."""

_PREFIX = "host-"
_PLACEHOLDER = "no-hosts"
NOBODY = "iqn.2026-11.org.pairvol:nobody"
"""The initiator of a rule without volumes that replaces the last host, because an array without rules is open."""


class Host(Message, frozen=True):
    """The access rule of one initiator at one site. Its CHAP user is its name; an empty secret disables CHAP."""

    name: str
    volumes: Sequence[str] = ()
    near: bool | None = None
    read_only: bool = False
    addresses: Sequence[str] = ()
    secret: str = ""
    mutual_secret: str = ""

    def __repr__(self) -> str:
        return f"Host({self.name})"  # without the secrets


def is_link_private(context: Context) -> bool:
    """Return True if a secret may cross the replication link: its connection uses TLS, or stays on this machine."""
    config, peer = context.array.config.remote_copy, context.array.peer
    if config is None or peer is None or peer.link.is_encrypted:
        return True
    return is_loopback(config.listen.host) and is_loopback(config.peer.host)


def list_host_names(context: Context) -> list[str]:
    """Return the initiators whose rules are in drop-ins."""
    documents = {} if context.array.config.state_dir is None else context.drop_ins.documents
    return [name.removeprefix(_PREFIX) for name in documents if name.startswith(_PREFIX)]


def read_host(context: Context, name: str) -> Host | None:
    """Return the host ``name`` with its secrets, or None if it has no drop-in."""
    config = next((each for each in context.reloader.config.access if each.initiator == name), None)
    rule = next((each for each in context.array.portal.access.rules if each.initiator == name), None)
    if context.drop_ins.read(_PREFIX + name) is None or config is None or rule is None:
        return None
    secrets = ("" if each is None else each.secret.value.decode() for each in (rule.chap, rule.mutual))
    return Host(name, config.volumes or (), config.near, config.read_only, list(map(str, config.addresses)), *secrets)


def list_sessions(context: Context) -> dict[str, list[PortalConnection]]:
    """Return the sessions of hosts and shims, by initiator name."""
    sessions: dict[str, list[PortalConnection]] = {}
    for connection in context.array.portal.logged_in:
        nexus = connection.nexus
        if nexus is not None and connection.local_user is None and nexus.initiator_name != PAIRCTL_INITIATOR_NAME:
            sessions.setdefault(nexus.initiator_name, []).append(connection)
    return sessions


def list_reserved_volumes(context: Context, name: str) -> list[str]:
    """Return the volumes that the initiator ``name`` has reserved, is registered with, or owns as a quorum disk."""
    found = []
    for volume in context.array.config.volumes:
        unit = context.array.units[volume.lun]
        owner = None if unit.pair is None else unit.pair.status().owner
        nexuses = (owner, unit.reservation.scsi2_holder, *unit.reservation.persistent.registrations)
        if any(nexus is not None and nexus.initiator_name == name for nexus in nexuses):
            found.append(volume.name)
    return found


def check_undisturbed(context: Context, host: Host) -> None:
    """Raise UserError if the rule of ``host`` would take anything away from one of its sessions."""
    for connection in list_sessions(context).get(host.name, ()):
        if cause := _find_disturbance(context, host, connection):
            raise UserError(f"{host.name} is logged in from {connection.host} {cause}, or add --force")


def _find_disturbance(context: Context, host: Host, connection: PortalConnection) -> str:
    mask, rule = connection.mask, context.array.portal.access.find_rule(host.name, connection.host)
    if host.secret and (rule is None or rule.chap is None or rule.chap.user != host.name):
        return "without the new CHAP account, and would be disconnected; log it out, use --no-chap"
    if not AccessRule(addresses=tuple(map(ip_network, host.addresses))).matches_address(peer_address(connection.host)):
        return f"and would be disconnected; include --address {connection.host}"
    if host.read_only and not mask.read_only:
        return "with write access, and would be disconnected; log it out"
    for volume in context.array.config.volumes:
        if volume.name not in host.volumes and (mask.luns is None or volume.lun in mask.luns):
            return f"and would lose volume {volume.name}; include --volume {volume.name}"
    return ""


async def write_hosts(
    context: Context, hosts: Sequence[Host], removed: Collection[str], *, may_open: bool = False
) -> None:
    """Store ``hosts`` and delete the hosts named in ``removed``, in one reload. Raises UserError.

    Unless ``may_open`` is set, a placeholder replaces the last rule.
    """
    rules = context.reloader.config.access
    if any(rule.origin.is_option for rule in rules):
        raise UserError(
            "the array's --access options replace all other rules", fix="move them to its configuration file"
        )
    changes: dict[str, Document | None] = {_PREFIX + host.name: await _write_rule(context, host) for host in hosts}
    gone = [name for name in removed if name in list_host_names(context)]
    if hosts:
        changes[_PLACEHOLDER] = None
    elif gone and len(gone) == len(rules) and not may_open:
        changes[_PLACEHOLDER] = {"access": [{"initiator": NOBODY, "volumes": []}]}
    changes |= {_PREFIX + name: None for name in gone}
    if changes:
        await context.apply(changes)
    for host in (*hosts, *map(Host, removed)):
        for kind, secret in (("chap", host.secret), ("mutual", host.mutual_secret)):
            if not secret:
                await context.drop_ins.write_secret(f"{_PREFIX}{host.name}.{kind}", None)


async def _write_rule(context: Context, host: Host) -> Document:
    """Write the secrets of ``host``, and return the drop-in that refers to them."""
    rule: Document = {"initiator": host.name, "volumes": sorted(host.volumes), "read_only": host.read_only}
    if host.near is not None:
        rule["near"] = host.near
    if host.addresses:
        rule["addresses"] = list(host.addresses)
    for kind, user, secret in (("chap", host.name, host.secret), ("mutual", MUTUAL_USER, host.mutual_secret)):
        if secret:
            path = await context.drop_ins.write_secret(f"{_PREFIX}{host.name}.{kind}", secret.encode())
            rule |= {f"{kind}_user": user, f"{kind}_secret_file": path}
    return {"access": [rule]}
