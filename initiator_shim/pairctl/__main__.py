"""Entry point and subcommands of ``pairctl``, the pair-control command-line tool. [IO]"""

import argparse
import asyncio
import json
import os
import re
import shutil
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from functools import partial

from initiator_shim.initiator.command_executor import CommandExecutor
from initiator_shim.initiator.logical_units import report_luns
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.management_client import run_command
from initiator_shim.pair_client import PairRefused, report_array, report_pair_status, send_pair_control
from initiator_shim.pairctl.arguments import PAIR_LIST_VERBS, build_pair_command, parse_arguments, selected_name
from initiator_shim.pairctl.array_view import format_array_report
from initiator_shim.pairctl.cci import check_currency, format_cli_table
from initiator_shim.pairctl.commands.registry import CliCommand
from initiator_shim.pairctl.connection import open_session
from initiator_shim.pairctl.display import (
    PairUnit,
    as_json,
    format_owners,
    format_pair_table,
    format_protection,
    format_role_and_state,
    format_table_notes,
    parse_state,
    select_by_name,
    select_group,
    state_label,
)
from initiator_shim.pairctl.exit_codes import (
    EX_ENORMT,
    EX_EWSTOT,
    EX_EWSUSE,
    EX_VOLCUR,
    INTERRUPTED,
    OK,
    STATUS_CODE_VERBS,
    USER_ERROR,
    WAIT_TIMED_OUT,
    volchk_exit_code,
)
from initiator_shim.pairctl.health_view import format_findings, format_health, format_status
from initiator_shim.pairctl.hints import general_hint
from initiator_shim.pairctl.operations import (
    Reporter,
    change_pairs,
    check_copy_finished,
    find_pairs,
    is_verifying,
    list_delete_losses,
    set_copy_rate,
    start_verify,
    take_over,
    verify_outcome,
)
from initiator_shim.pairctl.progress import (
    CopyProgress,
    fit_to_terminal,
    format_copy_details,
    is_copying_or_verifying,
    redraw,
)
from initiator_shim.pairctl.takeover import TakeoverResult, format_takeover_outcomes
from storage_model.errors import PairvolError, UserError
from storage_model.faults.syntax import parse_fault
from storage_model.health.evaluate import select_pairs
from storage_model.health.report import Health, list_names
from storage_model.nexus import ITNexus
from storage_model.options.sizes import parse_copy_rate
from storage_model.pair.states import PairState, Refusal
from storage_model.pair.tiebreak import Protection
from storage_model.protocol.management import JsonObject, ManagementRequest
from storage_model.protocol.pair_cdb import PairControlOut, PairOut
from storage_model.protocol.pair_status import ImageState, PairStatus, StatusFlag
from storage_model.standards.scsi_sense import AscAscq

_POLL_SECONDS = 0.2
_FOLLOW_SECONDS = 1.0
_MIN_INTERVAL_SECONDS = 0.05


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
        pairs = [unit.status for unit in await find_pairs(executor, timeout) if unit.status.group_name in groups]
        running = [each.image for each in pairs if each.image and each.image.state is ImageState.RESTORING]
        if not running:
            break
        done, total = sum(each.restored_bytes for each in running), sum(each.restore_bytes for each in running)
        line = f"restoring the resync image: {100 * done // total} %" if total else "checking the resync image"
        if line != shown:
            report(f"takeover: {line}")
            shown = line
        await asyncio.sleep(_POLL_SECONDS)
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


def _print_error(text: str) -> None:
    print(f"pairctl: {text}", file=sys.stderr)


def _select_units(units: list[PairUnit], args: argparse.Namespace) -> list[PairUnit]:
    selected_name(args)
    return select_by_name(units, args.name) if args.name is not None else select_group(units, args.group, args.pair)


async def _find_selected(session: IscsiSession, args: argparse.Namespace) -> list[PairUnit]:
    """Return the pairs that the command line selects."""
    return _select_units(await find_pairs(session, args.timeout_seconds), args)


async def _refresh_status(session: IscsiSession, units: list[PairUnit], args: argparse.Namespace) -> list[PairUnit]:
    seconds = args.timeout_seconds
    return [replace(unit, status=await report_pair_status(session, unit.lun, seconds)) for unit in units]


async def _fetch_problems(session: IscsiSession, units: list[PairUnit], args: argparse.Namespace) -> tuple[str, ...]:
    """Return the array's problems if they can explain a failure: a pair is disconnected, unpaired or stretched."""
    for unit in units:
        status = unit.status
        if StatusFlag.LINK_UP not in status.flags or status.state is PairState.SMPL or status.is_stretched:
            with suppress(PairRefused):
                return (await report_array(session, unit.lun, args.timeout_seconds)).problems
    return ()


