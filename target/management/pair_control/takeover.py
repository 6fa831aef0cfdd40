"""Planning for ``pair swap``, ``pair takeover`` and ``horctakeover``: the steps that make the local replica the P-VOL.

The plan is based on the reported status. Each step is conditional on the epoch in that status, so a concurrent change
of the pair makes the step fail instead of causing a second takeover.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, IntEnum

from storage_model.nexus import ANY_ISID, ITNexus
from storage_model.pair.states import FenceLevel, PairRole, PairState, Refusal
from storage_model.protocol.pair_status import HostService, ImageState, PairStatus, StatusFlag
from target.management.pair_control.exit_codes import EX_CMDRJE, EX_INVSTP, EX_VOLCRE, EX_VOLCUR, refusal_exit_code
from target.management.pair_control.hints import refusal_hint


class TakeoverResult(IntEnum):
    """CCI's takeover result codes, used as exit statuses."""

    NOP = 0
    """The volume is the P-VOL already."""
    SWAP = 1
    """The P-VOL and the S-VOL swapped roles."""
    SVOL = 2
    """The S-VOL was promoted by a forced takeover, without the peer."""
    PVOL_SMPL = 3
    """In CCI, the P-VOL left its pair. pairvol never returns this, because the pair keeps tracking dirty regions."""
    PVOL_PSUE = 4
    """The P-VOL accepts writes again after a forced takeover, without the peer."""
    SVOL_SSUS = 5
    """In CCI, the swap failed after its split. pairvol never returns this, because it swaps in one commit."""


_OUTCOMES: dict[int, str] = {
    TakeoverResult.NOP: "no takeover needed: the local replica is already the P-VOL (exit status 0: nop takeover)",
    TakeoverResult.SWAP: "takeover succeeded: the local replica is now the P-VOL (exit status 1: swap takeover)",
    TakeoverResult.SVOL: "takeover succeeded: the local replica is now the P-VOL (exit status 2: SVOL takeover)",
    TakeoverResult.PVOL_PSUE: "takeover succeeded: the P-VOL accepts writes again (exit status 4: PVOL-PSUE takeover)",
}


def format_takeover_outcomes(results: Mapping[str, int]) -> str:
    """Return one line for each pair whose takeover did not fail. ``results`` maps pair names to exit statuses."""
    return "".join(f"{name}: {_OUTCOMES[result]}\n" for name, result in results.items() if result in _OUTCOMES)


class TakeoverMethod(Enum):
    """The commands that a takeover needs."""

    NONE = "nothing to do"
    SWAP = "swap resync"
    FORCE = "takeover by force"


@dataclass(frozen=True, slots=True)
class TakeoverPlan:
    method: TakeoverMethod
    result: TakeoverResult


class TakeoverImpossible(Exception):
    """The pair cannot be taken over. ``exit_code`` is the exit status, and the message is for the operator."""

    def __init__(self, exit_code: int, text: str) -> None:
        super().__init__(text)
        self.exit_code = exit_code


def find_claim(status: PairStatus, owner: ITNexus | None) -> ITNexus | None:
    """Return the claim with which a forced takeover gives the pair to ``owner``, or None if it needs none.

    A host that already owns the disk keeps its session, unless ``owner`` names another one.
    """
    if owner is None or not status.is_won_by_claim:
        return None
    is_unchanged = status.is_owned_here_by(owner.initiator_name) and (owner.isid == ANY_ISID or owner == status.owner)
    return None if is_unchanged and StatusFlag.IN_DOUBT not in status.flags else owner


def plan_takeover(status: PairStatus, *, force: bool, owner: ITNexus | None = None) -> TakeoverPlan:
    """Plan the takeover of one pair. Raises TakeoverImpossible.

    ``force`` allows a forced takeover, which gives an active/passive quorum disk to ``owner``.
    """
    if status.host_service is HostService.OFFLINE:
        raise _refusal_error(EX_VOLCUR, Refusal.OFFLINE, status)
    if status.role is PairRole.SMPL:
        raise _refusal_error(EX_INVSTP, Refusal.NOT_PAIRED, status)
    if status.is_isolated:  # the peer is taking over, and the status here cannot show that
        raise _refusal_error(EX_CMDRJE, Refusal.ISOLATED, status)
    if status.image is not None and status.image.state is ImageState.RESTORING:
        return TakeoverPlan(TakeoverMethod.NONE, TakeoverResult.NOP)  # an earlier takeover has started that restore

    if StatusFlag.LINK_UP in status.flags:
        return _plan_connected(status)
    return _plan_disconnected(status, force=force, owner=owner)


