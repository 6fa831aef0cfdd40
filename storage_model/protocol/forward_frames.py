"""Payloads of the frames that forward an active/active pair's host commands and confirm its reads.

Sizes are in bytes. FORWARD: CDB (16), version of the sender's reservation state (8), Data-Out. Its answer: SCSI status
(1), sense data length (1), transfer length implied by the CDB (4), sense data, Data-In. The status is TASK ABORTED
if the command may or may not have taken effect. An answer without a payload means GOOD.

CONFIRM: byte offset (8) and length (4) of each extent that was read. If the arrays are not mirroring, the answer is
REFUSED and carries ``Frame.reservation_seq``.

FORWARD_WRITES: batch number (4), version of the sender's reservation state (8), byte offset (8) and length (4) of each
write, then all their data. Its answer is that of FORWARD, with one status for the whole batch.

FORWARDED: batch number (4), index of the first write in that batch (4), number of writes (4).
"""

import struct
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import starmap
from typing import NamedTuple

from storage_model.errors import RemoteProtocolError
from storage_model.protocol.link_frames import MAX_WRITES_PER_FRAME
from storage_model.standards.scsi_cdb import NDOB, OperationCode, decode_block_cdb
from storage_model.standards.scsi_task import ScsiStatus
from storage_model.volume import UNMAP_PIECE_BYTES, Buffer

_COMMAND = struct.Struct("!16sQ")
_OUTCOME = struct.Struct("!BBI")
_EXTENT = struct.Struct("!QQ")  # GET LBA STATUS confirms ranges of 4 GiB and more
_BATCH = struct.Struct("!IQ")
_WRITE = struct.Struct("!QI")
_PART = struct.Struct("!III")
_UNMAP_OF_ONE_RANGE = struct.Struct("!8xQI4x")  # SBC-3 5.28.2
MAX_CONFIRM_EXTENTS = 256
"""The maximum number of extents in a CONFIRM frame."""


class AwaitedExtent(NamedTuple):
    """The byte range that a forwarded command writes, and the Data-Out length that its CDB implies."""

    offset_bytes: int
    length_bytes: int
    transfer_bytes: int


@dataclass(frozen=True, slots=True)
class ForwardedCommand:
    """A host's SCSI command that the S-VOL's array forwards to the P-VOL's array for execution.

    ``reservation_version`` is the version of the reservation state against which the sender checked the command.
    """

    cdb: bytes
    data_out: Buffer = field(default=b"", repr=False)
    data_in_length: int = 0
    reservation_version: int = 0

    @property
    def is_repeatable(self) -> bool:
        """False if a host must not repeat the command once it has taken effect."""
        return self.cdb[0] not in (OperationCode.COMPARE_AND_WRITE, OperationCode.ORWRITE_16)

    def find_awaited_extent(self, block_length: int) -> AwaitedExtent | None:
        """Return the range that this forwarded command writes, if the forwarding array waits for that write.

        The array that has forwarded the command can complete it when the replicated write of that range arrives. With
        None, it must wait for the reply instead. Both arrays evaluate this, so that a write has ``WriteFlag.FORWARDED``
        only if the forwarding array expects it.
        """
        cdb = self.cdb
        data = self.data_out
        code = self.cdb[0]

        if code in (OperationCode.COMPARE_AND_WRITE, OperationCode.ORWRITE_16, OperationCode.WRITE_ATOMIC_16):
            _, lba, count = decode_block_cdb(cdb)
            # COMPARE AND WRITE transfers the expected data, and then the new data.
            transfer_bytes = count * block_length * (2 if code == OperationCode.COMPARE_AND_WRITE else 1)
        elif code in (OperationCode.WRITE_SAME_10, OperationCode.WRITE_SAME_16):
            flags, lba, count = decode_block_cdb(cdb)
            transfer_bytes = 0 if code == OperationCode.WRITE_SAME_16 and flags & NDOB else block_length
        elif code == OperationCode.UNMAP and int.from_bytes(cdb[7:9], "big") == len(data) == _UNMAP_OF_ONE_RANGE.size:
            # The PARAMETER LIST LENGTH and the data agree on exactly one block descriptor.
            lba, count = _UNMAP_OF_ONE_RANGE.unpack(data)
            transfer_bytes = len(data)
        else:
            return None

        # Of the repeatable commands, a long UNMAP or WRITE SAME takes several round trips anyway, and should
        # not lock its range exclusively.
        if not count or (self.is_repeatable and count * block_length > UNMAP_PIECE_BYTES):
            return None
        return AwaitedExtent(lba * block_length, count * block_length, transfer_bytes)

    def encode(self) -> bytes:
        """Encode the command as a frame's payload."""
        return b"".join((_COMMAND.pack(self.cdb, self.reservation_version), self.data_out))

    @classmethod
    def decode(cls, payload: Buffer, data_in_length: int) -> ForwardedCommand:
        """Decode a FORWARD payload. Raises RemoteProtocolError."""
        if len(payload) < _COMMAND.size:
            raise RemoteProtocolError(
                f"FORWARD with a payload of {len(payload)} bytes is truncated: expected at least {_COMMAND.size} bytes",
                0,
            )
        cdb, reservation_version = _COMMAND.unpack_from(payload)
        return cls(cdb, memoryview(payload)[_COMMAND.size :], data_in_length, reservation_version)


