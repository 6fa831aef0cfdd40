"""The commands of ``pairvol pair``, and ``volume verify``. [IO]

They send the same pair-control commands as ``pairvol cci``, but name sites instead of roles, confirm every loss with
--force, and have the common exit statuses.
"""

import argparse
import asyncio
import json
import math
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.pair_control.display import PairUnit, format_protection, is_in_target_state
from initiator_shim.pair_control.exit_codes import NOT_REACHED, OK, USER_ERROR
from initiator_shim.pair_control.operations import (
    Reporter,
    change_pairs,
    check_change,
    is_verifying,
    select_changed,
    set_copy_rate,
    start_verify,
    take_over,
    verify_outcome,
)
from initiator_shim.pair_control.progress import is_copying_or_verifying
from initiator_shim.pair_control.takeover import TakeoverImpossible, TakeoverResult
from storage_model.errors import UserError
from storage_model.health.group_advice import find_resync_tear
from storage_model.health.report import Kind
from storage_model.management.pair import PAIR_PEER_RATE, RateRequest
from storage_model.management.plan import Loss, LossKind, Plan
from storage_model.options.sizes import format_bytes, parse_copy_rate
from storage_model.pair.protection import Protection
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.pair_cdb import PairControlOut, PairOption, PairOut
from storage_model.protocol.pair_json import INCONSISTENT_SIDES, pair_as_json
from storage_model.protocol.pair_status import ARMED, PairStatus, StatusFlag
from target.cli.client import ClientCommand, Runner, add_dry_run, add_force, print_plan
from target.cli.command import SURPLUS_WORD, print_error
from target.cli.connection import SiteRule, call_array, parse_seconds
from target.cli.pair_steps import (
    add_group_members,
    add_owner,
    check_can_become_writable,
    check_incomplete,
    choose_owner,
    follow_progress,
    parse_owner,
    plan_changes,
    plan_takeovers,
    take_over_and_restore,
)
from target.cli.peer_pairs import PeerPairs
from target.cli.selection import add_json, add_name, fetch_health, fetch_problems, find_selected, refresh_status

_SPLIT_EPILOG = """\
The secondary replica keeps its data, so the split itself needs no --force. New writes have only one copy until you
resume replication with pairvol pair resync NAME."""
_RESYNC_EPILOG = """\
A split volume resyncs from its primary site. After a failure, the arrays resync by themselves if that loses no
acknowledged write. Otherwise pairvol health names the valid sources: choose one with --from.

example:
  pairvol pair resync db --from berlin --force"""
_SWAP_EPILOG = """\
Both sites must be connected, and no data is lost. Hosts of an active/passive volume must then use the new primary site.
A group that has an active/passive quorum disk moves as a whole, unless you add --single.

example:
  pairvol pair swap db --to paris"""
_TAKEOVER_EPILOG = """\
Run this at the surviving site, once the other is certainly off. Writes that only the other site has are missing here.
If it returns with such writes, it keeps them until you choose the data to keep with pairvol pair resync --from SITE.
If both sites are connected, this command is the same as pairvol pair swap.

No host can win an active/passive quorum disk without the other site, so name its owner with --owner. The disk's group
moves as a whole, unless you add --single. To change the owner while that site is still lost, repeat the command.

example:
  pairvol pair takeover cluster --force --owner node2"""
_THROTTLE_EPILOG = """\
The limit applies to both sites if they are connected. At each, it lasts until the array exits, or reloads a different
copy_rate from its configuration."""
_VERIFY_EPILOG = """\
Run this at either site, while the volume is in sync or armed. The arrays exchange digests, not data. Regions that
differ are reported, and not repaired. The exit status is 1 if regions differ, or if the comparison was aborted."""
_EMPTY_COPY_SECONDS = 0.9
_SITE_ADVICE = dict.fromkeys(("--site", "--to", SURPLUS_WORD), "this command at the site that is to be the primary")
_CCI_OPTIONS = {"-g": "NAME", "-d": "NAME --single"}

_IS_REACHED: dict[str, Callable[[PairStatus], bool]] = {
    "in-sync": lambda status: status.is_settled,
    "protected": lambda status: status.protection is Protection.PROTECTED,
    "copying": lambda status: status.state is PairState.COPY,
    "split": lambda status: status.replication_state is PairState.PSUS,
    "suspended": lambda status: status.state is PairState.PSUE,
    ARMED: lambda status: status.is_armed,
}

Operation = Callable[[IscsiSession, list[PairUnit], argparse.Namespace, Reporter], Awaitable[int]]
"""A function that acts on the selected pairs, and returns the exit status. Raises PairvolError."""


