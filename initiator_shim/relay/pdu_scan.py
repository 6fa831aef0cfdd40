"""A scanner that picks the few PDUs that the relay must inspect out of a byte stream, and passes the rest unchanged.

After login the relay ignores almost all traffic. The scanner therefore reads 33 bytes of each Basic Header Segment and
skips the rest of the PDU, which need not have arrived yet. The bytes between two intercepted PDUs are forwarded as one
slice, without copying, reassembly or re-encoding. Parsing and rebuilding every PDU would spend most of the
relay's time on object creation and copies.

Digests pass end to end with the bytes that they cover, so the receiver also detects corruption on this machine. Only
the digests of intercepted PDUs are checked here.

The scanner trusts the lengths in headers that it has not checked. This is safe because the receiver checks them. A
damaged header reaches the receiver before anything that the desynchronized scanner might misread, and the receiver
must then close the connection, because it cannot find the next PDU (RFC 7143 §7.8). It will not accept a later GOOD.
Bytes that the scanner mistakes for a PDU to intercept would still have to pass the header digest check before the
relay acts on them. Checking every header here would cost one CRC per PDU and prevent no error.
"""

from collections.abc import Container, Mapping
from enum import IntEnum
from struct import Struct

from storage_model.errors import RemoteProtocolError
from storage_model.standards.iscsi_codes import BHS_LENGTH, RejectReason
from storage_model.standards.iscsi_stream import DIGEST_LENGTH, PduStream, RawPdu
from storage_model.volume import Buffer

_FIRST_BYTE_VALUES = 256  # the first byte: the opcode, and the I bit above it (RFC 7143 §11.2.1)
# Opcode; TotalAHSLength and DataSegmentLength; ITT; the operation code, when it is a SCSI Command (RFC 7143 §11.3).
_PEEK = Struct(">B3xI8xI12xB")


class InterceptRule(IntEnum):
    """The condition under which PDUs with a given opcode are intercepted."""

    NEVER = 0
    ALWAYS = 1
    TAG = 2
    """Intercept the PDU if its Initiator Task Tag is watched."""
    TAG_OR_OPERATION = 3
    """Intercept a SCSI Command if its Initiator Task Tag or its CDB operation code is watched."""


_ALWAYS = int(InterceptRule.ALWAYS)
_COMMAND = int(InterceptRule.TAG_OR_OPERATION)


