"""The commands ``pairvol host add``, ``list``, ``set`` and ``remove``. [IO]"""

import argparse
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from initiator_shim.chap_arguments import load_account
from initiator_shim.config import DEFAULT_LISTEN
from storage_model.errors import UserError
from storage_model.shell import format_command, join_lines
from target.api.commands.hosts import (
    HOST_ADD,
    HOST_LIST,
    HOST_REATTACH,
    HOST_REMOVE,
    HOST_SET,
    HostAddRequest,
    HostAddResult,
    HostListResult,
    HostPaths,
    HostReattachResult,
    HostRemoveResult,
    ListedHost,
    Portal,
)
from target.catalog.catalog import Account
from target.command_line.client import Call, array_command, choosing_command
from target.command_line.command import SURPLUS_WORD
from target.command_line.connection import SiteRule
from target.runtime.output.blocks import GOOD, WARNING, Cell, Output, Paragraph, Styled, Table

_PATH_SETTINGS = """\
    path_grouping_policy group_by_prio
    prio alua
    path_checker tur
    failback immediate
    no_path_retry queue"""
_OWN_DEVICES = f"""\
  device {{
    vendor "PAIRVOL"
    product ".*"
{_PATH_SETTINGS}
    recheck_wwid yes
  }}
  device {{
    vendor "PAIRVOL"
    product "SNAPSHOT"
    no_path_retry fail
  }}"""
# The vendor and product of a migrated disk would also match the disks that its old target still serves.
_MIGRATED_DEVICE = f"""\
  device {{
    vendor ".*"
    product ".*"
    revision "PVOL"
{_PATH_SETTINGS}
    recheck_wwid %s
  }}"""

_ADD_EPILOG = """\
Run this on the machine of either array. Repeating it prints the same secret, adds volumes, and keeps every setting that
is not given. --group adds the volumes that the group has now.

A host that gets an active/passive quorum disk needs --near. The output then also has the command that starts its shim.

To move a host from another target, give its existing account with --chap-user and --chap-secret-file.
"""
_REATTACH_EPILOG = """\
A volume gets a new WWID when its data goes back in time, as in a restore. The hosts that had the old disk are then
rejected, because their caches would corrupt the new one. First unmount the old disk on the host, and remove its map and
its paths, or reboot the host. The array cannot check that you have done so. Then run this command, and the commands
that it prints. A host that had logged out before the WWID changed normally needs no reattach.
"""
_VOLUME_ADVICE = {SURPLUS_WORD: "--volume before the names of volumes"}
_START_SHIM = "echo {} | pairvol shim --systemd -"  # echo is built into the shell, so no process has the token
_STOP_SHIM = "systemctl disable --now pairvol-shim"
# Not in the array's unit, because a store on a network mount needs the opposite order. Until the first reboot
# after the logins, open-iscsi.service is inactive, and only remote-fs-pre.target orders the mounts.
_ORDER_AFTER_OWN_ARRAY = (
    "# If the host also runs an array, that must stop last. Omit this line if that array's stores are on the network:\n"
    "[ ! -d /var/lib/pairvol/secrets ] ||"
    " { printf '[Unit]\\nBefore=open-iscsi.service iscsi.service remote-fs-pre.target\\n' |"
    " install -Dm644 /dev/stdin /etc/systemd/system/pairvol.service.d/50-pairvol-host.conf &&"
    " systemctl daemon-reload; }"
)
_RESCAN = "iscsiadm -m session --rescan"
# iscsiadm fails if it has nothing to do. These suffixes accept only that status, so a script can repeat the command.
_OR_LOGGED_IN = "|| [ $? = 15 ]"
_OR_NOT_FOUND = "|| [ $? = 21 ]"
_LIST_HEADER = ("HOST", "NEAR", "ACCESS", "CHAP", "SESSIONS", "VOLUMES")


class _ExtendNames(argparse.Action):
    """An option that collects names, which may also be separated by commas."""

    def __call__(
        self, parser: object, namespace: argparse.Namespace, values: Any, option_string: object = None
    ) -> None:
        setattr(namespace, self.dest, [*getattr(namespace, self.dest), *",".join(values).split(",")])