def _on_selected(operation: Operation, *, follows_quorum_disk: bool = False) -> Runner:
    """Return a runner that also prints the volumes as they are after a successful ``operation``.

    With ``follows_quorum_disk``, a volume selects its whole group if that has an active/passive quorum disk.
    """

    async def run(session: IscsiSession, args: argparse.Namespace) -> int:
        units = await find_selected(session, args)
        if follows_quorum_disk and not args.single:
            members = await add_group_members(session, units, args, {unit.status.group_name for unit in units})
            if any(unit.status.is_won_by_claim for unit in members):
                units = members
        exit_status = await operation(session, units, args, Reporter(args.verb.split()[-1], print_error))
        if exit_status == OK and not getattr(args, "dry_run", False):
            await _print_volumes(session, units, args)
        for line in await fetch_problems(session, units, args) if exit_status != OK else ():
            print_error(line)
        return exit_status

    return run


async def _print_volumes(session: IscsiSession, units: list[PairUnit], args: argparse.Namespace) -> None:
    """Print the state of the selected volumes. A resync that has nothing to copy gets a moment to end."""
    clock = asyncio.get_running_loop().time
    deadline = clock() + _EMPTY_COPY_SECONDS

    def is_ending(units: list[PairUnit]) -> bool:
        is_empty = (each.status.state is PairState.COPY and not each.status.differing_bytes for each in units)
        return any(is_empty) and clock() < deadline

    units = await follow_progress(session, units, args, is_ending)
    if args.json:
        print(json.dumps([each.as_json() for each in (await fetch_health(session, args)).volumes], indent=2))
        return
    for status in (unit.status for unit in units):
        primary = status.sites.of(status.serial) if status.role is PairRole.P_VOL else status.peer_name
        owner = "" if status.owner is None else f", and the owner is {status.owner.initiator_name}"
        print(f"{status.volume_name}: {status.state_name}; the primary site is {primary}{owner}")


def _add_common_arguments(parser: argparse.ArgumentParser) -> None:
    add_name(parser)
    add_dry_run(parser)
    add_json(parser)


async def _change(
    session: IscsiSession,
    units: list[PairUnit],
    args: argparse.Namespace,
    report: Reporter,
    command: PairControlOut,
    plan: Plan,
) -> int:
    """Split or resync the pairs, with ``plan`` in addition to the command's own effects."""
    if await _is_rebuild(session, units[0].status, args):
        text = f"any data of {args.name} at {units[0].status.peer_name}, which has lost its state, is overwritten"
        plan += Plan(losses=(Loss(LossKind.DATA, text),))
    elif (args.dry_run or not args.force) and check_change(select_changed(units, command), command, report):
        return USER_ERROR
    plan += await plan_changes(session, units, command, args)
    if args.dry_run:
        return print_plan(args, plan, is_confirmed=args.force)
    plan.require_confirmation(is_forced=args.force)
    return USER_ERROR if await change_pairs(session, units, command, args.timeout_seconds, report) else OK


async def _is_rebuild(session: IscsiSession, status: PairStatus, args: argparse.Namespace) -> bool:
    """Return True for a resync from this site, while a peer that has lost its state waits to be accepted."""
    if getattr(args, "source", None) not in (status.site, status.serial) or StatusFlag.LINK_UP in status.flags:
        return False
    return any(each.kind is Kind.PEER_LOST_STATE for each in (await fetch_health(session, args)).findings)


def _add_split_arguments(parser: argparse.ArgumentParser) -> None:
    _add_common_arguments(parser)
    parser.add_argument("--writable", action="store_true", help="let hosts write to the secondary replica too")
    add_force(parser)


async def _split(session: IscsiSession, units: list[PairUnit], args: argparse.Namespace, report: Reporter) -> int:
    command = PairControlOut(PairOut.SPLIT, PairOption.S_VOL_WRITABLE if args.writable else PairOption.NONE)
    if args.writable:
        check_can_become_writable(units, "--writable")
    if all(_is_split_as(unit.status, is_writable=args.writable) for unit in units):
        return print_plan(args, Plan()) if args.dry_run else OK
    return await _change(session, units, args, report, command, Plan())


def _is_split_as(status: PairStatus, *, is_writable: bool) -> bool:
    is_split = status.replication_state is PairState.PSUS
    return is_split and (StatusFlag.S_VOL_WRITABLE in status.flags) is is_writable


