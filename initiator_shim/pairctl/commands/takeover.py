"""The command ``pairctl takeover``. [IO]"""

import argparse
import asyncio
import json
import re
import sys
from collections.abc import Sequence
from datetime import datetime

from initiator_shim.initiator.command_executor import CommandExecutor
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.pairctl.commands.registry import CliCommand, SiteRule, print_error, print_plan
from initiator_shim.pairctl.commands.selection import (
    POLL_SECONDS,
    add_selection,
    fetch_usage,
    find_selected,
    refresh_status,
    selected_name,
)
from initiator_shim.pairctl.display import PairUnit, as_json
from initiator_shim.pairctl.exit_codes import EX_ENORMT, EX_VOLCUR, OK
from initiator_shim.pairctl.operations import Reporter, find_pairs, report_takeover_error, take_over
from initiator_shim.pairctl.pair_plans import plan_promotion
from initiator_shim.pairctl.takeover import TakeoverImpossible, TakeoverResult, format_takeover_outcomes, plan_takeover
from storage_model.errors import UserError
from storage_model.health.report import list_names
from storage_model.management.plan import Plan
from storage_model.nexus import ITNexus
from storage_model.protocol.pair_status import ImageState, PairStatus

_TAKEOVER_EPILOG = """\
Run this on the array that should get the P-VOL. A pair in PAIR is split and swapped; a pair in PSUS is swapped. A
failover-ready stretched pair swaps without leaving PAIR, together with its consistency group. If the peer is
unreachable, --force is required and prompts for the name. A forced takeover supersedes the peer's replica, which keeps
its data until you choose the resync source: pairctl resync NAME --good p or --good s.

exit status (for a group, the highest):
  0    nop: the volume is the P-VOL already
  1    swap: the P-VOL and the S-VOL swapped roles
  2    SVOL: the S-VOL was promoted by a forced takeover
  3    PVOL-SMPL: never returned by pairvol
  4    PVOL-PSUE: the P-VOL accepts writes again after a forced takeover
  5    SVOL-SSUS: the pair was split, but the swap failed
  221  the array rejected the command
  223  split brain: both replicas were written (EX_VOLCRE); run resync --swap --good p or --good s
  225  the S-VOL is not current, or the peer is unreachable (EX_VOLCUR)
  228  the pair's state does not allow the command
  242  invalid arguments, not confirmed, no such pair, or the array is unreachable
"""
_RESTORE_NOTICE = "After an interrupted resync, the takeover restores the older resync image, with new WWIDs.\n"


def _add_arguments(parser: argparse.ArgumentParser) -> None:
    add_selection(parser)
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
    parser.add_argument(
        "--owner",
        metavar="IQN[,i,0xISID[,t,0xTAG]]",
        help="with --force, for a quorum pair: the initiator that becomes the owner; if it has several sessions, add"
        " the session's ISID and its portal group tag on this array (default 0x1); ignored for a stretched pair",
    )
    parser.add_argument("--json", action="store_true", help="print a JSON list with one object per pair")


def _check(args: argparse.Namespace) -> None:
    selected_name(args)
    _parse_owner(args.owner)
    if not args.force and (args.yes_i_know or args.incomplete or args.owner):
        raise UserError("takeover: --yes-i-know, --incomplete and --owner require --force")
    if args.force and not args.dry_run:
        _confirm_forced_takeover(args)


def _parse_owner(text: str | None) -> ITNexus | None:
    if text is None:
        return None
    match = re.fullmatch(r"([^,]+)(?:,i,0x([0-9a-fA-F]{12})(?:,t,0x([0-9a-fA-F]{1,4}))?)?", text)
    if match is None:
        raise UserError(
            f"--owner {text}: expected IQN, IQN,i,0xISID or IQN,i,0xISID,t,0xTAG, with 12 hexadecimal digits for ISID"
            " and up to 4 for the portal group TAG"
        )
    tag = int(match[3] or "1", 16)
    if not tag:
        raise UserError(f"--owner {text}: the portal group tag must be 1 or greater")
    return ITNexus(match[1], bytes.fromhex(match[2] or "00" * 6), tag)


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
        raise UserError(f"takeover --force is not confirmed: {confirmation!r} is not {name}; nothing was changed")


