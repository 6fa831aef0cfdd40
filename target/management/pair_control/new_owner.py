"""The choice of the host that owns an active/passive quorum disk after a forced takeover.

Normally the hosts race for the disk after the takeover. With --owner, the operator names the winner instead.
"""

from collections.abc import Sequence
from dataclasses import replace
from fnmatch import fnmatchcase

from storage_model.errors import MAX_LISTED_NAMES, UserError
from storage_model.nexus import ITNexus, is_full_name
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from storage_model.shell import format_command
from target.api.commands.hosts import expand_short_name
from target.api.commands.pair import PairUsage, ReplicaUsage
from target.api.site_facts import QuorumHost, list_candidates

_UNKNOWN_USAGE = ReplicaUsage(quorum_hosts=(QuorumHost("*"),))
"""The usage to assume if the array does not show its access rules to this session."""


def resolve_owner(given: ITNexus, statuses: Sequence[PairStatus], usage: PairUsage) -> ITNexus:
    """Return the value of --owner with the host's full name. Raises UserError unless its RESERVE could succeed."""
    option = f"--owner {given.initiator_name}"
    if not any(each.is_won_by_claim for each in statuses):
        raise UserError(f"{option}: no active/passive quorum disk is selected", fix="omit the option")
    disks = [each for each in statuses if each.is_won_by_claim and StatusFlag.LINK_UP not in each.flags]
    if not disks:
        problem = f"{option}: {statuses[0].peer_name} is connected, so the hosts' RESERVE decides the owner"
        raise UserError(problem, fix="omit the option, and move the service in the cluster software")
    name = given.initiator_name
    for disk in disks:
        name = _find_host(name, disk, usage.local.get(disk.pair_name, _UNKNOWN_USAGE).quorum_hosts)
    return replace(given, initiator_name=name)


def _format_choices(hosts: Sequence[QuorumHost]) -> str:
    return " or ".join(format_command("--owner {}", name) for name in list_candidates(hosts)[:MAX_LISTED_NAMES])


def _find_host(text: str, disk: PairStatus, hosts: Sequence[QuorumHost]) -> str:
    """Return the full name of the host ``text``. Raises UserError unless it can own ``disk`` at this site."""
    named = {host.name: host for host in hosts if not host.is_pattern}
    name = text if is_full_name(text) else expand_short_name(text, named) or text
    host = named.get(name)
    if host is None and is_full_name(name):
        host = next((each for each in hosts if fnmatchcase(name, each.name)), None)
    if host is not None and host.can_own:
        return name

    site = disk.site or disk.serial
    if host is not None:
        problem = "that host has no shim" if host.is_near is None else f"that host's shim uses {disk.peer_name}"
        fix = format_command("first run pairvol host set {} --near {}", name, site)
    else:
        problem = f"no host of that name may write {disk.volume_name}"
        fix = format_command("first run pairvol host add IQN --near {} --group {}", site, disk.group_name)
        if any(each.is_pattern for each in hosts):
            fix = "give the full name of an initiator that the access rules admit"
    choices = _format_choices(hosts)
    raise UserError(f"--owner {text}: {problem}", fix=f"use {choices}, or {fix}" if choices else fix)
