"""The commands of ``pairvol pair``, ``volume verify`` and ``volume activate``. [IO]

They send the same pair-control commands as ``pairvol cci``, but name sites instead of roles, and present a plan. Each
change is one commit of the pair, which is conditional on the epoch that its plan has seen if it depends on a role. A
command therefore needs neither the command lock nor an intent, and nothing retries it after a failure.
"""

import math
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from typing import NoReturn, Protocol

from storage_model.errors import UserError
from storage_model.options.sizes import parse_copy_rate
from storage_model.pair.protection import Protection
from storage_model.pair.states import PairRole, PairState, Side
from storage_model.pair.timeouts import REPLACEMENT_WAIT_SECONDS
from storage_model.protocol.pair_cdb import PairControlOut, PairOption, PairOut
from storage_model.protocol.pair_json import INCONSISTENT_SIDES
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from storage_model.shell import format_command
from target.api.advice import format_chain
from target.api.commands.pair import (
    ActivateRequest,
    ActivateResult,
    PairResult,
    PairUsage,
    PairVerifyResult,
    ResyncRequest,
    SplitRequest,
    SwapRequest,
    TakeoverRequest,
    ThrottleRequest,
    ThrottleResult,
    VerifyRequest,
    WaitRequest,
    WaitState,
)
from target.api.health_report import Kind, VolumeHealth
from target.api.plan import Loss, LossKind, Plan
from target.api.progress import Progress
from target.management.pair_control.access import PairAccess, Reporter, refresh_status
from target.management.pair_control.display import PairUnit, format_protection, is_in_target_state
from target.management.pair_control.group_advice import (
    advise_recreation,
    find_resync_tear,
)
from target.management.pair_control.hints import general_hint
from target.management.pair_control.operations import (
    change_pairs,
    check_change,
    check_verify,
    select_changed,
    set_copy_rate,
    start_verify,
    summarize_verify,
    take_over,
)
from target.management.pair_control.pair_plans import describe_writable_split
from target.management.pair_control.progress import is_copying, is_copying_or_verifying, is_verifying
from target.management.pair_control.selection import (
    Selection,
    fetch_problems,
    find_selected,
    find_volume,
    index_volumes,
)
from target.management.pair_control.steps import (
    TakeoverOptions,
    add_group_members,
    check_can_become_writable,
    check_incomplete,
    check_not_split_read_only,
    choose_owner,
    follow_progress,
    parse_owner,
    plan_changes,
    plan_takeovers,
    take_over_and_restore,
)
from target.management.pair_control.takeover import TakeoverImpossible

_SETTLE_SECONDS = 0.9
"""How long a command waits for the end of a resync that has nothing to copy, or for the peer's commit of a swap."""

_IS_REACHED: dict[WaitState, Callable[[PairStatus], bool]] = {
    "in-sync": lambda status: status.is_in_sync,
    "protected": lambda status: status.protection is Protection.PROTECTED,
    "copying": is_copying,
    "split": lambda status: status.replication_state is PairState.PSUS,
    "suspended": lambda status: status.state is PairState.PSUE,
    "armed": lambda status: status.is_armed,
}


class TwoSiteAccess(PairAccess, Protocol):
    """The pairs of an array that can also reach the replicas of its peer."""

    def at_peer(self, units: Sequence[PairUnit]) -> PairAccess:
        """Return an access on which the LUNs of ``units`` address the peer's replicas. Other LUNs stay local."""


class _Refused(UserError):
    """The refusal of a command because of the state of a pair."""


@dataclass(frozen=True, slots=True)
class Operator(Reporter):
    """The operator of one command. ``present`` is as ``Context.present``, and a failure raises UserError."""

    present: Callable[[Plan], Awaitable[None]]

    def fail(self, name: str, exit_code: int, text: str) -> NoReturn:
        raise _Refused(f"{self.verb} {name}: {text}", fix="")  # the text ends with the hint


@asynccontextmanager
async def _explaining(pairs: PairAccess, units: Sequence[PairUnit], operator: Operator) -> AsyncIterator[None]:
    """Report the array's problems if a pair refuses the command of the block."""
    try:
        yield
    except _Refused:
        await _explain(pairs, units, operator)
        raise


