"""The steps that ``pairvol pair`` and ``pairvol cci`` share: plans, takeovers, and waiting for a copy. [IO]"""

import asyncio
import math
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from storage_model.errors import UserError, list_names
from storage_model.nexus import ANY_ISID, ITNexus
from storage_model.pair.states import PairState
from storage_model.protocol.pair_cdb import PairControlOut, PairOut
from storage_model.protocol.pair_status import ImageState, PairStatus, StatusFlag
from storage_model.shell import format_command
from target.api.commands.pair import PairUsage
from target.api.plan import Plan
from target.management.pair_control.access import PairAccess, Reporter, refresh_status
from target.management.pair_control.display import PairUnit
from target.management.pair_control.exit_codes import EX_VOLCUR, OK
from target.management.pair_control.group_advice import find_takeover_tear
from target.management.pair_control.new_owner import resolve_owner
from target.management.pair_control.operations import select_changed, take_over
from target.management.pair_control.pair_plans import describe_fence_end, plan_change, plan_new_owner, plan_promotion
from target.management.pair_control.progress import GroupProgress, is_restoring, measure_progress
from target.management.pair_control.takeover import TakeoverResult, find_claim, plan_takeover
from target.runtime.output.times import format_time

POLL_SECONDS = 0.2
_FIRST_POLL_SECONDS = 0.01
_PROGRESS_SECONDS = 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class TakeoverOptions:
    """The options of a swap or a takeover. ``owner`` is the new owner of an active/passive quorum disk."""

    is_forced: bool = False
    is_incomplete: bool = False
    is_single: bool = False
    owner: ITNexus | None = None


async def plan_changes(pairs: PairAccess, units: list[PairUnit], command: PairControlOut) -> Plan:
    """Return the effects of a create, split, resync or delete."""
    changed = select_changed(units, command)
    usage = await pairs.fetch_usage(changed)
    plan = sum((plan_change(command, unit.status, usage) for unit in changed), Plan())
    if command.service_action is PairOut.DELETE:  # the winner is part of the quorum disk's pair
        fencing = [unit.status for unit in changed if await _read_winner(pairs, unit)]
        plan += Plan(losses=tuple(describe_fence_end(status.group_name) for status in fencing))
    return plan


async def _read_winner(pairs: PairAccess, unit: PairUnit) -> str:
    """Return the host that has last won the quorum disk ``unit``, or "". A status that a CDB has returned lacks it."""
    if not unit.status.is_won_by_claim:
        return ""
    report = await pairs.report_array([unit.lun])
    return next((each.winner for each in report.health.volumes if each.lun == unit.lun), "")


def check_can_become_writable(units: list[PairUnit], option: str) -> None:
    """Raise UserError if a split with ``option`` can never let hosts write to the secondary of a pair."""
    for status in (unit.status for unit in units):
        name = status.volume_name
        if status.is_won_by_claim:
            problem = f"{option} does not apply to the quorum disk {name}, which only its owner may write"
            raise UserError(problem, fix="omit the option, or split only the other volumes")
        if status.is_active_active:
            problem = f"{option} does not apply to the active/active volume {name}, whose secondary forwards writes"
            raise UserError(problem, fix="omit the option; for a writable copy, export a snapshot")


def check_not_split_read_only(units: list[PairUnit], option: str) -> None:
    """Raise UserError if a pair is split without ``option``, so that only a new split can make it writable."""
    for status in (unit.status for unit in units):
        if status.state is PairState.PSUS and StatusFlag.S_VOL_WRITABLE not in status.flags:
            resync = format_command("pairvol pair resync {:option} --wait", status.selector)
            raise UserError(
                f"{status.volume_name} is already split without {option}, and only a new split can allow writes",
                fix=f"if {status.site_of('s')} may lose its data from the time of the split, overwrite that with"
                f" {resync}, and repeat the command",
            )


