"""The command ``pairvol cci horctakeover``. [IO]"""

import argparse
import json
import sys

from initiator_shim.initiator.transport import IscsiSession
from storage_model.errors import UserError
from storage_model.shell import format_command
from target.command_framework.client import ScsiCommand, print_plan
from target.command_framework.connection import SiteRule
from target.command_framework.progress_view import ProgressView
from target.command_framework.selection import (
    SessionPairs,
    add_cci_selection,
    add_owner,
    selected_name,
)
from target.management.pair_control.access import Reporter, refresh_status
from target.management.pair_control.display import PairUnit, as_json
from target.management.pair_control.exit_codes import EX_ENORMT
from target.management.pair_control.steps import (
    TakeoverOptions,
    check_incomplete,
    choose_owner,
    parse_owner,
    plan_takeovers,
    take_over_and_restore,
)
from target.management.pair_control.takeover import (
    TakeoverImpossible,
    format_takeover_outcomes,
)

_TAKEOVER_EPILOG = """\
Run this on the array that should get the P-VOL. A pair in PAIR swaps without leaving that state, and a pair in PSUS is
swapped and resynced. A pair with automatic failover swaps with its group. If the peer is unreachable, --force
is required and prompts for the name. A forced takeover supersedes the peer's replica, which keeps its data until you
choose the resync source: pairresync NAME --good p or --good s.

exit status (for a group, the highest):
  0    nop: the volume is the P-VOL already
  1    swap: the P-VOL and the S-VOL swapped roles
  2    SVOL: the S-VOL was promoted by a forced takeover
  3    PVOL-SMPL: never returned by pairvol
  4    PVOL-PSUE: the P-VOL accepts writes again after a forced takeover
  5    SVOL-SSUS: never returned by pairvol
  221  the array rejected the command
  223  split brain: both replicas were written (EX_VOLCRE); run pairresync -swaps --good p or --good s
  225  the S-VOL is not current, or the peer is unreachable (EX_VOLCUR)
  228  the pair's state does not allow the command
  242  invalid arguments, not confirmed, no such pair, or the array is unreachable
"""
_RESTORE_NOTICE = "After an interrupted resync, the takeover restores the older resync image, with new WWIDs.\n"


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    add_cci_selection(parser)
    parser.add_argument(
        "--force", action="store_true", help="take over while the peer is unreachable; its latest writes may be lost"
    )
    parser.add_argument(
        "--yes-i-know", metavar="NAME", help="with --force: confirm by repeating the name, without a prompt"
    )
    parser.add_argument(
        "--incomplete",
        action="store_true",
        help="with --force: promote even a superseded, stale or inconsistent replica as it is, and discard its resync"
        " image",
    )
    add_owner(parser)
    parser.add_argument("--json", action="store_true", help="print a JSON list with one object per pair")


def _check(args: argparse.Namespace) -> None:
    selected_name(args)
    parse_owner(args.owner)
    if not args.force and (args.yes_i_know or args.incomplete or args.owner):
        raise UserError("takeover: --yes-i-know, --incomplete and --owner require --force", fix="add --force")
    if args.force and not args.dry_run:
        _confirm_forced_takeover(args)


def _confirm_forced_takeover(args: argparse.Namespace) -> None:
    """Require the operator to confirm a forced takeover by repeating the pair or group name.

    Raises UserError if the name does not match.
    """
    name = selected_name(args)
    confirmation = args.yes_i_know
    if confirmation is None:
        print(
            f"Forced takeover of {name}: the peer's replica will be superseded, and writes to it will not be merged.\n"
            f"{'' if args.incomplete else _RESTORE_NOTICE}"
            f"Make sure that no host is using the peer's replica. Type {name} to continue: ",
            end="",
            file=sys.stderr,
            flush=True,
        )
        confirmation = sys.stdin.readline().strip()

    if confirmation != name:
        raise UserError(
            f"takeover --force is not confirmed: {confirmation!r} is not {name}; nothing was changed",
            fix=format_command("repeat it with --yes-i-know {}", name),
        )


async def _select(pairs: SessionPairs, args: argparse.Namespace) -> tuple[list[PairUnit], TakeoverOptions]:
    """Return the selected pairs, and the options with the new owner of their quorum disk. Raises UserError."""
    units = await pairs.find_selected()
    if args.incomplete:
        check_incomplete(units)
    owner = await choose_owner(pairs, units, parse_owner(args.owner)) if args.force else None
    return units, TakeoverOptions(is_forced=args.force, is_incomplete=args.incomplete, owner=owner)


async def _dry_run_takeover(session: IscsiSession, args: argparse.Namespace) -> int:
    pairs = SessionPairs(session, args)
    report = Reporter("takeover", ProgressView().show)
    units, options = await _select(pairs, args)
    try:
        return print_plan(args, await plan_takeovers(pairs, units, options))
    except TakeoverImpossible as error:
        return report.fail(selected_name(args), error.exit_code, str(error))


async def _run_takeover(session: IscsiSession, args: argparse.Namespace) -> int:
    """Take over the selected pairs, print the outcome for each, and return the highest of CCI's exit statuses."""
    pairs = SessionPairs(session, args)
    report = Reporter("takeover", ProgressView().show)
    units, options = await _select(pairs, args)
    usage = await pairs.fetch_usage(units) if args.force else None
    results = await take_over_and_restore(pairs, units, options, report)

    if args.json:
        after = await refresh_status(pairs, units)
        objects = [{"exit_status": results.get(unit.status.pair_name), **as_json(unit)} for unit in after]
        print(json.dumps(objects, indent=2))
    else:
        print(format_takeover_outcomes(results), end="")
    if usage is not None:
        await pairs.print_host_steps(units, usage)
    return max(results.values())


COMMANDS = [
    ScsiCommand(
        "cci horctakeover",
        "make this array's volume the P-VOL",
        _run_takeover,
        _add_arguments,
        _check,
        epilog=_TAKEOVER_EPILOG,
        dry_run=_dry_run_takeover,
        error_status=EX_ENORMT,
        sites=SiteRule.CHOSEN,
    ),
]
