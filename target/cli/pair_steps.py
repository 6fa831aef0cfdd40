"""The steps that ``pairvol pair`` and ``pairvol cci`` share: plans, takeovers, and waiting for a copy. [IO]"""

import argparse
import asyncio
import re
import sys
from collections.abc import Callable, Sequence
from datetime import datetime
from functools import partial

from initiator_shim.initiator.command_executor import CommandExecutor
from initiator_shim.initiator.transport import IscsiSession
from initiator_shim.pair_control.display import PairUnit
from initiator_shim.pair_control.exit_codes import EX_VOLCUR, OK
from initiator_shim.pair_control.new_owner import (
    check_needs_no_owner,
    describe_ownerless,
    list_disconnected_disks,
    resolve_owner,
)
from initiator_shim.pair_control.operations import Reporter, find_pairs, select_changed, take_over
from initiator_shim.pair_control.pair_plans import plan_change, plan_new_owner, plan_promotion
from initiator_shim.pair_control.progress import CopyProgress
from initiator_shim.pair_control.takeover import TakeoverResult, find_claim, plan_takeover
from storage_model.errors import UserError
from storage_model.health.group_advice import find_takeover_tear
from storage_model.health.report import list_names
from storage_model.management.pair import PairUsage
from storage_model.management.plan import Plan
from storage_model.nexus import ANY_ISID, ITNexus
from storage_model.pair.states import PairState
from storage_model.protocol.pair_cdb import PairControlOut
from storage_model.protocol.pair_status import ImageState, PairStatus, StatusFlag
from target.cli.live_output import LiveOutput
from target.cli.peer_pairs import PeerPairs
from target.cli.selection import POLL_SECONDS, fetch_usage, refresh_status

_PROGRESS_SECONDS = 1.0


async def plan_changes(
    session: IscsiSession, units: list[PairUnit], command: PairControlOut, args: argparse.Namespace
) -> Plan:
    """Return the effects of a create, split, resync or delete."""
    changed = select_changed(units, command)
    usage = await fetch_usage(session, changed, args)
    return sum((plan_change(command, unit.status, usage) for unit in changed), Plan())


def check_can_become_writable(units: list[PairUnit], option: str) -> None:
    """Raise UserError if a split with ``option`` would not let hosts write to the secondary of each pair."""
    for status in (unit.status for unit in units):
        name = status.volume_name
        if status.is_won_by_claim:
            problem = f"{option} does not apply to the quorum disk {name}, which only its owner may write"
            raise UserError(problem, fix="omit the option, or split only the other volumes")
        if status.is_stretched:
            problem = f"{option} does not apply to the active/active volume {name}, whose secondary forwards writes"
            raise UserError(problem, fix="omit the option; for a writable copy, export a snapshot")
        is_read_only = status.state is PairState.PSUS and StatusFlag.S_VOL_WRITABLE not in status.flags
        if is_read_only and len(units) > 1:  # the array refuses a single pair, but skips it in a group
            problem = f"{name} is already split without {option}"
            raise UserError(problem, fix=f"first run pairvol pair resync {status.selector}")


async def follow_progress(
    session: CommandExecutor, units: list[PairUnit], args: argparse.Namespace, is_busy: Callable[[list[PairUnit]], bool]
) -> list[PairUnit]:
    """Show the progress of the pairs on standard error until they are no longer busy, and return their status."""
    progress, output, clock = CopyProgress(), LiveOutput(sys.stderr), asyncio.get_running_loop().time
    due = clock() + _PROGRESS_SECONDS
    while is_busy(units := await refresh_status(session, units, args)):
        if clock() >= due:
            output.show(progress.format_lines(units, clock()))
            due = clock() + _PROGRESS_SECONDS
        await asyncio.sleep(POLL_SECONDS)
    output.show(())
    return units


def add_owner(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--owner",
        metavar="HOST",
        help="the host at this site that becomes the owner of an active/passive quorum disk: its IQN, or the part after"
        " the colon. IQN,i,0xISID[,t,0xTAG] selects one of its sessions",
    )


def parse_owner(text: str | None) -> ITNexus | None:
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
    return ITNexus(match[1], bytes.fromhex(match[2]) if match[2] else ANY_ISID, tag)


async def choose_owner(
    session: IscsiSession, units: list[PairUnit], args: argparse.Namespace, report: Reporter
) -> ITNexus | None:
    """Return the host that --owner names. Raises UserError if a forced takeover needs it, or would ignore it."""
    statuses = [unit.status for unit in units]
    if (given := parse_owner(args.owner)) is not None:
        return resolve_owner(given, statuses, await fetch_usage(session, units, args))
    for disk in list_disconnected_disks(statuses):
        if not disk.local_owner:
            check_needs_no_owner(disk, await fetch_usage(session, units, args))
            advice = "to name one later, repeat the takeover with --owner HOST"
            report.note(disk.pair_name, f"warning: {describe_ownerless(disk)}; {advice}")
    return None


def check_incomplete(units: list[PairUnit], args: argparse.Namespace) -> None:
    """Raise UserError if --incomplete is given for a takeover that is only a swap."""
    if args.incomplete and all(StatusFlag.LINK_UP in unit.status.flags for unit in units):
        problem = f"--incomplete applies only to a takeover without {units[0].status.peer_name}, which is connected"
        raise UserError(problem, fix="omit the option, or choose the data to keep with pairvol pair resync --from SITE")


