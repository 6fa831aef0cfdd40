"""May this command go now? :data:`TABLE` has what hosts may do with each half of a pair, and what they hear else. [C]

The data path asks before it touches the medium, TEST UNIT READY and REQUEST SENSE instead of it: a host that is told
GOOD takes the path for one that works, and tries it again and again. Of a quorum volume writes are the owner's.
"""

from collections.abc import Callable
from enum import Enum
from typing import NamedTuple

from storage_model.errors import CheckCondition
from storage_model.nexus import ITNexus
from storage_model.pair_state import FenceLevel, PairRole, PairState
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import InTransition, NotReady, ReplicationRefused
from target.remote_copy.half import PairHalf

_GOOD = ScsiStatus.GOOD


class Standing(Enum):
    """What a half of a pair is to hosts at this moment."""

    SINGLE = "no pair (SMPL)"
    P_VOL = "P-VOL"
    OWNER_IN_DOUBT = "P-VOL, or a volume about to be paired, while a vote is out that gives it away"
    P_VOL_MOVING = "P-VOL, while a vote is out that moves it"
    P_VOL_INCOMPLETE = "P-VOL in PSUE that lacks regions which only the S-VOL has"
    P_VOL_GIVES_WAY = "P-VOL of a stretched pair whose disk fails, until the S-VOL takes its place"
    P_VOL_FENCED = "P-VOL in PSUE that its fence level stops"
    S_VOL = "S-VOL in PAIR or PSUS"
    S_VOL_OPEN = "S-VOL in PSUS, split with -rw"
    S_VOL_NOT_CURRENT = "S-VOL in COPY or PSUE"
    S_VOL_STRETCHED = "S-VOL of a stretched pair, while the P-VOL's array can be reached"
    PASSED_OVER = "P-VOL of a stretched pair, when the other half has gone on"
    TURNED_BACK = "a half with an earlier state again"


class Verdict(Enum):
    """What a READ or WRITE ends with before it touches the medium."""

    GO = "yes"
    WHERE_IT_IS = "where it has the region, else 2h 04h/00h"
    NO_DATA = "2h 04h/00h"
    WAITS = "2h 04h/00h until the link is back"
    SOON = "2h 04h/0Ah"
    RETRY = "2h 04h/0Ah for 20 s after a loss of the link, then 7h 27h/00h"
    OTHER_PATH = "2h 04h/0Bh where hosts know paths to both arrays, else 7h 27h/00h"
    OPERATOR = "2h 04h/03h until an operator names the good side"


class Access(NamedTuple):
    """What hosts hear of a half with one standing."""

    reads: Verdict
    writes: Verdict


TABLE = {
    Standing.SINGLE: Access(Verdict.GO, Verdict.GO),
    Standing.P_VOL: Access(Verdict.GO, Verdict.GO),
    Standing.OWNER_IN_DOUBT: Access(Verdict.GO, Verdict.WAITS),
    Standing.P_VOL_MOVING: Access(Verdict.WAITS, Verdict.WAITS),
    Standing.P_VOL_INCOMPLETE: Access(Verdict.WHERE_IT_IS, Verdict.NO_DATA),
    Standing.P_VOL_GIVES_WAY: Access(Verdict.SOON, Verdict.SOON),
    Standing.P_VOL_FENCED: Access(Verdict.GO, Verdict.RETRY),
    Standing.S_VOL: Access(Verdict.GO, Verdict.OTHER_PATH),
    Standing.S_VOL_OPEN: Access(Verdict.GO, Verdict.GO),
    Standing.S_VOL_NOT_CURRENT: Access(Verdict.NO_DATA, Verdict.OTHER_PATH),
    Standing.S_VOL_STRETCHED: Access(Verdict.GO, Verdict.GO),
    Standing.PASSED_OVER: Access(Verdict.NO_DATA, Verdict.OTHER_PATH),
    Standing.TURNED_BACK: Access(Verdict.OPERATOR, Verdict.OPERATOR),
}


def standing_of(half: PairHalf) -> Standing:
    """The first that holds, in the order of what they forbid."""
    if half.turned_back:
        return Standing.TURNED_BACK
    if half.passed_over:
        return Standing.PASSED_OVER
    if half.role is PairRole.S_VOL:
        if half.defers:
            reached = half.armed or half.connected
            return Standing.S_VOL_STRETCHED if reached else Standing.S_VOL_NOT_CURRENT
        if half.state in (PairState.COPY, PairState.PSUE):
            return Standing.S_VOL_NOT_CURRENT
        return Standing.S_VOL_OPEN if half.s_vol_open else Standing.S_VOL
    if half.role is PairRole.P_VOL and half.doubtful_role:
        return Standing.P_VOL_MOVING
    if half.state is PairState.PSUE and half.fetching:
        return Standing.P_VOL_INCOMPLETE
    if half.doubtful_owner or (half.role is PairRole.P_VOL and half.doubtful_data):
        return Standing.OWNER_IN_DOUBT
    if half.role is PairRole.SMPL:
        return Standing.SINGLE
    if half.state is not PairState.PSUE:
        return Standing.P_VOL
    if half.gives_way:
        return Standing.P_VOL_GIVES_WAY
    fence = half.record.decided.fence_in_force
    stops = fence is FenceLevel.DATA or (fence is FenceLevel.STATUS and not half.peer_suspended)
    return Standing.P_VOL_FENCED if stops else Standing.P_VOL


