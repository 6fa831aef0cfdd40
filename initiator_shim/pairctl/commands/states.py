"""The commands that test or wait for the state of pairs: ``volchk``, ``curchk``, ``evtwait`` and ``wait``. [IO]"""

import argparse
import asyncio
import json

from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.pairctl.cci import check_currency
from initiator_shim.pairctl.commands.registry import CliCommand, SiteRule, print_error
from initiator_shim.pairctl.commands.selection import (
    POLL_SECONDS,
    add_json,
    add_selection,
    fetch_problems,
    find_selected,
    listing_pairs,
    parse_seconds,
    refresh_status,
    selected_name,
)
from initiator_shim.pairctl.display import STATES, as_json, format_protection, parse_state, state_label
from initiator_shim.pairctl.exit_codes import EX_ENORMT, EX_EWSTOT, EX_EWSUSE, OK, WAIT_TIMED_OUT, volchk_exit_code
from storage_model.pair.states import PairState
from storage_model.pair.tiebreak import Protection

_VOLCHK_EPILOG = """\
exit status:
  1  SMPL, 2  P-VOL, 3  S-VOL
with -ss:
  11  SMPL
  22  P-VOL in COPY, 23 PAIR, 24 PSUS, 25 PSUE, 26 PDUB (a group's pairs are in different states)
  32  S-VOL in COPY, 33 PAIR, 34 PSUS (SSUS), 35 PSUE, 36 PDUB
  236 the volumes of the group are in different roles (EX_ENQVOL)
  242 invalid arguments, no such pair, or the array is unreachable (EX_ENORMT)
"""
_CURCHK_EPILOG = """\
exit status (for a group, the highest):
  0    the S-VOL has all of the P-VOL's data
  225  the S-VOL may lack data, or the volume is not an S-VOL (EX_VOLCUR)
  242  invalid arguments, no such pair, or the array is unreachable (EX_ENORMT)
"""
_EVTWAIT_EPILOG = """\
exit status:
  0    every pair has reached the state
  233  timed out (EX_EWSTOT)
  234  a pair is suspended by an error, and will not reach the state by itself (EX_EWSUSE)
  242  invalid arguments, no such pair, or the array is unreachable (EX_ENORMT)
"""


def _add_volchk_arguments(parser: argparse.ArgumentParser) -> None:
    add_selection(parser)
    parser.add_argument("-ss", dest="with_state", action="store_true", help="include the pair state in the exit status")
    parser.add_argument("--json", action="store_true", help="print a JSON object")


async def _run_volchk(session: IscsiSession, args: argparse.Namespace) -> int:
    units = await find_selected(session, args)
    exit_code = volchk_exit_code([unit.status for unit in units], with_state=args.with_state)
    if args.json:
        pairs = [as_json(unit) for unit in units]
        print(json.dumps({"name": selected_name(args), "exit_status": exit_code, "pairs": pairs}, indent=2))
        return exit_code
    for unit in units:
        status = unit.status
        state = f"[status = {state_label(status.role, status.state)} fence = {status.fence.name}]"
        print(
            f"pairvolchk : {status.pair_name} : Volstat is {status.role.label}."
            + (state if status.state is not PairState.SMPL else "")
        )
    return exit_code


def _add_curchk_arguments(parser: argparse.ArgumentParser) -> None:
    add_selection(parser)
    add_json(parser)


async def _run_curchk(session: IscsiSession, args: argparse.Namespace) -> int:
    verdicts = [(unit, *check_currency(unit.status)) for unit in await find_selected(session, args)]
    if args.json:
        pairs = [{"exit_status": code, "verdict": text, **as_json(unit)} for unit, code, text in verdicts]
        print(json.dumps(pairs, indent=2))
    else:
        print("".join(f"paircurchk : {unit.status.pair_name} : {text}\n" for unit, _, text in verdicts), end="")
    return max(exit_code for _, exit_code, _ in verdicts)


def _add_evtwait_arguments(parser: argparse.ArgumentParser) -> None:
    add_selection(parser)
    parser.add_argument("-s", dest="state", required=True, metavar="STATE", help=f"one of {', '.join(STATES)}")
    parser.add_argument(
        "-t", dest="timeout", type=parse_seconds, default=60.0, metavar="N", help="timeout in seconds (default 60)"
    )
    add_json(parser)


