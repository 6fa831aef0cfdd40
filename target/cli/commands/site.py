"""The commands of ``pairvol site``: addresses, credentials, replacement and removal. [IO]"""

import argparse
from collections.abc import Iterator
from typing import Any

from storage_model.errors import UserError
from storage_model.quoting import escape_controls
from storage_model.shell import format_command
from target.api.commands.api_access import API_SET, ApiSetRequest, ApiSetResult
from target.api.commands.configuration import (
    PORTAL_SET,
    STORE_SET,
    WEB_SET,
    PortalSetRequest,
    PortalSetResult,
    StoreSetRequest,
    StoreSetResult,
    WebSetRequest,
    WebSetResult,
)
from target.api.commands.credentials import (
    CREDENTIAL_LIST,
    CREDENTIAL_REVOKE,
    CREDENTIAL_ROTATE,
    Credential,
    CredentialListResult,
    CredentialRotateResult,
)
from target.api.commands.link import (
    LINK_MOVE,
    LINK_RECONNECT,
    LINK_REKEY,
    LINK_TRUST,
    LinkMoveRequest,
    LinkMoveResult,
    LinkReconnectResult,
    LinkRekeyResult,
    LinkTrustResult,
)
from target.api.commands.site import (
    SITE_LIST,
    SITE_REMOVE,
    SITE_REPLACE,
    SiteListResult,
    SiteRemoveResult,
    SiteReplaceResult,
)
from target.api.protocol import DEFAULT_API_PORT
from target.cli.commands.setup import add_state_arguments, add_store_arguments, check_store_arguments, run_setup
from target.command_framework.client import Call, array_command, choosing_command
from target.command_framework.command import LocalCommand
from target.command_framework.connection import SiteRule, select_state_dir
from target.runtime.output.blocks import BAD, GOOD, Block, Cell, Output, Styled, Table
from target.runtime.output.times import TimeForm, format_time

_EPILOG = """\
Run this on the machine of the site that survives. Nothing changes until the token is used. Then the lost machine is
locked out, and the new one receives its identity, volumes, hosts and witness. WWIDs and reservations stay.
"""


def _format_replace(result: SiteReplaceResult) -> str:
    """Return the instructions for the machine that replaces a site, or a note if it has already joined."""
    site = result.site
    survivor = result.survivor
    if result.status == "rebuilding":
        return (
            f"{site} has been replaced, and {survivor} is copying the volumes to it; follow with pairvol status --watch"
        ) + _advise_rotation(result)

    assert result.expires_at is not None
    expiry = format_time(result.expires_at, TimeForm.MINUTE_AND_ZONE)
    lines = [
        f"On the new machine, run this with its address. The token works once, until {expiry}:",
        format_command("  pairvol join {} --address {} {}", site, result.address, result.token),
        f"Then start pairvol serve there. {survivor} copies all volumes to it, and locks the old machine out.",
        f"If {site} returns before, the token is void.{_advise_rotation(result)}",
    ]
    if volumes := result.external_volumes:
        options = " ".join(format_command("--file {}=PATH", name) for name in volumes)
        lines.append(f"To keep volumes outside its state directory, as {survivor} does, add --store DIR, or {options}")
    return "\n".join(lines)


def _format_removal(result: SiteRemoveResult) -> str:
    command = format_command("pairvol site remove {}", result.survivor)
    text = f"{result.site} is removed.\nTo keep using {result.site} alone, run there: {command}"
    return text + _advise_rotation(result)


def _advise_rotation(result: SiteReplaceResult | SiteRemoveResult) -> str:
    return "".join(
        f"\nThe old machine can read and add backups at {vault}, until you run there: pairvol backup vault --rotate"
        for vault in result.vaults
    )


