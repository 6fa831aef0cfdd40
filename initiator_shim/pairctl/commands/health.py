"""The commands ``pairctl health`` and ``pairctl status``. [IO]"""

import argparse
import json

from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.pairctl.commands.pairs import add_display_arguments, display_pairs, print_details
from initiator_shim.pairctl.commands.registry import CliCommand, SiteRule
from initiator_shim.pairctl.commands.selection import add_selection, check_optional_selection, fetch_health, find_shown
from initiator_shim.pairctl.exit_codes import OK
from initiator_shim.pairctl.health_view import format_health, format_status

_HEALTH_EPILOG = """\
exit status:
  0  healthy
  1  at risk: hosts are served, but redundancy is reduced or a failure is foreseeable
  2  no service: hosts are refused at this site, a volume is served at neither site, or the array is unreachable
"""
_STATUS_EPILOG = """\
The exit status does not depend on the health; use pairctl health for that. With --json, -CLI or --peer, the output is
that of pairctl display.
"""


def _add_health_arguments(parser: argparse.ArgumentParser) -> None:
    add_selection(parser)
    parser.add_argument("--json", action="store_true", help="print a JSON object")


async def _run_health(session: IscsiSession, args: argparse.Namespace) -> int:
    health = await fetch_health(session, args)
    print(json.dumps(health.as_json(), indent=2) if args.json else "\n".join(format_health(health)))
    return health.level.number


async def _run_status(session: IscsiSession, args: argparse.Namespace) -> int:
    if args.json or args.cli or args.peer:
        return await display_pairs(session, args)
    print("\n".join(format_status(await fetch_health(session, args))))
    if args.verbose:
        print_details(await find_shown(session, args))
    return OK


COMMANDS = [
    CliCommand(
        "health",
        "report the problems of both sites, and the commands to run",
        _run_health,
        _add_health_arguments,
        check_optional_selection,
        epilog=_HEALTH_EPILOG,
        sites=SiteRule.ANY,
    ),
    CliCommand(
        "status",
        "show the sites, the witness, the volumes and their health",
        _run_status,
        add_display_arguments,
        check_optional_selection,
        epilog=_STATUS_EPILOG,
        sites=SiteRule.ANY,
    ),
]
