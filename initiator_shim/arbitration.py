"""Cross-site arbitration of a RESERVE that the local array has granted (Figure 5 of the patent). [C]

The code follows the figure in order, and three-digit numbers refer to its steps. It needs a control session to the
array and a deadline. Any unknown, late or failed outcome releases the local reservation and then fails the RESERVE
with RESERVATION CONFLICT.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Protocol

from initiator_shim.initiator.command_executor import CommandExecutor
from initiator_shim.initiator.session_errors import SessionError
from initiator_shim.pair_client import PairCommandFailed, report_pair_status, send_pair_control
from storage_model.nexus import ITNexus
from storage_model.pair.states import PairRole, PairState, Refusal
from storage_model.pair.timeouts import QUORUM_DEFENCE_SECONDS
from storage_model.protocol.pair_cdb import PairControlOut, PairOut, encode_claim
from storage_model.protocol.pair_status import PairStatus, StatusFlag
from storage_model.shell import format_command

WITHDRAW_TIMEOUT_SECONDS = 1.0

_ABORTED_REASON = "the host aborted the command or disconnected"


class Deadline(Protocol):
    """The time by which the host's RESERVE must complete."""

    def remaining(self) -> float:
        """Return the seconds left; 0 or less once the deadline has passed."""
        ...


@dataclass(frozen=True, slots=True)
class Decision:
    """The outcome of arbitrating one host's RESERVE across the sites, and its reason.

    If the host won, ``epoch`` is the pair epoch in which it became the owner, now or earlier. If it lost, ``epoch`` is
    the latest epoch seen, or 0. ``is_arbitrated`` is False if the volume is active/active or not a quorum volume.
    ``is_withdrawn`` is False if the host lost and the array did not confirm the WITHDRAW command, which releases the
    host's reservation. ``is_renewal`` is True if the owner has repeated its RESERVE of a disk that is not armed.
    """

    has_won: bool
    epoch: int
    reason: str
    is_arbitrated: bool = True
    is_withdrawn: bool = True
    is_renewal: bool = False


async def arbitrate(
    executor: CommandExecutor, nexus: ITNexus, lun: int, deadline: Deadline, is_wanted: Callable[[], bool]
) -> Decision:
    """Decide whether the host ``nexus`` wins the quorum volume, and withdraw its claim if it loses.

    Called after the array has completed the host's RESERVE with GOOD (steps 110 to 112 of Figure 5). ``is_wanted``
    returns False once the host has aborted the RESERVE or disconnected. A win is returned with no await after the last
    call of ``is_wanted``, so an aborted RESERVE cannot win.
    """
    decision = await _decide(executor, nexus, lun, deadline, is_wanted)
    if decision.has_won and decision.is_arbitrated and not is_wanted():
        decision = Decision(False, decision.epoch, f"{_ABORTED_REASON}, after {decision.reason}")

    if decision.has_won:
        return decision  # 117
    return await withdraw_claim(executor, nexus, lun, decision)  # 116


async def withdraw_claim(executor: CommandExecutor, nexus: ITNexus, lun: int, lost: Decision) -> Decision:
    """Send WITHDRAW to the array for a host that lost the arbitration (step 116 of Figure 5).

    WITHDRAW releases the reservation of ``nexus`` at the local array, and any in-doubt ownership claim. Call this
    before the host's RESERVE fails. Returns the decision ``lost``, with ``is_withdrawn`` False if the array did not
    confirm the WITHDRAW.
    """
    claim = encode_claim(nexus)
    command = PairControlOut(PairOut.WITHDRAW, parameter_list_length=len(claim))

    try:
        await send_pair_control(executor, lun, command, claim, WITHDRAW_TIMEOUT_SECONDS)
    except PairCommandFailed as refused:
        if not (refused.is_unsupported or refused.is_lun_missing):  # in those cases, a retry cannot succeed
            return _withdraw_failed_decision(lost, refused)
    except SessionError as error:
        return _withdraw_failed_decision(lost, error)

    return replace(lost, is_withdrawn=True)  # a retry passes the decision of the failed attempt


async def _decide(
    executor: CommandExecutor, nexus: ITNexus, lun: int, deadline: Deadline, is_wanted: Callable[[], bool]
) -> Decision:
    """Read the pair's status and claim the quorum volume for ``nexus``. The caller withdraws a lost claim.

    The host wins if the volume needs no arbitration, or if the array accepts the claim. It loses after any other
    refusal, an abort, an error or the deadline. ``is_wanted`` returns False once the host has aborted its RESERVE.
    The figures are those of the patent.
    """
    epoch = 0
    try:
        for is_retry in (False, True):
            status = await report_pair_status(executor, lun, _remaining_or_raise(deadline))  # Figure 5, step 113
            epoch = status.epoch
            if decision := _decide_without_claim(status, is_wanted):
                return decision
            if is_retry and not status.is_owned_here_by(nexus.initiator_name):
                return Decision(False, epoch, f"the pair changed during arbitration; {_describe_owner(status)}")

            # The claim is conditional on the epoch just read. If that has moved, read the status once more, because
            # this host may be the owner in the new epoch.
            try:
                await _claim(executor, nexus, lun, status, deadline)
            except PairCommandFailed as refused:
                if is_retry or not _has_epoch_moved(refused, nexus, status):
                    cause = refused.describe(status.sites)
                    return Decision(False, epoch, f"{cause}; {_describe_owner(status)}{_refusal_hint(refused, status)}")
            else:
                return _winning_decision(nexus, status)
    except PairCommandFailed as refused:
        if refused.is_unsupported:
            return Decision(True, 0, "the volume does not support pair control", is_arbitrated=False)  # Figure 6
        return Decision(False, epoch, str(refused))
    except SessionError as error:
        return Decision(False, epoch, f"no valid response from the array: {error}")
    raise AssertionError("the last attempt always returns")