def _plan_connected(status: PairStatus) -> TakeoverPlan:
    """Plan a takeover with the link up: a P-VOL that accepts writes needs nothing, and a consistent S-VOL swaps."""
    if status.role is PairRole.P_VOL:
        if _is_blocked_by_doubt(status):
            hint = f"retry when {status.sites.peer} has replied or disconnected"
            raise TakeoverImpossible(EX_CMDRJE, f"{Refusal.IN_DOUBT.text}; {hint}")
        if _is_blocked_by_fence_level(status):
            raise _refusal_error(EX_INVSTP, Refusal.SUSPENDED_BY_ERROR, status)
        return TakeoverPlan(TakeoverMethod.NONE, TakeoverResult.NOP)

    if status.state not in (PairState.PAIR, PairState.PSUS):
        refusal = Refusal.COPYING if status.state is PairState.COPY else Refusal.SUSPENDED_BY_ERROR
        raise _refusal_error(EX_VOLCUR, refusal, status)
    if status.owner is not None and not status.is_active_active:  # an active/passive quorum disk
        hint = f"the primary moves when a host of {status.sites.of(status.serial)} wins a RESERVE"
        raise TakeoverImpossible(EX_INVSTP, f"{Refusal.OWNED.text}, {status.owner_label}: {hint}")
    return TakeoverPlan(TakeoverMethod.SWAP, TakeoverResult.SWAP)


def _plan_disconnected(status: PairStatus, *, force: bool, owner: ITNexus | None) -> TakeoverPlan:
    """Plan a takeover with the link down. It must be forced, unless this site has a P-VOL that accepts writes."""
    is_blocked = status.host_service is HostService.NONE or _is_blocked_by_doubt(status)
    may_conflict_with_peer = (
        status.role is PairRole.S_VOL
        or status.arbiter  # the tiebreak is undecided
        or (status.state is PairState.PSUE and is_blocked)  # the tiebreak is lost, or a change is in doubt
        or StatusFlag.STALE in status.flags
        or find_claim(status, owner) is not None  # a quorum disk gets a new owner
    )
    if not (may_conflict_with_peer or _is_blocked_by_fence_level(status)):
        return TakeoverPlan(TakeoverMethod.NONE, TakeoverResult.NOP)
    if force:
        result = TakeoverResult.SVOL if status.role is PairRole.S_VOL else TakeoverResult.PVOL_PSUE
        return TakeoverPlan(TakeoverMethod.FORCE, result)

    peer = status.sites.peer
    hint = f"{peer} is unreachable; if it is lost, take over with --force, which may lose its latest writes"
    if may_conflict_with_peer:
        raise TakeoverImpossible(EX_VOLCUR, hint)
    raise TakeoverImpossible(EX_INVSTP, f"fence level {status.fence.name.lower()} blocks writes, and {hint}")


def _is_blocked_by_doubt(status: PairStatus) -> bool:
    return StatusFlag.IN_DOUBT in status.flags and status.host_service is not HostService.READ_WRITE


def _is_blocked_by_fence_level(status: PairStatus) -> bool:
    return status.state is PairState.PSUE and status.fence is not FenceLevel.NEVER


def _refusal_error(exit_code: int, refusal: Refusal, status: PairStatus) -> TakeoverImpossible:
    return TakeoverImpossible(exit_code, refusal.describe(status.sites) + refusal_hint("takeover", refusal, status))


def takeover_exit_code(refusal: Refusal | None) -> int:
    """Return the exit status for a takeover step that the array rejected."""
    if refusal is Refusal.BOTH_WRITTEN:
        return EX_VOLCRE
    return EX_VOLCUR if refusal is Refusal.STALE else refusal_exit_code(refusal)
