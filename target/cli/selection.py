"""The selection of pairs on the command line, and the options and queries that commands on pairs share. [IO]"""

import argparse
import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from initiator_shim.initiator.command_executor import CommandExecutor
from initiator_shim.initiator.logical_units import report_luns
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.pair_client import PairRefused, report_array, report_pair_status
from initiator_shim.pair_control.display import PairUnit, as_json, select_by_name, select_group
from initiator_shim.pair_control.operations import find_pairs
from storage_model.errors import UserError, suggest_name
from storage_model.health.headline import select_volumes
from storage_model.health.report import Health, list_names
from storage_model.management.pair import PAIR_USAGE, PairUsage, UsageRequest
from storage_model.management.volumes import VOLUME_LOCATE, VolumeLocateRequest
from storage_model.pair.states import PairState
from storage_model.protocol.array_report import ArrayReport, UnitReport
from storage_model.protocol.pair_status import StatusFlag
from target.cli.client import Runner
from target.cli.connection import call_array

POLL_SECONDS = 0.2


def add_name(parser: argparse.ArgumentParser, *, is_optional: bool = False) -> None:
    """Add NAME, which selects the pairs of a volume or a group."""
    text = "name of a volume or a group" + (" (default: all)" if is_optional else "")
    parser.add_argument("name", nargs="?" if is_optional else None, metavar="NAME", help=text)
    parser.add_argument("--single", action="store_true", help="only the volume NAME, and not its group")
    parser.set_defaults(group=None, pair=None)


def add_cci_selection(parser: argparse.ArgumentParser) -> None:
    """Add NAME, and CCI's options that select pairs and the array."""
    parser.set_defaults(single=False)
    parser.add_argument("--instance", default="", metavar="N", help="use $PAIRVOL_ARRAY_N as --array (also as -IH0)")
    parser.add_argument("name", nargs="?", metavar="NAME", help="name of a pair or a consistency group")
    parser.add_argument("-g", dest="group", metavar="GROUP", help="select the pairs of this consistency group")
    parser.add_argument("-d", dest="pair", metavar="PAIR", help="select this pair (with -g: within that group)")