def _add_common_arguments(parser: argparse.ArgumentParser, volume_help: str) -> None:
    text = "the host's initiator name, from /etc/iscsi/initiatorname.iscsi"
    text += "; commands other than host add also accept its part after the colon"
    parser.add_argument("name", type=lambda line: line.removeprefix("InitiatorName="), metavar="IQN", help=text)
    parser.add_argument(
        "--volume", dest="volumes", action=_ExtendNames, nargs="+", default=[], metavar="VOLUME", help=volume_help
    )


def _add_add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of ``host add`` and ``host set``."""
    _add_common_arguments(parser, "give the host these volumes or groups")
    parser.add_argument(
        "--group", dest="groups", action="append", default=[], metavar="GROUP", help="add this group's volumes"
    )
    parser.add_argument("--near", metavar="SITE", help="the host's own site, whose paths it prefers and its shim uses")
    parser.add_argument(
        "--address",
        dest="addresses",
        action="append",
        default=[],
        metavar="NETWORK",
        help="accept logins only from this address or network; repeatable, and replaces earlier addresses",
    )

    for flag, text in (
        ("--read-only", "reject writes to all of the host's volumes"),
        ("--chap", "require CHAP; the default for a new host"),
        ("--mutual", "also let the host authenticate the arrays (mutual CHAP)"),
    ):
        parser.add_argument(flag, action=argparse.BooleanOptionalAction, help=text)

    parser.add_argument("--new-secret", action="store_true", help="replace the host's secrets with random ones")
    for kind, owner in (("chap", "the host's"), ("mutual", "the arrays'")):
        text = f"use {owner} existing CHAP name, instead of a generated account"
        parser.add_argument(f"--{kind}-user", dest=f"host_{kind}_user", metavar="NAME", help=text)
        parser.add_argument(f"--{kind}-secret-file", dest=f"host_{kind}_file", metavar="FILE", help="its secret")


def _build_add_request(args: argparse.Namespace) -> HostAddRequest:
    accounts = {f"{kind}_account": _read_account(args, kind) for kind in ("chap", "mutual")}
    options: dict[str, Any] = vars(args) | accounts | {"must_exist": False}
    return HostAddRequest(**{key: options[key] for key in HostAddRequest.__struct_fields__})


def _read_account(args: argparse.Namespace, kind: str) -> Account | None:
    user = getattr(args, f"host_{kind}_user")
    file = getattr(args, f"host_{kind}_file")
    if user is not None and file is None:
        raise UserError(
            f"--{kind}-user requires --{kind}-secret-file",
            fix=f"add --{kind}-secret-file with a file that holds the secret, such as ./secret",
        )

    if (account := load_account(f"--{kind}", user, file, None)) is None:
        return None
    try:
        return Account(account[0], account[1].value.decode())
    except UnicodeDecodeError:
        raise UserError(f"the secret in {file} is not text", fix="write an [[access]] rule for this host") from None


def _format_settings(host: HostAddResult) -> list[str]:
    """Return the lines with the host's settings, its volumes at each site, and its CHAP accounts."""
    remarks = [f"near {host.near}"] if host.near else []
    remarks += ["read-only"] if host.read_only else []
    remarks += [f"from {address}" for address in host.addresses]
    lines = [f"host {', '.join((host.name, *remarks))}"]

    for site in host.sites:
        volumes = ", ".join(f"{volume.name} (LUN {volume.lun})" for volume in site.volumes)
        lines.append(f"  volumes at {site.site}: {volumes or 'none'}")
    for label, account in (("CHAP", host.chap), ("mutual CHAP", host.mutual)):
        if account:
            lines += [f"  {label} user: {account.user}", f"  {label} secret: {account.secret}"]

    lines += [
        f"{name} was logged in, so it keeps all volumes without CHAP; see pairvol host list" for name in host.kept_hosts
    ]
    if host.absent_site:
        lines.append(f"warning: {host.absent_site} is not connected; run host add later for its login commands")
    return lines


