"""The commands ``pairvol health`` and ``pairvol status``. [IO]"""

import argparse
import asyncio
import json
import sys

from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.pair_control.display import format_owners
from initiator_shim.pair_control.exit_codes import OK
from initiator_shim.pair_control.operations import find_pairs
from initiator_shim.pair_control.progress import CopyProgress, format_copy_details, is_copying_or_verifying
from storage_model.errors import UserError
from storage_model.protocol.array_report import ArrayReport
from target.cli.array_view import format_array_report
from target.cli.client import ClientCommand, print_result
from target.cli.connection import SiteRule, parse_seconds
from target.cli.health_view import format_health, format_status
from target.cli.live_output import LiveOutput
from target.cli.selection import add_json, add_name, fetch_health, fetch_report

_MIN_INTERVAL_SECONDS = 0.05
_HEALTH_EPILOG = """\
exit status:
  0  healthy
  1  at risk: hosts are served, but redundancy is reduced or a failure is foreseeable
  2  no service: hosts are refused at this site, or a volume is served at neither site
  3  the array is unreachable
"""
_STATUS_EPILOG = """\
The exit status does not depend on the health; use pairvol health for that. With -v, READ and WRITTEN count since the
first such query, or since the start if the array has a web UI; with --watch they are rates.
"""


def _add_health_arguments(parser: argparse.ArgumentParser) -> None:
    add_name(parser, is_optional=True)
    add_json(parser)


async def _run_health(session: IscsiSession, args: argparse.Namespace) -> int:
    health = await fetch_health(session, args)
    print_result(args, health.as_json(), "\n".join(format_health(health)))
    return health.level.number


def _add_status_arguments(parser: argparse.ArgumentParser) -> None:
    _add_health_arguments(parser)
    text = "also show sessions, I/O counters, reservations, backing stores and copy rates"
    parser.add_argument("-v", "--verbose", action="store_true", help=text)
    parser.add_argument("--watch", action="store_true", help="update until Ctrl-C, with the progress of copies")
    parser.add_argument("--interval", type=parse_seconds, metavar="S", help="for --watch (default: 1)")


def _check_status(args: argparse.Namespace) -> None:
    if args.interval is not None and not args.watch:
        raise UserError("--interval requires --watch", fix="add --watch, or omit --interval")


class _StatusView:
    """The output of ``status``. It keeps the previous sample, from which it computes rates."""

    def __init__(self, session: IscsiSession, args: argparse.Namespace) -> None:
        self._session, self._args = session, args
        self._progress = CopyProgress()
        self._report: ArrayReport | None = None

    async def fetch_lines(self) -> list[str]:
        args = self._args
        health, before = await fetch_health(self._session, args), self._report
        self._report = await fetch_report(self._session, args) if args.verbose else None
        if args.json:
            document = health.as_json() | ({} if self._report is None else {"array": self._report.as_json()})
            return [json.dumps(document, indent=None if args.watch else 2)]
        lines, pairs = format_status(health), {volume.pair for volume in health.volumes if volume.pair}
        if not (args.verbose or args.watch):
            return lines
        found = await find_pairs(self._session, args.timeout_seconds, pairs) if pairs else []
        units = [unit for unit in found if unit.status.pair_name in pairs]
        busy = [unit for unit in units if is_copying_or_verifying([unit])]
        lines += self._progress.format_lines(busy, asyncio.get_running_loop().time())
        if self._report is not None:
            lines += ["", *format_array_report(self._report, before), ""]
            lines += (format_owners(units) + format_copy_details(units)).splitlines()
        return lines


async def _run_status(session: IscsiSession, args: argparse.Namespace) -> int:
    view, output = _StatusView(session, args), LiveOutput(sys.stdout)
    while True:
        lines = await view.fetch_lines()
        if args.watch and not args.json:
            output.show(lines)
        else:
            print("\n".join(lines).rstrip(), flush=True)
        if not args.watch:
            return OK
        await asyncio.sleep(max(_MIN_INTERVAL_SECONDS, 1.0 if args.interval is None else args.interval))


COMMANDS = [
    ClientCommand(
        "health",
        "report the problems of both sites, and the commands that repair them",
        _run_health,
        _add_health_arguments,
        epilog=_HEALTH_EPILOG,
        sites=SiteRule.ANY,
    ),
    ClientCommand(
        "status",
        "show the sites, the witness, the volumes and their health",
        _run_status,
        _add_status_arguments,
        _check_status,
        epilog=_STATUS_EPILOG,
        sites=SiteRule.ANY,
        replaced_options={
            "--follow": "--watch",
            "-CLI": "pairvol cci pairdisplay",
            "--peer": "pairvol cci pairdisplay",
        },
    ),
]
