"""What the two halves of a pair write into their frames: epochs, PAIR_STATUS, and the answer to a request.

How the outcome of a PERSISTENT RESERVE OUT travels from the array that decided it to the one that was asked.
"""

import json
from dataclasses import dataclass
from typing import Any

from storage_model.errors import CheckCondition, RemoteProtocolError
from storage_model.pair.record import PairEpoch, PairRefused
from storage_model.pair.states import PairState, Refusal
from storage_model.protocol.link_frames import Answer, Frame, FrameType, PeerStatusFlag, decode_json, decode_parts
from storage_model.volume import MediumFailure

ROLLBACK_FLAGS = PeerStatusFlag.SENDER_ROLLED_BACK | PeerStatusFlag.RECEIVER_ROLLED_BACK | PeerStatusFlag.WAS_IN_SYNC


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """A PAIR_STATUS: what the other array knows of its half. ``written``: it has data of its own. ``has_nothing_prepared``: see
    :attr:`PeerStatusFlag.NOTHING_PREPARED`. ``doubts``: the flags about halves that were turned back. ``lost``, ``receiver_lost_writes``:
    the disk there, or here, could not keep acknowledged writes. ``is_repaired``: the one there has them again.

    ``reservations`` is the ReservationEntry in force there.
    """

    committed: PairEpoch
    state: PairState
    has_unmirrored_writes: bool
    dirty_bitmap: bytes
    reservations: bytes
    has_nothing_prepared: bool = False
    rollback_flags: PeerStatusFlag = PeerStatusFlag.NONE
    sender_lost_writes: bool = False
    receiver_lost_writes: bool = False
    is_repaired: bool = False

    @classmethod
    def decode(cls, frame: Frame) -> "PeerStatus":
        """Raises RemoteProtocolError."""
        decided, marks, table = decode_parts(frame.payload, 3)
        flags = PeerStatusFlag(frame.flags)
        written, free = PeerStatusFlag.WRITTEN in flags, PeerStatusFlag.NOTHING_PREPARED in flags
        known = (
            decode_epoch(decided),
            _decode_state(frame.pair_state),
            written,
            marks,
            table,
            free,
            flags & ROLLBACK_FLAGS,
        )
        lost, peer_lost, healed = (
            flag in flags
            for flag in (PeerStatusFlag.DISK_FAILED, PeerStatusFlag.PEER_DISK_FAILED, PeerStatusFlag.DISK_RECOVERED)
        )
        return cls(*known, sender_lost_writes=lost, receiver_lost_writes=peer_lost, is_repaired=healed)


def decode_epoch(text: bytes) -> PairEpoch:
    """An epoch out of a frame; raises RemoteProtocolError."""
    try:
        return PairEpoch.decode(text.decode())
    except ValueError as error:
        raise RemoteProtocolError(str(error), 0) from None


def encode_refusal(error: PairRefused, *, vote_is_free: bool = False) -> Frame:
    """The answer to a REQUEST or READY."""
    document = {"refusal": error.refusal.name, "vote_is_free": vote_is_free}
    return Frame(FrameType.ANSWER, flags=Answer.REFUSED, payload=json.dumps(document).encode())


def decode_refusal(reply: Frame) -> PairRefused:
    """The reverse of :func:`encode_refusal`."""
    name = decode_json(reply.payload).get("refusal", "") if reply.payload else ""
    return PairRefused(Refusal.__members__.get(str(name), Refusal.NO_VOTE))


def is_final_refusal(reply: Frame) -> bool:
    """True of a refusal by which nothing can come of the request any more."""
    return reply.flags == Answer.REFUSED and decode_json(reply.payload).get("vote_is_free") is True


def _decode_state(number: int) -> PairState:
    try:
        return PairState(number)
    except ValueError:
        raise RemoteProtocolError(f"{number} is not a pair state", 0) from None


def encode_pr_refusal(**why: Any) -> Frame:
    """An ANSWER that says why in JSON."""
    return Frame(FrameType.ANSWER, flags=Answer.REFUSED, payload=json.dumps(why).encode())


def encode_pr_error(error: CheckCondition | PairRefused) -> Frame:
    """An ANSWER out of which :func:`decode_pr_outcome` makes the same error."""
    if isinstance(error, PairRefused):
        return encode_pr_refusal(refusal=error.refusal.name)
    where = error.field_pointer, error.bit_pointer, error.in_parameter_list
    return encode_pr_refusal(sense=[int(error.sense_key), int(error.asc_ascq), *where])


def decode_pr_outcome(answer: Frame) -> bool:
    """True for GOOD, False for RESERVATION CONFLICT; raises CheckCondition, PairRefused, MediumFailure."""
    if answer.flags == Answer.DONE:
        return True
    if answer.flags != Answer.REFUSED:
        raise MediumFailure("the other array could not keep it")
    why = decode_json(answer.payload)
    if why.get("conflict"):
        return False
    if "sense" in why:
        raise _decode_pr_sense(why["sense"])
    raise PairRefused(Refusal.__members__.get(str(why.get("refusal")), Refusal.NO_VOTE))


def _decode_pr_sense(fields: Any) -> CheckCondition:
    try:
        key, code, byte, bit, in_list = fields
        return CheckCondition(
            int(key),
            int(code),
            field_pointer=None if byte is None else int(byte),
            bit_pointer=None if bit is None else int(bit),
            in_parameter_list=bool(in_list),
        )
    except (TypeError, ValueError, OverflowError):
        return CheckCondition(Refusal.NO_VOTE.sense_key, Refusal.NO_VOTE.asc_ascq)