def _format_added(host: HostAddResult) -> str:
    """Return the settings, and the whole setup of a Linux host."""
    lines = [*_format_settings(host), *_format_iscsid_conf(host)]
    if host.has_stale_shim_login:
        lines += ["", "# Move the cluster's resources off the host. Then remove its old login and shim, as root:"]
        shim_node = format_command("iscsiadm -m node -p {}", DEFAULT_LISTEN)
        lines += [f"{shim_node} {verb} {_OR_NOT_FOUND}" for verb in ("--logout", "-o delete")]
        lines.append(_STOP_SHIM)

    if _needs_multipath(host):
        lines += ["", "# On the host, add this to /etc/multipath.conf:"]
        lines += format_multipath_conf(_list_migrated(host)).splitlines()
        lines += ["", "# Then set up multipath, as root. Without these commands, the host has no failover:"]
        lines += [*_format_wwids(host), "multipathd reconfigure"]

    if host.shim:
        lines += [
            "",
            "# Install pairvol on the host, and start its shim, as root. The token is as secret as a password:",
        ]
        lines += [
            format_command(_START_SHIM, host.shim.token),
            "",
            f"# Then log in, to {host.shim.site} through the shim:",
        ]
    else:
        lines += ["", *_ORDER_AFTER_OWN_ARRAY.splitlines(), "", "# Then log in:"]  # the unit of a shim has that order

    # Store all records before the first login, which can fail. A discovery might require another account.
    nodes = [node for site in _list_logins(host) for node in _format_nodes(site)]
    lines += [f"{node} -o new" for node in nodes]
    lines += _format_updates(host, _list_node_settings(host))
    lines.append('# A login that reports "already present" (status 15) does no harm.')
    lines += [f"{node} --login {_OR_LOGGED_IN}" for node in nodes]

    if any(site.logged_in for site in host.sites):
        lines += ["", "# The host is already logged in. To find new volumes, rescan:", _RESCAN]
    return join_lines([*lines, *_format_quorum_devices(host)])


def _format_iscsid_conf(host: HostAddResult) -> list[str]:
    """Return the settings that a host needs because each discovery recreates its node records from ``iscsid.conf``."""
    if host.shim:
        return ["", "# Run no discovery on this host: it would reset the logins, and bypass the shim."]
    return [
        "",
        "# If the host ever runs a discovery, as Proxmox does, put these lines in",
        "# /etc/iscsi/iscsid.conf, in place of its node.startup and CHAP account:",
        *(f"{key} = {value}" for key, value in _list_node_settings(host).items()),
    ]


def _needs_multipath(host: HostAddResult) -> bool:
    """Return False if the host has a shim, and no volumes except its quorum disks."""
    return host.shim is None or not all(volume.needs_shim for site in host.sites for volume in site.volumes)


def _list_logins(host: HostAddResult) -> list[HostPaths]:
    """Return the sites and portals at which the host logs in. A shim replaces the first portal of its site."""
    logins = []
    for site in host.sites:
        portals = site.portals if _needs_multipath(host) else ()
        if host.shim and host.shim.site == site.site:
            portals = (Portal(str(DEFAULT_LISTEN), site.portals[0].tag), *portals[1:])
        if portals:
            logins.append(replace(site, portals=portals))
    return logins


def _format_quorum_devices(host: HostAddResult) -> list[str]:
    """Return the name that udev gives to the path of each quorum disk through the shim."""
    lines = []
    for site in (each for each in host.sites if host.shim and host.shim.site == each.site):
        for volume in (each for each in site.volumes if each.needs_shim):
            lines += ["", f"# The host can reserve the quorum disk {volume.name} only through its shim, at:"]
            lines.append(f"# /dev/disk/by-path/ip-{DEFAULT_LISTEN}-iscsi-{site.target}-lun-{volume.lun}")
    return lines


def _format_changed(args: argparse.Namespace, host: HostAddResult) -> str:
    """Return the settings, and only those commands for a Linux host that the options in ``args`` make necessary."""
    may_lack_shim = host.shim and (args.near or args.volumes or args.groups or args.read_only is False)
    if host.has_stale_shim_login or may_lack_shim:
        return _format_added(host)

    lines = _format_settings(host)
    has_new_secret = args.new_secret or args.host_chap_file or args.host_mutual_file
    if has_new_secret or args.chap is not None or args.mutual is not None:
        lines += _format_account_change(args, host)

    if args.volumes or args.groups:
        if migrated := _list_migrated(host):
            lines += ["", "# On the host, update this section of /etc/multipath.conf:"]
            lines += format_multipath_conf(migrated).splitlines()
            lines += ["", "# Then load it, as root:", "multipathd reconfigure"]
        lines += ["", "# On the host, add the volumes to multipath, and then rescan, as root:"]
        lines += [*_format_wwids(host), _RESCAN]
    return join_lines(lines)


