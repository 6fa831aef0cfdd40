"""The commands ``pairvol host add``, ``list``, ``set`` and ``remove``. [IO]"""

import argparse
import shlex
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from initiator_shim.chap_arguments import load_account
from storage_model.errors import UserError
from storage_model.management.catalog import Account
from storage_model.management.hosts import (
    HOST_ADD,
    HOST_LIST,
    HOST_REMOVE,
    HostAddRequest,
    HostAddResult,
    HostListResult,
    HostRemoveResult,
    ListedHost,
)
from target.cli.array_view import format_table
from target.cli.client import Call, array_command, choosing_command
from target.cli.command import SURPLUS_WORD
from target.cli.connection import SiteRule

MULTIPATH_CONF = """\
devices {
  device {
    vendor "PAIRVOL"
    product ".*"
    path_grouping_policy group_by_prio
    prio alua
    path_checker tur
    failback immediate
    no_path_retry queue
  }
  device {
    vendor "PAIRVOL"
    product "SNAPSHOT"
    no_path_retry fail
  }
}"""

_ADD_EPILOG = """\
Run this on the machine of either array. Repeating it prints the same secret, adds volumes, and keeps every setting that
is not given. --group adds the volumes that the group has now.

To move a host from another target, give its existing account with --chap-user and --chap-secret-file.
"""
_VOLUME_ADVICE = {SURPLUS_WORD: "--volume before the names of volumes"}
_LIST_HEADER = ("HOST", "SITE", "NEAR", "ACCESS", "CHAP", "SESSIONS", "VOLUMES")


class _ExtendNames(argparse.Action):
    """An option that collects names, which may also be separated by commas."""

    def __call__(
        self, parser: object, namespace: argparse.Namespace, values: Any, option_string: object = None
    ) -> None:
        setattr(namespace, self.dest, [*getattr(namespace, self.dest), *",".join(values).split(",")])


def _add_common_arguments(parser: argparse.ArgumentParser, volume_help: str) -> None:
    text = "the host's initiator name, from /etc/iscsi/initiatorname.iscsi"
    parser.add_argument("name", type=lambda line: line.removeprefix("InitiatorName="), metavar="IQN", help=text)
    parser.add_argument(
        "--volume", dest="volumes", action=_ExtendNames, nargs="+", default=[], metavar="VOLUME", help=volume_help
    )


def _add_add_arguments(parser: argparse.ArgumentParser) -> None:
    _add_common_arguments(parser, "give the host these volumes")
    parser.add_argument(
        "--group", dest="groups", action="append", default=[], metavar="GROUP", help="add this group's volumes"
    )
    parser.add_argument("--near", metavar="SITE", help="the host's own site, whose paths it then prefers")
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
    user, file = getattr(args, f"host_{kind}_user"), getattr(args, f"host_{kind}_file")
    if user is not None and file is None:
        raise UserError(f"--{kind}-user requires --{kind}-secret-file")
    if (account := load_account(f"--{kind}", user, file, None)) is None:
        return None
    try:
        return Account(account[0], account[1].value.decode())
    except UnicodeDecodeError:
        raise UserError(f"the secret in {file} is not text", fix="write an [[access]] rule for this host") from None


def _format_added(host: HostAddResult) -> str:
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
        lines.append(f"warning: {host.absent_site} is not connected; repeat this command later for its login commands")
    return "\n".join((*lines, *_format_setup(host)))


def _format_setup(host: HostAddResult) -> Iterator[str]:
    """Yield the steps for a Linux host. With its default settings, multipath makes maps only for listed WWIDs."""
    yield from ("", "# On the host, add this to /etc/multipath.conf:", MULTIPATH_CONF)
    yield from ("", "# Then set up multipath, as root. Without these commands, the host has no failover:")
    wwids = dict.fromkeys(volume.wwid for site in host.sites for volume in site.volumes)
    yield from (f"multipath -a {wwid}" for wwid in wwids)
    yield from ("multipathd reconfigure", "", "# Then log in:", *_format_logins(host))
    if any(site.logged_in for site in host.sites):
        yield from ("", "# The host is already logged in. To find new volumes, rescan:", "iscsiadm -m session --rescan")


def _format_logins(host: HostAddResult) -> Iterator[str]:
    """Yield the iscsiadm commands for every portal. They need no discovery, which may require another account."""
    settings = {"node.startup": "automatic"}
    for suffix, account in (("", host.chap), ("_in", host.mutual)):
        if account:
            settings["node.session.auth.authmethod"] = "CHAP"
            settings[f"node.session.auth.username{suffix}"] = account.user
            settings[f"node.session.auth.password{suffix}"] = account.secret
    for site in host.sites:
        node = f"iscsiadm -m node -T {shlex.quote(site.target)}"
        portals = [shlex.quote(f"{portal.address},{portal.tag}") for portal in site.portals]
        yield from (f"{node} -p {portal} -o new" for portal in portals)
        yield from (f"{node} -o update -n {key} -v {shlex.quote(value)}" for key, value in settings.items())
        yield f"{node} --login"


def _add_remove_arguments(parser: argparse.ArgumentParser) -> None:
    _add_common_arguments(parser, "take only these volumes from the host; its others are not interrupted")


def _format_removed(result: HostRemoveResult) -> str:
    name, volumes = result.name, ", ".join(result.volumes)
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


def _format_list(result: HostListResult) -> str:
    sites = result.sites
    rows = sorted((_format_row(site.site, host) for site in sites for host in site.hosts), key=lambda row: row[0])
    lines = format_table([_LIST_HEADER, *rows]) if rows else ["no hosts"]
    managed = {host.name for site in sites for host in site.hosts if host.managed}
    for site in sites:
        if not site.has_rules:
            lines.append(f"{site.site} has no access rules, so every initiator can use every volume there")
        missing = managed.difference(host.name for host in site.hosts)
        lines += [f"{name} is missing at {site.site}; see pairvol health" for name in sorted(missing)]
    if result.absent_site:
        lines.append(f"{result.absent_site} is not connected, so its hosts are not shown")
    return "\n".join(lines)


def _format_row(site: str, host: ListedHost) -> tuple[str, ...]:
    access = ("admin, " if host.admin else "") + ("read-only" if host.read_only else "read-write")
    volumes = "all" if host.volumes is None else ", ".join(host.volumes) or "none"
    return host.name, site, host.near or "-", access, host.chap, str(host.sessions), volumes


_HOST_SET = Call(HOST_ADD, _format_added, lambda args: replace(_build_add_request(args), must_exist=True))

COMMANDS = [
    array_command(
        HOST_ADD,
        "give a host access to volumes at both sites, and print its CHAP secret and login commands",
        _format_added,
        _add_add_arguments,
        _build_add_request,
        epilog=_ADD_EPILOG,
        has_own_chap_options=True,
        replaced_options=_VOLUME_ADVICE,
    ),
    array_command(HOST_LIST, "list the hosts and their sessions at both sites", _format_list, sites=SiteRule.ANY),
    choosing_command(
        "host set",
        "change the settings of a host, or give it more volumes",
        lambda args: _HOST_SET,
        _add_add_arguments,
        has_own_chap_options=True,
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
