"""The selection of pairs on the command line, and the options that commands on pairs share. [IO]"""

import argparse
import json
import sys
from collections.abc import Sequence
from contextlib import suppress

from initiator_shim.initiator.transport import IscsiSession
from storage_model.errors import UserError
from target.api.commands.pair import PAIR_USAGE, PairUsage, UsageRequest
from target.command_framework.client import Runner
from target.command_framework.scsi_pairs import ScsiPairs
from target.command_framework.scsi_session import call_array
from target.management.pair_control.display import PairUnit, as_json
from target.management.pair_control.selection import Selection, find_selected


def add_cci_selection(parser: argparse.ArgumentParser) -> None:
    """Add NAME, and CCI's options that select pairs and the array."""
    parser.add_argument("--instance", default="", metavar="N", help="use $PAIRVOL_ARRAY_N as --array (also as -IH0)")
    parser.add_argument("name", nargs="?", metavar="NAME", help="name of a pair or a consistency group")
    parser.add_argument("-g", dest="group", metavar="GROUP", help="select the pairs of this consistency group")
    parser.add_argument("-d", dest="pair", metavar="PAIR", help="select this pair (with -g: within that group)")


def add_peer(parser: argparse.ArgumentParser, text: str) -> None:
    parser.add_argument("--peer", metavar="iscsi://HOST:PORT[/IQN]", help=text)


def add_owner(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--owner",
        metavar="HOST",
        help="the host at this site that becomes the owner of an active/passive quorum disk: its IQN, or the part after"
        " the colon. IQN,i,0xISID[,t,0xTAG] selects one of its sessions",
    )


def selected_name(args: argparse.Namespace) -> str:
    """Return the selected pair or group name, for messages.

    Raises UserError unless the command line has one of these: NAME, -g GROUP, -d PAIR, or both -g and -d.
    """
    names = [name for name in (args.name, args.group, args.pair) if name is not None]
    if len(names) == 2 and args.name is None:
        return f"{args.group} -d {args.pair}"
    if len(names) != 1:
        raise UserError(
            f"{args.verb}: select the pairs with either NAME, or -g GROUP and/or -d PAIR",
            fix="pairvol cci pairdisplay lists them",
        )
    return str(names[0])


def has_selection(args: argparse.Namespace) -> bool:
    return (args.name, args.group, args.pair) != (None, None, None)


def check_optional_selection(args: argparse.Namespace) -> None:
    """Raise UserError if the command line selects pairs, but in more than one way."""
    if has_selection(args):
        selected_name(args)


def parse_selection(args: argparse.Namespace) -> Selection:
    """Return the selection of a ``cci`` command."""
    return Selection(args.name, group=args.group, pair=args.pair)


class SessionPairs(ScsiPairs):
    """The pairs of a ``cci`` command. Only their usage comes from a management command."""

    def __init__(self, session: IscsiSession, args: argparse.Namespace) -> None:
        super().__init__(session, args.timeout_seconds)
        self._session = session
        self._args = args

    async def find_selected(self) -> list[PairUnit]:
        """Return the pairs that the command line selects, or all pairs if it selects none."""
        return await find_selected(self, parse_selection(self._args))

    async def fetch_usage(self, units: Sequence[PairUnit]) -> PairUsage:
        return await fetch_usage(self._session, units, self._args)

    async def print_host_steps(self, units: Sequence[PairUnit], before: PairUsage) -> None:
        """Print the hosts' steps for each WWID that has changed since ``before``. Standard output stays as in CCI."""
        after = await self.fetch_usage(units)
        for line in after.find_wwid_changes(before, [unit.status for unit in units]).list_steps():
            print(line, file=sys.stderr)


async def fetch_usage(session: IscsiSession, units: Sequence[PairUnit], args: argparse.Namespace) -> PairUsage:
    """Return the hosts and the unreplicated writes of the pairs. An array without management commands reports none."""
    request = UsageRequest(tuple(unit.status.pair_name for unit in units))
    timeout = args.timeout_seconds
    with suppress(UserError):
        return await call_array(session, PAIR_USAGE, request, timeout)
    return PairUsage({}, {})


def listing_pairs(run: Runner) -> Runner:
    """Extend ``run`` so that --json prints the selected pairs as they are after the command, even if it has failed."""

    async def run_and_list(session: IscsiSession, args: argparse.Namespace) -> int:
        exit_code = await run(session, args)
        if args.json:
            print(json.dumps([as_json(unit) for unit in await SessionPairs(session, args).find_selected()], indent=2))
        return exit_code

    return run_and_list