async def _fetch_health(session: IscsiSession, args: argparse.Namespace) -> Health:
    """Return the health that the array reports, limited to the selected pairs if the command line selects any."""
    if luns := await report_luns(session, args.timeout_seconds):
        health = (await report_array(session, min(luns), args.timeout_seconds)).health
    else:
        health = Health.from_json(await run_command(session, ManagementRequest("health", {})))
    if not _has_selection(args):
        return health
    return select_pairs(health, (unit.status.pair_name for unit in await _find_selected(session, args)))


def _has_selection(args: argparse.Namespace) -> bool:
    return (args.name, args.group, args.pair) != (None, None, None)


async def _add_peer_status(units: list[PairUnit], args: argparse.Namespace) -> list[PairUnit]:
    async with open_session(args.peer, "--peer", args) as session:
        peer_statuses = {unit.status.pair_name: unit.status for unit in await find_pairs(session, args.timeout_seconds)}
    return [replace(unit, peer=peer_statuses.get(unit.status.pair_name)) for unit in units]


async def _find_shown(session: IscsiSession, args: argparse.Namespace) -> list[PairUnit]:
    """Return the pairs that the command line selects, or all pairs if it selects none."""
    units = await find_pairs(session, args.timeout_seconds)
    return _select_units(units, args) if _has_selection(args) else units


async def _cmd_health(session: IscsiSession, args: argparse.Namespace) -> int:
    health = await _fetch_health(session, args)
    print(json.dumps(health.as_json(), indent=2) if args.json else "\n".join(format_health(health)))
    return health.level.number


async def _cmd_status(session: IscsiSession, args: argparse.Namespace) -> int:
    if args.json or args.cli or args.peer:
        return await _cmd_display(session, args)
    print("\n".join(format_status(await _fetch_health(session, args))))
    if args.verbose:
        _print_details(await _find_shown(session, args))
    return OK


async def _cmd_display(session: IscsiSession, args: argparse.Namespace) -> int:
    units = await _find_shown(session, args)
    if args.peer:
        units = await _add_peer_status(units, args)
    if args.json:
        print(json.dumps([as_json(unit) for unit in units], indent=2))
    elif args.cli:
        print(format_cli_table(units, args.columns, local=args.local), end="")
    else:
        notes = format_table_notes(units, peer_asked=bool(args.peer))
        notes += format_findings(await _fetch_health(session, args))
        print(format_pair_table(units) + "".join(f"{line}\n" for line in notes), end="")
        if args.verbose:
            _print_details(units)
    return OK


def _print_details(units: list[PairUnit]) -> None:
    print(format_owners(units) + format_copy_details(units), end="")


async def _cmd_volchk(session: IscsiSession, args: argparse.Namespace) -> int:
    units = await _find_selected(session, args)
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


async def _cmd_curchk(session: IscsiSession, args: argparse.Namespace) -> int:
    verdicts = [(unit, *check_currency(unit.status)) for unit in await _find_selected(session, args)]
    if args.json:
        pairs = [{"exit_status": code, "verdict": text, **as_json(unit)} for unit, code, text in verdicts]
        print(json.dumps(pairs, indent=2))
    else:
        print("".join(f"paircurchk : {unit.status.pair_name} : {text}\n" for unit, _, text in verdicts), end="")
    return max(exit_code for _, exit_code, _ in verdicts)


async def _cmd_array(session: IscsiSession, args: argparse.Namespace) -> int:
    """Print the array report. With --follow, repeat it until interrupted; on a terminal, redraw it in place."""
    lun = min(await report_luns(session, args.timeout_seconds), default=0)
    report, printed_lines = await report_array(session, lun, args.timeout_seconds), 0
    lines = format_array_report(report)
    while True:
        if args.json:
            print(json.dumps(report.as_json(), indent=None if args.follow else 2), flush=True)
        elif args.follow and sys.stdout.isatty():
            lines = fit_to_terminal(lines, *shutil.get_terminal_size(), "lines")
            print(redraw(lines, printed_lines), end="", flush=True)
            printed_lines = len(lines)
        else:
            print("\n".join(lines), flush=True)
        if not args.follow:
            return OK
        await asyncio.sleep(max(_MIN_INTERVAL_SECONDS, args.interval))
        before, report = report, await report_array(session, lun, args.timeout_seconds)
        lines = format_array_report(report, before)


