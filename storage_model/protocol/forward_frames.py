"""Payloads of FORWARD, FORWARD_WRITES and CONFIRM, which the S-VOL's array of a stretched pair sends to its peer.

Sizes are in bytes. FORWARD: CDB (16), version of the sender's reservation state (8), Data-Out. Its answer: SCSI status
(1), sense data length (1), transfer length implied by the CDB (4), sense data, Data-In. The status is TASK ABORTED
if the command may or may not have taken effect.

CONFIRM: byte offset (8) and length (4) of each extent that was read. If the arrays are not mirroring, the answer is
REFUSED and carries ``Frame.reservation_seq``.

FORWARD_WRITES: version of the sender's reservation state (8); number (4), byte offset (8) and length (4) of each write;
then all their data. Its answer has a one-byte ``Answer`` code per write, or no payload if all are DONE.
"""

import struct
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from storage_model.errors import RemoteProtocolError
from storage_model.standards.scsi_cdb import OperationCode
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import Buffer

_COMMAND = struct.Struct("!16sQ")
_OUTCOME = struct.Struct("!BBI")
_EXTENT = struct.Struct("!QQ")  # GET LBA STATUS confirms ranges of 4 GiB and more
_VERSION_BYTES = 8
_WRITE = struct.Struct("!IQI")
MAX_CONFIRM_EXTENTS = 256
"""The maximum number of extents in a CONFIRM frame."""


@dataclass(frozen=True, slots=True)
class ForwardedCommand:
    """A host's SCSI command that the S-VOL's array forwards to the P-VOL's array for execution.

    ``reservation_version`` is the version of the reservation state against which the sender checked the command.
    """

    cdb: bytes
    data_out: Buffer = field(default=b"", repr=False)
    data_in_length: int = 0
    reservation_version: int = 0

    def non_idempotent_extent(self, block_length: int) -> tuple[int, int] | None:
        """Return the byte offset and length that a COMPARE AND WRITE or ORWRITE writes, or None for other commands."""
        if self.cdb[0] not in (OperationCode.COMPARE_AND_WRITE, OperationCode.ORWRITE_16):
            return None
        lba, count = int.from_bytes(self.cdb[2:10], "big"), int.from_bytes(self.cdb[10:14], "big")
        return (lba * block_length, count * block_length) if count else None

    def encode(self) -> bytes:
        """Encode the command as a frame's payload."""
        return b"".join((_COMMAND.pack(self.cdb, self.reservation_version), self.data_out))

    @classmethod
    def decode(cls, payload: Buffer, data_in_length: int) -> "ForwardedCommand":
        """Decode a FORWARD payload. Raises RemoteProtocolError."""
        if len(payload) < _COMMAND.size:
            raise RemoteProtocolError(
                f"FORWARD with a payload of {len(payload)} bytes is truncated: expected at least {_COMMAND.size} bytes",
                0,
            )
        cdb, table = _COMMAND.unpack_from(payload)
        return cls(cdb, memoryview(payload)[_COMMAND.size :], data_in_length, table)


@dataclass(frozen=True, slots=True)
class ForwardedOutcome:
    """The result of a forwarded command: SCSI status, sense data, Data-In and transfer length."""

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
        """Decode the payload of the answer to FORWARD. Raises RemoteProtocolError."""
        try:
            status, sense_length, transfer_length = _OUTCOME.unpack_from(payload)
            data = memoryview(payload)[_OUTCOME.size :]
            return cls(ScsiStatus(status), bytes(data[:sense_length]), data[sense_length:], transfer_length)
        except (struct.error, ValueError) as error:
            raise RemoteProtocolError(f"the answer to a FORWARD cannot be read: {error}", 0) from None


class ForwardedWrite(NamedTuple):
    """One write in a FORWARD_WRITES frame. A FORWARDED frame refers to the write by ``number`` to omit its data."""

    number: int
    offset_bytes: int
    data: Buffer


def encode_forwarded_writes(writes: Sequence[ForwardedWrite], reservation_version: int) -> bytes:
    """Encode the payload of FORWARD_WRITES."""
    table = [_WRITE.pack(number, offset, len(data)) for number, offset, data in writes]
    return b"".join([reservation_version.to_bytes(_VERSION_BYTES), *table, *(write.data for write in writes)])


def decode_forwarded_writes(payload: Buffer, count: int) -> tuple[list[ForwardedWrite], int]:
    """Return the ``count`` writes and the reservation version in FORWARD_WRITES. Raises RemoteProtocolError."""
    position = count * _WRITE.size
    view = memoryview(payload)[_VERSION_BYTES:]
    if not 0 < position <= len(view):
        raise RemoteProtocolError(
            f"FORWARD_WRITES of {count} writes with a payload of {len(view)} bytes is malformed: expected at least"
            f" one write and a {_WRITE.size}-byte header for each",
            0,
        )
    writes = []
    for number, offset, length in _WRITE.iter_unpack(view[:position]):
        writes.append(ForwardedWrite(number, offset, view[position : position + length]))
        position += length
    if position != len(view):
        raise RemoteProtocolError(
            f"FORWARD_WRITES with a payload of {len(view)} bytes is malformed: its write headers imply {position}"
            " bytes",
            0,
        )
    return writes, int.from_bytes(payload[:_VERSION_BYTES])


def encode_extents(extents: Sequence[tuple[int, int]]) -> bytes:
    """Encode (byte offset, length) extents as the payload of a CONFIRM frame."""
    return b"".join(_EXTENT.pack(*extent) for extent in extents)


def decode_extents(payload: Buffer) -> list[tuple[int, int]]:
    """Decode a CONFIRM payload into (byte offset, length) extents. Raises RemoteProtocolError."""
    if len(payload) % _EXTENT.size or len(payload) > MAX_CONFIRM_EXTENTS * _EXTENT.size:
        raise RemoteProtocolError(
            f"CONFIRM with a payload of {len(payload)} bytes is malformed: expected at most {MAX_CONFIRM_EXTENTS}"
            f" extents of {_EXTENT.size} bytes each",
            0,
        )
    return [(offset, length) for offset, length in _EXTENT.iter_unpack(payload)]