async def check_can_delete(pairs: PairAccess, units: list[PairUnit]) -> None:
    """Raise UserError if a replica is half-copied. Only its pair records that, so backups would resume without it.

    The array refuses that for its own replica in any case. This check also covers a dry run, and the peer's replica.
    """
    usage = await pairs.fetch_usage(units)
    for status in (unit.status for unit in units):
        sites = {status.sites.of(status.serial): usage.local}
        # If both sites have taken over, the complete one must be able to delete its pair and overwrite the other.
        if StatusFlag.LINK_UP in status.flags:
            sites[status.peer_name] = usage.peer

        for site, replicas in sites.items():
            if (replica := replicas.get(status.pair_name)) is not None and replica.is_half_copied:
                raise UserError(
                    f"the data of volume {status.volume_name} at {site} is from a copy that never finished",
                    fix=format_command("first restore it, or run pairvol volume accept {} there", status.volume_name),
                )


async def follow_progress(
    pairs: PairAccess,
    units: list[PairUnit],
    report: Reporter,
    is_busy: Callable[[list[PairUnit]], bool],
    timeout_seconds: float = math.inf,
) -> list[PairUnit]:
    """Report the progress of the pairs until they are no longer busy, or until the timeout. Return their status."""
    clock = asyncio.get_running_loop().time
    deadline = clock() + timeout_seconds
    due = clock() + _PROGRESS_SECONDS
    delay_seconds = _FIRST_POLL_SECONDS
    progress = GroupProgress()

    while is_busy(units := await refresh_status(pairs, units)) and clock() < deadline:
        if clock() >= due:
            report.show(progress.measure([unit.status for unit in units]))
            due = clock() + _PROGRESS_SECONDS
        await asyncio.sleep(delay_seconds)
        delay_seconds = min(2 * delay_seconds, POLL_SECONDS)
    return units


def parse_owner(text: str | None) -> ITNexus | None:
    """Return the host or the session that --owner names. Raises UserError."""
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


async def choose_owner(pairs: PairAccess, units: list[PairUnit], given: ITNexus | None) -> ITNexus | None:
    """Return the host that --owner names, if any. Raises UserError if a forced takeover would ignore it."""
    if given is None:
        return None
    return resolve_owner(given, [unit.status for unit in units], await pairs.fetch_usage(units))


def check_incomplete(units: list[PairUnit]) -> None:
    """Raise UserError if the takeover is only a swap, to which --incomplete does not apply."""
    if all(StatusFlag.LINK_UP in unit.status.flags for unit in units):
        problem = f"--incomplete applies only to a takeover without {units[0].status.peer_name}, which is connected"
        raise UserError(problem, fix="omit the option, or choose the data to keep with pairvol pair resync --from SITE")


async def add_group_members(pairs: PairAccess, units: list[PairUnit], groups: set[str]) -> list[PairUnit]:
    """Return ``units``, followed by the other pairs of ``groups``."""
    found = await pairs.find(groups) if groups else []
    luns = {unit.lun for unit in units}
    return units + [each for each in found if each.status.group_name in groups and each.lun not in luns]


