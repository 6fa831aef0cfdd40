"""The commands ``pairctl verify`` and ``pairctl rate``. [IO]"""

import argparse
import asyncio
import json

from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.pairctl.commands.registry import CliCommand, SiteRule, print_error, print_plan
from initiator_shim.pairctl.commands.selection import (
    POLL_SECONDS,
    add_json,
    add_selection,
    find_selected,
    listing_pairs,
    refresh_status,
    selected_name,
)
from initiator_shim.pairctl.display import as_json
from initiator_shim.pairctl.exit_codes import OK
from initiator_shim.pairctl.operations import is_verifying, set_copy_rate, start_verify, verify_outcome
from storage_model.management.plan import Plan
from storage_model.options.sizes import parse_copy_rate

_VERIFY_EPILOG = """\
The arrays exchange digests, not data. Regions that differ are marked out of sync but not repaired; to repair them, run
pairctl split NAME, then pairctl resync NAME. A region that hosts are writing at every attempt is skipped and counted
as busy.

exit status with --wait (for a group, the highest):
  0    the replicas are identical
  225  regions differ (EX_VOLCUR)
  228  aborted: the pair changed state, the link went down or a disk failed
"""
_RATE_EPILOG = """\
The limit is set on the --array only, and applies while that array has the P-VOL. It lasts until the array exits or
reloads a different copy_rate for the pair from its configuration (SIGHUP).
"""


def _add_verify_arguments(parser: argparse.ArgumentParser) -> None:
    add_selection(parser)
    parser.add_argument("--wait", action="store_true", help="wait for the verify to finish, and print the result")
    parser.add_argument("--json", action="store_true", help="print a JSON list with one object per pair")


async def _run_verify(session: IscsiSession, args: argparse.Namespace) -> int:
    units = await find_selected(session, args)
    exit_code = await start_verify(session, units, args.timeout_seconds, print_error)
    if exit_code != OK:
        return exit_code
    units = await refresh_status(session, units, args)
    while args.wait and is_verifying(units):
        await asyncio.sleep(POLL_SECONDS)
        units = await refresh_status(session, units, args)
    if args.json:
        print(json.dumps([as_json(unit) for unit in units], indent=2))
    if not args.wait:
        return OK
    outcomes = [verify_outcome(unit.status) for unit in units]
    if not args.json:
        print("".join(f"{line}\n" for _, line in outcomes), end="")
    return max(exit_code for exit_code, _ in outcomes)


async def _dry_run_verify(session: IscsiSession, args: argparse.Namespace) -> int:
    names = (unit.status.pair_name for unit in await find_selected(session, args))
    return print_plan(
        args, Plan(tuple(f"compare the replicas of {name}, and record the differences" for name in names))
    )


def _add_rate_arguments(parser: argparse.ArgumentParser) -> None:
    add_selection(parser)
    parser.add_argument("rate", metavar="RATE", help="bytes per second, such as 20MiB, or unlimited")
    add_json(parser)


def _check_rate(args: argparse.Namespace) -> None:
    selected_name(args)
    parse_copy_rate(args.rate, "RATE")


@listing_pairs
async def _run_rate(session: IscsiSession, args: argparse.Namespace) -> int:
    rate = parse_copy_rate(args.rate, "RATE")
    units = await find_selected(session, args)
    return await set_copy_rate(session, units, rate, args.timeout_seconds, print_error)


async def _dry_run_rate(session: IscsiSession, args: argparse.Namespace) -> int:
    names = (unit.status.pair_name for unit in await find_selected(session, args))
    return print_plan(args, Plan(tuple(f"set the copy rate of {name} to {args.rate}" for name in names)))


COMMANDS = [
    CliCommand(
        "verify",
        "compare both replicas online (on the P-VOL's array, in PAIR)",
        _run_verify,
        _add_verify_arguments,
        selected_name,
        epilog=_VERIFY_EPILOG,
        dry_run=_dry_run_verify,
    ),
    CliCommand(
        "rate",
        "limit the copy and verify rate, with immediate effect",
        _run_rate,
        _add_rate_arguments,
        _check_rate,
        epilog=_RATE_EPILOG,
        dry_run=_dry_run_rate,
        sites=SiteRule.CHOSEN,
    ),
]
