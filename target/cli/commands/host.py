"""The commands ``pairvol host add``, ``list``, ``set`` and ``remove``. [IO]"""

import argparse
from collections.abc import Sequence
from functools import partial
from typing import Any

from initiator_shim.chap_arguments import load_account
from storage_model.errors import UserError
from storage_model.shell import format_command, join_lines
from target.api.command import CommandSpec
from target.api.commands.hosts import (
    HOST_ADD,
    HOST_LIST,
    HOST_REATTACH,
    HOST_REMOVE,
    HOST_SET,
    HostAddRequest,
    HostAddResult,
    HostListResult,
    HostReattachResult,
    HostRemoveResult,
    ListedHost,
    format_setup_line,
)
from target.catalog.catalog import Account
from target.cli.host_setup.script import format_script, list_logins, list_warnings
from target.command_framework.client import Call, array_command, choosing_command
from target.command_framework.command import SURPLUS_WORD
from target.command_framework.connection import SiteRule
from target.runtime.output.blocks import GOOD, WARNING, Cell, Output, Paragraph, Styled, Table

_ADD_EPILOG = """\
Run this on the machine of either array. Repeating it prints the same secret, adds volumes, and keeps every setting that
is not given. A group includes the volumes that join it later.

This line sets up a Linux host, on which each volume then is /dev/pairvol/NAME. Repeat it after a volume is added, grown
or restored. If the host is this machine, omit "ssh HOST".

  pairvol host add IQN --volume VOLUME --script | ssh HOST sh

A host that gets an active/passive quorum disk needs --near, and pairvol itself, which runs its shim.

To move a host from another target, give its existing account with --chap-user and --chap-secret-file.
"""
_REATTACH_EPILOG = """\
A volume gets a new WWID when its data goes back in time, as in a restore. The hosts that had the old disk are then
rejected, because their caches would corrupt the new one. First unmount the old disk on the host, and remove it with the
script of host set --script, or reboot the host. The array cannot check that you have done so. Then run this command,
and a new script. A host that had logged out before the WWID changed normally needs no reattach.
"""
_VOLUME_ADVICE = {SURPLUS_WORD: "--volume before the names of volumes"}
_START_SHIM = "echo {} | pairvol shim --systemd --quorum-only -"  # echo is a builtin, so no process has the token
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
    parser.add_argument("name", type=lambda line: line.strip().removeprefix("InitiatorName="), metavar="IQN", help=text)
    parser.add_argument(
        "--volume", dest="volumes", action=_ExtendNames, nargs="+", default=[], metavar="VOLUME", help=volume_help
    )


def _add_group_argument(parser: argparse.ArgumentParser, text: str) -> None:
    parser.add_argument("--group", dest="groups", action="append", default=[], metavar="GROUP", help=text)