def refuse(half: PairHalf, nexus: ITNexus, *, writes: bool) -> ScsiStatus:
    """What a command ends with before it touches the medium: GOOD, or a conflict with the owner (claim 1).

    Raises CheckCondition for the S-VOL, and for a half that was turned back. Doubts are for those who have passed the
    gate: most end while one waits there.
    """
    if writes and half.identity.quorum and not half.turned_back:
        status = _status_of_quorum_write(half, nexus)
        if status is not _GOOD:
            return status
    if half.role is PairRole.S_VOL or half.turned_back or half.passed_over:
        if writes:
            check_write(half)
        check_read(half)
    return _GOOD


def check_read(half: PairHalf) -> None:
    """Raises CheckCondition or VolumeError where no READ is answered, whatever the medium has."""
    verdict = TABLE[standing_of(half)].reads
    if verdict is not Verdict.WHERE_IT_IS:
        _ANSWERS[verdict](half)


def check_write(half: PairHalf) -> None:
    """Raises CheckCondition or VolumeError where no WRITE is; but for :func:`check_write_alone`."""
    verdict = TABLE[standing_of(half)].writes
    if verdict not in (Verdict.RETRY, Verdict.NO_DATA):
        _ANSWERS[verdict](half)


def check_write_alone(half: PairHalf) -> None:
    """Raises VolumeError where a write to the P-VOL may not succeed without the S-VOL."""
    _ANSWERS[TABLE[standing_of(half)].writes](half)


async def check_ready(half: PairHalf) -> None:
    """Raises CheckCondition where a READ may fail for the pair's sake (SPC-4 6.47).

    The sense is that of a port in the unavailable state: multipath-tools takes the path for down, and Linux does not
    try for 100 s to spin the disk up when it finds it (sd.c). 04h/0Bh, standby, would be a path to be tried.
    """
    if not _readable(half) and half.gate.closed:
        await half.gate.enter()  # as a READ waits for a change that is under way
        half.gate.leave()
    if not _readable(half):
        unavailable = AscAscq.LOGICAL_UNIT_NOT_ACCESSIBLE_TARGET_PORT_IN_UNAVAILABLE_STATE
        raise CheckCondition(SenseKey.NOT_READY, unavailable)


def _readable(half: PairHalf) -> bool:
    return TABLE[standing_of(half)].reads in (Verdict.GO, Verdict.SOON)


def write_refusal(half: PairHalf) -> CheckCondition:
    """What a write to an S-VOL hears (¶26): it is protected.

    Multipath software gives such a write up. So where hosts are told of paths to the P-VOL as well, they hear of a port
    in standby, and take the other path.
    """
    if half.other_paths():
        standby = AscAscq.LOGICAL_UNIT_NOT_ACCESSIBLE_TARGET_PORT_IN_STANDBY_STATE
        return CheckCondition(SenseKey.NOT_READY, standby)
    return CheckCondition(SenseKey.DATA_PROTECT, AscAscq.WRITE_PROTECTED)


def _status_of_quorum_write(half: PairHalf, nexus: ITNexus) -> ScsiStatus:
    if half.doubtful_owner:
        return ScsiStatus.RESERVATION_CONFLICT
    return _GOOD if half.record.decided.owner is None else half.owner.status_of_write(nexus)


def _go(half: PairHalf) -> None:
    """Nothing is in the way."""


def _no_data(half: PairHalf) -> None:
    raise NotReady("the data are at the other array: the pair broke off, or copies")


def _waits(half: PairHalf) -> None:
    raise NotReady("the other array may have moved the owner, the P-VOL or the good side: it waits for the link")


def _soon(half: PairHalf) -> None:
    raise InTransition("the disk fails, and the other array's takes its place")


def _retry(half: PairHalf) -> None:
    fence = half.record.decided.fence_in_force.name.lower()
    if half.may_reconnect:
        raise InTransition(f"fence level {fence}: the write waits for the link")
    raise ReplicationRefused(f"fence level {fence}: the write cannot be mirrored")


def _other_path(half: PairHalf) -> None:
    raise write_refusal(half)


def _operator(half: PairHalf) -> None:
    raise CheckCondition(SenseKey.NOT_READY, AscAscq.LOGICAL_UNIT_NOT_READY_MANUAL_INTERVENTION_REQUIRED)


_ANSWERS: dict[Verdict, Callable[[PairHalf], None]] = {
    Verdict.GO: _go,
    Verdict.NO_DATA: _no_data,
    Verdict.WAITS: _waits,
    Verdict.SOON: _soon,
    Verdict.RETRY: _retry,
    Verdict.OTHER_PATH: _other_path,
    Verdict.OPERATOR: _operator,
}