async def _explain(pairs: PairAccess, units: Sequence[PairUnit], operator: Operator) -> None:
    for line in await fetch_problems(pairs, units):
        operator.show(Progress(line, is_note=True))


async def _miss_goal(pairs: PairAccess, units: list[PairUnit], operator: Operator, name: str, text: str) -> PairResult:
    """Return the result of a command that has ended without reaching its goal."""
    operator.note(name, text)
    await _explain(pairs, units, operator)
    return PairResult(await _summarize(pairs, units), problem=text)


async def _finish(pairs: PairAccess, units: list[PairUnit], operator: Operator) -> PairResult:
    """Return the volumes as they are after a command. A resync that has nothing to copy gets a moment to end."""

    def is_ending(units: Sequence[PairUnit]) -> bool:
        return any(is_copying(each.status) and not each.status.differing_bytes for each in units)

    await follow_progress(pairs, units, operator, is_ending, _SETTLE_SECONDS)
    return PairResult(await _summarize(pairs, units))


async def _add_wwid_changes(
    pairs: PairAccess, units: Sequence[PairUnit], before: PairUsage, result: PairResult
) -> PairResult:
    """Return ``result`` with the WWIDs that have changed since ``before``, at either site."""
    after = await pairs.fetch_usage(units)
    return replace(result, wwid_changes=after.find_wwid_changes(before, [unit.status for unit in units]))


async def _summarize(pairs: PairAccess, units: Sequence[PairUnit]) -> tuple[VolumeHealth, ...]:
    report = await pairs.report_array([unit.lun for unit in units])
    by_lun = {each.lun: each for each in report.health.volumes}
    return tuple(by_lun[unit.lun] for unit in units if unit.lun in by_lun)


def _name_losses(plan: Plan, name: str, units: Sequence[PairUnit]) -> Plan:
    """Return ``plan`` with ``name``, which has selected ``units``, as the object of their losses."""
    return plan.for_group(name, [unit.status.pair_name for unit in units])


async def _change(
    pairs: PairAccess,
    units: list[PairUnit],
    operator: Operator,
    name: str,
    command: PairControlOut,
    plan: Plan,
    *,
    is_rebuild: bool = False,
) -> None:
    """Split or resync the pairs, with ``plan`` in addition to the command's own effects."""

    async def confirm_no_snapshot() -> None:
        operator.note(name, "the snapshot before the repair has failed; the log of the overwritten site has the cause")
        loss = Loss(LossKind.SNAPSHOTS, name, f"the mismatches of {name} may be overwritten without a snapshot")
        await operator.present(Plan(losses=(loss,)))

    async with _explaining(pairs, units, operator):
        if not is_rebuild:
            check_change(select_changed(units, command), command, operator)
        plan += await plan_changes(pairs, units, command)
        await operator.present(_name_losses(plan, name, units))
        await change_pairs(pairs, units, command, operator, confirm_no_snapshot)


async def split(pairs: PairAccess, operator: Operator, request: SplitRequest) -> PairResult:
    """Suspend the replication of a volume or a group."""
    units = await find_selected(pairs, Selection(request.name, request.single))
    if request.writable:
        check_can_become_writable(units, "--writable")
        check_not_split_read_only(units, "--writable")
    pending = [unit.status for unit in units if not _is_split_as(unit.status, request)]
    if not pending:
        await operator.present(Plan())
        return await _finish(pairs, units, operator)

    options = PairOption.NONE if request.readable else PairOption.S_VOL_UNREADABLE
    plan = Plan()
    if request.writable:
        options = PairOption.S_VOL_WRITABLE
        plan = Plan(losses=tuple(map(describe_writable_split, pending)))
    elif any(each.replication_state is PairState.PSUS for each in pending):
        options |= PairOption.FORCE  # only the access to the secondary changes
    await _change(pairs, units, operator, request.name, PairControlOut(PairOut.SPLIT, options), plan)

    if request.readable:
        for status in (unit.status for unit in await refresh_status(pairs, units)):
            if status.state is PairState.PSUS and status.can_reject_split_reads and not status.is_s_vol_open:
                text = "it is split, but --readable needs this release at both sites; upgrade, and repeat the command"
                return await _miss_goal(pairs, units, operator, status.volume_name, text)
    return await _finish(pairs, units, operator)


