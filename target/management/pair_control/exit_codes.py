"""Exit statuses. Those of ``pairvol cci`` are CCI's wherever CCI defines one.

``pairvolchk``, ``paircurchk``, ``pairevtwait`` and ``horctakeover`` report their result in the exit status, where small
numbers have a meaning. Their errors therefore use numbers above 220, never the 2 of the other verbs.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from storage_model.pair.states import PairRole, PairState, Refusal

if TYPE_CHECKING:  # --help needs this module, and the import of construct would take most of its time
    from storage_model.protocol.pair_status import PairStatus

OK = 0
NOT_REACHED = 1
USER_ERROR = 2
INTERRUPTED = 130
UNREACHABLE = 3

# Names from the CCI command reference.
EX_CMDRJE = 221
"""The array rejects the command."""
EX_VOLCRE = 223
"""takeover: both replicas have writes that the other lacks."""
EX_VOLCUR = 225
"""The S-VOL's data is not current, or cannot be shown to be."""
EX_INVSTP = 228
"""The pair's state does not allow the command."""
EX_EWSTOT = 233
"""evtwait: the timeout expired."""
EX_EWSUSE = 234
"""evtwait: a pair is suspended by an error (PSUE)."""
EX_ENQVOL = 236
"""The volumes of a group are not all P-VOL, all S-VOL or all SMPL."""
EX_ENORMT = 242
"""Invalid arguments, no such pair, or the array is unreachable."""

_REJECTED = frozenset(
    {
        Refusal.NOT_CONFIGURED,
        Refusal.VOLUMES_DIFFER,
        Refusal.FENCES_DIFFER,
        Refusal.OFFLINE,
        Refusal.STORE_GONE,
        Refusal.NOT_QUORUM,
        Refusal.NOT_ADMIN,
        Refusal.PEER_UNREACHABLE,
        Refusal.IN_DOUBT,
        Refusal.NO_VOTE,
        Refusal.BUSY,
        Refusal.NO_SNAPSHOT,
        Refusal.ISOLATED,
    }
)


def refusal_exit_code(refusal: Refusal | None) -> int:
    """Return the exit status for a refusal: EX_INVSTP if the pair's state caused it, otherwise EX_CMDRJE."""
    return EX_CMDRJE if refusal is None or refusal in _REJECTED else EX_INVSTP


def exit_code_text(exit_code: int) -> str:
    """Return CCI's description of an error exit status."""
    return {
        EX_INVSTP: "invalid state",
        EX_EWSUSE: "pair suspended",
        EX_VOLCRE: "volume currency error",
        EX_VOLCUR: "volume currency error",
    }.get(exit_code, "command rejected")


_STATE_DIGITS = {PairState.COPY: 2, PairState.PAIR: 3, PairState.PSUS: 4, PairState.PSUE: 5}
_PDUB = 6


def volchk_exit_code(statuses: Sequence[PairStatus], *, with_state: bool) -> int:
    """Return the exit status of ``pairvolchk``: 1 for SMPL, 2 for P-VOL, 3 for S-VOL, EX_ENQVOL for mixed roles.

    With ``with_state`` it is 11 for SMPL, 22-26 for a P-VOL and 32-36 for an S-VOL, in the order COPY, PAIR, PSUS,
    PSUE, PDUB. PDUB is a group whose pairs are in different states.
    """
    roles = {status.role for status in statuses}
    if len(roles) != 1:
        return EX_ENQVOL
    (role,) = roles
    if not with_state:
        return role + 1
    if role is PairRole.SMPL:
        return 11
    states = {status.state for status in statuses}
    return 10 * (role + 1) + (_STATE_DIGITS[states.pop()] if len(states) == 1 else _PDUB)