def _format_account_change(args: argparse.Namespace, host: HostAddResult) -> list[str]:
    """Return the commands with which a Linux host stores its changed CHAP settings, and logs in with them."""
    settings = _list_chap_settings(host)
    if args.mutual is False or args.chap is False:  # with these keys, open-iscsi insists on mutual CHAP
        settings = {"node.session.auth.username_in": "", "node.session.auth.password_in": ""} | settings

    lines = []
    if args.new_secret:
        lines.append("Existing sessions stay logged in, but each login or reconnect now needs the new secret.")
    lines += _format_iscsid_conf(host)
    lines += ["", "# On the host, change the account, as root:", *_format_updates(host, settings)]
    if host.shim:
        lines += ["", "# Then restart the shim with the new account. First move the cluster's resources away:"]
        lines.append(format_command(_START_SHIM, host.shim.token))

    logged_in_nodes = [node for site in _list_logins(host) if site.logged_in for node in _format_nodes(site)]
    if logged_in_nodes:
        lines += ["", "# Then log in again, one site at a time. First unmount volumes that only that site serves:"]
    for node in logged_in_nodes:
        lines += [f"{node} --logout {_OR_NOT_FOUND}", f"{node} --login"]
    return lines


def _list_migrated(host: HostAddResult) -> list[str]:
    return [volume.wwid for site in host.sites for volume in site.volumes if volume.is_migrated]


def format_multipath_conf(migrated_wwids: Sequence[str] = ()) -> str:
    """Return the section of multipath.conf for a host that has these migrated disks."""
    devices = [_OWN_DEVICES]
    if migrated_wwids:
        # multipathd spells a SCSI name string differently from udev, and would remove each returning path as changed.
        can_recheck = not any(wwid.startswith("8") for wwid in migrated_wwids)
        devices.append(_MIGRATED_DEVICE % ("yes" if can_recheck else "no"))
    return "\n".join(("devices {", *devices, "}"))


def _format_wwids(host: HostAddResult) -> list[str]:
    """Return the commands that list the volumes. With its default settings, multipath makes maps for no others.

    An active/passive quorum disk gets no map, because only its path through the shim can reserve it.
    """
    wwids = dict.fromkeys(volume.wwid for site in host.sites for volume in site.volumes if not volume.needs_shim)
    return [format_command("multipath -a {}", wwid) for wwid in wwids]


def _list_node_settings(host: HostAddResult) -> dict[str, str]:
    settings = {"node.startup": "automatic"} | (_list_chap_settings(host) if host.chap else {})
    if host.shim:  # a lost site then delays the boot by 15 s instead of 120 s, and pairvol-login.service keeps trying
        settings["node.session.initial_login_retry_max"] = "1"
    return settings


def _list_chap_settings(host: HostAddResult) -> dict[str, str]:
    settings = {"node.session.auth.authmethod": "CHAP" if host.chap else "None"}
    for suffix, account in (("", host.chap), ("_in", host.mutual)):
        if account:
            settings[f"node.session.auth.username{suffix}"] = account.user
            settings[f"node.session.auth.password{suffix}"] = account.secret
    return settings


def _format_target(site: HostPaths) -> str:
    return format_command("iscsiadm -m node -T {}", site.target)


def _format_nodes(site: HostPaths) -> list[str]:
    """Return the start of a command for each portal. The target name alone would select the other site too."""
    return [
        _format_target(site) + format_command(" -p {}", f"{portal.address},{portal.tag}") for portal in site.portals
    ]


def _format_updates(host: HostAddResult, settings: dict[str, str]) -> list[str]:
    logins = _list_logins(host)
    targets = dict.fromkeys(map(_format_target, logins))
    if host.shim:  # a discovery may have added a record that bypasses the shim, and that must stay unused
        targets = dict.fromkeys(node for site in logins for node in _format_nodes(site))
    updates = [format_command("-o update -n {} -v {:option}", key, value) for key, value in settings.items()]
    return [f"{target} {update}" for target in targets for update in updates]


def _add_remove_arguments(parser: argparse.ArgumentParser) -> None:
    _add_common_arguments(parser, "take only these volumes or groups from the host; its others are not interrupted")


def _format_removed(result: HostRemoveResult) -> str:
    name = result.name
    volumes = ", ".join(result.volumes)
    if result.sites:
        text = f"host {name}: {volumes + ' ' if volumes else ''}removed at {' and '.join(result.sites)}"
    else:
        subject = f"has no access to {volumes}" if volumes else "does not exist"
        text = f"host {name} {subject}, so nothing was changed; see pairvol host list"

    if result.sites and result.absent_site:
        text += f"\nwarning: {result.absent_site} is not connected, so the host may keep its access there"
    if rule := result.still_admitted_by:
        text += f"\nwarning: the hand-written access rule for {rule} also matches this host"
    return text