def _is_split_as(status: PairStatus, request: SplitRequest) -> bool:
    if status.replication_state is not PairState.PSUS:
        return False
    if (StatusFlag.S_VOL_WRITABLE in status.flags) is not request.writable:
        return False
    return request.writable or not status.can_reject_split_reads or status.is_s_vol_open is request.readable


async def resync(pairs: PairAccess, operator: Operator, request: ResyncRequest) -> PairResult:
    """Resume the replication of a volume or a group."""
    check_resync(request)
    name = request.name
    units = await find_selected(pairs, Selection(name, request.single))
    is_rebuild = await _is_rebuild(pairs, units[0].status, request.source)
    if not is_rebuild:  # a rebuild ends the tiebreak itself
        units = await _wait_for_tiebreak(pairs, units, operator)

    usage = await pairs.fetch_usage(units)
    _check_one_has_taken_over(units, usage, request.source)
    command = build_resync(units, request.source, is_incomplete=request.incomplete)

    losses = []
    if request.incomplete:
        losses.append(Loss(LossKind.DATA, name, f"{name} may lack writes, or be inconsistent, at both sites"))
    # A tear is a group whose volumes end up with the data of different sites.
    if request.source is not None and (tear := await _find_tear(pairs, units, command, request.source)):
        losses.append(tear)
    if is_rebuild:
        text = f"any data of {name} at {units[0].status.peer_name}, which has lost its state, is overwritten"
        losses.append(Loss(LossKind.DATA, name, text))

    if all(_is_resynced(unit.status, usage, command, request.source) for unit in units):
        await operator.present(Plan())
    else:
        try:
            await _change(pairs, units, operator, name, command, Plan(losses=tuple(losses)), is_rebuild=is_rebuild)
        except _Refused:  # the automatic resync may have started meanwhile
            units = await refresh_status(pairs, units)
            now = await pairs.fetch_usage(units)
            if not all(_is_resynced(unit.status, now, command, request.source) for unit in units):
                raise

    result = await _finish_resync(pairs, units, operator, should_wait=request.wait)
    return await _add_wwid_changes(pairs, units, usage, result)


async def _wait_for_tiebreak(pairs: PairAccess, units: list[PairUnit], operator: Operator) -> list[PairUnit]:
    """Return the status after a pending tiebreak, because it is obsolete until then. Raises UserError."""

    def is_pending(units: Sequence[PairUnit]) -> bool:
        return any(each.status.awaits_tiebreak for each in units)

    if is_pending(units):
        units = await follow_progress(pairs, units, operator, is_pending, REPLACEMENT_WAIT_SECONDS)
    if is_pending(units):
        problem = f"{units[0].status.group_name}: the tiebreak is not decided, so no resync can start"
        raise UserError(problem, fix="repair the link or the witness, and repeat the command; see pairvol health")
    return units


async def _finish_resync(
    pairs: PairAccess, units: list[PairUnit], operator: Operator, *, should_wait: bool
) -> PairResult:
    if should_wait:
        after = await follow_progress(pairs, units, operator, is_copying_or_verifying)
        for status in (unit.status for unit in after):
            if not status.is_in_sync:
                text = f"it is now {status.state_name}; see pairvol health"
                return await _miss_goal(pairs, after, operator, status.volume_name, text)
    return await _finish(pairs, units, operator)


def _check_one_has_taken_over(units: Sequence[PairUnit], usage: PairUsage, source: str | None) -> None:
    """Raise UserError if both sites have taken over, because the pair then cannot connect."""
    for status in (unit.status for unit in units if StatusFlag.LINK_UP not in unit.status.flags):
        replicas = (site.get(status.pair_name) for site in (usage.local, usage.peer))
        if all(each is not None and each.has_taken_over for each in replicas):
            site = "the site whose data you keep"
            if source is not None:
                site = status.sites.of(status.serial) if _is_this_site(status, "--from", source) else status.peer_name
            command = format_chain(advise_recreation(status.group_name))
            raise UserError(
                f"both sites have taken over {status.group_name}, so no resync can join the replicas",
                fix=f"stop the hosts, which lose their reservations, and run at {site}: {command}",
            )


