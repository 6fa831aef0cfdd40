"""The commands ``pairctl array`` and ``pairctl activate``. [IO]"""

import argparse
import asyncio
import json
import shutil
import sys

from initiator_shim.initiator.logical_units import report_luns
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.pair_client import PairRefused, report_array, send_pair_control
from initiator_shim.pairctl.array_view import format_array_report
from initiator_shim.pairctl.commands.registry import CliCommand, SiteRule, print_plan
from initiator_shim.pairctl.commands.selection import MIN_INTERVAL_SECONDS, add_follow_options, add_json
from initiator_shim.pairctl.exit_codes import OK
from initiator_shim.pairctl.hints import general_hint
from initiator_shim.pairctl.progress import fit_to_terminal, redraw
from storage_model.errors import UserError
from storage_model.management.plan import Plan
from storage_model.pair.states import Refusal
from storage_model.protocol.pair_cdb import PairControlOut, PairOut


def _add_array_arguments(parser: argparse.ArgumentParser) -> None:
    add_follow_options(parser)
    parser.add_argument("--json", action="store_true", help="print a JSON object; with --follow, one per line")


async def _run_array(session: IscsiSession, args: argparse.Namespace) -> int:
    """Print the array report. With --follow, repeat it until interrupted; on a terminal, redraw it in place."""
    lun = min(await report_luns(session, args.timeout_seconds), default=0)
    report, printed_lines = await report_array(session, lun, args.timeout_seconds), 0
    lines = format_array_report(report)
    while True:
        if args.json:
            print(json.dumps(report.as_json(), indent=None if args.follow else 2), flush=True)
        elif args.follow and sys.stdout.isatty():
            lines = fit_to_terminal(lines, *shutil.get_terminal_size(), "lines")
            print(redraw(lines, printed_lines), end="", flush=True)
            printed_lines = len(lines)
        else:
            print("\n".join(lines), flush=True)
        if not args.follow:
            return OK
        await asyncio.sleep(max(MIN_INTERVAL_SECONDS, args.interval))
        before, report = report, await report_array(session, lun, args.timeout_seconds)
        lines = format_array_report(report, before)


def _add_activate_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("luns", nargs="+", type=int, metavar="LUN", help="LUNs, as listed by pairctl array")
    add_json(parser)


async def _run_activate(session: IscsiSession, args: argparse.Namespace) -> int:
    for lun in args.luns:
        try:
            await send_pair_control(session, lun, PairControlOut(PairOut.ACTIVATE), b"", args.timeout_seconds)
        except PairRefused as refused:
            if refused.refusal is Refusal.NOT_CONFIGURED:
                raise UserError(f"activate {lun}: not an unpaired Ceph volume") from None
            raise UserError(f"activate {lun}: {refused}{general_hint(refused.refusal)}") from None
        if not args.json:
            print(f"LUN {lun}: this gateway is now active")
    if args.json:
        print(json.dumps({"activated": args.luns}, indent=2))
    return OK


async def _dry_run_activate(session: IscsiSession, args: argparse.Namespace) -> int:
    return print_plan(args, Plan(tuple(f"make this array the active gateway of LUN {lun}" for lun in args.luns)))


_ACTIVATE_HELP = "make this array the active gateway of Ceph volumes, without stopping host I/O"

COMMANDS = [
    CliCommand(
        "array",
        "show the array, its volumes and its host sessions",
        _run_array,
        _add_array_arguments,
        description="Show the array, its volumes and its host sessions, as far as the access rules allow. READ and"
        " WRITTEN count commands and bytes since the first such query, or since startup if the array runs with --http.",
    ),
    CliCommand(
        "activate",
        _ACTIVATE_HELP,
        _run_activate,
        _add_activate_arguments,
        description=_ACTIVATE_HELP,
        dry_run=_dry_run_activate,
        sites=SiteRule.CHOSEN,
    ),
]