def _format_sites(result: SiteListResult) -> Output:
    rows: list[tuple[Cell, ...]] = []
    for site in result.sites:
        link = Styled("connected", GOOD) if site.target else Styled("not connected", BAD)
        cells = site.link_address, ", ".join(site.portals), site.store, site.target
        rows.append((site.name, "this site" if site is result.sites[0] else link, *(cell or "-" for cell in cells)))
    return [Table(("SITE", "STATE", "LINK ADDRESS", "PORTALS", "STORE", "TARGET"), rows, details=("STORE", "TARGET"))]


def _format_credentials(result: CredentialListResult) -> Iterator[Block]:
    rows = [
        (each.kind, each.name, ", ".join(each.sites), _format_expiry(each), each.detail) for each in result.credentials
    ]
    commands = [
        [f"  {verb}: {command}" for verb, command in (("rotate", each.rotate), ("revoke", each.revoke)) if command]
        for each in result.credentials
    ]
    yield Table(("KIND", "NAME", "SITES", "EXPIRES", "DETAIL"), rows, details=("EXPIRES", "DETAIL"), notes=commands)
    if result.missing_site:
        yield f"{result.missing_site} is not connected, so its credentials are not listed"


def _format_expiry(credential: Credential) -> str:
    return "-" if credential.expires_at is None else format_time(credential.expires_at, TimeForm.MINUTE)


def _add_list_arguments(parser: argparse.ArgumentParser) -> None:
    text = "list tokens, accounts, certificates and exports, with the commands that renew and revoke them"
    parser.add_argument("--credentials", action="store_true", help=text)


def _choose_list(args: argparse.Namespace) -> Call[Any, Any]:
    return Call(CREDENTIAL_LIST, _format_credentials) if args.credentials else Call(SITE_LIST, _format_sites)


def _format_trust(result: LinkTrustResult) -> str:
    text = f"the certificate of {result.peer} is accepted"
    return f"{text}; now run at {result.peer}: {result.next_command}" if result.next_command else text


def _format_move(result: LinkMoveResult) -> str:
    text = f"the link address of {result.site} is {result.address}"
    if not result.command:
        return text
    if peer := result.pending_at:
        return f"{text}, but {peer} is not connected; run this there too: {result.command}"
    return f"{text}\nThe established connection is unchanged. Before you remove the old address: pairvol site reconnect"


def _format_portals(result: PortalSetResult) -> str:
    text = f"{result.site} accepts iSCSI logins at {', '.join(result.portals)}"
    if not result.removed:
        return text
    return f"{text}\nSessions at {', '.join(result.removed)} stay open, but their hosts cannot log in there again."


def _format_web_ui(result: WebSetResult) -> str:
    if result.url is None:
        return f"{result.site} has no web UI"
    password = f"; its password is in {result.password_file}" if result.password_file else ""
    return f"the web UI of {result.site} is at {result.url}{password}"


def _format_store(result: StoreSetResult) -> str:
    store = escape_controls(result.store)
    return f"{result.site} creates new volumes in {store}; to move an existing one, run pairvol volume move"


def _format_api(result: ApiSetResult) -> str:
    if result.listener is None:
        return f"{result.site} serves its API only on the admin socket"
    return f"{result.site} serves its API at {result.listener.url}; pairvol token add NAME prints a profile for it"


def _add_set_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", nargs="?", metavar="SITE", help="the site to change (default: this one)")
    setting = parser.add_mutually_exclusive_group(required=True)
    setting.add_argument("--link-address", metavar="ADDRESS[:PORT]", help="its address for replication and backups")
    setting.add_argument(
        "--portal", action="extend", nargs="+", metavar="ADDRESS[:PORT]", help="all addresses at which hosts log in"
    )
    setting.add_argument(
        "--trust",
        dest="fingerprint",
        metavar="FINGERPRINT",
        help="accept this certificate of the other site, which site list --credentials shows there",
    )
    setting.add_argument("--http", metavar="HOST:PORT", help="serve the web UI and metrics here, or off")
    text = f"serve the API over TLS here (default port: {DEFAULT_API_PORT}), or off"
    setting.add_argument("--api", metavar="IP[:PORT]", help=text)
    add_store_arguments(parser, setting)


