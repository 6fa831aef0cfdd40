"""The commands that test or wait for the state of pairs: ``pairvolchk``, ``paircurchk`` and ``pairevtwait``. [IO]"""

import argparse
import asyncio
import json

from initiator_shim.initiator.transport import IscsiSession
from storage_model.pair.states import PairState
from target.command_framework.client import ScsiCommand, add_json
from target.command_framework.command import print_error
from target.command_framework.connection import SiteRule, parse_seconds
from target.command_framework.selection import SessionPairs, add_cci_selection, listing_pairs, selected_name
from target.management.pair_control.access import refresh_status
from target.management.pair_control.cci import check_currency
from target.management.pair_control.display import STATES, as_json, parse_state, state_label
from target.management.pair_control.exit_codes import EX_ENORMT, EX_EWSTOT, EX_EWSUSE, OK, volchk_exit_code
from target.management.pair_control.steps import POLL_SECONDS

_VOLCHK_EPILOG = """\
exit status:
  1  SMPL, 2  P-VOL, 3  S-VOL

with -ss:
  11   SMPL
  22   P-VOL in COPY, 23 PAIR, 24 PSUS, 25 PSUE, 26 PDUB (a group's pairs are in different states)
  32   S-VOL in COPY, 33 PAIR, 34 PSUS (SSUS), 35 PSUE, 36 PDUB
  236  the volumes of the group are in different roles (EX_ENQVOL)
  242  invalid arguments, no such pair, or the array is unreachable (EX_ENORMT)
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
    add_cci_selection(parser)
    parser.add_argument("-ss", dest="with_state", action="store_true", help="include the pair state in the exit status")
    parser.add_argument("--json", action="store_true", help="print a JSON object")


async def _run_volchk(session: IscsiSession, args: argparse.Namespace) -> int:
    """Print the role and state of the selected pairs, and return the exit status that encodes them."""
    units = await SessionPairs(session, args).find_selected()
    exit_code = volchk_exit_code([unit.status for unit in units], with_state=args.with_state)
    if args.json:
        pairs = [as_json(unit) for unit in units]
        print(json.dumps({"name": selected_name(args), "exit_status": exit_code, "pairs": pairs}, indent=2))
        return exit_code

    for unit in units:
        status = unit.status
        state = f"[status = {state_label(status.role, status.state)} fence = {status.fence.name}]"
        print(
            f"pairvolchk : {status.pair_name} : Volstat is {status.role.cci_label}."
            + (state if status.state is not PairState.SMPL else "")
        )
    return exit_code


def _add_curchk_arguments(parser: argparse.ArgumentParser) -> None:
    add_cci_selection(parser)
    add_json(parser)


async def _run_curchk(session: IscsiSession, args: argparse.Namespace) -> int:
    verdicts = [(unit, *check_currency(unit.status)) for unit in await SessionPairs(session, args).find_selected()]
    if args.json:
        pairs = [{"exit_status": code, "verdict": text, **as_json(unit)} for unit, code, text in verdicts]
        print(json.dumps(pairs, indent=2))
    else:
        print("".join(f"paircurchk : {unit.status.pair_name} : {text}\n" for unit, _, text in verdicts), end="")
    return max(exit_code for _, exit_code, _ in verdicts)


def _add_evtwait_arguments(parser: argparse.ArgumentParser) -> None:
    add_cci_selection(parser)
    parser.add_argument("-s", dest="state", required=True, metavar="STATE", help=f"one of {', '.join(STATES)}")
    parser.add_argument(
        "-t", dest="timeout", type=parse_seconds, default=60.0, metavar="N", help="timeout in seconds (default 60)"
    )
    add_json(parser)


def _check_evtwait(args: argparse.Namespace) -> None:
    selected_name(args)
    parse_state(args.state)


@listing_pairs
async def _run_evtwait(session: IscsiSession, args: argparse.Namespace) -> int:
    """Poll until all selected pairs have the wanted state, one is suspended by an error, or the time is up."""
    pairs = SessionPairs(session, args)
    wanted = parse_state(args.state)
    units = await pairs.find_selected()

    loop = asyncio.get_running_loop()
    label = f"evtwait {selected_name(args)}"
    deadline = loop.time() + args.timeout
    while True:
        units = await refresh_status(pairs, units)
        states = [unit.status.state for unit in units]
        if all(state is wanted for state in states):
            return OK

        if PairState.PSUE in states and wanted is not PairState.PSUE:
            failed = next(unit for unit in units if unit.status.state is PairState.PSUE)
            print_error(f"{label}: {EX_EWSUSE}: {failed.status.pair_name} is suspended by an error (PSUE)")
            return EX_EWSUSE
        if loop.time() >= deadline:
            now = ", ".join(state.name for state in states)
            print_error(f"{label}: {wanted.name} not reached within {args.timeout:g} s; current state: {now}")
            return EX_EWSTOT

        await asyncio.sleep(min(POLL_SECONDS, max(0.0, deadline - loop.time())))


COMMANDS = [
    ScsiCommand(
        "cci pairvolchk",
        "report the role and state as the exit status",
        _run_volchk,
        _add_volchk_arguments,
        selected_name,
        epilog=_VOLCHK_EPILOG,
        error_status=EX_ENORMT,
        sites=SiteRule.CHOSEN,
    ),
    ScsiCommand(
        "cci paircurchk",
        "check whether the local S-VOL is current",
        _run_curchk,
        _add_curchk_arguments,
        selected_name,
        epilog=_CURCHK_EPILOG,
        error_status=EX_ENORMT,
        sites=SiteRule.CHOSEN,
    ),
    ScsiCommand(
        "cci pairevtwait",
        "wait until the pairs reach a state",
        _run_evtwait,
        _add_evtwait_arguments,
        _check_evtwait,
        epilog=_EVTWAIT_EPILOG,
        error_status=EX_ENORMT,
        sites=SiteRule.ANY,
    ),
]