def _add_reattach_arguments(parser: argparse.ArgumentParser) -> None:
    _add_common_arguments(parser, "only these volumes or groups (default: each one whose WWID has changed)")


def _format_reattached(result: HostReattachResult) -> str:
    lines = [f"host {result.name} is not rejected and needs no reattach, so nothing was changed"]
    if result.disks:
        lines = [f"host {result.name} can use {', '.join(disk.label for disk in result.disks)} again"]
    if result.absent_site:
        lines.append(f"note: {result.absent_site} was not reached; repeat the command there if health advises it")
    if result.disks:
        lines += ["", "# On the host, add the new devices, as root. Keep this order, or the host has no failover:"]
        lines += [format_command("multipath -a {}", wwid) for wwid in dict.fromkeys(disk.wwid for disk in result.disks)]
        lines.append(_RESCAN)
    return join_lines(lines)


def _format_list(result: HostListResult) -> Output:
    """Return a table with one row for each host, and warnings about sites that are open, absent or lack a host."""
    sites = result.sites
    rules: dict[str, list[tuple[str, ListedHost]]] = {}
    for site in sites:
        for host in site.hosts:
            rules.setdefault(host.name, []).append((site.site, host))
    rows = [_format_row(name, rules[name]) for name in sorted(rules)]
    table = Table(_LIST_HEADER, rows, details=("NEAR", "ACCESS", "CHAP"))

    lines = []
    managed = {host.name for site in sites for host in site.hosts if host.managed}
    for site in sites:
        if not site.has_rules:
            lines.append(f"{site.site} has no access rules, so every initiator can use every volume there")
        missing = managed.difference(host.name for host in site.hosts)
        lines += [f"{name} is missing at {site.site}; see pairvol health" for name in sorted(missing)]
    if result.absent_site:
        lines.append(f"{result.absent_site} is not connected, so its hosts are not shown")
    return [table if rules else "no hosts", *(Paragraph("", Styled(line, WARNING)) for line in lines)]


def _format_row(name: str, rules: Sequence[tuple[str, ListedHost]]) -> tuple[Cell, ...]:
    """Return the row of a host from its rule at each site. A setting that differs is shown for each site."""

    def merge(values: Sequence[str]) -> str:
        if len(set(values)) == 1:
            return values[0]
        return "; ".join(f"{site}: {value}" for (site, _), value in zip(rules, values, strict=True))

    near, access, chap, volumes = map(merge, zip(*(_describe_rule(host) for _, host in rules), strict=True))
    counts = ", ".join(f"{site}: {host.sessions}" for site, host in rules)
    sessions = Styled(counts, GOOD if all(host.sessions for _, host in rules) else "")
    return name, near, access, chap, sessions, volumes


def _describe_rule(host: ListedHost) -> tuple[str, ...]:
    access = ("admin, " if host.admin else "") + ("read-only" if host.read_only else "read-write")
    volumes = "all" if host.volumes is None else ", ".join(host.volumes) or "none"
    return host.near or "-", access, host.chap, volumes


COMMANDS = [
    array_command(
        HOST_ADD,
        "give a host access to volumes at both sites, and print its CHAP secret and login commands",
        _format_added,
        _add_add_arguments,
        _build_add_request,
        epilog=_ADD_EPILOG,
        replaced_options=_VOLUME_ADVICE,
    ),
    array_command(HOST_LIST, "list the hosts and their sessions at both sites", _format_list, sites=SiteRule.ANY),
    choosing_command(
        "host set",
        "change the settings of a host, or give it more volumes",
        lambda args: Call(HOST_SET, partial(_format_changed, args), _build_add_request),
        _add_add_arguments,
        replaced_options=_VOLUME_ADVICE,
    ),
    array_command(
        HOST_REATTACH,
        "admit a host to volumes with new WWIDs, after it has detached the old disks",
        _format_reattached,
        _add_reattach_arguments,
        epilog=_REATTACH_EPILOG,
        replaced_options=_VOLUME_ADVICE,
    ),
    array_command(
        HOST_REMOVE,
        "remove a host, or some of its volumes, at both sites",
        _format_removed,
        _add_remove_arguments,
        replaced_options=_VOLUME_ADVICE,
    ),
]
