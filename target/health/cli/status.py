"""The commands ``pairvol health`` and ``pairvol status``. [IO]"""

import argparse
import asyncio
import json
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING

from storage_model.errors import UserError
from target.api.client import ApiClient
from target.api.commands.status import HEALTH, STATUS, HealthRequest, Status, StatusRequest
from target.api.health_report import Health
from target.command_framework.client import ApiCommand, add_json, add_name, print_result
from target.command_framework.connection import SiteRule, parse_seconds
from target.command_framework.progress_view import RateEstimator, present_progress
from target.command_framework.scsi_pairs import ScsiPairs
from target.health.cli.array_view import format_array_report
from target.health.cli.io_view import format_io
from target.health.cli.view import present_health, present_status
from target.health.status import report_health, report_status
from target.management.pair_control.exit_codes import OK, UNREACHABLE
from target.runtime.output.blocks import Block, Paragraph
from target.runtime.output.streams import LiveOutput, render

if TYPE_CHECKING:
    from initiator_shim.initiator.transport import IscsiSession

_MIN_INTERVAL_SECONDS = 0.05
_HEALTH_EPILOG = """\
exit status:
  0  healthy
  1  at risk: hosts are served, but redundancy is reduced or a failure is foreseeable
  2  no service: hosts are refused at this site, or a volume is served at neither site
  3  no report: the array is unreachable, or the command was refused
"""
_STATUS_EPILOG = """\
The exit status does not depend on the health; use pairvol health for that. With -v, the commands and bytes count since
the array's start; with --watch they are rates.
"""


def _add_health_arguments(parser: argparse.ArgumentParser) -> None:
    add_name(parser, is_optional=True)
    add_json(parser)


async def _run_health(api: ApiClient, args: argparse.Namespace) -> int:
    return _print_health(await api.call(HEALTH, HealthRequest(args.name, args.single)), args)


async def _run_health_at_portal(session: IscsiSession, args: argparse.Namespace) -> int:
    pairs = ScsiPairs(session, args.timeout_seconds)
    return _print_health(await report_health(pairs, HealthRequest(args.name, args.single)), args)


def _print_health(health: Health, args: argparse.Namespace) -> int:
    print_result(args, health.as_json(), present_health(health))
    return health.level.number


def _add_status_arguments(parser: argparse.ArgumentParser) -> None:
    _add_health_arguments(parser)
    text = "also show sessions, each host's I/O, latencies, reservations, backing stores and copy rates"
    parser.add_argument("-v", "--verbose", action="store_true", help=text)
    parser.add_argument("--watch", action="store_true", help="update until Ctrl-C, with the progress of copies")
    parser.add_argument("--interval", type=parse_seconds, metavar="S", help="for --watch (default: 1)")


def _check_status(args: argparse.Namespace) -> None:
    if args.interval is not None and not args.watch:
        raise UserError("--interval requires --watch", fix="add --watch, or omit --interval")


class _StatusView:
    """The output of ``status``. It keeps the previous sample, from which it computes rates."""

    def __init__(self) -> None:
        self._rates = RateEstimator()
        self._before: Status | None = None

    def present(self, status: Status) -> list[Block]:
        blocks = present_status(status)
        blocks += map(present_progress, self._rates.add_rates(status.progress, asyncio.get_running_loop().time()))
        if status.array is not None:
            blocks += ["", *format_array_report(status.array, {each.lun for each in status.volumes}), ""]
            blocks += format_io(status, self._before)
            blocks += [Paragraph("", line) for line in status.pair_details]
        self._before = status
        return blocks


async def _run_status(api: ApiClient, args: argparse.Namespace) -> int:
    return await _print_status(partial(api.call, STATUS), args)


async def _run_status_at_portal(session: IscsiSession, args: argparse.Namespace) -> int:
    return await _print_status(partial(report_status, ScsiPairs(session, args.timeout_seconds)), args)


async def _print_status(fetch: Callable[[StatusRequest], Awaitable[Status]], args: argparse.Namespace) -> int:
    """Print the status once or, with ``--watch``, repeatedly until the command is interrupted."""
    request = StatusRequest(args.name, args.single, args.verbose, args.watch)
    view = _StatusView()
    output = LiveOutput(sys.stdout)

    while True:
        status = await fetch(request)
        if args.json:
            print(json.dumps(status.as_json(), indent=None if args.watch else 2))
        elif args.watch:
            output.show(view.present(status))
        else:
            print(render(view.present(status)).rstrip())

        if not args.watch:
            return OK
        await asyncio.sleep(max(_MIN_INTERVAL_SECONDS, 1.0 if args.interval is None else args.interval))


COMMANDS = [
    ApiCommand(
        HEALTH.name,
        "report the problems of both sites, and the commands that repair them",
        _run_health,
        _add_health_arguments,
        epilog=_HEALTH_EPILOG,
        error_status=UNREACHABLE,  # because 2 means NO SERVICE
        run_at_portal=_run_health_at_portal,
        sites=SiteRule.ANY,
    ),
    ApiCommand(
        STATUS.name,
        "show the sites, the witness, the volumes and their health",
        _run_status,
        _add_status_arguments,
        _check_status,
        epilog=_STATUS_EPILOG,
        run_at_portal=_run_status_at_portal,
        sites=SiteRule.ANY,
        replaced_options={
            "-CLI": "pairvol cci pairdisplay",
            "--peer": "pairvol cci pairdisplay",
        },
    ),
]
