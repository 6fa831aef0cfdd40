"""``pairctl takeover``: which way leads to a P-VOL at this array (horctakeover).

The plan is made from what the array reports; each step of it is conditional on the epoch that was read, so that a
pair that moves on meanwhile is refused and not taken over twice.
"""

from dataclasses import dataclass
from enum import Enum, IntEnum

from initiator_shim.pairctl.exit_codes import EX_INVSTP, EX_VOLCRE, EX_VOLCUR, refusal_exit_code
from initiator_shim.pairctl.hints import refusal_hint
from storage_model.pair.states import FenceLevel, PairRole, PairState, Refusal
from storage_model.protocol.pair_status import PairStatus, StatusFlag


class TakeoverResult(IntEnum):
    """CCI's result codes, which are exit statuses."""

    NOP = 0
    """The volume is the P-VOL already."""
    SWAP = 1
    """P-VOL and S-VOL have changed places."""
    SVOL = 2
    """The S-VOL was made the P-VOL by force, without the other array."""
    PVOL_SMPL = 3
    """CCI's P-VOL that leaves its pair. Never the result here: the pair remembers what differs."""
    PVOL_PSUE = 4
    """The P-VOL takes writes again, by force, without the other array."""
    SVOL_SSUS = 5
    """The pair was suspended, but the places could not be changed: the S-VOL stays suspended."""


class TakeoverMethod(Enum):
    """How a pair gets there."""

    NONE = "nothing to do"
    SWAP = "swap resync"
    SPLIT_AND_SWAP = "split, then swap resync"
    FORCE = "takeover by force"


@dataclass(frozen=True, slots=True)
class TakeoverPlan:
    method: TakeoverMethod
    result: TakeoverResult


class TakeoverImpossible(Exception):
    """``number`` is the exit status, the text a sentence for the operator."""

    def __init__(self, number: int, text: str) -> None:
        super().__init__(text)
        self.exit_code = number


_NEEDS_FORCE_MESSAGE = (
    "the other array cannot be reached: only takeover --force, where its data since then may be given up"
)


def plan_takeover(status: PairStatus, *, force: bool) -> TakeoverPlan:
    """For one pair; raises TakeoverImpossible. ``force``: the operator has confirmed it."""
    linked = bool(status.flags & StatusFlag.LINK_UP)
    if status.role is PairRole.SMPL:
        raise _refusal_error(EX_INVSTP, Refusal.NOT_PAIRED, status)
    # The P-VOL of a stretched pair that waits for its witness, or has lost the vote, serves no more than an S-VOL does.
    stopped = not linked and (status.arbiter or StatusFlag.STALE in status.flags)
    if status.role is PairRole.P_VOL and not stopped:
        if status.state is not PairState.PSUE or status.fence is FenceLevel.NEVER:
            return TakeoverPlan(TakeoverMethod.NONE, TakeoverResult.NOP)
        if linked:
            raise _refusal_error(EX_INVSTP, Refusal.SUSPENDED_BY_ERROR, status)
        if not force:
            raise TakeoverImpossible(
                EX_INVSTP, f"fence level {status.fence.name.lower()} holds writes back, and {_NEEDS_FORCE_MESSAGE}"
            )
        return TakeoverPlan(TakeoverMethod.FORCE, TakeoverResult.PVOL_PSUE)
    if not linked:
        if not force:
            raise TakeoverImpossible(EX_VOLCUR, _NEEDS_FORCE_MESSAGE)
        return TakeoverPlan(
            TakeoverMethod.FORCE, TakeoverResult.SVOL if status.role is PairRole.S_VOL else TakeoverResult.PVOL_PSUE
        )
    if status.state is PairState.PSUS:
        return TakeoverPlan(TakeoverMethod.SWAP, TakeoverResult.SWAP)
    if status.state is PairState.PAIR:
        if status.owner is not None:  # a split would be all that came of it
            raise TakeoverImpossible(
                EX_INVSTP,
                f"{Refusal.OWNED.text}, {status.owner.initiator_port_name} at array {status.owner_serial}: its P-VOL"
                " moves when a host of this site wins a RESERVE",
            )
        return TakeoverPlan(TakeoverMethod.SPLIT_AND_SWAP, TakeoverResult.SWAP)
    refusal = Refusal.COPYING if status.state is PairState.COPY else Refusal.SUSPENDED_BY_ERROR
    raise _refusal_error(EX_VOLCUR, refusal, status)


def _refusal_error(number: int, refusal: Refusal, status: PairStatus) -> TakeoverImpossible:
    return TakeoverImpossible(number, refusal.text + refusal_hint("takeover", refusal, status))


def takeover_exit_code(refusal: Refusal | None) -> int:
    """The exit status for a step that the array refused."""
    if refusal is Refusal.BOTH_WRITTEN:
        return EX_VOLCRE
    return EX_VOLCUR if refusal is Refusal.OUTDATED else refusal_exit_code(refusal)