def _decide_without_claim(status: PairStatus, is_wanted: Callable[[], bool]) -> Decision | None:
    """Return the decision if a claim is unnecessary, because the local array's GOOD is final, or is pointless."""
    if not status.flags & StatusFlag.QUORUM:
        return Decision(True, 0, "not a quorum volume", is_arbitrated=False)  # Figure 6
    if status.is_active_active:
        return Decision(True, 0, "the arrays replicate the RESERVE of an active/active pair", is_arbitrated=False)

    if not is_wanted():
        return Decision(False, status.epoch, _ABORTED_REASON)
    if status.role is PairRole.SMPL:
        return Decision(False, status.epoch, "the quorum volume is not paired")
    return None


async def _claim(executor: CommandExecutor, nexus: ITNexus, lun: int, status: PairStatus, deadline: Deadline) -> None:
    """Ask the array to make ``nexus`` the owner of the quorum volume (steps 114 and 115 of Figure 5).

    The command is RESYNC if the local replica is the P-VOL, and SWAP RESYNC if it is the S-VOL. It can succeed for only
    one host (Figure 4). Raises PairCommandFailed or another SessionError.
    """
    verb = PairOut.RESYNC if status.role is PairRole.P_VOL else PairOut.SWAP_RESYNC
    claim = encode_claim(nexus)
    command = PairControlOut(verb, expected_epoch=status.epoch, parameter_list_length=len(claim))
    await send_pair_control(executor, lun, command, claim, _remaining_or_raise(deadline))


def _has_epoch_moved(refused: PairCommandFailed, nexus: ITNexus, status: PairStatus) -> bool:
    """Return True if the pair has changed since ``status``. The owner is refused for a pair state in no other case."""
    is_for_state = refused.refusal in (Refusal.COPYING, Refusal.MIRRORING, Refusal.SUSPENDED_BY_ERROR)
    return refused.refusal is Refusal.EPOCH_CHANGED or (is_for_state and status.is_owned_here_by(nexus.initiator_name))


def _remaining_or_raise(deadline: Deadline) -> float:
    remaining = deadline.remaining()
    if remaining <= 0:
        raise SessionError("the deadline has passed")
    return remaining


def _winning_decision(nexus: ITNexus, status: PairStatus) -> Decision:
    if status.is_owned_here_by(nexus.initiator_name):
        if status.state is not PairState.PSUS:
            return Decision(True, status.epoch, "already the owner", is_renewal=True)
        # In PSUS the array commits a new epoch for the owner, or only votes for it if the peer is unreachable.
        next_epoch = "the next epoch is also committed or prepared for it, so that no other host can win it"
        return Decision(True, status.epoch, f"already the owner; {next_epoch}")
    # The command was conditional on the epoch in `status`, so it committed the next epoch.
    if status.state is PairState.PSUE:
        return Decision(True, status.epoch + 1, f"the claim was committed without {status.peer_name}")
    verb = "resync of the P-VOL" if status.role is PairRole.P_VOL else "swap resync of the S-VOL"
    return Decision(True, status.epoch + 1, f"the {verb} was committed")


def _describe_owner(status: PairStatus) -> str:
    if status.owner is None:
        return "no owner was known"
    return f"{status.owner_label} was the owner"


def _refusal_hint(refused: PairCommandFailed, status: PairStatus) -> str:
    """Return advice for the log if the array rejected a claim because the pair is in PAIR or PSUE; otherwise "".

    In PAIR, no other host can win the quorum volume until it is armed. The same applies in PSUE at an array that has
    taken over, which refuses with OWNED. Any other array in PSUE can need a takeover instead of a resync.
    """
    if refused.refusal is Refusal.SUSPENDED_BY_ERROR:
        return "; for the cause and the fix, run pairvol health at the array"

    if status.is_armed:  # another host has just won the race
        return ""

    is_standalone = refused.refusal is Refusal.OWNED and status.state is PairState.PSUE
    if refused.refusal is not Refusal.MIRRORING and not (is_standalone and status.owner):
        return ""
    if status.owner is None:
        return format_command("; to arm the disk, run pairvol pair split {:option}", status.selector)
    return f"; to challenge that host, reset the LUN and repeat the RESERVE after {QUORUM_DEFENCE_SECONDS:g} s"


def _withdraw_failed_decision(lost: Decision, error: SessionError) -> Decision:
    return Decision(
        False, lost.epoch, f"{lost.reason}; releasing the local reservation failed: {error}", lost.is_arbitrated, False
    )


def describe_decision(decision: Decision, nexus: ITNexus, lun: int) -> str:
    """Return the log line that reports the outcome of arbitrating a host's RESERVE."""
    subject = f"RESERVE of LUN {lun} by {nexus.initiator_port_name}"
    if not decision.is_arbitrated:
        return f"{subject}: passed through without arbitration: {decision.reason}"
    if decision.has_won:
        return f"{subject}: won epoch {decision.epoch}, {decision.reason}"
    return f"{subject}: refused in epoch {decision.epoch}, because {decision.reason}"