def add_json(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--json", action="store_true", help="print the result as JSON")


def add_peer(parser: argparse.ArgumentParser, text: str) -> None:
    parser.add_argument("--peer", metavar="iscsi://HOST:PORT[/IQN]", help=text)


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


def _select_units(units: list[PairUnit], args: argparse.Namespace) -> list[PairUnit]:
    selected_name(args)
    if args.name is None:
        return select_group(units, args.group, args.pair)
    return select_by_name(units, args.name, is_single=args.single)


async def find_selected(session: IscsiSession, args: argparse.Namespace) -> list[PairUnit]:
    """Return the pairs that the command line selects."""
    names = [name for name in (args.name, args.group, args.pair) if name is not None]
    units = await find_pairs(session, args.timeout_seconds, names)
    try:
        return _select_units(units, args)
    except UserError:  # NAME may be a volume whose pair has another name; otherwise the message lists all pairs
        units = await find_pairs(session, args.timeout_seconds)
    try:
        return _select_units(units, args)
    except UserError:
        if args.name in (unit.volume for unit in (await fetch_report(session, args)).units):
            fix = f"to replicate it, run pairvol volume set {args.name} --active-active or --active-passive"
            raise UserError(f"volume {args.name} is local", fix=fix) from None
        if args.name is not None:
            await _check_not_elsewhere(session, args.name, args)
            _check_not_a_site(units, args)
        raise


def _check_not_a_site(units: list[PairUnit], args: argparse.Namespace) -> None:
    """Raise UserError if NAME is a site. ``args.site_option`` is the command's option for a site, if it has one."""
    if args.name and any(args.name in (unit.status.site, unit.status.peer_site) for unit in units):
        groups = list_names(sorted({unit.status.group_name for unit in units}))
        option = f", followed by {args.site_option} {args.name}" if "site_option" in args else ""
        raise UserError(f"{args.name} is a site", fix=f"give a volume or a group ({groups}){option}")


async def _check_not_elsewhere(session: IscsiSession, name: str, args: argparse.Namespace) -> None:
    """Raise UserError if the volume exists only at the other site."""
    try:
        location = await call_array(session, VOLUME_LOCATE, VolumeLocateRequest(name), args.timeout_seconds)
    except UserError:  # the array has no management commands for this session
        return
    if location.elsewhere:
        raise UserError(location.elsewhere, fix="")


async def find_shown(session: IscsiSession, args: argparse.Namespace) -> list[PairUnit]:
    """Return the pairs that the command line selects, or all pairs if it selects none."""
    return await (find_selected(session, args) if has_selection(args) else find_pairs(session, args.timeout_seconds))


async def fetch_report(session: IscsiSession, args: argparse.Namespace) -> ArrayReport:
    """Return the volumes and the sessions that the access rules let this initiator see."""
    lun = min(await report_luns(session, args.timeout_seconds), default=0)
    return await report_array(session, lun, args.timeout_seconds)


async def find_volume(session: IscsiSession, name: str, args: argparse.Namespace) -> UnitReport:
    """Return the volume that has this name, or else this LUN. Raises UserError."""
    units = (await fetch_report(session, args)).units
    by_name = {str(unit.lun): unit for unit in units} | {unit.volume: unit for unit in units}
    if name not in by_name:
        await _check_not_elsewhere(session, name, args)
        raise UserError(f"there is no volume {name}{suggest_name(name, (unit.volume for unit in units))}")
    return by_name[name]


async def refresh_status(session: CommandExecutor, units: list[PairUnit], args: argparse.Namespace) -> list[PairUnit]:
    refreshed = []
    for unit in units:
        status = await report_pair_status(session, unit.lun, args.timeout_seconds)
        refreshed.append(replace(unit, status=replace(status, is_name_shared=unit.status.is_name_shared)))
    return refreshed


async def fetch_usage(session: IscsiSession, units: Sequence[PairUnit], args: argparse.Namespace) -> PairUsage:
    """Return the hosts and the unreplicated writes of the pairs. An array without management commands reports none."""
    request, timeout = UsageRequest(tuple(unit.status.pair_name for unit in units)), args.timeout_seconds
    with suppress(UserError):
        return await call_array(session, PAIR_USAGE, request, timeout)
    return PairUsage({}, {})


async def fetch_problems(session: IscsiSession, units: list[PairUnit], args: argparse.Namespace) -> tuple[str, ...]:
    """Return the array's problems if they can explain a failure: a pair is disconnected, unpaired or stretched."""
    for unit in units:
        status = unit.status
        if StatusFlag.LINK_UP not in status.flags or status.state is PairState.SMPL or status.is_stretched:
            with suppress(PairRefused):
                return (await report_array(session, unit.lun, args.timeout_seconds)).problems
    return ()


async def fetch_health(session: IscsiSession, args: argparse.Namespace) -> Health:
    """Return the health that the array reports, limited to the selected pairs if the command line selects any."""
    health = (await fetch_report(session, args)).health
    if not has_selection(args):
        return health
    if any(each.name == args.name and not each.pair for each in health.volumes):
        return select_volumes(health, [args.name])
    return select_volumes(health, (unit.status.volume_name for unit in await find_selected(session, args)))


def listing_pairs(run: Runner) -> Runner:
    """Extend ``run`` so that --json prints the selected pairs as they are after the command, even if it has failed."""

    async def run_and_list(session: IscsiSession, args: argparse.Namespace) -> int:
        exit_code = await run(session, args)
        if args.json:
            print(json.dumps([as_json(unit) for unit in await find_selected(session, args)], indent=2))
        return exit_code

    return run_and_list