@dataclass(frozen=True, slots=True)
class ForwardedOutcome:
    """The result of a forwarded command: SCSI status, sense data, Data-In and transfer length."""

    status: ScsiStatus
    sense: bytes = b""
    data_in: Buffer = field(default=b"", repr=False)
    transfer_length_bytes: int = 0

    @property
    def was_refused(self) -> bool:
        """True if the peer has not executed the command, and it may be sent again."""
        return self.status in (ScsiStatus.BUSY, ScsiStatus.TASK_SET_FULL)

    def encode(self) -> bytes:
        """Encode the outcome as an answer's payload."""
        if self is GOOD_OUTCOME:
            return b""
        head = _OUTCOME.pack(self.status, len(self.sense), self.transfer_length_bytes)
        return b"".join((head, self.sense, self.data_in))

    @classmethod
    def decode(cls, payload: Buffer) -> ForwardedOutcome:
        """Decode the payload of the answer to FORWARD or FORWARD_WRITES. Raises RemoteProtocolError."""
        if not payload:
            return GOOD_OUTCOME
        try:
            status, sense_length, transfer_length = _OUTCOME.unpack_from(payload)
            data = memoryview(payload)[_OUTCOME.size :]
            return cls(ScsiStatus(status), bytes(data[:sense_length]), data[sense_length:], transfer_length)
        except (struct.error, ValueError) as error:
            raise RemoteProtocolError(f"the answer to a FORWARD cannot be read: {error}", 0) from None


GOOD_OUTCOME = ForwardedOutcome(ScsiStatus.GOOD)


class ForwardedBatch(NamedTuple):
    """The content of FORWARD_WRITES: the byte offset and data of each write, and the state that admitted them."""

    number: int
    reservation_version: int
    writes: Sequence[tuple[int, Buffer]]

    def encode(self) -> bytes:
        """Encode the batch as a frame's payload."""
        table = [_WRITE.pack(offset, len(data)) for offset, data in self.writes]
        return b"".join(
            [_BATCH.pack(self.number, self.reservation_version), *table, *[data for _, data in self.writes]]
        )

    @classmethod
    def decode(cls, payload: Buffer, count: int) -> ForwardedBatch:
        """Decode a FORWARD_WRITES payload with ``count`` writes. Raises RemoteProtocolError."""
        view = memoryview(payload)
        position = _BATCH.size + count * _WRITE.size
        if not 0 < count <= MAX_WRITES_PER_FRAME or position > len(view):
            raise RemoteProtocolError(
                f"FORWARD_WRITES of {count} writes with a payload of {len(view)} bytes is malformed: expected 1 to"
                f" {MAX_WRITES_PER_FRAME} writes and a {_WRITE.size}-byte header for each",
                0,
            )

        # The table of offsets and lengths ends at ``position``. The data of the writes follows in the same order.
        writes = []
        for offset, length in _WRITE.iter_unpack(view[_BATCH.size : position]):
            writes.append((offset, view[position : position + length]))
            position += length
        if position != len(view):
            raise RemoteProtocolError(
                f"FORWARD_WRITES with a payload of {len(view)} bytes is malformed: its write headers imply {position}"
                " bytes",
                0,
            )

        number, version = _BATCH.unpack_from(view)
        return cls(number, version, writes)


class BatchPart(NamedTuple):
    """The content of FORWARDED: ``write_count`` writes of batch ``number``, starting at index ``first``."""

    number: int
    first: int
    write_count: int

    def encode(self) -> bytes:
        """Encode the reference as a frame's payload."""
        return _PART.pack(*self)

    @classmethod
    def decode(cls, payload: Buffer) -> BatchPart:
        """Decode a FORWARDED payload. Raises RemoteProtocolError."""
        if len(payload) != _PART.size:
            raise RemoteProtocolError(
                f"FORWARDED with a payload of {len(payload)} bytes is malformed: expected {_PART.size} bytes", 0
            )
        return cls(*_PART.unpack(payload))


def encode_extents(extents: Sequence[tuple[int, int]]) -> bytes:
    """Encode (byte offset, length) extents as the payload of a CONFIRM frame."""
    return b"".join(starmap(_EXTENT.pack, extents))


def decode_extents(payload: Buffer) -> list[tuple[int, int]]:
    """Decode a CONFIRM payload into (byte offset, length) extents. Raises RemoteProtocolError."""
    if len(payload) % _EXTENT.size or len(payload) > MAX_CONFIRM_EXTENTS * _EXTENT.size:
        raise RemoteProtocolError(
            f"CONFIRM with a payload of {len(payload)} bytes is malformed: expected at most {MAX_CONFIRM_EXTENTS}"
            f" extents of {_EXTENT.size} bytes each",
            0,
        )
    return list(_EXTENT.iter_unpack(payload))