async def _cmd_watch(session: IscsiSession, args: argparse.Namespace) -> int:
    """Show copy and verify progress: redrawn in place on a terminal, otherwise one line for each change."""
    units = await _find_shown(session, args)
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
        await asyncio.sleep(max(_MIN_INTERVAL_SECONDS, args.interval))
        units = await _refresh_status(session, units, args)


async def _wait_until_protected(session: IscsiSession, args: argparse.Namespace) -> int:
    units, label = await _find_selected(session, args), f"wait {selected_name(args)}"
    loop = asyncio.get_running_loop()
    deadline = loop.time() + args.timeout
    while pending := [unit for unit in units if unit.status.protection is not Protection.PROTECTED]:
        if never := [unit.status.pair_name for unit in pending if unit.status.protection is Protection.NONE]:
            _print_error(f"{label}: {never[0]} cannot become protected: the pair is not stretched, or not created")
            return WAIT_TIMED_OUT
        if loop.time() >= deadline:
            reasons = "; ".join((*format_protection(pending), *await _fetch_problems(session, pending, args)))
            _print_error(f"{label}: timed out after {args.timeout:g} s; {reasons}")
            return WAIT_TIMED_OUT
        await asyncio.sleep(min(_POLL_SECONDS, max(0.0, deadline - loop.time())))
        units = await _refresh_status(session, units, args)
    return OK


def _waits_for_protection(args: argparse.Namespace) -> bool:
    return bool(args.verb == "wait" and args.state.lower() == "protected")


async def _cmd_wait(session: IscsiSession, args: argparse.Namespace) -> int:
    if _waits_for_protection(args):
        return await _wait_until_protected(session, args)
    wanted = parse_state(args.state)
    units = await _find_selected(session, args)
    loop = asyncio.get_running_loop()
    deadline = loop.time() + args.timeout
    as_cci = args.verb == "evtwait"
    label = f"{args.verb} {selected_name(args)}"
    while True:
        units = await _refresh_status(session, units, args)
        states = [unit.status.state for unit in units]
        if all(state is wanted for state in states):
            return OK
        if not as_cci and PairState.SMPL in states and wanted is not PairState.SMPL:
            name = next(unit.status.pair_name for unit in units if unit.status.state is PairState.SMPL)
            _print_error(f"{label}: {name} is not paired; run pairctl create {name}")
            return WAIT_TIMED_OUT
        if as_cci and PairState.PSUE in states and wanted is not PairState.PSUE:
            failed = next(unit for unit in units if unit.status.state is PairState.PSUE)
            _print_error(f"{label}: {EX_EWSUSE}: {failed.status.pair_name} is suspended by an error (PSUE)")
            return EX_EWSUSE
        if loop.time() >= deadline:
            now = ", ".join(state.name for state in states)
            _print_error(f"{label}: {wanted.name} not reached within {args.timeout:g} s; current state: {now}")
            return EX_EWSTOT if as_cci else WAIT_TIMED_OUT
        await asyncio.sleep(min(_POLL_SECONDS, max(0.0, deadline - loop.time())))


async def _cmd_change_pair(session: IscsiSession, args: argparse.Namespace) -> int:
    units, command = await _find_selected(session, args), build_pair_command(args)
    losses = await list_delete_losses(session, units, command, args.timeout_seconds)
    exit_code = await change_pairs(session, units, command, args.verb, args.timeout_seconds, _print_error)
    for line in losses if exit_code == OK else ():
        _print_error(line)
    if exit_code == OK and args.json:
        units = await _refresh_status(session, units, args)
        while getattr(args, "wait", False) and is_copying_or_verifying(units):
            await asyncio.sleep(_POLL_SECONDS)
            units = await _refresh_status(session, units, args)
    elif exit_code == OK:
        for unit in await _refresh_status(session, units, args):
            print(f"{unit.status.pair_name}: {format_role_and_state(unit.status)}")
        if getattr(args, "wait", False):
            await _cmd_watch(session, argparse.Namespace(**vars(args), interval=0.5, follow=False))
    else:
        for line in await _fetch_problems(session, units, args):
            _print_error(line)
    if exit_code == OK and getattr(args, "wait", False):
        return check_copy_finished(await _refresh_status(session, units, args), args.verb, _print_error)
    return exit_code


