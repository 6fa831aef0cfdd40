"""The commands ``pairdisplay``, ``paircreate``, ``pairsplit`` and ``pairresync``. [IO]"""

import argparse
import json
from dataclasses import replace

from initiator_shim.initiator.transport import IscsiSession
from storage_model.errors import UserError
from storage_model.pair.states import FenceLevel
from storage_model.protocol.pair_cdb import PairControlOut, PairOption, PairOut
from target.api.advice_binding import check_advice
from target.api.plan import Consent, Loss, LossKind, Plan
from target.command_framework.client import ScsiCommand, add_json, print_plan
from target.command_framework.command import print_error
from target.command_framework.confirmation import add_advice
from target.command_framework.connection import SiteRule
from target.command_framework.progress_view import ProgressView, format_progress
from target.command_framework.scsi_pairs import ScsiPairs
from target.command_framework.scsi_session import open_session
from target.command_framework.selection import (
    SessionPairs,
    add_cci_selection,
    add_peer,
    check_optional_selection,
    listing_pairs,
    parse_selection,
    selected_name,
)
from target.health.cli.view import present_findings
from target.health.selection import select_health
from target.management.pair_control.access import PairAccess, Reporter, refresh_status
from target.management.pair_control.cci import format_cli_table
from target.management.pair_control.display import (
    PairUnit,
    as_json,
    format_owners,
    format_pair_table,
    format_role_and_state,
    format_table_notes,
)
from target.management.pair_control.exit_codes import EX_INVSTP, OK
from target.management.pair_control.operations import (
    change_pairs,
    check_change,
    check_copy_finished,
    list_dropped_reservations,
    select_changed,
)
from target.management.pair_control.progress import format_copy_details, is_copying_or_verifying, list_progress
from target.management.pair_control.selection import fetch_problems
from target.management.pair_control.steps import (
    check_can_become_writable,
    check_can_delete,
    check_not_split_read_only,
    follow_progress,
    plan_changes,
)
from target.runtime.output.blocks import format_plain

_CHANGE_EPILOG = """\
exit status:
  0    success
  2    invalid arguments, no such pair, or the array is unreachable
  221  the array rejected the command (EX_CMDRJE)
  228  the pair's state does not allow the command (EX_INVSTP)
  234  with --wait: an error has suspended the pair (EX_EWSUSE)
"""
_FORCE_DELETE_HELP = (
    "delete even if the pair has an owner or registered hosts, a host uses only its S-VOL, or only that is complete;"
    " if the peer is unreachable, delete the pair on this array only. Drops the owner and all reservations, so that"
    " fenced hosts can write again; after the loss of a site or disk, use site replace or volume move instead"
)


def _add_display_arguments(parser: argparse.ArgumentParser) -> None:
    add_cci_selection(parser)
    parser.add_argument("--json", action="store_true", help="print a JSON list with one object per pair")
    parser.add_argument("-CLI", dest="cli", action="store_true", help="print space-separated columns, for scripts")
    parser.add_argument("-l", dest="local", action="store_true", help="with -CLI: show only the local replicas")
    parser.add_argument(
        "--columns",
        default="",
        metavar="cx",
        help="with -CLI: c adds the percentage, x prints LDEVs in hex (also as -fcx)",
    )
    parser.add_argument(
        "-v",
        "--verbose",
        action="store_true",
        help="also show the epoch, owner, arbiter, and copy and verify progress",
    )
    add_peer(parser, "query the peer for the (R) lines instead of inferring them")


async def _display_pairs(session: IscsiSession, args: argparse.Namespace) -> int:
    """Print the selected pairs, or all pairs, as a table or as JSON."""
    pairs = SessionPairs(session, args)
    units = await pairs.find_selected()
    if args.peer:
        units = await _add_peer_status(units, args)

    if args.json:
        print(json.dumps([as_json(unit) for unit in units], indent=2))
    elif args.cli:
        print(format_cli_table(units, args.columns, local=args.local), end="")
    else:
        notes = format_table_notes(units, peer_asked=bool(args.peer))
        health = (await pairs.report_array()).health
        selected_health = await select_health(pairs, health, parse_selection(args))
        findings = present_findings(selected_health)
        notes += [line.removeprefix("  ") for line in format_plain(findings)]
        print(format_pair_table(units) + "".join(f"{line}\n" for line in notes), end="")

        if args.verbose:
            print(format_owners(units) + format_copy_details(units), end="")
            for progress in list_progress(unit.status for unit in units):
                print(format_progress(progress))
    return OK