def _add_add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of ``host add`` and ``host set``."""
    _add_common_arguments(parser, "give the host these volumes or groups")
    _add_group_argument(parser, "give the host this group's present and later volumes")
    parser.add_argument("--near", metavar="SITE", help="the host's own site, whose paths it prefers and its shim uses")
    parser.add_argument(
        "--address",
        dest="addresses",
        action="append",
        default=[],
        metavar="NETWORK",
        help="accept logins only from this address or network; repeatable, and replaces earlier addresses",
    )

    text = "reject writes to all of the host's volumes"
    parser.add_argument("--read-only", action=argparse.BooleanOptionalAction, help=text)
    parser.add_argument("--script", action="store_true", help="print only a script for sh that sets up a Linux host")

    chap = parser.add_argument_group("authentication")
    for flag, text in (
        ("--chap", "require CHAP; the default for a new host"),
        ("--mutual", "also let the host authenticate the arrays (mutual CHAP)"),
    ):
        chap.add_argument(flag, action=argparse.BooleanOptionalAction, help=text)
    chap.add_argument("--new-secret", action="store_true", help="replace the host's secrets with random ones")
    for kind, owner in (("chap", "the host's"), ("mutual", "the arrays'")):
        text = f"use {owner} existing CHAP name, instead of a generated account"
        chap.add_argument(f"--{kind}-user", dest=f"host_{kind}_user", metavar="NAME", help=text)
        chap.add_argument(f"--{kind}-secret-file", dest=f"host_{kind}_file", metavar="FILE", help="its secret")


def _choose_output(
    spec: CommandSpec[HostAddRequest, HostAddResult], args: argparse.Namespace
) -> Call[HostAddRequest, HostAddResult]:
    return Call(spec, format_script if args.script else partial(_format_host, args), _build_add_request)


def _build_add_request(args: argparse.Namespace) -> HostAddRequest:
    if args.script and (args.json or args.dry_run):  # a shell would run their output
        raise UserError("--script cannot be combined with --json or --dry-run", fix="omit one of them")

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
    """Return the lines with the host's settings, its volumes and logins at each site, and its CHAP accounts."""
    remarks = [f"near {host.near}"] if host.near else []
    remarks += ["read-only"] if host.read_only else []
    remarks += [f"from {address}" for address in host.addresses]
    lines = [f"host {', '.join((host.name, *remarks))}"]

    for site in host.sites:
        volumes = ", ".join(f"{volume.name} (LUN {volume.lun})" for volume in site.volumes)
        lines.append(f"  volumes at {site.site}: {volumes or 'none'}")
    if host.groups:
        lines.append(f"  also gets the later volumes of: {', '.join(host.groups)}")
    for site, portal in list_logins(host):
        lines.append(format_command("  login at {}: -T {} -p {}", site.site, site.target, portal))
    for label, account in (("CHAP", host.chap), ("mutual CHAP", host.mutual)):
        if account:
            lines += [f"  {label} user: {account.user}", f"  {label} secret: {account.secret}"]
    return [*lines, *list_warnings(host)]


def _format_host(args: argparse.Namespace, host: HostAddResult) -> str:
    """Return the settings, and the command line that applies them to a Linux host."""
    lines = _format_settings(host)
    if args.new_secret:
        lines.append("Existing sessions stay logged in, but each login or reconnect now needs the new secret.")
    if host.has_stale_shim_login:
        lines.append("The host must log out of its old shim. First move the cluster's resources off the host.")

    lines += ["", '# To set up or update a Linux host, run this line. If the host is this machine, omit "ssh HOST":']
    lines.append(format_setup_line(host.name))
    if host.shim:
        lines += ["", "# That also starts the shim. For a setup by hand, use this token, which is a secret:"]
        lines.append(format_command(_START_SHIM, host.shim.token))
        lines.append("# Run no discovery on this host: it would reset the logins.")
    return join_lines(lines)


def _add_remove_arguments(parser: argparse.ArgumentParser) -> None:
    _add_common_arguments(parser, "take only these volumes or groups from the host; its others are not interrupted")
    _add_group_argument(parser, "take only this group's present and later volumes from the host")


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
        lines += ["", "# To attach the new disks to a Linux host:", format_setup_line(result.name)]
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
            lines.append(f"{site.site} has no access rules, so only root and the array's user can use its stored data")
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
    if host.groups:
        volumes += f" (and later ones of {', '.join(host.groups)})"
    return host.near or "-", access, host.chap, volumes


COMMANDS = [
    choosing_command(
        "host add",
        "give a host access to volumes at both sites, and print its CHAP secret or its setup script",
        partial(_choose_output, HOST_ADD),
        _add_add_arguments,
        epilog=_ADD_EPILOG,
        replaced_options=_VOLUME_ADVICE,
    ),
    array_command(HOST_LIST, "list the hosts and their sessions at both sites", _format_list, sites=SiteRule.ANY),
    choosing_command(
        "host set",
        "change the settings of a host, or give it more volumes",
        partial(_choose_output, HOST_SET),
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