async def _cmd_verify(session: IscsiSession, args: argparse.Namespace) -> int:
    units = await _find_selected(session, args)
    exit_code = await start_verify(session, units, args.timeout_seconds, _print_error)
    if exit_code != OK:
        return exit_code
    units = await _refresh_status(session, units, args)
    while args.wait and is_verifying(units):
        await asyncio.sleep(_POLL_SECONDS)
        units = await _refresh_status(session, units, args)
    if args.json:
        print(json.dumps([as_json(unit) for unit in units], indent=2))
    if not args.wait:
        return OK
    outcomes = [verify_outcome(unit.status) for unit in units]
    if not args.json:
        print("".join(f"{line}\n" for _, line in outcomes), end="")
    return max(exit_code for exit_code, _ in outcomes)


async def _cmd_rate(session: IscsiSession, args: argparse.Namespace) -> int:
    rate = parse_copy_rate(args.rate, "RATE")
    units = await _find_selected(session, args)
    return await set_copy_rate(session, units, rate, args.timeout_seconds, _print_error)


def _encode_faults(args: argparse.Namespace) -> bytes:
    """Encode the faults to inject as the parameter list of SET FAULTS. Raises UserError for an invalid fault."""
    specs = [] if args.faults == ["none"] else args.faults
    return "".join(f"{parse_fault(each, 'FAULT', args.lun)}\n" for each in specs).encode()


async def _cmd_fault(session: IscsiSession, args: argparse.Namespace) -> int:
    if not args.faults:
        return await _list_faults(session, args)
    faults = _encode_faults(args)
    command = PairControlOut(PairOut.SET_FAULTS, parameter_list_length=len(faults))
    try:
        await send_pair_control(session, args.lun, command, faults, args.timeout_seconds)
    except PairRefused as refused:
        if refused.sense is not None and refused.sense.asc_ascq == AscAscq.ACCESS_DENIED_NO_ACCESS_RIGHTS:
            raise UserError("fault: fault injection is disabled", fix="start the array with --allow-faults") from None
        if refused.sense is not None and refused.sense.asc_ascq == AscAscq.INVALID_FIELD_IN_PARAMETER_LIST:
            raise UserError(
                f"fault {args.lun}: the array refused a fault that could never fire there",
                fix="check lba and port, and do not use power-cut with pairs. The array's log has the reason",
            ) from None
        raise UserError(f"fault {args.lun}: {refused}{general_hint(refused.refusal)}") from None
    if args.json:
        print(json.dumps({"lun": args.lun, "faults": faults.decode().splitlines()}, indent=2))
    return OK


async def _list_faults(session: IscsiSession, args: argparse.Namespace) -> int:
    lun = min(await report_luns(session, args.timeout_seconds), default=0)
    units = {unit.lun: unit for unit in (await report_array(session, lun, args.timeout_seconds)).units}
    if args.lun not in units:
        raise UserError(f"fault {args.lun}: no such LUN; pairctl array lists the LUNs")
    faults = units[args.lun].faults
    if args.json:
        listed = {"faults": [each.fault for each in faults], "hits": [each.hits for each in faults]}
        print(json.dumps({"lun": args.lun, **listed}, indent=2))
    else:
        lines = (f"{each.fault}: {each.hits} hits{'' if each.is_active else ', ended'}" for each in faults)
        print("\n".join(lines) or "none")
    return OK


async def _cmd_activate(session: IscsiSession, args: argparse.Namespace) -> int:
    for lun in args.luns:
        try:
            await send_pair_control(session, lun, PairControlOut(PairOut.ACTIVATE), b"", args.timeout_seconds)
        except PairRefused as refused:
            if refused.refusal is Refusal.NOT_CONFIGURED:
                raise UserError(f"activate {lun}: not an unpaired Ceph volume") from None
            raise UserError(f"activate {lun}: {refused}{general_hint(refused.refusal)}") from None
        if not args.json:
            print(f"LUN {lun}: this gateway is now active")
    if args.json:
        print(json.dumps({"activated": args.luns}, indent=2))
    return OK


async def _cmd_takeover(session: IscsiSession, args: argparse.Namespace) -> int:
    units = await _find_selected(session, args)
    results = await take_over(
        session,
        units,
        args.timeout_seconds,
        _print_error,
        force=args.force,
        incomplete=args.incomplete,
        owner=_parse_owner(args.owner),
    )
    if not args.incomplete and max(results.values()) <= TakeoverResult.PVOL_PSUE:
        exit_code = await wait_for_restore(session, units, args.timeout_seconds, _print_error)
        results = {name: exit_code or result for name, result in results.items()}
    if args.json:
        after = await _refresh_status(session, units, args)
        pairs = [{"exit_status": results.get(unit.status.pair_name), **as_json(unit)} for unit in after]
        print(json.dumps(pairs, indent=2))
    else:
        print(format_takeover_outcomes(results), end="")
    return max(results.values())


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