def _is_resynced(status: PairStatus, usage: PairUsage, command: PairControlOut, source: str | None) -> bool:
    """Return True if a resync from the site ``source``, or else from the primary, is running or not needed."""
    if source is None:
        return is_in_target_state(command, status)
    is_from_primary = _is_this_site(status, "--from", source) is (status.role is PairRole.P_VOL)
    if is_copying(status):
        replica = usage.local.get(status.pair_name)
        is_same_source = replica is not None and replica.copy_source is (Side.P_VOL if is_from_primary else Side.S_VOL)
        return is_same_source and StatusFlag.LINK_UP in status.flags and not status.mismatches
    is_in_sync = status.state is PairState.PAIR and status.is_in_sync
    return is_in_sync and is_from_primary and not status.verify_differing_bytes


def check_resync(request: ResyncRequest) -> None:
    """Raise UserError if the options contradict each other."""
    if request.incomplete and request.source is None:
        raise UserError(
            "--incomplete requires --from SITE",
            fix="add --from with the site whose data to keep, such as --from berlin",
        )


async def _find_tear(pairs: PairAccess, units: list[PairUnit], command: PairControlOut, source: str) -> Loss | None:
    """Return the loss if a resync from the site ``source`` leaves the group with the data of both sites."""
    first = units[0].status
    site = first.sites.of(first.serial) if _is_this_site(first, "--from", source) else first.peer_name
    group = await add_group_members(pairs, units, {first.group_name})
    resynced = [unit.status for unit in select_changed(units, command)]
    return find_resync_tear(resynced, [unit.status for unit in group], site)


async def _is_rebuild(pairs: PairAccess, status: PairStatus, source: str | None) -> bool:
    """Return True for a resync from this site, while a peer that has lost its state waits to be accepted."""
    if source not in (status.site, status.serial) or StatusFlag.LINK_UP in status.flags:
        return False
    return any(each.kind is Kind.PEER_LOST_STATE for each in (await pairs.report_array()).health.findings)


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
    changed = [unit.status for unit in select_changed(units, command)]
    first = changed[0]
    is_source_here = source is not None and _is_this_site(first, "--from", source)
    is_primary_here = first.role is PairRole.P_VOL

    # Without --from, name a source only at the secondary of split pairs, which would refuse a plain resync.
    if source is None and (is_primary_here or any(status.state is not PairState.PSUS for status in changed)):
        return command
    if any(status.role is not first.role for status in changed):
        raise UserError(f"group {first.group_name} has primaries at both sites", fix="pairvol health has the commands")

    # The named source is the primary if both are this site, or if both are the peer.
    is_from_primary = source is None or is_source_here == is_primary_here
    side = PairOption.GOOD_P_VOL if is_from_primary else PairOption.GOOD_S_VOL
    inconsistent = {name for status in changed for flag, name in INCONSISTENT_SIDES.items() if flag in status.flags}
    is_only_source_inconsistent = inconsistent == {"p" if is_from_primary else "s"}
    if len(changed) > 1 and not is_incomplete and is_only_source_inconsistent:
        # The array would resume those copies from the other site, and so mix the data of both sites in the group.
        problem = (
            f"group {first.group_name} is inconsistent at {source or 'its primary site'}, after an interrupted copy"
        )
        raise UserError(problem, fix="resync it from the other site, or add --incomplete")

    options = side | (PairOption.FORCE if is_incomplete else PairOption.NONE)
    return replace(command, options=options, expected_epoch=first.epoch)


async def _select_promoted(pairs: PairAccess, selection: Selection) -> list[PairUnit]:
    """Return the selected pairs. A volume selects its whole group if that has an active/passive quorum disk."""
    units = await find_selected(pairs, selection)
    if selection.is_single:
        return units
    members = await add_group_members(pairs, units, {unit.status.group_name for unit in units})
    return members if any(unit.status.is_won_by_claim for unit in members) else units


def _find_disconnected(units: Sequence[PairUnit]) -> PairStatus | None:
    return next((unit.status for unit in units if StatusFlag.LINK_UP not in unit.status.flags), None)