class PduScanner:
    """The scanner for one direction of a connection, starting at its first byte.

    ``login_segment_length`` is the maximum DataSegmentLength during login. Every PDU is intercepted until
    :meth:`begin_full_feature_phase` is called. The scanner buffers at most one intercepted PDU or one header.
    """

    def __init__(self, login_segment_length: int) -> None:
        self._stream = PduStream(login_segment_length)
        self._rules = bytes((InterceptRule.ALWAYS,)) * _FIRST_BYTE_VALUES
        self._tags: Container[int] = ()
        self._operations: Container[int] = ()
        self._max_data_segment_length = login_segment_length
        # in bytes, the header with its digest but without AHS
        self._header_length = BHS_LENGTH
        self._data_digest = 0
        self._partial_header = b""  # the start of a header that has not fully arrived
        self._bytes_to_skip = 0  # the rest of a PDU that is being passed through
        self._bytes_to_capture = 0  # the rest of a PDU that is being intercepted

    def begin_full_feature_phase(
        self,
        rules: Mapping[int, InterceptRule],
        tags: Container[int],
        operations: Container[int] = (),
        *,
        header_digest: bool,
        data_digest: bool,
        max_data_segment_length: int,
    ) -> None:
        """Switch from login to full feature phase, starting with the next PDU.

        From then on, the negotiated digests and segment length apply, and only PDUs that match ``rules`` are
        intercepted. ``rules`` maps iSCSI opcodes to rules. ``tags`` holds the watched task tags; it is not copied, so
        the caller may change it at any time. ``operations`` holds the watched CDB operation codes.
        """
        # Index the rules by a PDU's whole first byte, so that the scan need not mask out the I bit.
        self._rules = bytes(rules.get(byte & 0x3F, InterceptRule.NEVER) for byte in range(_FIRST_BYTE_VALUES))
        self._tags = tags
        self._operations = operations
        self._header_length = BHS_LENGTH + (DIGEST_LENGTH if header_digest else 0)
        self._data_digest = DIGEST_LENGTH if data_digest else 0
        self._max_data_segment_length = max_data_segment_length

    def advance(self, data: memoryview, position: int, passed: list[Buffer]) -> tuple[int, RawPdu | None]:
        """Scan ``data`` from ``position`` to its end, or to the end of the first intercepted PDU.

        Returns the new position and the intercepted PDU, or None if there is none. Bytes to forward unchanged are
        appended to ``passed`` in order, as slices of ``data``. The scanner keeps no reference to ``data``. Raises
        RemoteProtocolError (reason: a RejectReason) if a data segment is too long or an intercepted header is damaged.
        """
        # A header that was split between two reads is completed, and scanned on its own.
        if self._partial_header:
            wanted = BHS_LENGTH - len(self._partial_header)
            self._partial_header += data[position : position + wanted]
            position = min(position + wanted, len(data))
            if len(self._partial_header) < BHS_LENGTH:
                return position, None

            head = memoryview(self._partial_header)
            self._partial_header = b""
            _, pdu = self._scan(head, 0, passed)
            if pdu is not None:
                return position, pdu

        return self._scan(data, position, passed)

    @property
    def passthrough_bytes(self) -> int:
        """The number of upcoming bytes that need no inspection: the rest of a PDU that is being passed through."""
        return self._bytes_to_skip

    def record_spliced(self, count: int) -> None:
        """Record that ``count`` pass-through bytes were forwarded without :meth:`advance`."""
        self._bytes_to_skip -= count

    def _scan(self, data: memoryview, position: int, passed: list[Buffer]) -> tuple[int, RawPdu | None]:
        """Step from header to header until a PDU must be intercepted. Arguments and result are those of ``advance``.

        This is the hot path, so attributes are cached in local variables.
        """
        if self._bytes_to_capture:
            return self._capture(data, position)

        start = position  # of the bytes that are not in `passed` yet
        end = len(data)
        rules = self._rules
        tags = self._tags
        operations = self._operations
        peek = _PEEK.unpack_from
        longest = self._max_data_segment_length
        header_length = self._header_length
        data_digest = self._data_digest

        position += self._bytes_to_skip
        last = end - BHS_LENGTH  # the last offset at which a complete header fits
        while position <= last:
            # ``lengths`` is TotalAHSLength (the top byte) and DataSegmentLength. ``operation`` is byte 0 of a CDB.
            opcode_byte, lengths, itt, operation = peek(data, position)
            rule = rules[opcode_byte]
            if rule and (rule == _ALWAYS or itt in tags or (rule == _COMMAND and operation in operations)):
                if position > start:
                    passed.append(data[start:position])
                self._bytes_to_skip = 0
                self._begin_capture(lengths)
                return self._capture(data, position)

            if lengths > longest:  # too long, or has an AHS (its length is the top byte)
                # Pass on the preceding PDUs first, because _pdu_length raises if this one is too long.
                if position > start:
                    passed.append(data[start:position])
                    start = position
                position += self._pdu_length(lengths)
            elif lengths:
                position += header_length + (lengths + 3 & ~3) + data_digest  # data is padded to 4 bytes
            else:
                position += header_length

        # If the data ends inside a header, keep that part back. Otherwise the next read starts with the rest of the
        # last PDU, if any.
        if position < end:
            self._bytes_to_skip = 0
            self._partial_header = bytes(data[position:])
            end = position
        else:
            self._bytes_to_skip = position - end

        if end > start:
            passed.append(data[start:end])
        return len(data), None

    def _pdu_length(self, lengths: int) -> int:
        """Return the PDU's length with AHS, padding and digests. ``lengths`` is BHS bytes 4-7 (RFC 7143 §11.2.1)."""
        length = lengths & 0xFFFFFF
        if length > self._max_data_segment_length:
            raise RemoteProtocolError(
                f"data segment of {length} bytes, but MaxRecvDataSegmentLength is {self._max_data_segment_length}",
                RejectReason.PROTOCOL_ERROR,
            )
        segment_length = (length + 3 & ~3) + self._data_digest if length else 0
        return self._header_length + (lengths >> 24) * 4 + segment_length

    def _begin_capture(self, lengths: int) -> None:
        """Start collecting the bytes of a PDU that the relay must inspect.

        The PDU parser gets the current digest settings only here, at the start of a PDU. A PDU that is partly received
        when login ends is therefore parsed with the old settings.
        """
        self._bytes_to_capture = self._pdu_length(lengths)
        stream = self._stream
        stream.header_digest = self._header_length > BHS_LENGTH
        stream.data_digest = self._data_digest > 0
        stream.max_data_segment_length = self._max_data_segment_length

    def _capture(self, data: memoryview, position: int) -> tuple[int, RawPdu | None]:
        piece = bytes(data[position : position + self._bytes_to_capture])
        self._bytes_to_capture -= len(piece)
        pdus = self._stream.receive_data(piece)
        return position + len(piece), (pdus[0] if pdus else None)
