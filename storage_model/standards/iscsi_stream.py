"""PDU framing: BHS, AHS, header digest, data segment, padding and data digest (RFC 7143 §11.2).

This module does no I/O. Pass received bytes to :meth:`PduStream.receive_data`, which returns complete PDUs.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

from storage_model import checksum
from storage_model.errors import RemoteProtocolError
from storage_model.standards.iscsi_codes import BHS_LENGTH, RejectReason
from storage_model.volume import Buffer

DIGEST_LENGTH: Final = 4
PADS: Final = (b"", b"\0\0\0", b"\0\0", b"\0")
"""The padding that aligns a data segment to four bytes, indexed by its length modulo 4 (§11.2.3)."""
_NO_DATA: Final = memoryview(b"")
_NO_LENGTHS: Final = b"\0\0\0\0"  # TotalAHSLength and DataSegmentLength
_LONG_RECEIVE_BYTES: Final = 16 << 10  # a receive of this much may be the beginning of a single PDU
_MIN_IN_PLACE_BYTES: Final = 4096  # a shorter remainder of a data segment is not received in place


@dataclass(slots=True)
class RawPdu:
    """One undecoded PDU. ``bhs`` has 48 bytes, and ``data`` excludes the padding.

    If ``data_digest_failed`` is True, the data must not be used. The header is still valid and identifies the PDU
    (§7.8).
    """

    bhs: bytes
    ahs: bytes = b""
    data: Buffer = b""
    data_digest_failed: bool = False

    @property
    def opcode(self) -> int:
        return self.bhs[0] & 0x3F

    @property
    def immediate(self) -> bool:
        return bool(self.bhs[0] & 0x40)

    @property
    def itt(self) -> int:
        return int.from_bytes(self.bhs[16:20])

    def encode_bhs(self) -> bytes:
        """Return the BHS with its length fields updated from ``ahs`` and ``data``, which a relay may have changed."""
        lengths = (len(self.ahs) << 22 | len(self.data)).to_bytes(4)
        return self.bhs if self.bhs[4:8] == lengths else self.bhs[:4] + lengths + self.bhs[8:]


class FramingError(RemoteProtocolError):
    """A header ``bhs`` after which the stream is unusable.

    ``lost`` has the PDUs that are not returned: those that were received together with that header, and then its own.
    """

    def __init__(self, message: str, bhs: bytes) -> None:
        super().__init__(message, RejectReason.PROTOCOL_ERROR)
        self.lost = [RawPdu(bhs)]


class EncodablePdu(Protocol):
    """A PDU that can be encoded: a ``RawPdu`` or one of the classes in ``iscsi_pdu``."""

    def encode_bhs(self) -> bytes: ...


def crc32c(*parts: Buffer) -> bytes:
    """Return the CRC32C of ``parts`` in wire order, least significant byte first (§13.1, RFC 3720 B.4)."""
    crc = 0
    for part in parts:
        if part:
            crc = checksum.crc32c(part, crc)
    return crc.to_bytes(4, "little")


def encode_pdu(pdu: EncodablePdu, header_digest: bool = False, data_digest: bool = False) -> list[Buffer]:
    """Return the buffers to send for one PDU, in order. The data segment is not copied."""
    ahs: bytes = getattr(pdu, "ahs", b"")
    data: Buffer = getattr(pdu, "data", b"")
    header = pdu.encode_bhs() + ahs if ahs else pdu.encode_bhs()
    if header_digest:
        header += crc32c(header)
    if not data:
        return [header]
    pad = PADS[len(data) & 3]
    if data_digest:
        return [header, data, pad + crc32c(data, pad)]
    return [header, data, pad] if pad else [header, data]


class PduStream:
    """An incremental parser that splits a byte stream into PDUs.

    The owner enables ``header_digest`` and ``data_digest`` at the end of login. Changes to them and to
    ``max_data_segment_length`` take effect at the next PDU. Memory use is bounded by one header, one data segment and
    the input of one call. Returned PDUs reference ``bytes`` input directly; other buffer types are copied, so the
    caller may reuse them.

    A data segment that spans several receives can be received in place. ``find_buffer``, if set, gets its BHS and
    its length in bytes, and returns the destination buffer or None. :meth:`segment_buffer` returns the unfilled part.
    """

    def __init__(self, max_data_segment_length: int) -> None:
        self.max_data_segment_length = max_data_segment_length
        self.header_digest = False
        self.data_digest = False
        self.find_buffer: Callable[[bytes, int], memoryview | None] | None = None
        self._head = bytearray()  # an incomplete header
        self._bhs = b""
        self._ahs = b""
        self._segment: memoryview | None = None  # the data segment of a PDU that spans receives
        self._filled = 0
        self._tail = bytearray()  # the padding and digest received so far
        self._tail_length = 0

    def receive_data(self, data: Buffer) -> list[RawPdu]:
        """Consume received bytes and return the PDUs that they complete.

        Raises FramingError for a header digest error, or a data segment longer than the declared maximum.
        """
        pdus: list[RawPdu] = []
        if not isinstance(data, bytes):
            # The caller may reuse its buffer, so the data is copied. The start of one long PDU goes directly to that
            # PDU's own buffer, which saves a second copy.
            if (
                len(data) >= _LONG_RECEIVE_BYTES
                and self._segment is None
                and not self._head
                and self._begin_long(memoryview(data))
            ):
                return pdus
            data = bytes(data)

        # Continue the PDU that an earlier call has left incomplete.
        position = 0
        end = len(data)
        if self._segment is not None:
            position = self._fill_segment(memoryview(data), pdus)
        elif self._head:
            position = self._fill_head(memoryview(data), pdus)

        has_no_digest = not self.header_digest
        while end - position >= BHS_LENGTH:
            # Most commands consist of a BHS only: TotalAHSLength and DataSegmentLength are 0.
            if has_no_digest and data[position + 4 : position + 8] == _NO_LENGTHS:
                pdus.append(RawPdu(data[position : position + BHS_LENGTH], b"", _NO_DATA))
                position += BHS_LENGTH
                continue
            try:
                used = self._parse_pdu(data, position, end, pdus)
            except FramingError as error:
                error.lost[:0] = pdus
                raise
            if not used:  # the PDU is incomplete, and _parse_pdu has kept its start
                return pdus
            position += used

        if position < end:
            self._head += data[position:]
        return pdus

    @property
    def is_at_pdu_boundary(self) -> bool:
        """True if no PDU has been received partially."""
        return self._segment is None and not self._head

    def _begin_long(self, view: memoryview) -> bool:
        """Begin to receive a PDU whose data segment extends beyond ``view``, copying its data only once.

        Return False, without consuming any bytes, if ``view`` holds a complete PDU or only part of a header.
        """
        header_length = self._header_length(view[4])
        if len(view) < header_length:
            return False

        bhs = bytes(view[:BHS_LENGTH])
        length, tail_length = self._segment_lengths(bhs)
        if len(view) >= header_length + length + tail_length:
            return False

        ahs = self._check_header(bhs, bytes(view[BHS_LENGTH:header_length]))
        self._begin_segment(bhs, ahs, length, tail_length)
        self._fill_segment(view[header_length:], [])
        return True

    def segment_buffer(self) -> memoryview | None:
        """Return the buffer for the rest of a long data segment, or None. Then call :meth:`receive_in_place`."""
        segment = self._segment
        if segment is None or len(segment) - self._filled < _MIN_IN_PLACE_BYTES:
            return None
        return segment[self._filled :]

    def receive_in_place(self, count: int) -> list[RawPdu]:
        """Account for ``count`` > 0 bytes received into :meth:`segment_buffer`, and return any completed PDU."""
        pdus: list[RawPdu] = []
        self._filled += count
        self._end_segment(pdus)
        return pdus

    def _header_length(self, total_ahs_words: int) -> int:
        return BHS_LENGTH + 4 * total_ahs_words + (DIGEST_LENGTH if self.header_digest else 0)

    def _segment_lengths(self, bhs: bytes) -> tuple[int, int]:
        """Return the lengths of the data and of its padding plus digest. Both are 0 without data (§11.2.3)."""
        length = bhs[5] << 16 | bhs[6] << 8 | bhs[7]
        if length > self.max_data_segment_length:
            raise FramingError(
                f"data segment of {length} bytes, but MaxRecvDataSegmentLength is {self.max_data_segment_length}", bhs
            )
        if not length:
            return 0, 0
        return length, (-length & 3) + (DIGEST_LENGTH if self.data_digest else 0)

    def _parse_pdu(self, data: bytes, start: int, end: int, pdus: list[RawPdu]) -> int:
        """Parse the PDU at offset ``start`` of ``data``, append it to ``pdus`` and return its length in bytes.

        If the PDU is incomplete, keep the received part for the next call and return 0.
        """
        segment_start = start + self._header_length(data[start + 4])
        if end < segment_start:
            self._head += data[start:]
            return 0

        bhs = data[start : start + BHS_LENGTH]
        ahs = b""
        if segment_start - start > BHS_LENGTH:  # an AHS or a header digest follows the BHS
            ahs = self._check_header(bhs, data[start + BHS_LENGTH : segment_start])

        length, tail_length = self._segment_lengths(bhs)  # the tail is the padding and the data digest
        segment_end = segment_start + length
        if end < segment_end + tail_length:
            self._begin_segment(bhs, ahs, length, tail_length)
            self._fill_segment(memoryview(data)[segment_start:], pdus)
            return 0

        segment = memoryview(data)[segment_start:segment_end] if length else _NO_DATA
        has_digest_error = (
            length > 0
            and self.data_digest
            and self._has_digest_error(segment, data[segment_end : segment_end + tail_length])
        )
        pdus.append(RawPdu(bhs, ahs, segment, has_digest_error))
        return segment_end + tail_length - start

    def _check_header(self, bhs: bytes, rest: bytes) -> bytes:
        """Verify the header digest and return the AHS. ``rest`` holds the AHS and the digest."""
        ahs = rest[: 4 * bhs[4]]
        if self.header_digest and crc32c(bhs, ahs) != rest[len(ahs) :]:
            raise FramingError("header digest does not match", bhs)
        return ahs

    def _has_digest_error(self, segment: memoryview, tail: bytes | bytearray) -> bool:
        """Return True if the data digest is wrong. ``tail`` holds the padding, which it covers, and the digest."""
        return crc32c(segment, bytes(tail[:-DIGEST_LENGTH])) != tail[-DIGEST_LENGTH:]

    def _fill_head(self, view: memoryview, pdus: list[RawPdu]) -> int:
        """Continue a header that began in an earlier receive. Return the number of bytes consumed from ``view``."""
        position = self._extend_head(view, 0, BHS_LENGTH)
        if len(self._head) < BHS_LENGTH:
            return position

        # The length of the whole header depends on TotalAHSLength, which is byte 4 of the BHS.
        header_length = self._header_length(self._head[4])
        position = self._extend_head(view, position, header_length)
        if len(self._head) < header_length:
            return position

        head = bytes(self._head)
        self._head.clear()
        bhs = head[:BHS_LENGTH]
        ahs = self._check_header(bhs, head[BHS_LENGTH:])

        length, tail_length = self._segment_lengths(bhs)
        if not length:
            pdus.append(RawPdu(bhs, ahs, _NO_DATA))
            return position
        self._begin_segment(bhs, ahs, length, tail_length)
        return position + self._fill_segment(view[position:], pdus)

    def _extend_head(self, view: memoryview, position: int, wanted: int) -> int:
        take = max(0, min(wanted - len(self._head), len(view) - position))
        self._head += view[position : position + take]
        return position + take

    def _begin_segment(self, bhs: bytes, ahs: bytes, length: int, tail_length: int) -> None:
        self._bhs = bhs
        self._ahs = ahs
        place = self.find_buffer(bhs, length) if self.find_buffer is not None else None
        self._segment = memoryview(bytearray(length)) if place is None else place
        self._filled = 0
        self._tail.clear()
        self._tail_length = tail_length

    def _fill_segment(self, view: memoryview, pdus: list[RawPdu]) -> int:
        """Continue the data segment, its padding and its digest. Return the number of bytes consumed from ``view``."""
        segment = self._segment
        filled = self._filled
        assert segment is not None
        take = min(len(segment) - filled, len(view))
        segment[filled : filled + take] = view[:take]
        self._filled = filled + take
        end = min(take + self._tail_length - len(self._tail), len(view))
        self._tail += view[take:end]
        self._end_segment(pdus)
        return end

    def _end_segment(self, pdus: list[RawPdu]) -> None:
        segment = self._segment
        assert segment is not None
        if self._filled < len(segment) or len(self._tail) < self._tail_length:
            return
        self._segment = None
        failed = self.data_digest and self._has_digest_error(segment, self._tail)
        pdus.append(RawPdu(self._bhs, self._ahs, segment.toreadonly(), failed))