async def _add_peer_status(units: list[PairUnit], args: argparse.Namespace) -> list[PairUnit]:
    async with open_session(args.peer, "--peer", args) as session:
        at_peer = await ScsiPairs(session, args.timeout_seconds).find({unit.status.pair_name for unit in units})
    peer_statuses = {unit.status.pair_name: unit.status for unit in at_peer}
    return [replace(unit, peer=peer_statuses.get(unit.status.pair_name)) for unit in units]


def _add_create_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of ``paircreate``."""
    add_cci_selection(parser)

    p_vol_side = parser.add_mutually_exclusive_group()
    p_vol_side.add_argument(
        "-vl", dest="remote_p_vol", action="store_false", help="make the local volume the P-VOL (default)"
    )
    p_vol_side.add_argument("--remote-p-vol", "-vr", action="store_true", help="make the peer's volume the P-VOL")
    parser.set_defaults(remote_p_vol=False)

    levels = ["never", "data", "status"]
    parser.add_argument("--fence", "-f", choices=levels, help="fence level (default: as configured)")
    _add_wait(parser)
    parser.add_argument(
        "--no-copy", "-nocopy", action="store_true", help="skip the initial copy; the volumes must be identical"
    )

    parser.add_argument(
        "--overwrite", action="store_true", help="copy even if the future S-VOL has data, or hosts are using it"
    )
    parser.add_argument("--force", action="store_true", help="copy even from an array that has lost its pair record")

    add_advice(parser)
    add_json(parser)


def _add_split_arguments(parser: argparse.ArgumentParser) -> None:
    add_cci_selection(parser)
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("-r", dest="writable", action="store_false", help="make the S-VOL read-only (default)")
    mode.add_argument("-rw", dest="writable", action="store_true", help="make the S-VOL writable")
    mode.add_argument("-S", dest="simplex", action="store_true", help="delete the pair")
    parser.set_defaults(writable=False)
    text = f"with -rw or -S: discard a resync image; with -S: {_FORCE_DELETE_HELP}"
    parser.add_argument("--force", action="store_true", help=text)
    add_advice(parser)
    add_json(parser)


def _add_resync_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of ``pairresync``."""
    add_cci_selection(parser)

    swaps = parser.add_mutually_exclusive_group()
    swaps.add_argument("--swap", "-swaps", action="store_true", help="swap roles; run on the S-VOL's array")
    swaps.add_argument("-swapp", action="store_true", help="swap roles; run on the P-VOL's array, with --peer")

    parser.add_argument(
        "--good",
        choices=["p", "s"],
        help="resync source, P-VOL or S-VOL (required in PSUE); writes that only the other replica has are discarded,"
        " which can change the WWID",
    )
    _add_wait(parser)
    parser.add_argument(
        "--force",
        action="store_true",
        help="discard the writes to a writable S-VOL; with --good: accept a source that is inconsistent, rolled back or"
        " on a failed disk",
    )

    add_peer(parser, "with -swapp: the S-VOL's array, to which the command is sent")
    add_json(parser)