def _add_resync_arguments(parser: argparse.ArgumentParser) -> None:
    _add_common_arguments(parser)
    parser.add_argument("--from", dest="source", metavar="SITE", help="keep this site's data (default: the primary's)")
    text = "with --from: use that replica even if it is inconsistent, stale, rolled back or on a failed disk"
    parser.add_argument("--incomplete", action="store_true", help=text)
    parser.add_argument("--wait", action="store_true", help="wait for the copy to finish, and show its progress")
    add_force(parser)


def _check_resync(args: argparse.Namespace) -> None:
    if args.incomplete and args.source is None:
        raise UserError(
            "--incomplete requires --from SITE",
            fix="add --from with the site whose data to keep, such as --from berlin",
        )


def _is_this_site(status: PairStatus, option: str, site: str) -> bool:
    """Return True if ``site`` names this array, and False if it names the peer. Raises UserError otherwise."""
    if not site or site not in (status.site, status.serial, status.peer_site, status.peer_serial):
        sites = f"{status.site or status.serial} or {status.peer_site or status.peer_serial}"
        raise UserError(f"{option} {site}: no such site", fix=f"use {sites}")
    return site in (status.site, status.serial)


def build_resync(units: list[PairUnit], source: str | None, *, is_incomplete: bool = False) -> PairControlOut:
    """Return the command that resyncs the pairs from the site ``source``, or from their primary. Raises UserError.

    The command names its source by role, so it is conditional on the epoch in which the site has that role.
    """
    command = PairControlOut(PairOut.RESYNC)
    first, *others = changed = [unit.status for unit in select_changed(units, command)]
    is_here, is_primary = source is not None and _is_this_site(first, "--from", source), first.role is PairRole.P_VOL
    if source is None and (is_primary or any(status.state is not PairState.PSUS for status in changed)):
        return command
    if any(status.role is not first.role for status in others):
        raise UserError(f"group {first.group_name} has primaries at both sites", fix="pairvol health has the commands")
    side = PairOption.GOOD_P_VOL if source is None or is_here is is_primary else PairOption.GOOD_S_VOL
    inconsistent = {name for status in changed for flag, name in INCONSISTENT_SIDES.items() if flag in status.flags}
    if others and not is_incomplete and inconsistent == {"p" if side is PairOption.GOOD_P_VOL else "s"}:
        # The array would resume those copies from the other site, and so mix the data of both sites in the group.
        problem = (
            f"group {first.group_name} is inconsistent at {source or 'its primary site'}, after an interrupted copy"
        )
        raise UserError(problem, fix="resync it from the other site, or add --incomplete")
    options = side | (PairOption.FORCE if is_incomplete else PairOption.NONE)
    return replace(command, options=options, expected_epoch=first.epoch)


async def _resync(session: IscsiSession, units: list[PairUnit], args: argparse.Namespace, report: Reporter) -> int:
    command, plan = build_resync(units, args.source, is_incomplete=args.incomplete), Plan()
    if args.incomplete:
        plan = Plan(losses=(Loss(LossKind.DATA, f"{args.name} may lack writes, or be inconsistent, at both sites"),))
    if args.source is not None:
        first = units[0].status
        source = first.sites.of(first.serial) if _is_this_site(first, "--from", args.source) else first.peer_name
        group = await add_group_members(session, units, args, {first.group_name})
        resynced = [unit.status for unit in select_changed(units, command)]
        if tear := find_resync_tear(resynced, [unit.status for unit in group], source):
            plan += Plan(losses=(tear,))
    if args.source is not None or not all(is_in_target_state(command, unit.status) for unit in units):
        if exit_status := await _change(session, units, args, report, command, plan):
            return exit_status
    elif args.dry_run:
        print_plan(args, Plan())
    if args.wait and not args.dry_run:
        units = await follow_progress(session, units, args, is_copying_or_verifying)
        for status in (unit.status for unit in units):
            if not status.is_settled:
                return report.fail(
                    status.volume_name, NOT_REACHED, f"it is now {status.state_name}; see pairvol health"
                )
    return OK


def _add_swap_arguments(parser: argparse.ArgumentParser) -> None:
    _add_common_arguments(parser)
    parser.add_argument("--to", metavar="SITE", help="the new primary site (default: this one)")
    parser.set_defaults(force=False, incomplete=False, owner=None, site_option="--to")


def _add_takeover_arguments(parser: argparse.ArgumentParser) -> None:
    _add_common_arguments(parser)
    text = "serve even a superseded, stale or inconsistent replica as it is, and discard its resync image"
    parser.add_argument("--incomplete", action="store_true", help=text)
    add_owner(parser)
    add_force(parser)
    parser.set_defaults(to=None)


