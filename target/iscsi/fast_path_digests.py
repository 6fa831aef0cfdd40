"""Fast path for sessions with digests: verifies and strips incoming digests, and adds them to responses. [C]"""

from collections.abc import Callable, Sequence
from struct import Struct
from typing import Final

from storage_model import checksum
from storage_model.standards.iscsi_codes import BHS_LENGTH, Opcode
from storage_model.standards.iscsi_stream import DIGEST_LENGTH
from storage_model.volume import Buffer
from target.iscsi.command_batch import CommandBatch
from target.iscsi.fast_path import FastPath

_COMMAND: Final = int(Opcode.SCSI_COMMAND)
_MAX_COPY_BYTES: Final = 32 << 10
"""Longest data segment that is copied to strip its digest. For longer ones, the general path is cheaper."""
_unpack_lengths: Final = Struct(">4xI").unpack_from  # TotalAHSLength and DataSegmentLength (§11.2.1.4)
_unpack_digest: Final = Struct("<I").unpack_from


class DigestFastPath:
    """A :class:`FastPath` wrapper for a connection with header digests, data digests or both (§13.1)."""

    def __init__(self, fast_path: FastPath, header: bool, data: bool) -> None:
        self._fast_path = fast_path
        self._header_digest_bytes = DIGEST_LENGTH if header else 0
        self._data_digest_bytes = DIGEST_LENGTH if data else 0
        self._stripped = memoryview(b"")
        self._wire_offsets: dict[int, int] = {}  # PDU boundaries: offset in _stripped -> offset in the received bytes
        self.partial_pdu_bytes = 0

    @property
    def command_count(self) -> int:
        return self._fast_path.command_count

    @property
    def is_running(self) -> bool:
        return self._fast_path.is_running

    @property
    def on_written(self) -> Callable[[bool], None] | None:
        return self._fast_path.on_written

    @on_written.setter
    def on_written(self, callback: Callable[[bool], None]) -> None:
        self._fast_path.on_written = callback

    def process(self, received: memoryview, now: float) -> tuple[int, Sequence[Buffer]]:
        """Run :meth:`FastPath.process` without digests. Return (received bytes consumed, responses with digests)."""
        self._stripped = self._strip_digests(received)
        consumed, responses = self._fast_path.process(self._stripped, now)
        if self._fast_path.is_detached:
            return len(received), ()
        if consumed < len(self._stripped):
            self.partial_pdu_bytes = 0
        return self._wire_offsets[consumed], self._add_digests(responses)

    def detach(self, received: memoryview) -> tuple[Sequence[Buffer], CommandBatch | None, int]:
        """Run :meth:`FastPath.detach`. The responses have digests, and the offset refers to ``received``."""
        responses, batch, end = self._fast_path.detach(self._stripped)
        return self._add_digests(responses), batch, self._wire_offsets[end]

    def _strip_digests(self, received: memoryview) -> memoryview:
        """Return a copy, without digests, of the leading SCSI Command PDUs that are complete and undamaged.

        Also record each PDU boundary in ``_wire_offsets``, and the length of an incomplete last PDU in
        ``partial_pdu_bytes``. A damaged PDU is left to the general path, which reports it.
        """
        parts: list[memoryview] = []
        position = stripped_bytes = self.partial_pdu_bytes = 0
        end = len(received)
        header_length = BHS_LENGTH + self._header_digest_bytes
        self._wire_offsets = wire_offsets = {0: 0}

        while position < end:
            data_start = position + header_length
            if data_start > end:
                self.partial_pdu_bytes = header_length
                break

            header = received[position : position + BHS_LENGTH]
            if (
                self._header_digest_bytes
                and checksum.crc32c(header) != _unpack_digest(received, position + BHS_LENGTH)[0]
            ):
                break  # no field of a damaged header can be trusted

            (length,) = _unpack_lengths(header)  # exceeds any data segment length if there is an AHS
            pdu_end = data_start + length + (self._data_digest_bytes if length else 0)
            has_padding = length & 3
            if received[position] != _COMMAND or length > _MAX_COPY_BYTES or has_padding:
                break
            if pdu_end > end:
                self.partial_pdu_bytes = pdu_end - position
                break

            parts.append(header)
            if length:
                data_end = data_start + length
                segment = received[data_start:data_end]
                if self._data_digest_bytes and checksum.crc32c(segment) != _unpack_digest(received, data_end)[0]:
                    break
                parts.append(segment)

            position = pdu_end
            stripped_bytes = stripped_bytes + BHS_LENGTH + length
            wire_offsets[stripped_bytes] = position

        # The slice drops the header of a last PDU whose data was damaged.
        return memoryview(b"".join(parts))[:stripped_bytes]

    def _add_digests(self, responses: Sequence[Buffer]) -> Sequence[Buffer]:
        """Split buffers of encoded PDUs into headers and data segments, each followed by its negotiated digest."""
        buffers: list[Buffer] = []
        for pdus in responses:
            position = 0
            pdus = memoryview(pdus)
            while position < len(pdus):
                (length,) = _unpack_lengths(pdus, position)
                header = pdus[position : position + BHS_LENGTH]
                data_start = position + BHS_LENGTH
                buffers.append(header)
                if self._header_digest_bytes:
                    buffers.append(checksum.crc32c(header).to_bytes(DIGEST_LENGTH, "little"))

                position = data_start + length
                if length:
                    segment = pdus[data_start:position]
                    buffers.append(segment)
                    if self._data_digest_bytes:
                        buffers.append(checksum.crc32c(segment).to_bytes(DIGEST_LENGTH, "little"))
        return buffers