async def _dry_run_takeover(session: IscsiSession, args: argparse.Namespace) -> int:
    units = await find_selected(session, args)
    usage, plan = await fetch_usage(session, units, args), Plan()
    for status in (unit.status for unit in units):
        try:
            method = plan_takeover(status, force=args.force).method
        except TakeoverImpossible as error:
            report_takeover_error(print_error, status.pair_name, error.exit_code, str(error))
            return error.exit_code
        plan += plan_promotion(method, status, usage, is_incomplete=args.incomplete)
    return print_plan(args, plan)


async def _run_takeover(session: IscsiSession, args: argparse.Namespace) -> int:
    units = await find_selected(session, args)
    results = await take_over(
        session,
        units,
        args.timeout_seconds,
        print_error,
        force=args.force,
        incomplete=args.incomplete,
        owner=_parse_owner(args.owner),
    )
    if not args.incomplete and max(results.values()) <= TakeoverResult.PVOL_PSUE:
        exit_code = await wait_for_restore(session, units, args.timeout_seconds, print_error)
        results = {name: exit_code or result for name, result in results.items()}
    if args.json:
        after = await refresh_status(session, units, args)
        pairs = [{"exit_status": results.get(unit.status.pair_name), **as_json(unit)} for unit in after]
        print(json.dumps(pairs, indent=2))
    else:
        print(format_takeover_outcomes(results), end="")
    return max(results.values())


async def wait_for_restore(
    executor: CommandExecutor, before: Sequence[PairUnit], timeout: float, report: Reporter
) -> int:
    """Show the progress of the restore that a takeover has started, until it ends. Return OK or the exit status.

    ``before`` has the status of the selected pairs before the takeover. Their whole groups may be restored.
    """
    images = [image for unit in before if (image := unit.status.image) and image.state.is_restore_due]
    if not images:
        return OK
    selected = {unit.status.pair_name for unit in before}
    groups, shown = {unit.status.group_name for unit in before}, ""
    while True:
        pairs = [
            unit.status for unit in await find_pairs(executor, timeout, groups) if unit.status.group_name in groups
        ]
        running = [each.image for each in pairs if each.image and each.image.state is ImageState.RESTORING]
        if not running:
            break
        done, total = sum(each.restored_bytes for each in running), sum(each.restore_bytes for each in running)
        line = f"restoring the resync image: {100 * done // total} %" if total else "checking the resync image"
        if line != shown:
            report(f"takeover: {line}")
            shown = line
        await asyncio.sleep(POLL_SECONDS)
    if failed := list(filter(_has_failed, pairs)):
        problem = failed[0].image.problem if failed[0].image else ""
        names = list_names([each.pair_name for each in failed])
        report(f"takeover {names}: cannot restore the resync image: {problem}; see pairctl status")
        return EX_VOLCUR
    if any(each.image and each.image.state is ImageState.RESTORABLE for each in pairs if each.pair_name in selected):
        return OK  # no forced takeover was needed
    taken_at = datetime.fromtimestamp(images[0].created_at).isoformat(" ")
    report(
        f"takeover: restored the data from before the resync of {taken_at}; the WWIDs are new, so rescan the hosts"
        " (see recovery.md#site-loss-during-a-resync)"
    )
    return OK


def _has_failed(status: PairStatus) -> bool:
    """Return True for a pair whose takeover has committed, but whose restore has failed."""
    return status.image is not None and status.image.state.has_restore_failed


COMMANDS = [
    CliCommand(
        "takeover",
        "make this array's volume the P-VOL (horctakeover)",
        _run_takeover,
        _add_arguments,
        _check,
        epilog=_TAKEOVER_EPILOG,
        dry_run=_dry_run_takeover,
        cci_name="horctakeover",
        error_status=EX_ENORMT,
        sites=SiteRule.CHOSEN,
    ),
]
