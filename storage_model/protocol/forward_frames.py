"""Payloads of FORWARD and CONFIRM: what the S-VOL's array of a stretched pair has the P-VOL's do for its hosts.

FORWARD: the CDB (16 bytes), the number of the sender's table of reservations (8), the Data-Out. Its answer: the status
(1), the length of the sense data (1), what the CDB alone would have moved (4), the sense data, the Data-In.

CONFIRM: offset (8) and length (4) in bytes of volume of what has been read. Where the answer is REFUSED, as the arrays
do not mirror, its ``offset`` is the number of the table there.

FORWARD_WRITES: number (4), offset (8) and length (4) of each write, then their data. Its answer has an ``Answer`` of
one byte for each, or nothing if all are DONE.
"""

import struct
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from storage_model.errors import RemoteProtocolError
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import Buffer

_COMMAND = struct.Struct("!16sQ")
_OUTCOME = struct.Struct("!BBI")
_EXTENT = struct.Struct("!QI")
_WRITE = struct.Struct("!IQI")
MAX_CONFIRM_EXTENTS = 256
"""No CONFIRM has more extents."""


@dataclass(frozen=True, slots=True)
class ForwardedCommand:
    """A command that its array has let through, by the ``table`` of reservations with that number."""

    cdb: bytes
    data_out: Buffer = field(default=b"", repr=False)
    data_in_length: int = 0
    reservation_version: int = 0

    def encode(self) -> bytes:
        """Encode the command as a frame's payload."""
        return b"".join((_COMMAND.pack(self.cdb, self.reservation_version), self.data_out))

    @classmethod
    def decode(cls, payload: Buffer, data_in_length: int) -> "ForwardedCommand":
        """Raises RemoteProtocolError."""
        if len(payload) < _COMMAND.size:
            raise RemoteProtocolError(f"FORWARD with a payload of {len(payload)} bytes", 0)
        cdb, table = _COMMAND.unpack_from(payload)
        return cls(cdb, memoryview(payload)[_COMMAND.size :], data_in_length, table)


@dataclass(frozen=True, slots=True)
class ForwardedOutcome:
    """How it ended."""

    status: ScsiStatus
    sense: bytes = b""
    data_in: Buffer = field(default=b"", repr=False)
    transfer_length_bytes: int = 0

    def encode(self) -> bytes:
        """Encode the outcome as an answer's payload."""
        head = _OUTCOME.pack(self.status, len(self.sense), self.transfer_length_bytes)
        return b"".join((head, self.sense, self.data_in))

    @classmethod
    def decode(cls, payload: Buffer) -> "ForwardedOutcome":
        """Raises RemoteProtocolError."""
        try:
            status, sense_length, transferred = _OUTCOME.unpack_from(payload)
            data = memoryview(payload)[_OUTCOME.size :]
            return cls(ScsiStatus(status), bytes(data[:sense_length]), data[sense_length:], transferred)
        except (struct.error, ValueError) as error:
            raise RemoteProtocolError(f"the answer to a FORWARD cannot be read: {error}", 0) from None


class ForwardedWrite(NamedTuple):
    """``number`` names it until it is answered."""

    number: int
    offset_bytes: int
    data: Buffer


def encode_forwarded_writes(writes: Sequence[ForwardedWrite]) -> bytes:
    """Encode the payload of FORWARD_WRITES."""
    table = [_WRITE.pack(number, offset, len(data)) for number, offset, data in writes]
    return b"".join([*table, *(write.data for write in writes)])


def decode_forwarded_writes(payload: Buffer, count: int) -> list[ForwardedWrite]:
    """The reverse of :func:`encode_forwarded_writes`; raises RemoteProtocolError."""
    position = count * _WRITE.size
    view = memoryview(payload)
    if not 0 < position <= len(view):
        raise RemoteProtocolError(f"FORWARD_WRITES of {count} writes with a payload of {len(view)} bytes", 0)
    writes = []
    for number, offset, length in _WRITE.iter_unpack(view[:position]):
        writes.append(ForwardedWrite(number, offset, view[position : position + length]))
        position += length
    if position != len(view):
        raise RemoteProtocolError(f"FORWARD_WRITES with {len(view)} bytes, and {position} of them in use", 0)
    return writes


def encode_extents(extents: Sequence[tuple[int, int]]) -> bytes:
    """Encode the payload of CONFIRM."""
    return b"".join(_EXTENT.pack(*extent) for extent in extents)


def decode_extents(payload: Buffer) -> list[tuple[int, int]]:
    """The reverse of :func:`encode_extents`; raises RemoteProtocolError."""
    if len(payload) % _EXTENT.size or len(payload) > MAX_CONFIRM_EXTENTS * _EXTENT.size:
        raise RemoteProtocolError(f"CONFIRM with a payload of {len(payload)} bytes", 0)
    return [(offset, length) for offset, length in _EXTENT.iter_unpack(payload)]