def _add_wait_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help="name of a pair or a consistency group")
    parser.add_argument(
        "state",
        metavar="STATE",
        help=f"one of {', '.join(STATES)}; or protected, to wait until a stretched pair would survive a site loss",
    )
    parser.add_argument(
        "-t", "--timeout", type=parse_seconds, default=60.0, metavar="S", help="seconds to wait (default %(default)s)"
    )
    parser.set_defaults(group=None, pair=None)
    add_json(parser)


def _check_wait(args: argparse.Namespace) -> None:
    selected_name(args)
    if not _waits_for_protection(args):
        parse_state(args.state)


def _waits_for_protection(args: argparse.Namespace) -> bool:
    return bool(args.verb == "wait" and args.state.lower() == "protected")


@listing_pairs
async def _run_wait(session: IscsiSession, args: argparse.Namespace) -> int:
    if _waits_for_protection(args):
        return await _wait_until_protected(session, args)
    wanted = parse_state(args.state)
    units = await find_selected(session, args)
    loop = asyncio.get_running_loop()
    deadline = loop.time() + args.timeout
    as_cci = args.verb == "evtwait"
    label = f"{args.verb} {selected_name(args)}"
    while True:
        units = await refresh_status(session, units, args)
        states = [unit.status.state for unit in units]
        if all(state is wanted for state in states):
            return OK
        if not as_cci and PairState.SMPL in states and wanted is not PairState.SMPL:
            name = next(unit.status.pair_name for unit in units if unit.status.state is PairState.SMPL)
            print_error(f"{label}: {name} is not paired; run pairctl create {name}")
            return WAIT_TIMED_OUT
        if as_cci and PairState.PSUE in states and wanted is not PairState.PSUE:
            failed = next(unit for unit in units if unit.status.state is PairState.PSUE)
            print_error(f"{label}: {EX_EWSUSE}: {failed.status.pair_name} is suspended by an error (PSUE)")
            return EX_EWSUSE
        if loop.time() >= deadline:
            now = ", ".join(state.name for state in states)
            print_error(f"{label}: {wanted.name} not reached within {args.timeout:g} s; current state: {now}")
            return EX_EWSTOT if as_cci else WAIT_TIMED_OUT
        await asyncio.sleep(min(POLL_SECONDS, max(0.0, deadline - loop.time())))


async def _wait_until_protected(session: IscsiSession, args: argparse.Namespace) -> int:
    units, label = await find_selected(session, args), f"wait {selected_name(args)}"
    loop = asyncio.get_running_loop()
    deadline = loop.time() + args.timeout
    while pending := [unit for unit in units if unit.status.protection is not Protection.PROTECTED]:
        if never := [unit.status.pair_name for unit in pending if unit.status.protection is Protection.NONE]:
            print_error(f"{label}: {never[0]} cannot become protected: the pair is not stretched, or not created")
            return WAIT_TIMED_OUT
        if loop.time() >= deadline:
            reasons = "; ".join((*format_protection(pending), *await fetch_problems(session, pending, args)))
            print_error(f"{label}: timed out after {args.timeout:g} s; {reasons}")
            return WAIT_TIMED_OUT
        await asyncio.sleep(min(POLL_SECONDS, max(0.0, deadline - loop.time())))
        units = await refresh_status(session, units, args)
    return OK


COMMANDS = [
    CliCommand(
        "volchk",
        "report the role and state as the exit status (pairvolchk)",
        _run_volchk,
        _add_volchk_arguments,
        selected_name,
        epilog=_VOLCHK_EPILOG,
        cci_name="pairvolchk",
        error_status=EX_ENORMT,
        sites=SiteRule.CHOSEN,
    ),
    CliCommand(
        "curchk",
        "check whether the local S-VOL is current (paircurchk)",
        _run_curchk,
        _add_curchk_arguments,
        selected_name,
        epilog=_CURCHK_EPILOG,
        cci_name="paircurchk",
        error_status=EX_ENORMT,
        sites=SiteRule.CHOSEN,
    ),
    CliCommand(
        "evtwait",
        "wait until the pairs reach a state (pairevtwait)",
        _run_wait,
        _add_evtwait_arguments,
        _check_wait,
        epilog=_EVTWAIT_EPILOG,
        cci_name="pairevtwait",
        error_status=EX_ENORMT,
        sites=SiteRule.ANY,
    ),
    CliCommand(
        "wait",
        "wait until the pairs reach a state; like evtwait, but exit 3 on timeout",
        _run_wait,
        _add_wait_arguments,
        _check_wait,
        description="",
        sites=SiteRule.ANY,
    ),
]
