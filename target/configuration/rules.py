"""The rules that span the entries of the catalog and the volumes of a site.

A command refuses a change that breaks a rule. But two disconnected sites can each make a valid change, and the merge of
both can break one. Each array therefore evaluates the same function, :func:`find_conflicts`, for every version of the
catalog, and ``pairvol health`` reports the result. Nothing resolves a conflict automatically, and no snapshot or
recovery point expires because of one. The first choice of each conflict keeps all data and snapshots.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import LiteralString

from msgspec import field

from storage_model.errors import UserError, list_names
from storage_model.formats import Message, Unsigned
from storage_model.options.sizes import format_bytes
from storage_model.pair.agreement import MAX_GROUP_PAIRS
from storage_model.pair.record import MAX_PAIRED_BYTES
from storage_model.shell import format_command
from target.api.advice import Advice, advise
from target.api.plan import LossKind
from target.api.site_facts import Conflict, InstallationRule, SiteFacts
from target.catalog.catalog import BACKUP, SCHEDULE, Catalog, Schedule, name_entry
from target.catalog.groups import Group, Groups, Member
from target.catalog.settings import Mode

MAX_VOLUMES = 4096
MAX_ACCESS_RULES = 1024
MAX_TOKENS = 256
MAX_SCHEDULES = 1024
"""The limit for the snapshot schedules, and that for the backups."""

_TRANSITIONAL = (InstallationRule.PARTLY_REPLICATED, InstallationRule.SCHEDULE_SUBJECT, InstallationRule.OVERRIDDEN)
"""The rules that a command may break, because the operator needs several commands to reach a valid state."""

type _Choice = tuple[str, str]


class SiteInventory(Message, frozen=True):
    """The part of the configuration that only the site ``name`` knows, and the replicas that it has now."""

    name: str
    serial: str
    peer_name: str = ""
    peer_serial: str = ""
    members: tuple[Member, ...] = ()
    written_rule_count: Unsigned = 0
    """The number of access rules that are not for a host of the catalog."""
    exports: dict[int, tuple[str, str]] = field(default_factory=dict)
    """The volume or group and the name of each snapshot that is being served, by LUN."""

    def with_member(self, member: Member) -> SiteInventory:
        """Add a volume, or replace the one with its name."""
        return replace(self, members=(*(each for each in self.members if each.volume != member.volume), member))


def find_conflicts(catalog: Catalog, site: SiteInventory) -> tuple[Conflict, ...]:
    """Return the rules that ``site`` breaks once it has applied ``catalog``, and the values that merges overrode."""
    own = {each.volume: each for each in site.members}
    ordered = [Member.of(name, entry.settings) for name, entry in catalog.volumes.items() if entry.removal is None]

    # A local volume keeps its name, so a replicated namesake never arrives at this site.
    blocked = [each for each in ordered if _is_namesake(catalog, site, own.get(each.volume))]
    groups = Groups((*site.members, *(each for each in ordered if each not in blocked)))

    return (
        *(_report_namesake(site, each) for each in blocked),
        *_check_pair_names(site, ordered),
        *_check_luns(site, groups),
        *(conflict for group in groups.by_name.values() for conflict in _check_group(site, groups, group)),
        *(conflict for kind in _list_kinds(catalog) for conflict in _check_schedules(catalog, site, groups, kind)),
        *_check_hosts(catalog),
        *_check_counts(catalog, site, groups),
        *_list_overridden(catalog, groups),
    )


def check_change(before: Catalog, site_before: SiteInventory, after: Catalog, site_after: SiteInventory) -> None:
    """Raise UserError if a change breaks a rule. An existing conflict prevents only changes that make it worse."""
    known = {(each.rule, each.subject): each.excess for each in find_conflicts(before, site_before)}
    for conflict in find_conflicts(after, site_after):
        key = conflict.rule, conflict.subject
        if conflict.rule not in _TRANSITIONAL and (key not in known or conflict.excess > known[key]):
            raise UserError(conflict.text, fix=conflict.alternative)


def find_shared_luns(one: SiteFacts, other: SiteFacts) -> Iterator[Conflict]:
    """Yield a conflict for each LUN at which two sites with one target name show different unreplicated volumes."""
    if one.link is None or not one.link.is_target_shared:
        return

    # A volume without a WWID is hidden from hosts, or may be the same disk at both sites.
    by_lun = {each.lun: each for each in other.volumes if each.wwid and not each.pair}
    for own in (each for each in one.volumes if each.wwid and not each.pair):
        rival = by_lun.get(own.lun)
        if rival is None or rival.wwid == own.wwid:  # health reports the latter as a shared WWID
            continue

        text = (
            f"LUN {own.lun} belongs to both {own.name} at {one.name} and {rival.name} at {other.name}, so software"
            " that names a disk by target and LUN can write to the wrong one"
        )
        volumes = (other, rival), (one, own)
        choices = tuple(_suggest_local_removal(site.name, each.name) for site, each in volumes if each.is_managed)
        yield Conflict(InstallationRule.LUN, own.name, text, "", choices)


def list_held(conflicts: Iterable[Conflict]) -> set[str]:
    """Return the schedules and backups that must delete nothing, each as the result of ``name_entry``."""
    return {entry for conflict in conflicts for entry in conflict.held}


# Limits


def _check_limit(subject: str, excess: int, text: str, alternative: str, choice: _Choice) -> Iterator[Conflict]:
    if excess > 0:
        yield Conflict(InstallationRule.LIMIT, subject, text, alternative, (choice,), excess=excess)


def _check_counts(catalog: Catalog, site: SiteInventory, groups: Groups) -> Iterator[Conflict]:
    """Yield a conflict for each table that has more entries than its limit."""
    for noun, count, limit, command in (
        ("volumes", len(groups.members), MAX_VOLUMES, "pairvol volume remove NAME"),
        ("access rules", len(catalog.hosts) + site.written_rule_count, MAX_ACCESS_RULES, "pairvol host remove IQN"),
        ("tokens", len(catalog.tokens), MAX_TOKENS, "pairvol token remove NAME"),
        *(
            (f"{each.name}s", len(each.schedules), MAX_SCHEDULES, format_command(each.end, "NAME"))
            for each in _list_kinds(catalog)
        ),
    ):
        text = f"a site can have at most {limit} {noun}"
        choice = "For each one too many", command
        yield from _check_limit(noun, count - limit, text, f"first run {command}", choice)


def _check_group_limits(site: SiteInventory, name: str, replicated: Sequence[Member]) -> Iterator[Conflict]:
    choice = _suggest_leaving(site, replicated[-1])
    text = f"group {name} has more than {MAX_GROUP_PAIRS} replicated volumes"
    yield from _check_limit(name, len(replicated) - MAX_GROUP_PAIRS, text, "choose another --group", choice)

    size_bytes = sum(each.size_bytes for each in replicated)
    subject = f"group {name}" if replicated[1:] else f"volume {replicated[0].volume}"
    text = f"{subject} exceeds {format_bytes(MAX_PAIRED_BYTES)}, the limit for a replicated volume or group"
    alternative = "use smaller volumes, in several groups"
    yield from _check_limit(f"size of {name}", size_bytes - MAX_PAIRED_BYTES, text, alternative, choice)


# Volumes and groups


def _is_namesake(catalog: Catalog, site: SiteInventory, own: Member | None) -> bool:
    """Return True for a local volume with the name of a replicated one, of which it is not to become a replica."""
    return own is not None and own.mode is Mode.LOCAL and site.serial not in catalog.volumes[own.volume].adopted_at


def _hold_both(name: str) -> tuple[str, ...]:
    """Return the entries to hold if ``name`` may now select other data than that of its snapshots."""
    return name_entry(SCHEDULE, name), name_entry(BACKUP, name)


def advise_make_local(name: str) -> Advice:
    """Return the request that ends the replication of a volume."""
    return advise("volume set", name, local=True).accepting(LossKind.REDUNDANCY, name)


def _suggest_removal(site: SiteInventory, member: Member) -> _Choice:
    """Return the way to free the name and the LUN of a volume at ``site``, without deleting its data."""
    name = member.volume
    if member.mode is not Mode.LOCAL:
        condition = f"To stop replicating {name}, run at {site.peer_name}"
        return condition, advise_make_local(name).format()
    return _suggest_local_removal(site.name, name)


def _suggest_local_removal(site_name: str, name: str) -> _Choice:
    condition = f"To remove the local {name} and its snapshots, and keep its file for volume add, run at {site_name}"
    return condition, format_command("pairvol volume remove {}", name)


def _report_namesake(site: SiteInventory, replicated: Member) -> Conflict:
    name = replicated.volume
    text = f"{name} is the name of a replicated volume, and of a local one at {site.name}"
    choices = _suggest_removal(site, replicated), _suggest_removal(site, Member(name, 0))
    return Conflict(InstallationRule.NAME, name, text, "choose another name", choices, _hold_both(name))


def _check_pair_names(site: SiteInventory, ordered: Iterable[Member]) -> Iterator[Conflict]:
    volumes = {each.pair: each.volume for each in site.members}
    for member in ordered:
        if (volume := volumes.get(member.pair, member.volume)) != member.volume:
            text = f"volume {volume} at {site.name} has a pair named {member.pair}"
            yield Conflict(
                InstallationRule.NAME, member.pair, text, "choose another name", (_suggest_removal(site, member),)
            )


def _check_luns(site: SiteInventory, groups: Groups) -> Iterator[Conflict]:
    """Yield a conflict for each volume whose LUN belongs to another volume or to an exported snapshot."""
    owners: dict[int, Member] = {}
    for member in groups.members.values():
        if (owner := owners.setdefault(member.lun, member)) is not member:
            text = f"LUN {member.lun} at {site.name} belongs to both {owner.volume} and {member.volume}"
            choices = _suggest_removal(site, member), _suggest_removal(site, owner)
            yield Conflict(InstallationRule.LUN, member.volume, text, "choose another --lun", choices)
        elif member.lun in site.exports:
            scope, snapshot = site.exports[member.lun]
            text = (
                f"LUN {member.lun} at {site.name} belongs to both an exported snapshot of {scope} and {member.volume}"
            )
            condition = f"Once its host no longer needs the export or its writes to it, run at {site.name}"
            choices = (
                _suggest_removal(site, member),
                (condition, format_command("pairvol snapshot unexport {} {}", scope, snapshot)),
            )
            yield Conflict(InstallationRule.LUN, member.volume, text, "choose another --lun", choices)


def _check_group(site: SiteInventory, groups: Groups, group: Group) -> Iterator[Conflict]:
    """Yield the conflicts of ``group``: an ambiguous name, an exceeded limit, or members with different modes."""
    name = group.name
    if (namesake := groups.find_member(name)) is not None and namesake not in group.members:
        text = f"{name} is the name of a group, and of a volume outside that group at {site.name}"
        renaming = format_command("pairvol group rename {} NEW_GROUP", name)
        choices = [(f"To rename the group, run at {site.name}", renaming)]
        if namesake.mode is Mode.LOCAL:
            choices.append(_suggest_removal(site, namesake))
        yield Conflict(
            InstallationRule.NAME, name, text, "choose another name or --group", tuple(choices), _hold_both(name)
        )

    replicated = [each for each in group.members if each.mode is not Mode.LOCAL]
    if replicated:
        yield from _check_group_limits(site, name, replicated)

    if {Mode.ACTIVE_PASSIVE, Mode.ACTIVE_ACTIVE} <= group.modes:
        text = f"group {name} cannot have both active/active and active/passive volumes"
        others = tuple(_suggest_leaving(site, each) for each in replicated if each.mode is not replicated[0].mode)
        yield Conflict(InstallationRule.GROUP_MODE, name, text, "use the mode of the group, or another --group", others)
    elif replicated and Mode.LOCAL in group.modes:
        yield _report_partly_replicated(site, group, replicated[0].mode)


def _suggest_leaving(site: SiteInventory, member: Member) -> _Choice:
    condition = f"To take {member.volume} out of the group, run at {site.name}"
    return condition, format_command("pairvol volume set {} --group NEW_GROUP", member.volume)


def _report_partly_replicated(site: SiteInventory, group: Group, mode: Mode) -> Conflict:
    local = [each for each in group.members if each.mode is Mode.LOCAL]
    names = list_names([each.volume for each in local])
    text = f"group {group.name} is only partly replicated, so a failover would leave {names} at {site.name}"
    commands = " && ".join(
        format_command("pairvol volume set {} {:option}", each.volume, mode.option) for each in local
    )
    replication = f"To replicate the rest, run at {site.name}", commands
    return Conflict(
        InstallationRule.PARTLY_REPLICATED, group.name, text, "", (replication, _suggest_leaving(site, local[0]))
    )


# Schedules and backups


@dataclass(frozen=True, slots=True)
class _Kind:
    """The snapshot schedules, or the backups. ``end`` is the command that ends one, with ``{}`` for its name."""

    name: str
    schedules: Mapping[str, Schedule]
    end: LiteralString

    def suggest_end(self, name: str) -> _Choice:
        return f"To end the {self.name} of {name}, which deletes nothing", format_command(self.end, name)


def _list_kinds(catalog: Catalog) -> tuple[_Kind, _Kind]:
    return (
        _Kind(SCHEDULE, catalog.schedules, "pairvol snapshot schedule {} --off"),
        _Kind(BACKUP, catalog.backups, "pairvol backup remove {0} --accept redundancy:{0}"),
    )


def _check_schedules(catalog: Catalog, site: SiteInventory, groups: Groups, kind: _Kind) -> Iterator[Conflict]:
    """Yield a conflict for each schedule that selects no volume, or a volume whose group has a schedule too."""
    replicated_names = {each for name, entry in catalog.volumes.items() for each in (name, entry.settings.group)}
    selected = {name: _select_scheduled(site, groups, name, each) for name, each in kind.schedules.items()}

    for name, members in selected.items():
        may_exist_at_peer = name in replicated_names or kind.schedules[name].site == site.peer_serial
        if not members and not may_exist_at_peer:
            text = f"{name} has a {kind.name}, but {site.name} has no such volume or group"
            condition = f"If {name} is lost, to bring it back, run at {site.name}"
            restore = condition, format_command("pairvol backup restore {} latest", name)
            choices = (restore, kind.suggest_end(name)) if kind.name == BACKUP else (kind.suggest_end(name),)
            yield Conflict(InstallationRule.SCHEDULE_SUBJECT, name, text, "", choices)
        elif members and (group := members[0].group) != name and members[0] in selected.get(group, ()):
            text = f"the {kind.name} of {group} includes volume {name}, which cannot have one of its own too"
            # The recovery points of the two names are separate, so both backups continue.
            held = (name_entry(SCHEDULE, name), name_entry(SCHEDULE, group)) if kind.name == SCHEDULE else ()
            choices = kind.suggest_end(name), kind.suggest_end(group)
            alternative = f"first run {format_command(kind.end, name)}, or the same for {group}"
            yield Conflict(
                InstallationRule.SCHEDULE_OVERLAP, f"{kind.name} of {name}", text, alternative, choices, held
            )


def _select_scheduled(site: SiteInventory, groups: Groups, name: str, schedule: Schedule) -> tuple[Member, ...]:
    """Return the volumes of a schedule at ``site``. One that the peer has added never selects only local volumes."""
    members = groups.select(name)
    is_from_peer = schedule.site == site.peer_serial
    is_replicated = any(each.pair for each in members)
    if is_from_peer and not is_replicated:
        return ()
    return members


# Hosts


def _check_hosts(catalog: Catalog) -> Iterator[Conflict]:
    """Yield a conflict for each host whose CHAP accounts are unsafe or incomplete."""
    mutual_secrets = {host.mutual.secret for host in catalog.hosts.values() if host.mutual}
    for name, host in catalog.hosts.items():
        if host.chap and host.chap.secret in mutual_secrets:
            text = f"the CHAP secret of {name} cannot also be a mutual CHAP secret"  # RFC 7143 §9.2.1
            choice = (
                "To replace it, and then configure the host",
                format_command("pairvol host set {} --new-secret", name),
            )
            yield Conflict(InstallationRule.CHAP, name, text, "give the host another one", (choice,))

        if host.mutual and not host.chap:
            choices = (
                ("To require CHAP, and then configure the host", format_command("pairvol host set {} --chap", name)),
                ("If the host needs no CHAP", format_command("pairvol host set {} --no-mutual", name)),
            )
            yield Conflict(
                InstallationRule.CHAP, name, f"{name} has mutual CHAP, which requires CHAP", "add --chap", choices
            )


# Overridden values


def _list_overridden(catalog: Catalog, groups: Groups) -> Iterator[Conflict]:
    """Yield a conflict for each setting that lost to a concurrent change, with the command that accepts the winner.

    An entry is "schedule/NAME", "backup/NAME", "witness" or the name of a host. A schedule or backup in ``held``
    deletes nothing until the operator has run that command.
    """
    for entry, text in catalog.overridden.items():
        kind, _, name = entry.partition("/")
        held: tuple[str, ...] = ()
        if kind == SCHEDULE:
            command = format_command("pairvol snapshot schedule {} ", name)
            command += (
                format_command("--keep {}", catalog.schedules[name].keep) if name in catalog.schedules else "--off"
            )
            held = (entry,)
        elif kind == BACKUP:
            command = format_command("pairvol backup {} {}", "add" if name in catalog.backups else "remove", name)
            is_replicated = any(each.pair for each in groups.select(name))
            held = () if is_replicated else (entry,)  # each site may have sent a volume of its own under that name
        elif entry == "witness":
            command = "pairvol witness set TOKEN"
        else:
            command = format_command("pairvol host {} {}", "add" if entry in catalog.hosts else "remove", entry)

        choice = "To accept the present settings", command
        yield Conflict(InstallationRule.OVERRIDDEN, f"{kind} of {name}" if name else entry, text, "", (choice,), held)