async def plan_takeovers(
    pairs: PairAccess,
    units: list[PairUnit],
    options: TakeoverOptions,
    at_peer: Callable[[Sequence[PairUnit]], PairAccess] | None = None,
) -> Plan:
    """Return the effects of making this site the primary, or the peer that ``at_peer`` reaches.

    The plan includes the other pairs of a group that the array takes over or restores only as a whole. Raises
    TakeoverImpossible or UserError.
    """
    groups = {unit.status.group_name for unit in units if _moves_with_group(unit.status)}
    units = await add_group_members(pairs, units, groups)
    if options.is_single and len(units) > 1 and not _can_swap_alone(units[0].status):
        raise UserError(
            f"--single: group {min(groups)} changes its primary site only as a whole", fix="omit the option"
        )

    usage = await pairs.fetch_usage(units)
    if at_peer is not None:
        # Plan from the view of the site that becomes the primary.
        units = await refresh_status(at_peer(units), units)
        usage = PairUsage(usage.peer, usage.local)

    plan = Plan()
    for unit in units:
        status = unit.status
        method = plan_takeover(status, force=options.is_forced, owner=options.owner).method
        plan += plan_promotion(method, status, usage, is_incomplete=options.is_incomplete)
        if claim := find_claim(status, options.owner):
            plan += plan_new_owner(status, claim, await _read_winner(pairs, unit))

    # A forced takeover of only part of a group tears it: the other members keep their primary at the peer.
    disconnected = [unit.status for unit in units if StatusFlag.LINK_UP not in unit.status.flags]
    if options.is_forced and disconnected:
        group = await add_group_members(pairs, units, {disconnected[0].group_name})
        if tear := find_takeover_tear(disconnected, [unit.status for unit in group]):
            plan += Plan(losses=(tear,))
    return plan


def _moves_with_group(status: PairStatus) -> bool:
    return status.has_auto_failover or (status.image is not None and status.image.state.is_restore_due)


def _can_swap_alone(status: PairStatus) -> bool:
    return StatusFlag.LINK_UP in status.flags and not status.arbiter


async def take_over_and_restore(
    pairs: PairAccess, units: list[PairUnit], options: TakeoverOptions, report: Reporter
) -> dict[str, int]:
    """Make this site the primary, wait for any restore that this starts, and return CCI's result for each pair."""
    results = await take_over(
        pairs,
        units,
        report,
        force=options.is_forced,
        incomplete=options.is_incomplete,
        owner=options.owner,
        wait_for_restore=partial(_wait_while_restoring, pairs, units, report),
    )

    has_failed = max(results.values()) > TakeoverResult.PVOL_PSUE  # CCI's errors have higher numbers
    if options.is_incomplete or has_failed:
        return results
    exit_code = await wait_for_restore(pairs, units, report)
    return {name: exit_code or result for name, result in results.items()}


async def wait_for_restore(pairs: PairAccess, before: Sequence[PairUnit], report: Reporter) -> int:
    """Show the progress of the restore that a takeover has started, until it ends. Return OK or the exit status.

    ``before`` has the status of the selected pairs before the takeover. Their whole groups may be restored.
    """
    images = [image for unit in before if (image := unit.status.image) and image.state.is_restore_due]
    if not images:
        return OK

    selected = {unit.status.pair_name for unit in before}
    after = await _wait_while_restoring(pairs, before, report)
    if failed := list(filter(_has_failed, after)):
        problem = failed[0].image.problem if failed[0].image else ""
        names = list_names([each.pair_name for each in failed])
        return report.fail(names, EX_VOLCUR, f"cannot restore the resync image: {problem}; see pairvol health")
    if any(each.image and each.image.state is ImageState.RESTORABLE for each in after if each.pair_name in selected):
        return OK  # no forced takeover was needed

    taken_at = format_time(images[0].created_at)
    report.note(
        list_names(sorted(selected)),
        f"restored the data from before the resync of {taken_at}; the WWIDs are new, so reattach the hosts"
        " (see recovery.md#site-loss-during-a-resync)",
    )
    return OK


async def _wait_while_restoring(pairs: PairAccess, units: Sequence[PairUnit], report: Reporter) -> list[PairStatus]:
    """Show the progress while the groups of ``units`` restore a resync image. Return the status of their pairs."""
    groups = {unit.status.group_name for unit in units}
    while True:
        statuses = [unit.status for unit in await pairs.find(groups) if unit.status.group_name in groups]
        if not any(map(is_restoring, statuses)):
            return statuses
        report.show(measure_progress(statuses))
        await asyncio.sleep(POLL_SECONDS)


def _has_failed(status: PairStatus) -> bool:
    """Return True for a pair whose takeover has committed, but whose restore has failed."""
    return status.image is not None and status.image.state.has_restore_failed