async def swap(pairs: TwoSiteAccess, operator: Operator, request: SwapRequest) -> PairResult:
    """Make this site the primary, or the site that the request names. Both sites must be connected.

    Raises UserError.
    """
    name = request.name
    units = await _select_promoted(pairs, Selection(name, request.single, site_option="--to"))
    first = units[0].status
    is_at_peer = request.to is not None and not _is_this_site(first, "--to", request.to)
    if (lost := _find_disconnected(units)) is not None:
        fix = (
            "see pairvol health"
            if is_at_peer
            else format_command("if it is lost, run pairvol pair takeover {}", lost.group_name)
        )
        raise UserError(f"swap {name}: {lost.peer_name} is not connected", fix=fix)

    options = TakeoverOptions(is_single=request.single)
    async with _explaining(pairs, units, operator):
        try:
            plan = await plan_takeovers(pairs, units, options, pairs.at_peer if is_at_peer else None)
        except TakeoverImpossible as error:
            operator.fail(name, error.exit_code, str(error))
        await operator.present(plan)
        if request.to is None and not plan.actions:
            other = first.peer_site or first.peer_serial
            operator.note(name, format_command("this is the primary site already; to change that, add --to {}", other))

        if is_at_peer:
            # The site that becomes the primary requests the swap. This one may apply the commit a moment later.
            peer = pairs.at_peer(units)
            await take_over(peer, await refresh_status(peer, units), operator)
            await follow_progress(pairs, units, operator, _has_primary, _SETTLE_SECONDS)
        else:
            await take_over_and_restore(pairs, units, options, operator)
    return await _finish(pairs, units, operator)


def _has_primary(units: Sequence[PairUnit]) -> bool:
    return any(unit.status.role is PairRole.P_VOL for unit in units)


async def takeover(pairs: PairAccess, operator: Operator, request: TakeoverRequest) -> PairResult:
    """Make this site the primary, if necessary without the peer.

    A replica whose resync was interrupted is restored from its resync image, if it has one, and the command waits for
    that. ``request.incomplete`` instead promotes the replica as it is, even if it is stale or inconsistent.
    ``request.owner`` names the host that becomes the owner of an active/passive quorum disk.
    """
    name = request.name
    given_owner = parse_owner(request.owner)
    units = await _select_promoted(pairs, Selection(name, request.single))
    if request.incomplete:
        check_incomplete(units)
    owner = await choose_owner(pairs, units, given_owner)

    options = TakeoverOptions(is_forced=True, is_incomplete=request.incomplete, is_single=request.single, owner=owner)
    group = await add_group_members(pairs, units, {unit.status.group_name for unit in units})  # it may move as a whole
    usage_before = await pairs.fetch_usage(group)  # to report which WWIDs the takeover changes

    async with _explaining(pairs, units, operator):
        try:
            plan = await plan_takeovers(pairs, units, options)
        except TakeoverImpossible as error:
            operator.fail(name, error.exit_code, str(error))
        await operator.present(_name_losses(plan, name, units))
        if _find_disconnected(units) is None and plan.actions:
            operator.note(name, f"{units[0].status.peer_name} is connected, so this is a swap, which loses nothing")

        # Force only if the operator has accepted its losses.
        await take_over_and_restore(pairs, units, replace(options, is_forced=bool(plan.losses)), operator)

    result = await _finish(pairs, units, operator)
    return await _add_wwid_changes(pairs, group, usage_before, result)


async def throttle(pairs: TwoSiteAccess, operator: Operator, request: ThrottleRequest) -> ThrottleResult:
    """Set the copy rate at this site and, if it accepts that, at the peer."""
    rate = parse_copy_rate(request.rate, "RATE")
    units = await find_selected(pairs, Selection(request.name, request.single))
    peer = pairs.at_peer(units)
    try:
        at_peer = await refresh_status(peer, units)
    except UserError:  # the peer is down, or the link is not authenticated
        at_peer = []

    changed = {unit.lun for unit in units + at_peer if unit.status.copy_rate != rate}
    names = (unit.status.volume_name for unit in units if unit.lun in changed)
    await operator.present(Plan(tuple(f"set the copy rate of {name} to {request.rate}" for name in names)))

    async with _explaining(pairs, units, operator):
        await set_copy_rate(pairs, units, rate, operator)
    try:
        await set_copy_rate(peer, at_peer, rate, operator)
    except UserError:
        at_peer = []

    status = units[0].status
    # The primary's rate governs a copy. An empty at_peer means that the rate could not be set at the peer.
    if not at_peer and any(unit.status.role is PairRole.S_VOL for unit in units):
        operator.note(request.name, f"no effect until a swap; set the rate at {status.peer_name}")
    only_site = None if at_peer else status.sites.of(status.serial)
    return ThrottleResult(request.name, rate, only_site, await _summarize(pairs, units))