_RESTORE_NOTICE = "After an interrupted resync, the takeover restores the older resync image, with new WWIDs.\n"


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


_COMMANDS = {
    "health": _cmd_health,
    "status": _cmd_status,
    "display": _cmd_display,
    "volchk": _cmd_volchk,
    "curchk": _cmd_curchk,
    "watch": _cmd_watch,
    "wait": _cmd_wait,
    "evtwait": _cmd_wait,
    "takeover": _cmd_takeover,
    "verify": _cmd_verify,
    "rate": _cmd_rate,
    "fault": _cmd_fault,
    "array": _cmd_array,
    "activate": _cmd_activate,
}


def _validate_arguments(args: argparse.Namespace) -> None:
    """Validate the arguments, and confirm a forced takeover, before connecting to the array. Raises UserError."""
    if args.verb in ("array", "activate"):
        return
    if args.verb == "fault":
        _encode_faults(args)
        return
    if args.verb not in ("health", "status", "display", "watch") or _has_selection(args):
        selected_name(args)
    if args.verb in ("wait", "evtwait") and not _waits_for_protection(args):
        parse_state(args.state)
    if args.verb == "split" and args.force and not args.simplex:
        raise UserError("split: --force requires -S")
    if args.verb == "resync" and args.force and args.good is None:
        raise UserError("resync: --force requires --good")
    if args.verb == "resync" and args.swapp and not args.peer:
        raise UserError("resync -swapp: --peer must name the S-VOL's array")
    if args.verb == "rate":
        parse_copy_rate(args.rate, "RATE")
    if args.verb == "takeover":
        _parse_owner(args.owner)
        if not args.force and (args.yes_i_know or args.incomplete or args.owner):
            raise UserError("takeover: --yes-i-know, --incomplete and --owner require --force")
        if args.force:
            _confirm_forced_takeover(args)


async def _run_management(command: CliCommand, args: argparse.Namespace) -> int:
    """Run a management command. Progress goes to standard error, so that standard output has only the result."""
    request = ManagementRequest(command.name, command.build_request(args))
    async with open_session(args.array, "--array", args) as session:
        try:
            result = await run_command(session, request, args.timeout_seconds, partial(print, file=sys.stderr))
        except asyncio.CancelledError:  # Ctrl-C
            _print_error(f"interrupted; {command.name} continues in the array, and pairctl events shows its outcome")
            raise
        _print_result(command, args, result)
        while command.name == "events" and args.follow:
            await asyncio.sleep(_FOLLOW_SECONDS)
            request = replace(request, arguments=request.arguments | {"after": result["cursor"]})
            result = await run_command(session, request, args.timeout_seconds)
            if result["events"]:
                _print_result(command, args, result)
    return command.exit_status(result)


def _print_result(command: CliCommand, args: argparse.Namespace, result: JsonObject) -> None:
    if text := json.dumps(result, indent=2) if args.json else command.format_result(result):
        print(text, flush=True)


async def _run(args: argparse.Namespace) -> int:
    url, flag = args.array, "--array"
    if args.verb == "resync" and args.swapp:
        url, flag = args.peer, "--peer"  # Figure 4: a swap resync succeeds only at the S-VOL
    async with open_session(url, flag, args) as session:
        exit_code = await _COMMANDS.get(args.verb, _cmd_change_pair)(session, args)
        if args.json and args.verb in PAIR_LIST_VERBS:
            print(json.dumps([as_json(unit) for unit in await _find_selected(session, args)], indent=2))
        return exit_code


def main(arguments: list[str] | None = None) -> int:
    """Run ``pairctl`` and return its exit status. The program name may be a verb's alias, such as ``pairsplit``."""
    program = "pairctl" if arguments is not None else sys.argv[0]
    args = parse_arguments(sys.argv[1:] if arguments is None else arguments, program)
    try:
        if args.management is not None:
            return asyncio.run(_run_management(args.management, args))
        _validate_arguments(args)
        return asyncio.run(_run(args))
    except PairvolError as error:
        _print_error(str(error))
        return EX_ENORMT if args.verb in STATUS_CODE_VERBS else USER_ERROR
    except BrokenPipeError:  # the reader closed the pipe, as `head` does
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # otherwise the flush at exit fails too
        return OK
    except KeyboardInterrupt:
        return INTERRUPTED


if __name__ == "__main__":
    sys.exit(main())
