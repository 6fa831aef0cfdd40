"""The Data-Out transfer of one command: immediate, unsolicited and solicited data (RFC 7143 §4.2.5, §11.7, §11.8).

Initiator errors here never end the connection. The transfer is marked as failed and waits for the Final bit of each
open sequence, as §7.8 requires. The command then fails with the sense code from §11.4.7.2.
"""

from collections import deque
from dataclasses import dataclass

from storage_model.errors import RemoteProtocolError
from storage_model.standards.iscsi_pdu import RESERVED_TAG, DataOutPdu, R2TPdu, RejectReason
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from storage_model.volume import Buffer
from target.iscsi.session import SessionParameters

UNEXPECTED_UNSOLICITED_DATA = (SenseKey.ABORTED_COMMAND, AscAscq.WRITE_ERROR_UNEXPECTED_UNSOLICITED_DATA)
INCORRECT_AMOUNT_OF_DATA = (SenseKey.ABORTED_COMMAND, AscAscq.WRITE_ERROR_NOT_ENOUGH_UNSOLICITED_DATA)
PROTOCOL_SERVICE_CRC_ERROR = (SenseKey.ABORTED_COMMAND, AscAscq.PROTOCOL_SERVICE_CRC_ERROR)
TRANSFER_TOO_LONG = (SenseKey.ILLEGAL_REQUEST, AscAscq.INVALID_FIELD_IN_CDB)


@dataclass(slots=True)
class _Burst:
    """One sequence of Data-Out PDUs, ended by the Final bit. Positions are byte offsets into the command's data."""

    ttt: int
    position: int
    end: int
    data_sn: int = 0