async def wait(pairs: PairAccess, operator: Operator, request: WaitRequest) -> PairResult:
    """Wait until the pairs have reached a state, or until the timeout. Raises UserError."""
    name = request.name
    units = await find_selected(pairs, Selection(name, request.single))
    if request.state == "armed":
        units = [unit for unit in units if unit.status.is_won_by_claim]
        if not units:
            raise UserError(f"{name} has no active/passive quorum disk to be armed", fix="wait for in-sync")

    def is_pending(units: Sequence[PairUnit]) -> bool:
        return bool(_list_pending(units, request.state))

    seconds = math.inf if request.timeout is None else request.timeout
    units = await follow_progress(pairs, units, operator, is_pending, seconds)
    if not (pending := _list_pending(units, request.state)):
        return await _finish(pairs, units, operator)

    states = [f"{unit.status.volume_name} is {unit.status.state_name}" for unit in pending]
    reasons = format_protection(pending) if request.state == "protected" else states
    return await _miss_goal(pairs, units, operator, name, f"timed out after {seconds:g} s; {'; '.join(reasons)}")


def _list_pending(units: Sequence[PairUnit], state: WaitState) -> list[PairUnit]:
    """Return the pairs that are not in ``state``. Raises UserError if one can never reach it."""
    pending = [unit for unit in units if not _IS_REACHED[state](unit.status)]
    for status in (unit.status for unit in pending):
        if status.role is PairRole.SMPL:
            raise UserError(f"{status.volume_name} is not replicated", fix="see pairvol health")
        if state == "protected" and not status.has_auto_failover:
            raise UserError(
                f"{status.volume_name} has no automatic failover, so it never becomes protected", fix="wait for in-sync"
            )
    return pending


async def verify(pairs: TwoSiteAccess, operator: Operator, request: VerifyRequest) -> PairVerifyResult:
    """Compare the replicas of a volume or a group, at the primary site of each volume."""
    units = await find_selected(pairs, Selection(request.name, request.single))
    primaries = pairs.at_peer([unit for unit in units if unit.status.role is PairRole.S_VOL])
    units = await refresh_status(primaries, units)

    idle = [unit for unit in units if not is_verifying(unit.status)]
    check_verify(idle, operator)
    actions = (f"compare the replicas of {unit.status.volume_name}, and record the differences" for unit in idle)
    await operator.present(Plan(tuple(actions)))
    await start_verify(primaries, idle, operator)

    def is_running(units: Sequence[PairUnit]) -> bool:
        return not request.no_wait and any(is_verifying(unit.status) for unit in units)

    units = await follow_progress(primaries, units, operator, is_running)
    return PairVerifyResult(tuple(summarize_verify(unit.status) for unit in units), has_waited=not request.no_wait)


async def activate(pairs: PairAccess, operator: Operator, request: ActivateRequest) -> ActivateResult:
    """Make this array the active gateway of Ceph volumes. Raises UserError."""
    report = await pairs.report_array()
    units = [find_volume(report, name) for name in index_volumes(report.health).expand(request.volumes)]
    for unit in units:
        if not unit.gateway_role:
            raise UserError(
                f"activate {unit.volume}: not a Ceph volume that gateways share",
                fix=format_command("to serve a replicated volume here, run pairvol pair swap {}", unit.volume),
            )

    inactive = (unit.volume for unit in units if unit.gateway_role != "active")
    await operator.present(Plan(tuple(f"make this array the active gateway of {name}" for name in inactive)))

    for unit in units:  # also if it is active, because the command then waits for the image's lock
        if (rejection := await pairs.send(unit.lun, PairControlOut(PairOut.ACTIVATE))) is None:
            continue
        text = rejection.text if rejection.refusal is None else rejection.refusal.text
        raise UserError(f"activate {unit.volume}: {text}{general_hint(rejection.refusal)}")
    return ActivateResult(tuple(unit.lun for unit in units), tuple(unit.volume for unit in units))
