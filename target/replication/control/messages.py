"""Payloads of pair frames: PAIR_STATUS, refusals of requests, and outcomes of forwarded PR OUT requests."""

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
    """A decoded PAIR_STATUS frame: the peer's view of one pair.

    - ``committed``, ``state``: its last committed epoch and its current pair state.
    - ``has_unmirrored_writes``: its replica has acknowledged writes that it did not replicate.
    - ``dirty_bitmap``, ``reservations``: its compressed dirty bitmap and its encoded ``ReservationUpdate``.
    - ``has_nothing_prepared``: it has no epoch in doubt, and will prepare no request from an earlier connection.
    - ``rollback_flags``: the ``ROLLBACK_FLAGS`` of the frame.
    - ``sender_lost_writes``, ``receiver_lost_writes``: the peer's disk, or the local one, lost acknowledged writes.
    - ``is_repaired``: the writes that the peer's disk lost have all been overwritten.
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
        """Decode a PAIR_STATUS frame. Raises RemoteProtocolError."""
        committed, bitmap, reservations = decode_parts(frame.payload, 3)
        flags = PeerStatusFlag(frame.flags)
        written, nothing_prepared = PeerStatusFlag.WRITTEN in flags, PeerStatusFlag.NOTHING_PREPARED in flags
        fields = (
            decode_epoch(committed),
            _decode_state(frame.pair_state),
            written,
            bitmap,
            reservations,
            nothing_prepared,
            flags & ROLLBACK_FLAGS,
        )
        lost, peer_lost, repaired = (
            flag in flags
            for flag in (PeerStatusFlag.DISK_FAILED, PeerStatusFlag.PEER_DISK_FAILED, PeerStatusFlag.DISK_RECOVERED)
        )
        return cls(*fields, sender_lost_writes=lost, receiver_lost_writes=peer_lost, is_repaired=repaired)


def decode_epoch(text: bytes) -> PairEpoch:
    """Decode an epoch from a frame payload. Raises RemoteProtocolError."""
    try:
        return PairEpoch.decode(text.decode())
    except ValueError as error:
        raise RemoteProtocolError(str(error), 0) from None


def encode_refusal(error: PairRefused, *, vote_is_free: bool = False) -> Frame:
    """Build the reply that refuses the peer's pair-control request (REQUEST) or pairing check (READY).

    ``vote_is_free`` reports that this array has no pair change prepared, so the request cannot commit later.
    """
    document = {"refusal": error.refusal.name, "vote_is_free": vote_is_free}
    return Frame(FrameType.ANSWER, flags=Answer.REFUSED, payload=json.dumps(document).encode())


def decode_refusal(reply: Frame) -> PairRefused:
    """Return the PairRefused error that the peer's refusal frame describes. An unknown reason becomes NO_VOTE."""
    name = decode_json(reply.payload).get("refusal", "") if reply.payload else ""
    return PairRefused(Refusal.__members__.get(str(name), Refusal.NO_VOTE))


def is_final_refusal(reply: Frame) -> bool:
    """Return True if the peer refused with no epoch prepared, so that the request can never commit."""
    return reply.flags == Answer.REFUSED and decode_json(reply.payload).get("vote_is_free") is True


def _decode_state(number: int) -> PairState:
    try:
        return PairState(number)
    except ValueError:
        raise RemoteProtocolError(f"{number} is not a pair state", 0) from None


def encode_pr_refusal(**details: Any) -> Frame:
    """Build the reply that refuses a reservation frame, with the keyword arguments as its JSON payload."""
    return Frame(FrameType.ANSWER, flags=Answer.REFUSED, payload=json.dumps(details).encode())


def encode_pr_error(error: CheckCondition | PairRefused) -> Frame:
    """Build the reply for a forwarded PR OUT request that failed, so that the peer raises the same error."""
    if isinstance(error, PairRefused):
        return encode_pr_refusal(refusal=error.refusal.name)
    where = error.field_pointer, error.bit_pointer, error.in_parameter_list
    return encode_pr_refusal(sense=[int(error.sense_key), int(error.asc_ascq), *where])


def decode_pr_outcome(answer: Frame) -> bool:
    """Decode the peer's reply to a forwarded PR OUT request: True for GOOD, False for RESERVATION CONFLICT.

    Other results are raised as CheckCondition, PairRefused or MediumFailure.
    """
    if answer.flags == Answer.DONE:
        return True
    if answer.flags != Answer.REFUSED:
        raise MediumFailure("the peer could not save the reservation update")
    details = decode_json(answer.payload)
    if details.get("conflict"):
        return False
    if "sense" in details:
        raise _decode_pr_sense(details["sense"])
    raise PairRefused(Refusal.__members__.get(str(details.get("refusal")), Refusal.NO_VOTE))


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