async def _promote(
    session: IscsiSession, units: list[PairUnit], args: argparse.Namespace, report: Reporter, *, needs_peer: bool
) -> int:
    """Make this site the primary, or the site that --to names."""
    first = units[0].status
    is_at_peer = args.to is not None and not _is_this_site(first, "--to", args.to)
    lost = next((unit.status for unit in units if StatusFlag.LINK_UP not in unit.status.flags), None)
    if needs_peer and lost is not None:
        fix = "see pairvol health" if is_at_peer else f"if it is lost, run pairvol pair takeover {lost.group_name}"
        raise UserError(f"swap {args.name}: {lost.peer_name} is not connected", fix=fix)
    check_incomplete(units, args)
    owner = await choose_owner(session, units, args, report)
    try:
        plan = await plan_takeovers(session, units, args, owner, is_forced=not is_at_peer, is_at_peer=is_at_peer)
    except TakeoverImpossible as error:
        return report.fail(args.name, USER_ERROR, str(error))
    if args.dry_run:
        return print_plan(args, plan, is_confirmed=args.force)
    if needs_peer and args.to is None and not plan.actions:
        other = first.peer_site or first.peer_serial
        report.note(args.name, f"this is the primary site already; to change that, add --to {other}")
    if not needs_peer and lost is None and plan.actions:
        report.note(args.name, f"{first.peer_name} is connected, so this is a swap, which loses nothing")
    plan.require_confirmation(is_forced=args.force)
    if is_at_peer:
        peer = PeerPairs(session, units)
        results = await take_over(peer, await refresh_status(peer, units, args), args.timeout_seconds, report)
    else:
        results = await take_over_and_restore(session, units, args, owner, report)
    return OK if max(results.values()) <= TakeoverResult.PVOL_PSUE else USER_ERROR


def _add_throttle_arguments(parser: argparse.ArgumentParser) -> None:
    _add_common_arguments(parser)
    parser.add_argument("rate", metavar="RATE", help="bytes per second, such as 20M, or unlimited")


async def _throttle(session: IscsiSession, units: list[PairUnit], args: argparse.Namespace, report: Reporter) -> int:
    if args.dry_run:
        actions = (f"set the copy rate of {unit.status.volume_name} to {args.rate}" for unit in units)
        return print_plan(args, Plan(tuple(actions)))
    rate = parse_copy_rate(args.rate, "RATE")
    if await set_copy_rate(session, units, rate, args.timeout_seconds, report):
        return USER_ERROR
    status, limit = units[0].status, f"at most {format_bytes(rate)}/s" if rate else "unlimited"
    request = RateRequest(tuple(unit.status.pair_name for unit in units), args.rate)
    try:
        await call_array(session, PAIR_PEER_RATE, request, args.timeout_seconds)
    except UserError:  # the peer is down or older, or the link or this session is not authenticated
        limit += f" while {status.sites.of(status.serial)} is the primary site"
        if any(unit.status.role is PairRole.S_VOL for unit in units):
            report.note(args.name, f"no effect until a swap; set the rate at {status.peer_name}")
    if not args.json:
        print(f"copy rate of {args.name}: {limit}")
    return OK


def _add_wait_arguments(parser: argparse.ArgumentParser) -> None:
    add_name(parser)
    text = f"{', '.join(_IS_REACHED)} (default: in-sync). A protected volume survives the loss of either site"
    parser.add_argument("state", nargs="?", choices=_IS_REACHED, default="in-sync", metavar="STATE", help=text)
    text = "exit with status 1 after this many seconds (default: no limit)"
    parser.add_argument("-t", "--timeout", type=parse_seconds, default=math.inf, metavar="S", help=text)
    add_json(parser)


async def _wait(session: IscsiSession, units: list[PairUnit], args: argparse.Namespace, report: Reporter) -> int:
    clock = asyncio.get_running_loop().time
    deadline = clock() + args.timeout
    if args.state == ARMED:
        units = [unit for unit in units if unit.status.is_won_by_claim]
        if not units:
            raise UserError(f"{args.name} has no active/passive quorum disk to be armed", fix="wait for in-sync")

    def list_pending(units: list[PairUnit]) -> list[PairUnit]:
        pending = [unit for unit in units if not _IS_REACHED[args.state](unit.status)]
        for status in (unit.status for unit in pending):
            if status.role is PairRole.SMPL:
                raise UserError(f"{status.volume_name} is not replicated", fix="see pairvol health")
            if args.state == "protected" and not status.is_stretched:
                raise UserError(
                    f"{status.volume_name} is not active/active, so it never becomes protected", fix="wait for in-sync"
                )
        return pending

    units = await follow_progress(session, units, args, lambda units: bool(list_pending(units)) and clock() < deadline)
    if not (pending := list_pending(units)):
        return OK
    states = [f"{unit.status.volume_name} is {unit.status.state_name}" for unit in pending]
    reasons = format_protection(pending) if args.state == "protected" else states
    return report.fail(args.name, NOT_REACHED, f"timed out after {args.timeout:g} s; {'; '.join(reasons)}")


