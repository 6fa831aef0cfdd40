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

    ``force`` allows a forced takeover, which gives an active/passive quorum disk to ``owner``. The cases are:

    - A P-VOL that accepts writes needs nothing.
    - Without the link, a blocked P-VOL or an S-VOL needs a forced takeover.
    - With the link, an S-VOL in PAIR or PSUS swaps, unless it is an active/passive quorum disk that has an owner.
    - With the link, any other pair must first complete a resync.
    """
    is_linked = bool(status.flags & StatusFlag.LINK_UP)
    peer = status.sites.peer
    force_hint = f"{peer} is unreachable; if it is lost, take over with --force, which may lose its latest writes"

    if status.host_service is HostService.OFFLINE:
        raise _refusal_error(EX_VOLCUR, Refusal.OFFLINE, status)
    if status.role is PairRole.SMPL:
        raise _refusal_error(EX_INVSTP, Refusal.NOT_PAIRED, status)
    if status.is_isolated:  # the peer is taking over, and the status here cannot show that
        raise _refusal_error(EX_CMDRJE, Refusal.ISOLATED, status)
    if status.image is not None and status.image.state is ImageState.RESTORING:
        return TakeoverPlan(TakeoverMethod.NONE, TakeoverResult.NOP)  # an earlier takeover has started that restore

    # A P-VOL accepts no writes while a change of its role or owner is in doubt, so success would be a false report.
    awaits_vote = StatusFlag.IN_DOUBT in status.flags and status.host_service is not HostService.READ_WRITE
    if status.role is PairRole.P_VOL and awaits_vote and is_linked:
        raise TakeoverImpossible(EX_CMDRJE, f"{Refusal.IN_DOUBT.text}; retry when {peer} has replied or disconnected")

    # Without the link, a P-VOL is treated like an S-VOL if it awaits the tiebreak (it still has an arbiter), has lost
    # the tiebreak or awaits a vote (it is blocked), is stale, or is a quorum disk that gets a new owner.
    is_blocked = status.state is PairState.PSUE and (status.host_service is HostService.NONE or awaits_vote)
    has_new_owner = find_claim(status, owner) is not None
    p_vol_needs_force = not is_linked and (
        status.arbiter or is_blocked or StatusFlag.STALE in status.flags or has_new_owner
    )
    if status.role is PairRole.P_VOL and not p_vol_needs_force:
        # Any other P-VOL accepts writes, unless its fence level blocks them in PSUE.
        if status.state is not PairState.PSUE or status.fence is FenceLevel.NEVER:
            return TakeoverPlan(TakeoverMethod.NONE, TakeoverResult.NOP)
        if is_linked:
            raise _refusal_error(EX_INVSTP, Refusal.SUSPENDED_BY_ERROR, status)
        if not force:
            raise TakeoverImpossible(
                EX_INVSTP, f"fence level {status.fence.name.lower()} blocks writes, and {force_hint}"
            )
        return TakeoverPlan(TakeoverMethod.FORCE, TakeoverResult.PVOL_PSUE)

    if not is_linked:
        if not force:
            raise TakeoverImpossible(EX_VOLCUR, force_hint)
        result = TakeoverResult.SVOL if status.role is PairRole.S_VOL else TakeoverResult.PVOL_PSUE
        return TakeoverPlan(TakeoverMethod.FORCE, result)

    if status.state in (PairState.PAIR, PairState.PSUS) and status.owner is not None and not status.is_active_active:
        raise TakeoverImpossible(
            EX_INVSTP,
            f"{Refusal.OWNED.text}, {status.owner_label}:"
            f" the primary moves when a host of {status.sites.of(status.serial)} wins a RESERVE",
        )
    if status.state in (PairState.PAIR, PairState.PSUS):
        return TakeoverPlan(TakeoverMethod.SWAP, TakeoverResult.SWAP)
    refusal = Refusal.COPYING if status.state is PairState.COPY else Refusal.SUSPENDED_BY_ERROR
    raise _refusal_error(EX_VOLCUR, refusal, status)


def _refusal_error(exit_code: int, refusal: Refusal, status: PairStatus) -> TakeoverImpossible:
    return TakeoverImpossible(exit_code, refusal.describe(status.sites) + refusal_hint("takeover", refusal, status))


def takeover_exit_code(refusal: Refusal | None) -> int:
    """Return the exit status for a takeover step that the array rejected."""
    if refusal is Refusal.BOTH_WRITTEN:
        return EX_VOLCRE
    return EX_VOLCUR if refusal is Refusal.STALE else refusal_exit_code(refusal)
