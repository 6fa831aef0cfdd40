"""The commands ``pairctl link rekey``, ``trust``, ``move``, ``reconnect`` and ``portal set``. [IO]"""

import argparse

from initiator_shim.pairctl.commands.registry import SiteRule, array_command
from storage_model.management.configuration import PORTAL_SET, PortalSetResult
from storage_model.management.link import (
    LINK_MOVE,
    LINK_RECONNECT,
    LINK_REKEY,
    LINK_TRUST,
    LinkMoveResult,
    LinkReconnectResult,
    LinkRekeyResult,
    LinkTrustResult,
)


def _format_rekey(result: LinkRekeyResult) -> str:
    return f"{' and '.join(result.sites)} use new certificates; the old credentials are no longer accepted"


def _format_trust(result: LinkTrustResult) -> str:
    text = f"the certificate of {result.peer} is accepted"
    return f"{text}; now run at {result.peer}: {result.next_command}" if result.next_command else text


def _add_move_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="SITE", help="name or serial number of the site whose address changes")
    parser.add_argument("address", metavar="ADDRESS[:PORT]", help="its new address (default port: the current one)")


def _format_move(result: LinkMoveResult) -> str:
    text = f"the link address of {result.site} is {result.address}"
    if peer := result.pending_at:
        return f"{text}, but {peer} is not connected; run this there too: {result.command}"
    return f"{text}\nThe established connection is unchanged. Before you remove the old address: pairctl link reconnect"


def _format_reconnect(result: LinkReconnectResult) -> str:
    text = f"reconnected to {result.peer}{' with TLS' if result.encrypted else ''}"
    return f"{text}; not in PAIR again yet: {', '.join(result.pending)}" if result.pending else text


def _add_portal_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "addresses",
        nargs="+",
        metavar="ADDRESS[:PORT]",
        help="all addresses to listen on (default port: the current one)",
    )
    parser.add_argument("--tag", type=int, metavar="N", help="the portal group, if the array has several")


def _format_portals(result: PortalSetResult) -> str:
    text = f"{result.site} accepts iSCSI logins at {', '.join(result.portals)}"
    if not result.removed:
        return text
    return f"{text}\nSessions at {', '.join(result.removed)} stay open, but their hosts cannot log in there again."


COMMANDS = [
    array_command(LINK_REKEY, "replace the link's certificates at both sites", _format_rekey),
    array_command(
        LINK_TRUST,
        "accept the certificate of a peer that cannot connect, as after a restored backup",
        _format_trust,
        lambda parser: parser.add_argument("fingerprint", metavar="FINGERPRINT", help="see pairctl grant list there"),
        sites=SiteRule.CHOSEN,
    ),
    array_command(LINK_MOVE, "change the link address of a site", _format_move, _add_move_arguments),
    array_command(
        LINK_RECONNECT,
        "replace the connection by one with the current settings; hosts pause briefly",
        _format_reconnect,
    ),
    array_command(PORTAL_SET, "change the iSCSI addresses of this site", _format_portals, _add_portal_arguments),
]