def _add_verify_arguments(parser: argparse.ArgumentParser) -> None:
    _add_common_arguments(parser)
    parser.add_argument(
        "--no-wait", action="store_true", help="return at once; status -v at the primary site shows the result"
    )


async def _verify(session: IscsiSession, args: argparse.Namespace) -> int:
    units = await find_selected(session, args)
    if args.dry_run:
        actions = (f"compare the replicas of {unit.status.volume_name}, and record the differences" for unit in units)
        return print_plan(args, Plan(tuple(actions)))
    primaries = PeerPairs(session, (unit for unit in units if unit.status.role is PairRole.S_VOL))
    units = await refresh_status(primaries, units, args)
    if await start_verify(primaries, units, args.timeout_seconds, Reporter("verify", print_error)):
        return USER_ERROR
    units = await follow_progress(primaries, units, args, lambda units: not args.no_wait and is_verifying(units))
    outcomes = [] if args.no_wait else [verify_outcome(unit.status) for unit in units]
    if args.json:
        keys = "volume", "verify", "mismatches"
        print(json.dumps([{key: pair_as_json(unit.status)[key] for key in keys} for unit in units], indent=2))
    else:
        print("".join(f"{line}\n" for _, line in outcomes), end="")
    return NOT_REACHED if any(exit_code for exit_code, _ in outcomes) else OK


VERIFY = ClientCommand(
    "volume verify",
    "compare both replicas while hosts use them",
    _verify,
    _add_verify_arguments,
    epilog=_VERIFY_EPILOG,
    sites=SiteRule.ANY,
    replaced_options={**_CCI_OPTIONS, "--wait": "no option, because waiting is the default"},
)

COMMANDS = [
    ClientCommand(
        "pair split",
        "suspend replication; only the primary site gets new writes",
        _on_selected(_split),
        _add_split_arguments,
        epilog=_SPLIT_EPILOG,
        sites=SiteRule.ANY,
        replaced_options={**_CCI_OPTIONS, "-rw": "--writable", "-S": "pairvol volume set NAME --local"},
    ),
    ClientCommand(
        "pair resync",
        "resume replication, and copy what has changed",
        _on_selected(_resync),
        _add_resync_arguments,
        _check_resync,
        epilog=_RESYNC_EPILOG,
        sites=SiteRule.ANY,
        replaced_options={
            **_CCI_OPTIONS,
            "--good": "--from SITE",
            "--swap": "pairvol pair swap",
            SURPLUS_WORD: "--from SITE",
        },
    ),
    ClientCommand(
        "pair swap",
        "change the primary site, as for maintenance",
        _on_selected(partial(_promote, needs_peer=True), follows_quorum_disk=True),
        _add_swap_arguments,
        epilog=_SWAP_EPILOG,
        sites=SiteRule.ANY,
        needs_chosen_site=lambda args: args.to is None,
        replaced_options={
            **_CCI_OPTIONS,
            "--site": "--to SITE",
            SURPLUS_WORD: "--to SITE",
            "--force": "pairvol pair takeover",
        },
    ),
    ClientCommand(
        "pair takeover",
        "serve the volumes here without the other site, which is lost",
        _on_selected(partial(_promote, needs_peer=False), follows_quorum_disk=True),
        _add_takeover_arguments,
        lambda args: parse_owner(args.owner),
        epilog=_TAKEOVER_EPILOG,
        sites=SiteRule.CHOSEN,
        replaced_options={**_CCI_OPTIONS, **_SITE_ADVICE, "--yes-i-know": "--force alone"},
    ),
    ClientCommand(
        "pair throttle",
        "limit the rate of resyncs and verification, with immediate effect",
        _on_selected(_throttle),
        _add_throttle_arguments,
        lambda args: parse_copy_rate(args.rate, "RATE"),
        epilog=_THROTTLE_EPILOG,
        sites=SiteRule.CHOSEN,
    ),
    ClientCommand(
        "pair wait",
        "wait until the volumes are in sync or in another state, and show the progress",
        _on_selected(_wait),
        _add_wait_arguments,
        sites=SiteRule.ANY,
    ),
]