def _add_wait(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--wait", action="store_true", help="wait for the copy to finish, and show its progress")


def _check_split(args: argparse.Namespace) -> None:
    selected_name(args)
    if args.force and not (args.simplex or args.writable):
        raise UserError("split: --force requires -S or -rw", fix="add -S to delete the pair, or omit --force")


def _check_resync(args: argparse.Namespace) -> None:
    selected_name(args)
    if args.force and args.good is None and (args.swap or args.swapp):
        raise UserError("resync: with a swap, --force requires --good", fix="add --good p or --good s, or omit --force")
    if args.swapp and not args.peer:
        raise UserError("resync -swapp: --peer must name the S-VOL's array")


def _operation(args: argparse.Namespace) -> str:
    """Return create, split, resync or delete."""
    return "delete" if getattr(args, "simplex", False) else str(args.verb).removeprefix("cci pair")


def _reporter(args: argparse.Namespace) -> Reporter:
    return Reporter(_operation(args), ProgressView().show)


def build_pair_command(args: argparse.Namespace) -> PairControlOut:
    """Return the PAIR CONTROL OUT command for a parsed create, split, resync or delete."""
    options = PairOption.NONE
    match _operation(args):
        case "create":
            options |= PairOption.REMOTE_P_VOL if args.remote_p_vol else PairOption.NONE
            options |= PairOption.NO_COPY if args.no_copy else PairOption.NONE
            options |= PairOption.FORCE if args.force else PairOption.NONE
            options |= PairOption.OVERWRITE if args.overwrite else PairOption.NONE
            fence = FenceLevel[args.fence.upper()] if args.fence else None
            return PairControlOut(PairOut.CREATE, options, fence)
        case "split":
            return PairControlOut(PairOut.SPLIT, PairOption.S_VOL_WRITABLE if args.writable else PairOption.NONE)
        case "resync":
            if args.good is not None:
                options = PairOption.GOOD_P_VOL if args.good == "p" else PairOption.GOOD_S_VOL
                options |= PairOption.FORCE if args.force else PairOption.NONE
            return PairControlOut(PairOut.SWAP_RESYNC if args.swap or args.swapp else PairOut.RESYNC, options)
        case "delete":
            return PairControlOut(PairOut.DELETE, PairOption.FORCE if args.force else PairOption.NONE)
    raise AssertionError(args.verb)


async def _plan_reservations(pairs: PairAccess, units: list[PairUnit], command: PairControlOut) -> Plan:
    """Return the loss of reservations by a delete. The array itself refuses that loss unless it is forced."""
    if command.service_action is not PairOut.DELETE:
        return Plan()
    dropped = await list_dropped_reservations(pairs, units)
    effect = "so hosts that were fenced can write again"
    losses = (Loss(LossKind.DATA, name, f"{name} drops {what}, {effect}") for name, what in dropped.items())
    return Plan(losses=tuple(losses))


def _is_confirmed(args: argparse.Namespace) -> bool:
    """Return True if the command line accepts losses. --good and --overwrite name the data to discard."""
    if _operation(args) == "create":
        return bool(args.overwrite)
    return bool(args.force or (_operation(args) == "resync" and args.good))


async def _select(pairs: SessionPairs, args: argparse.Namespace) -> tuple[list[PairUnit], PairControlOut]:
    """Return the selected pairs, and the command for them. Raises UserError."""
    units = await pairs.find_selected()
    command = build_pair_command(args)
    if advice_id := getattr(args, "advice", None):
        check_advice((await pairs.report_array()).health, advice_id)
    if PairOption.S_VOL_WRITABLE in command.options:
        check_can_become_writable(units, "-rw")
        if len(units) > 1:  # the array refuses a single pair, with CCI's exit status, but skips it in a group
            check_not_split_read_only(units, "-rw")
    if command.service_action is PairOut.DELETE:
        await check_can_delete(pairs, units)
    return units, command


async def _dry_run_change(session: IscsiSession, args: argparse.Namespace) -> int:
    pairs = SessionPairs(session, args)
    units, command = await _select(pairs, args)
    if exit_code := check_change(select_changed(units, command), command, _reporter(args)):
        return exit_code
    plan = await plan_changes(pairs, units, command) + await _plan_reservations(pairs, units, command)
    return print_plan(args, plan, "--force" if plan.losses and not _is_confirmed(args) else "")


async def _check_losses(
    pairs: PairAccess, units: list[PairUnit], command: PairControlOut, args: argparse.Namespace
) -> int:
    """Refuse a command that causes a loss, such as of data, unless it is confirmed. Return the exit status.

    The client makes this check, because the array executes CCI's commands without a confirmation.
    """
    is_writable_split = PairOption.S_VOL_WRITABLE in command.options
    can_lose = is_writable_split or command.service_action in (PairOut.DELETE, PairOut.RESYNC)
    if not can_lose or _is_confirmed(args):
        return OK

    # A command that is refused in any case needs no confirmation. Its execution reports the refusal.
    silent = Reporter(_operation(args), lambda progress: None)
    if check_change(select_changed(units, command), command, silent):
        return OK
    plan = await plan_changes(pairs, units, command)
    if not plan.losses:
        return OK

    try:
        plan += await _plan_reservations(pairs, units, command)
        plan.require_confirmation(Consent())  # nothing is accepted, so this raises an error that lists the losses
    except UserError as error:
        _reporter(args).fail(selected_name(args), EX_INVSTP, f"{error.problem}; to accept that, repeat it with --force")
    return EX_INVSTP


@listing_pairs
async def _run_change_pair(session: IscsiSession, args: argparse.Namespace) -> int:
    """Create, split, resync or delete the selected pairs, print their new states, and return CCI's exit status."""
    pairs = SessionPairs(session, args)
    units, command = await _select(pairs, args)
    if exit_code := await _check_losses(pairs, units, command, args):
        return exit_code

    # Read the reservations and WWIDs before the command changes them, so that the output can name the changes.
    is_forced_delete = command.service_action is PairOut.DELETE and args.force
    dropped = await list_dropped_reservations(pairs, units) if is_forced_delete else {}
    may_change_wwid = _operation(args) == "resync" and _is_confirmed(args)
    usage_before = await pairs.fetch_usage(units) if may_change_wwid else None

    exit_code = await change_pairs(pairs, units, command, _reporter(args))
    if exit_code != OK:
        for line in await fetch_problems(pairs, units):
            print_error(line)
        return exit_code
    for name, reservations in dropped.items():
        print_error(f"delete {name}: dropped {reservations}; hosts that were fenced can write again")

    should_wait = getattr(args, "wait", False)  # pairsplit has no --wait
    if should_wait:
        await follow_progress(pairs, units, _reporter(args), is_copying_or_verifying)

    units = await refresh_status(pairs, units)
    if not args.json:
        for unit in units:
            print(f"{unit.status.pair_name}: {format_role_and_state(unit.status)}")
    if usage_before is not None:
        await pairs.print_host_steps(units, usage_before)
    return check_copy_finished(units, _reporter(args)) if should_wait else OK


COMMANDS = [
    ScsiCommand(
        "cci pairdisplay",
        "show the pairs of the array in CCI's table",
        _display_pairs,
        _add_display_arguments,
        check_optional_selection,
        sites=SiteRule.ANY,
    ),
    ScsiCommand(
        "cci paircreate",
        "create a pair: SMPL to COPY",
        _run_change_pair,
        _add_create_arguments,
        selected_name,
        epilog=_CHANGE_EPILOG,
        dry_run=_dry_run_change,
        sites=SiteRule.CHOSEN,
    ),
    ScsiCommand(
        "cci pairsplit",
        "suspend replication: COPY or PAIR to PSUS",
        _run_change_pair,
        _add_split_arguments,
        _check_split,
        epilog=_CHANGE_EPILOG,
        dry_run=_dry_run_change,
        sites=SiteRule.ANY,
        needs_chosen_site=lambda args: args.force,
    ),
    ScsiCommand(
        "cci pairresync",
        "resume replication: PSUS to COPY",
        _run_change_pair,
        _add_resync_arguments,
        _check_resync,
        epilog=_CHANGE_EPILOG,
        dry_run=_dry_run_change,
        sites=SiteRule.ANY,
        needs_chosen_site=lambda args: args.swap,
        runs_at_peer=lambda args: args.swapp,  # Figure 4: a swap resync succeeds only at the S-VOL
    ),
]
