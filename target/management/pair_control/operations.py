"""The operations of ``pairvol pair`` and ``pairvol cci``: change, take over and verify an array's pairs. [C]"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

from storage_model.nexus import ITNexus
from storage_model.pair.states import TRANSITIONS, VERIFY_REFUSALS, PairRole, PairState, PairVerb, Refusal, Side
from storage_model.protocol.pair_cdb import (
    RATE_LENGTH,
    PairControlOut,
    PairOption,
    PairOut,
    encode_claim,
    encode_copy_rate,
)
from storage_model.protocol.pair_json import good_side, sides_needing_force
from storage_model.protocol.pair_status import HostService, PairStatus, StatusFlag, VerifyState
from target.api.advice import format_chain
from target.api.commands.pair import ByteRange, VerifyPhase, VolumeVerify
from target.management.pair_control.access import PairAccess, Rejection, Reporter
from target.management.pair_control.display import PairUnit, changes_split_access, is_in_target_state
from target.management.pair_control.exit_codes import (
    EX_EWSUSE,
    OK,
    refusal_exit_code,
)
from target.management.pair_control.group_advice import advise_repair
from target.management.pair_control.hints import format_suspended_since, refusal_hint
from target.management.pair_control.takeover import (
    TakeoverImpossible,
    TakeoverMethod,
    TakeoverPlan,
    find_claim,
    plan_takeover,
    takeover_exit_code,
)

_VERBS = {
    PairOut.CREATE: (PairVerb.CREATE, PairVerb.CREATE),
    PairOut.SPLIT: (PairVerb.SPLIT, PairVerb.SPLIT),
    PairOut.RESYNC: (PairVerb.RESYNC, PairVerb.RECOVER),
    PairOut.SWAP_RESYNC: (PairVerb.SWAP_RESYNC, PairVerb.SWAP_RECOVER),
    PairOut.DELETE: (PairVerb.DELETE, PairVerb.DELETE),
}
"""The two pair state transitions for each service action: without and with an explicit resync source (``--good``)."""

_VERIFY_STATES: dict[VerifyState, VerifyPhase] = {VerifyState.RUNNING: "running", VerifyState.ENDED: "ended"}
_DELETED_ON_BOTH = "on both arrays"
_DELETED_LOCALLY = "on this array only, because the pair is disconnected; {peer} deletes it after reconnecting"
_NONE_CHANGED = "no pair of the group was changed"


def select_changed(units: Sequence[PairUnit], command: PairControlOut) -> Sequence[PairUnit]:
    """Return the pairs that are not in the target state of ``command``. If all are, return all, to get the refusal."""
    return [unit for unit in units if not is_in_target_state(command, unit.status)] or units


def check_change(units: Sequence[PairUnit], command: PairControlOut, report: Reporter) -> int:
    """Report a refusal of ``command`` that the status of the pairs predicts. Return its exit status, or OK."""
    is_forced_delete = command.service_action is PairOut.DELETE and PairOption.FORCE in command.options
    for unit in units:
        status = unit.status
        refusal = _predict_refusal(command, unit.status)
        if refusal is Refusal.MIRRORING and command.service_action is PairOut.SWAP_RESYNC and status.arbiter:
            refusal = None if status.role is PairRole.S_VOL else refusal  # a failover-ready pair swaps in PAIR
        if refusal is None and not (_is_connected(unit) or is_forced_delete):
            refusal = Refusal.PEER_UNREACHABLE
        if refusal is not None:
            return _report_predicted(report, units, status, refusal)
    return OK


def _report_predicted(
    report: Reporter, units: Sequence[PairUnit], status: PairStatus, refusal: Refusal, remark: str = ""
) -> int:
    """Report that the pair of ``status``, one of ``units``, would refuse a command. Return the exit status."""
    group = _common_group_name(units) if refusal is Refusal.SUSPENDED_BY_ERROR else ""
    text = refusal.describe(status.sites) + remark
    if group:  # a damaged member restricts the sources of the whole group
        status = next((each.status for each in units if sides_needing_force(each.status)), status)
    return _report_refusal(report, group or status.pair_name, refusal, text, status, is_group=bool(group))


async def change_pairs(
    pairs: PairAccess,
    units: Sequence[PairUnit],
    command: PairControlOut,
    report: Reporter,
    confirm_no_snapshot: Callable[[], Awaitable[None]] | None = None,
) -> int:
    """Send ``command`` to one pair, or atomically to a group, and return the exit status.

    Pairs of a group that are already in the target state are skipped. If the state of any other pair does not allow
    the command, no pair is changed.

    A repair whose snapshot fails continues only if ``confirm_no_snapshot`` is given, and does not raise an error.
    """
    group = _common_group_name(units)
    units = select_changed(units, command)

    # Predict refusals from the current states, unless those may still change. They may for a resync that names its
    # source while the link is down: if the array accepts a rebuilt peer, it first suspends the pairs that await a
    # tiebreak.
    may_suspend = command.good_side is not Side.NONE and not any(map(_is_connected, units))
    if group and not may_suspend:
        for unit in units:
            refusal = _predict_refusal(command, unit.status)
            if refusal is not None:
                return _report_predicted(report, units, unit.status, refusal, f"; {_NONE_CHANGED}")

    if group and _needs_separate_deletes(command, units):
        return await _delete_one_by_one(pairs, units, command, report)

    addressed, *_ = units
    if group:
        command = replace(command, options=command.options | PairOption.GROUP)
    refused = await pairs.send(addressed.lun, command)
    if refused is not None and refused.refusal is Refusal.NO_SNAPSHOT and confirm_no_snapshot is not None:
        await confirm_no_snapshot()
        refused = await pairs.send(addressed.lun, replace(command, options=command.options | PairOption.OVERWRITE))
    if refused is None:
        return OK

    # A damaged member restricts the resync sources of the whole group, so the hint is about that one.
    name = group or addressed.status.pair_name
    text = _describe_refusal(refused, addressed.status, group)
    damaged = [unit.status for unit in units if sides_needing_force(unit.status)]
    if len({good_side(status) for status in damaged}) > 1:
        text += "; its pairs need different resync sources; see pairvol health"
        return report.fail(name, refusal_exit_code(refused.refusal), text)
    status = damaged[0] if damaged else addressed.status
    return _report_refusal(report, name, refused.refusal, text, status, is_group=bool(group))


def check_copy_finished(units: Sequence[PairUnit], report: Reporter) -> int:
    """Return the exit status after ``--wait``, which is an error if a fault has interrupted the copy."""
    failed = [unit.status.pair_name for unit in units if unit.status.state is PairState.PSUE]
    if failed:
        return report.fail(", ".join(failed), EX_EWSUSE, "an error has suspended the pair; see pairvol health")
    return OK


async def list_dropped_reservations(pairs: PairAccess, units: Sequence[PairUnit]) -> dict[str, str]:
    """Return a description of the reservations or the owner that a forced delete would drop, by pair name."""
    reserved = {each.lun: each.reserved for each in (await pairs.report_array()).units}
    return {
        unit.status.pair_name: dropped
        for unit in units
        if (dropped := _describe_protection(unit.status, reserved.get(unit.lun, "")))
    }


def _describe_protection(status: PairStatus, reserved: str) -> str:
    if status.owner is not None:
        return f"the owner {status.owner.initiator_name}"
    return reserved and f"the reservation state ({reserved})"


def _needs_separate_deletes(command: PairControlOut, units: Sequence[PairUnit]) -> bool:
    """Return True if ``command`` is a forced delete and only some of the pairs are connected to the peer.

    One atomic group change cannot cover both connected and disconnected pairs, so each pair is deleted on its own.
    """
    forced = command.service_action is PairOut.DELETE and PairOption.FORCE in command.options
    return forced and len({_is_connected(unit) for unit in units}) > 1


def _is_connected(unit: PairUnit) -> bool:
    return StatusFlag.LINK_UP in unit.status.flags


async def _delete_one_by_one(
    pairs: PairAccess,
    units: Sequence[PairUnit],
    command: PairControlOut,
    report: Reporter,
) -> int:
    """Delete each pair separately and report each result. Returns the first nonzero exit status, or 0."""
    first_failure = OK
    for unit in units:
        name = unit.status.pair_name
        sites = unit.status.sites
        if refused := await pairs.send(unit.lun, command):
            exit_code = _report_refusal(
                report, name, refused.refusal, refused.describe(sites), unit.status, "; it was not changed"
            )
            first_failure = first_failure or exit_code
        else:
            where = _DELETED_ON_BOTH if _is_connected(unit) else _DELETED_LOCALLY.format(peer=sites.peer)
            report.note(name, f"deleted {where}")
    return first_failure


def _common_group_name(units: Sequence[PairUnit]) -> str:
    """Return the name of the group that all the pairs belong to; "" for a single pair or mixed groups."""
    names = {unit.status.group_name for unit in units}
    return names.pop() if len(units) > 1 and len(names) == 1 else ""


def _describe_refusal(refused: Rejection, status: PairStatus, group: str) -> str:
    """Return the message for the refusal of a command to the pair of ``status``, or to ``group`` unless that is ""."""
    text = refused.describe(status.sites)
    unknown = (None, Refusal.NO_VOTE, Refusal.IN_DOUBT, Refusal.ISOLATED)
    return f"{text}; {_NONE_CHANGED}" if group and refused.refusal not in unknown else text


def _predict_refusal(command: PairControlOut, status: PairStatus) -> Refusal | None:
    if changes_split_access(command, status):
        return None
    verb = _VERBS[command.service_action][command.good_side is not Side.NONE]
    state = status.replication_state if verb is PairVerb.SPLIT else status.state
    outcome = TRANSITIONS[(status.role, state), verb]
    return outcome if isinstance(outcome, Refusal) else None


def _report_refusal(
    report: Reporter,
    name: str,
    refusal: Refusal | None,
    text: str,
    status: PairStatus,
    rest: str = "",
    *,
    is_group: bool = False,
) -> int:
    hint = refusal_hint(report.verb, refusal, status, name if is_group else "")
    return report.fail(name, refusal_exit_code(refusal), f"{text}{hint}{rest}")


async def take_over(
    pairs: PairAccess,
    units: Sequence[PairUnit],
    report: Reporter,
    *,
    force: bool = False,
    incomplete: bool = False,
    owner: ITNexus | None = None,
    wait_for_restore: Callable[[], Awaitable[object]] | None = None,
) -> dict[str, int]:
    """Make the local replicas the P-VOLs, and return the exit status of each pair by name.

    A takeover is planned for every pair before any pair is changed. If one pair cannot be taken over, no pair is
    changed, and the result contains only that pair. A forced takeover needs ``wait_for_restore``, because the array
    refuses further steps while it restores a resync image.
    """
    plans: list[tuple[PairUnit, TakeoverPlan]] = []
    for unit in units:
        try:
            plans.append((unit, plan_takeover(unit.status, force=force, owner=owner)))
        except TakeoverImpossible as error:
            return {unit.status.pair_name: report.fail(unit.status.pair_name, error.exit_code, str(error))}

    group = _common_group_name(units)
    if group:
        return await _take_over_group(
            pairs,
            group,
            plans,
            report,
            incomplete=incomplete,
            owner=owner,
            wait_for_restore=wait_for_restore,
        )

    results: dict[str, int] = {}
    for unit, plan in plans:
        exit_code = await _take_over_pair(pairs, unit, plan, report, incomplete=incomplete, owner=owner)
        results[unit.status.pair_name] = exit_code or plan.result
        if exit_code:
            break
    return results


async def _take_over_pair(
    pairs: PairAccess,
    unit: PairUnit,
    plan: TakeoverPlan,
    report: Reporter,
    *,
    incomplete: bool,
    owner: ITNexus | None,
) -> int:
    """Execute the takeover plan of one pair. Returns 0 on success, otherwise the exit status."""
    if plan.method is TakeoverMethod.NONE:
        return 0
    if plan.method is TakeoverMethod.SWAP:
        return await _send_takeover_step(pairs, unit, _make_swap(unit.status), report)

    command = PairControlOut(PairOut.TAKEOVER, PairOption.FORCE if incomplete else PairOption.NONE)
    exit_code = await _send_takeover_step(pairs, unit, command, report, find_claim(unit.status, owner))
    if not exit_code:
        _warn_of_data_loss(report, unit.status)
    return exit_code


def _make_swap(status: PairStatus, options: PairOption = PairOption.NONE) -> PairControlOut:
    """Return the command that swaps a pair in one commit. An active/active pair stays in PAIR without an option."""
    return PairControlOut(PairOut.SWAP_RESYNC, options if status.is_active_active else options | PairOption.NO_COPY)


async def _take_over_group(
    pairs: PairAccess,
    group: str,
    plans: Sequence[tuple[PairUnit, TakeoverPlan]],
    report: Reporter,
    *,
    incomplete: bool,
    owner: ITNexus | None,
    wait_for_restore: Callable[[], Awaitable[object]] | None,
) -> dict[str, int]:
    """Take over all pairs of a consistency group atomically, with a single command.

    The command is a forced takeover if any pair needs one, and otherwise a swap resync (from PSUS or PAIR). Pairs that
    need no takeover are skipped. Returns the exit status of each pair by name.
    """
    results = {unit.status.pair_name: int(plan.result) for unit, plan in plans}
    pending = [(unit, plan) for unit, plan in plans if plan.method is not TakeoverMethod.NONE]
    if not pending:
        return results

    # A claim makes ``owner`` the owner of a quorum disk. It applies only to the pair that the command addresses.
    quorum = [unit for unit, _ in pending if unit.status.flags & StatusFlag.QUORUM]
    addressed = (quorum or [unit for unit, _ in pending])[0]
    is_forced = any(plan.method is TakeoverMethod.FORCE for _, plan in pending)
    options = PairOption.GROUP | (PairOption.FORCE if incomplete and is_forced else PairOption.NONE)
    command = PairControlOut(PairOut.TAKEOVER, options) if is_forced else _make_swap(addressed.status, options)
    claim = find_claim(addressed.status, owner) if is_forced else None

    if exit_code := await _send_takeover_step(pairs, addressed, command, report, claim, name=group):
        return results | {unit.status.pair_name: exit_code for unit, _ in pending}

    # Two kinds of pair need a command of their own: a further quorum disk, because a command has only one claim; and a
    # pair that the array has omitted because it is still joining the group. An unchanged epoch shows the omission.
    for unit, plan in pending:
        old_status = unit.status
        needs_claim = is_forced and unit is not addressed and find_claim(old_status, owner) is not None
        if old_status.has_auto_failover or needs_claim:
            unit = replace(unit, status=await pairs.read_status(unit.lun))
        was_omitted = old_status.has_auto_failover and unit.status.epoch == old_status.epoch
        if needs_claim or was_omitted:
            if wait_for_restore is not None:
                await wait_for_restore()
            exit_code = await _take_over_pair(pairs, unit, plan, report, incomplete=incomplete, owner=owner)
            results[old_status.pair_name] = exit_code or plan.result
        elif is_forced:
            _warn_of_data_loss(report, old_status)
    return results


def _warn_of_data_loss(report: Reporter, status: PairStatus) -> None:
    if status.role is PairRole.S_VOL or status.host_service in (HostService.HELD, HostService.NONE):
        cause = f"no contact with {status.peer_name}{format_suspended_since(status)}"
        effect = "this replica may be stale: any later writes on that array are missing here"
        report.note(status.pair_name, f"warning: {cause}; {effect}")


async def _send_takeover_step(
    pairs: PairAccess,
    unit: PairUnit,
    command: PairControlOut,
    report: Reporter,
    owner: ITNexus | None = None,
    *,
    name: str = "",
) -> int:
    """Send one pair-control command of a takeover. Return 0, or the exit status if the array rejects the command.

    The command carries the epoch that is expected from the pair's status, so it fails if the pair has been changed
    concurrently. An epoch that the arrays commit by themselves, such as for a setting, is no such change.
    """
    claim = b"" if owner is None else encode_claim(owner)
    conditional = replace(command, expected_epoch=unit.status.epoch, parameter_list_length=len(claim))
    refused = await pairs.send(unit.lun, conditional, claim)
    if refused and refused.refusal is Refusal.EPOCH_CHANGED and unit.status.state is PairState.PAIR:
        status = await pairs.read_status(unit.lun)
        if status.epoch == unit.status.epoch + 1 and status.summary == unit.status.summary:
            refused = await pairs.send(unit.lun, replace(conditional, expected_epoch=status.epoch), claim)
    if refused:
        exit_code = takeover_exit_code(refused.refusal)
        text = _describe_refusal(refused, unit.status, name)
        text += refusal_hint("takeover", refused.refusal, unit.status, name)
        return report.fail(name or unit.status.pair_name, exit_code, text)
    return 0


def check_verify(units: Sequence[PairUnit], report: Reporter) -> int:
    """Report the first pair that is neither in PAIR nor armed, and so cannot be verified. Return the exit status."""
    for status in (unit.status for unit in units):
        if not status.is_settled:
            refusal = VERIFY_REFUSALS[status.state]
            remark = "; no verify was started for the group" if len(units) > 1 else ""
            return _report_refusal(report, status.pair_name, refusal, refusal.describe(status.sites) + remark, status)
    return OK


async def start_verify(pairs: PairAccess, units: Sequence[PairUnit], report: Reporter) -> int:
    """Start a verify of each pair, and return the exit status. ``units`` must address the P-VOLs."""
    return await _send_to_each(pairs, units, PairControlOut(PairOut.VERIFY), b"", report)


async def set_copy_rate(pairs: PairAccess, units: Sequence[PairUnit], rate: int, report: Reporter) -> int:
    """Set each pair's copy rate, in bytes per second (0: unlimited), and return the exit status."""
    command = PairControlOut(PairOut.SET_COPY_RATE, parameter_list_length=RATE_LENGTH)
    return await _send_to_each(pairs, units, command, encode_copy_rate(rate), report)


async def _send_to_each(
    pairs: PairAccess,
    units: Sequence[PairUnit],
    command: PairControlOut,
    parameter_list: bytes,
    report: Reporter,
) -> int:
    for unit in units:
        if refused := await pairs.send(unit.lun, command, parameter_list):
            text = refused.describe(unit.status.sites)
            return _report_refusal(report, unit.status.pair_name, refused.refusal, text, unit.status)
    return OK


def summarize_verify(status: PairStatus) -> VolumeVerify:
    """Return the state of a pair's latest verify. One that a restart has ended counts as aborted."""
    repair = advise_repair(status.pair_name, "SITE", is_single=status.is_name_shared)
    return VolumeVerify(
        status.volume_name,
        _VERIFY_STATES.get(status.verify, "aborted"),
        status.size_bytes,
        status.verified_bytes,
        status.verify_differing_bytes,
        status.verify_busy_bytes,
        tuple(ByteRange(start, end - start) for start, end in status.mismatches),
        format_chain(repair) if status.verify_differing_bytes else "",
    )