async def add_group_members(
    session: IscsiSession, units: list[PairUnit], args: argparse.Namespace, groups: set[str]
) -> list[PairUnit]:
    """Return ``units``, followed by the other pairs of ``groups``."""
    found = await find_pairs(session, args.timeout_seconds, groups) if groups else []
    luns = {unit.lun for unit in units}
    return units + [each for each in found if each.status.group_name in groups and each.lun not in luns]


async def plan_takeovers(
    session: IscsiSession,
    units: list[PairUnit],
    args: argparse.Namespace,
    owner: ITNexus | None,
    *,
    is_forced: bool,
    is_at_peer: bool = False,
) -> Plan:
    """Return the effects of making this site, or the peer, the primary. Raises TakeoverImpossible or UserError.

    The plan includes the other pairs of a group that the array takes over or restores only as a whole.
    """
    groups = {unit.status.group_name for unit in units if _moves_with_group(unit.status)}
    units = await add_group_members(session, units, args, groups)
    if args.single and len(units) > 1 and not _can_swap_alone(units[0].status):
        raise UserError(
            f"--single: group {min(groups)} changes its primary site only as a whole", fix="omit the option"
        )
    usage, plan = await fetch_usage(session, units, args), Plan()
    if is_at_peer:
        units, usage = await refresh_status(PeerPairs(session, units), units, args), PairUsage(usage.peer, usage.local)
    for status in (unit.status for unit in units):
        method = plan_takeover(status, force=is_forced, owner=owner).method
        plan += plan_promotion(method, status, usage, is_incomplete=args.incomplete)
        if claim := find_claim(status, owner):
            plan += plan_new_owner(status, claim)
    if is_forced and (taken := [unit.status for unit in units if StatusFlag.LINK_UP not in unit.status.flags]):
        group = await add_group_members(session, units, args, {taken[0].group_name})
        if tear := find_takeover_tear(taken, [unit.status for unit in group]):
            plan += Plan(losses=(tear,))
    return plan


def _moves_with_group(status: PairStatus) -> bool:
    return status.is_stretched or (status.image is not None and status.image.state.is_restore_due)


def _can_swap_alone(status: PairStatus) -> bool:
    return StatusFlag.LINK_UP in status.flags and not status.arbiter


async def take_over_and_restore(
    session: IscsiSession, units: list[PairUnit], args: argparse.Namespace, owner: ITNexus | None, report: Reporter
) -> dict[str, int]:
    """Make this site the primary, wait for any restore that this starts, and return CCI's result for each pair."""
    timeout = args.timeout_seconds
    wait = partial(_wait_while_restoring, session, units, timeout, report)
    results = await take_over(
        session,
        units,
        timeout,
        report,
        force=args.force,
        incomplete=args.incomplete,
        owner=owner,
        wait_for_restore=wait,
    )
    if args.incomplete or max(results.values()) > TakeoverResult.PVOL_PSUE:
        return results
    exit_code = await wait_for_restore(session, units, timeout, report)
    return {name: exit_code or result for name, result in results.items()}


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
    pairs = await _wait_while_restoring(executor, before, timeout, report)
    if failed := list(filter(_has_failed, pairs)):
        problem = failed[0].image.problem if failed[0].image else ""
        names = list_names([each.pair_name for each in failed])
        return report.fail(names, EX_VOLCUR, f"cannot restore the resync image: {problem}; see pairvol health")
    if any(each.image and each.image.state is ImageState.RESTORABLE for each in pairs if each.pair_name in selected):
        return OK  # no forced takeover was needed
    taken_at = datetime.fromtimestamp(images[0].created_at).isoformat(" ")
    report.note(
        list_names(sorted(selected)),
        f"restored the data from before the resync of {taken_at}; the WWIDs are new, so rescan the hosts"
        " (see recovery.md#site-loss-during-a-resync)",
    )
    return OK


async def _wait_while_restoring(
    executor: CommandExecutor, units: Sequence[PairUnit], timeout: float, report: Reporter
) -> list[PairStatus]:
    """Show the progress while the groups of ``units`` restore a resync image. Return the status of their pairs."""
    groups, shown = {unit.status.group_name for unit in units}, ""
    while True:
        pairs = [
            unit.status for unit in await find_pairs(executor, timeout, groups) if unit.status.group_name in groups
        ]
        running = [each.image for each in pairs if each.image and each.image.state is ImageState.RESTORING]
        if not running:
            return pairs
        done, total = sum(each.restored_bytes for each in running), sum(each.restore_bytes for each in running)
        line = f"restoring the resync image: {100 * done // total} %" if total else "checking the resync image"
        if line != shown:
            report.note(list_names(sorted(unit.status.pair_name for unit in units)), line)
            shown = line
        await asyncio.sleep(POLL_SECONDS)


def _has_failed(status: PairStatus) -> bool:
    """Return True for a pair whose takeover has committed, but whose restore has failed."""
    return status.image is not None and status.image.state.has_restore_failed