def _choose_setting(args: argparse.Namespace) -> Call[Any, Any]:
    """Return the call for the one setting of ``site set``. Each setting is a separate command of the API."""
    check_store_arguments(args)
    if args.portal:
        return Call(PORTAL_SET, _format_portals, lambda args: PortalSetRequest(tuple(args.portal), args.name))
    if args.http is not None:
        address = None if args.http == "off" else args.http
        return Call(WEB_SET, _format_web_ui, lambda args: WebSetRequest(address, args.name))
    if args.api is not None:
        listener = None if args.api == "off" else args.api
        return Call(API_SET, _format_api, lambda args: ApiSetRequest(listener, args.name))
    if args.store is not None:
        request = StoreSetRequest(args.store, args.ceph_conf, args.ceph_user, args.name)
        return Call(STORE_SET, _format_store, lambda args: request)
    if args.link_address is not None:
        return Call(LINK_MOVE, _format_move, lambda args: LinkMoveRequest(args.name, args.link_address))

    if args.name is not None:
        raise UserError("--trust changes only the site that runs it", fix=f"omit {args.name}")
    return Call(LINK_TRUST, _format_trust)


def _format_reconnect(result: LinkReconnectResult) -> str:
    text = f"reconnected to {result.peer}{' with TLS' if result.encrypted else ''}"
    return f"{text}; not in sync again yet: {', '.join(result.pending)}" if result.pending else text


def _format_rekey(result: LinkRekeyResult) -> str:
    return f"{' and '.join(result.sites)} use new certificates; the old credentials are no longer accepted"


def _format_rotation(result: CredentialRotateResult) -> str:
    return f"the old password no longer works at {result.site}; the new one is in {escape_controls(result.file)}"


def _add_rekey_arguments(parser: argparse.ArgumentParser) -> None:
    text = "link (default): the certificates of both sites; web: the web UI's password"
    parser.add_argument("name", nargs="?", choices=("link", "web"), default="link", help=text)


def _choose_rekey(args: argparse.Namespace) -> Call[Any, Any]:
    return Call(LINK_REKEY, _format_rekey) if args.name == "link" else Call(CREDENTIAL_ROTATE, _format_rotation)


def _print_token(args: argparse.Namespace) -> int:
    args.state_dir = select_state_dir(args)
    return run_setup(args)


COMMANDS = [
    choosing_command(
        "site list",
        "list the sites and their addresses, or their credentials",
        _choose_list,
        _add_list_arguments,
        is_read_only=True,
        sites=SiteRule.ANY,
    ),
    choosing_command(
        "site set",
        "change a site's addresses, API, web UI or default store while hosts keep running",
        _choose_setting,
        _add_set_arguments,
        needs_chosen_site=lambda args: args.link_address is None or args.name is None,
    ),
    array_command(
        LINK_RECONNECT, "reconnect the sites with the current settings; hosts pause briefly", _format_reconnect
    ),
    array_command(
        SITE_REPLACE,
        "print a token with which a new machine replaces the lost site",
        _format_replace,
        lambda parser: parser.add_argument("name", metavar="SITE", help="the lost site"),
        epilog=_EPILOG,
    ),
    array_command(
        SITE_REMOVE,
        "remove the other site for good, once no volume is replicated",
        _format_removal,
        lambda parser: parser.add_argument("name", metavar="SITE", help="the other site"),
    ),
    choosing_command("site rekey", "replace generated certificates or secrets", _choose_rekey, _add_rekey_arguments),
    LocalCommand("site token", "print a new join token for the second site", _print_token, add_state_arguments),
    array_command(
        CREDENTIAL_REVOKE,
        "invalidate a join token",
        lambda result: f"{result.site} no longer accepts the token {result.name}",
        lambda parser: parser.add_argument("name", metavar="TOKEN", help="its name in site list --credentials"),
    ),
]