class WriteTransfer:
    """The reassembly of one command's ``expected_length`` bytes of write data.

    ``failure`` is (sense key, ASC/ASCQ) after the first error, and ``cause`` describes that error. The owner sets
    ``is_buffer_reserved`` once memory for the whole command is reserved, and sends no R2T before that.
    """

    __slots__ = (
        "_bursts",
        "_data",
        "_next_r2t_offset",
        "_parameters",
        "_r2t_sn",
        "_received",
        "_unsolicited",
        "cause",
        "expected_length",
        "failure",
        "is_buffer_reserved",
    )

    def __init__(
        self, expected_length: int, parameters: SessionParameters, immediate: Buffer, final: bool, max_length: int
    ) -> None:
        """Begin with the command's ``immediate`` data. ``final`` is its F bit: no unsolicited Data-Out follows."""
        self.expected_length = expected_length
        self.failure: tuple[int, int] | None = None
        self.cause = ""
        self.is_buffer_reserved = False
        self._parameters = parameters
        self._data: Buffer = immediate
        self._received = len(immediate)
        self._bursts: deque[_Burst] = deque()
        self._r2t_sn = 0
        self._unsolicited: _Burst | None = None

        first_burst = min(parameters.first_burst_length, parameters.max_burst_length, expected_length)
        if expected_length > max_length:
            self._fail(TRANSFER_TOO_LONG, f"the expected length is {expected_length} bytes, over {max_length}")
        if len(immediate) > first_burst:
            self._fail(INCORRECT_AMOUNT_OF_DATA, f"the immediate data has {len(immediate)} bytes, over {first_burst}")
        if immediate and not parameters.immediate_data:
            self._fail(UNEXPECTED_UNSOLICITED_DATA, "the command has immediate data, but ImmediateData is No")

        if not final:
            if parameters.initial_r2t:
                self._fail(UNEXPECTED_UNSOLICITED_DATA, "the F bit announces Data-Out, but InitialR2T is Yes")
            # Even a failed transfer must wait for the end of this burst (§7.8).
            self._unsolicited = _Burst(RESERVED_TAG, len(immediate), first_burst)
        self._next_r2t_offset = len(immediate) if final else first_burst

    @property
    def has_open_burst(self) -> bool:
        return self._unsolicited is not None or bool(self._bursts)

    @property
    def is_done(self) -> bool:
        if self.has_open_burst:
            return False
        return self.failure is not None or self._received >= self.expected_length

    @property
    def data(self) -> Buffer:
        assert self.is_done and self.failure is None
        return self._data

    def receive(self, pdu: DataOutPdu, damaged: bool = False) -> None:
        """Process one Data-Out PDU. ``damaged`` means that its data digest did not match.

        Raises RemoteProtocolError with a RejectReason if its Target Transfer Tag is not that of the current sequence.
        """
        burst = self._find_open_burst(pdu.ttt)
        if burst is None:
            # DataSequenceInOrder=Yes: the initiator must serve R2Ts in the order they were sent (§13.19).
            raise RemoteProtocolError("Data-Out with an unexpected Target Transfer Tag", RejectReason.PROTOCOL_ERROR)

        if damaged:
            self._fail(PROTOCOL_SERVICE_CRC_ERROR, "the data digest of a Data-Out does not match")
        elif pdu.data_sn != burst.data_sn:
            # A gap in DataSN means that data was lost to a digest error (§7.9).
            self._fail(PROTOCOL_SERVICE_CRC_ERROR, f"DataSN is {pdu.data_sn} instead of {burst.data_sn}")
        elif pdu.buffer_offset != burst.position:
            self._fail(INCORRECT_AMOUNT_OF_DATA, f"Buffer Offset is {pdu.buffer_offset} instead of {burst.position}")
        elif pdu.buffer_offset + len(pdu.data) > burst.end:
            self._fail(INCORRECT_AMOUNT_OF_DATA, f"a Data-Out exceeds its burst, which ends at byte {burst.end}")
        elif self.failure is None:
            self._store(pdu.buffer_offset, pdu.data)
            burst.position += len(pdu.data)

        burst.data_sn += 1
        if pdu.final:
            self._close(burst)

    def _find_open_burst(self, ttt: int) -> _Burst | None:
        if ttt == RESERVED_TAG:
            burst = self._unsolicited
        else:
            burst = self._bursts[0] if self._bursts else None
        return burst if burst is not None and burst.ttt == ttt else None

    def find_buffer(self, ttt: int, data_sn: int, offset: int, length: int) -> memoryview | None:
        """Return the buffer into which a Data-Out PDU's data can be received, or None if the PDU is unexpected.

        The caller must pass that PDU to :meth:`receive` next. ``offset`` and ``length`` are in bytes.
        """
        burst = self._find_open_burst(ttt)
        if burst is None or self.failure is not None or data_sn != burst.data_sn:
            return None
        if offset != burst.position or offset + length > burst.end:
            return None
        return memoryview(self._ensure_buffer(offset + length))[offset : offset + length]

    def _ensure_buffer(self, end: int) -> bytearray:
        buffer = self._data
        if not isinstance(buffer, bytearray) or len(buffer) < end:
            # Unsolicited data may arrive before the whole buffer is reserved. Allocate only the first burst then.
            whole = self.expected_length
            first = self._parameters.first_burst_length
            buffer = bytearray(whole if self.is_buffer_reserved else min(whole, first))
            buffer[: len(self._data)] = self._data
            self._data = buffer
        return buffer

    def _store(self, offset: int, data: Buffer) -> None:
        if not isinstance(data, memoryview) or data.obj is not self._data:  # otherwise it was received in place
            self._ensure_buffer(offset + len(data))[offset : offset + len(data)] = data
        self._received += len(data)

    def _close(self, burst: _Burst) -> None:
        if burst is self._unsolicited:
            self._unsolicited = None
            # A short burst is an error only if FirstBurstLength limits it (§11.4.7.2). Otherwise R2Ts request the rest.
            if burst.position != burst.end and self.expected_length > self._parameters.first_burst_length:
                self._fail_short(burst)
            self._next_r2t_offset = burst.position
            return
        self._bursts.popleft()
        if burst.position != burst.end:
            self._fail_short(burst)

    def _fail_short(self, burst: _Burst) -> None:
        self._fail(INCORRECT_AMOUNT_OF_DATA, f"a burst ends at byte {burst.position} instead of {burst.end}")

    def cancel(self) -> None:
        """Request and store no more data, because the command is aborted."""
        self._fail((SenseKey.ABORTED_COMMAND, AscAscq.NO_ADDITIONAL_SENSE), "")

    def _fail(self, sense: tuple[int, int], cause: str) -> None:
        if self.failure is None:
            self.failure = sense
            self.cause = cause

    @property
    def needs_r2t(self) -> bool:
        return (
            self.failure is None
            and self._unsolicited is None
            and self._next_r2t_offset < self.expected_length
            and len(self._bursts) < self._parameters.max_outstanding_r2t
        )

    def next_r2t(self, ttt: int, itt: int, lun: bytes, stat_sn: int, exp_cmd_sn: int, max_cmd_sn: int) -> R2TPdu:
        """Build the next R2T; requires ``needs_r2t``. An R2T carries StatSN without incrementing it (§11.8)."""
        assert self.needs_r2t
        offset = self._next_r2t_offset
        length = min(self._parameters.max_burst_length, self.expected_length - offset)
        self._next_r2t_offset += length
        self._bursts.append(_Burst(ttt, offset, offset + length))
        r2t_sn = self._r2t_sn
        self._r2t_sn += 1
        return R2TPdu(lun, itt, ttt, stat_sn, exp_cmd_sn, max_cmd_sn, r2t_sn, offset, length)
