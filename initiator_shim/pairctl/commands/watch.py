"""The command ``pairctl watch``. [IO]"""

import argparse
import asyncio
import json
import shutil
import sys

from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.pairctl.commands.registry import CliCommand, SiteRule
from initiator_shim.pairctl.commands.selection import (
    MIN_INTERVAL_SECONDS,
    add_follow_options,
    add_selection,
    check_optional_selection,
    find_shown,
    refresh_status,
)
from initiator_shim.pairctl.display import as_json, format_protection
from initiator_shim.pairctl.exit_codes import OK
from initiator_shim.pairctl.progress import CopyProgress, fit_to_terminal, is_copying_or_verifying, redraw


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    add_selection(parser)
    add_follow_options(parser)
    parser.add_argument("--json", action="store_true", help="print one line of JSON for each pair that changes")


async def watch_copies(session: IscsiSession, args: argparse.Namespace) -> int:
    """Show copy and verify progress: redrawn in place on a terminal, otherwise one line for each change."""
    units = await find_shown(session, args)
    progress, printed_lines, shown = CopyProgress(), 0, list[str]()
    loop = asyncio.get_running_loop()
    while True:
        lines = progress.format_lines(units, loop.time())
        if args.json:
            lines = [json.dumps(as_json(unit)) for unit in units]
        if sys.stdout.isatty() and not args.json:
            lines = fit_to_terminal(lines, *shutil.get_terminal_size())
            print(redraw(lines, printed_lines), end="", flush=True)
            printed_lines = len(lines)
        else:
            print("".join(f"{line}\n" for line in lines if line not in shown), end="", flush=True)
            shown = lines
        if not is_copying_or_verifying(units) and not args.follow:
            for line in () if args.json else format_protection(units):
                print(line)
            return OK
        await asyncio.sleep(max(MIN_INTERVAL_SECONDS, args.interval))
        units = await refresh_status(session, units, args)


COMMANDS = [
    CliCommand(
        "watch",
        "show copy and verify progress until all have finished",
        watch_copies,
        _add_arguments,
        check_optional_selection,
        sites=SiteRule.ANY,
    ),
]
