"""The events of an initiator session, and the state of one SCSI task."""

from dataclasses import dataclass, field
from io import BytesIO

from initiator_shim.initiator.login import NegotiatedParameters
from initiator_shim.initiator.session_errors import SessionError
from storage_model.errors import RemoteProtocolError
from storage_model.formats import FrozenStruct
from storage_model.standards.iscsi_codes import RejectReason
from storage_model.standards.iscsi_pdu import DataInPdu, ScsiCommandPdu
from storage_model.volume import Buffer

_MAX_PREALLOCATED_BYTES = 64 << 20


class ScsiOutcome(FrozenStruct, frozen=True):
    """The result of a SCSI command.

    ``status`` is the SAM-5 status code, ``sense`` the sense data (empty if there is none), and ``data_in`` the received
    data. ``residual`` is in bytes: positive for an underflow, negative for an overflow.
    """

    status: int
    sense: bytes = b""
    data_in: bytes = b""
    residual: int = 0


class LoggedIn(FrozenStruct, frozen=True):
    """The session is in the full-feature phase."""

    negotiated: NegotiatedParameters


class Completed(FrozenStruct, frozen=True):
    """The request with this ITT completed.

    ``result`` is a ScsiOutcome, a task management or logout response code, text pairs, or None for a ping.
    """

    itt: int
    result: ScsiOutcome | int | list[tuple[str, str]] | None


class Failed(FrozenStruct, frozen=True):
    """The request with this ITT failed without a result."""

    itt: int
    error: SessionError


class Ended(FrozenStruct, frozen=True):
    """The session has ended. A Failed event for each pending request precedes this event."""

    error: SessionError


type Event = LoggedIn | Completed | Failed | Ended


@dataclass(slots=True)
class InitiatorTask:
    """A queued or in-flight SCSI command. ``deadline`` is in seconds on the caller's clock."""

    itt: int
    lun: bytes
    cdb: bytes
    data_out: Buffer
    data_in_length: int
    deadline: float
    cmd_sn: int | None = None
    data_in: BytesIO = field(default_factory=BytesIO)
    """The data up to its position. Unlike a bytearray, it becomes bytes without a copy."""

    def command_pdu(self, cmd_sn: int, exp_stat_sn: int, immediate_length: int, final: bool) -> ScsiCommandPdu:
        return ScsiCommandPdu(
            final=final,
            read=self.data_in_length > 0,
            write=len(self.data_out) > 0,
            lun=self.lun,
            itt=self.itt,
            expected_data_transfer_length=self.data_in_length or len(self.data_out),
            cmd_sn=cmd_sn,
            exp_stat_sn=exp_stat_sn,
            cdb=self.cdb.ljust(16, b"\0"),
            data=memoryview(self.data_out)[:immediate_length],
        )

    def append_data_in(self, pdu: DataInPdu) -> None:
        """Append the data of a Data-In PDU.

        Raises RemoteProtocolError if it is out of order (DataPDUInOrder, DataSequenceInOrder) or exceeds the expected
        transfer length.
        """
        received = self.data_in.tell()
        if pdu.buffer_offset != received:
            raise RemoteProtocolError(
                f"Data-In at offset {pdu.buffer_offset}, expected {received}", RejectReason.PROTOCOL_ERROR
            )
        if pdu.buffer_offset + len(pdu.data) > self.data_in_length:
            raise RemoteProtocolError("Data-In exceeds the expected transfer length", RejectReason.PROTOCOL_ERROR)

        if not received and not pdu.status_present:  # a growing buffer would cost a page fault for each page
            self.data_in = BytesIO(bytes(min(self.data_in_length, _MAX_PREALLOCATED_BYTES)))
        self.data_in.write(pdu.data)

    def outcome(self, status: int, sense: bytes, overflow: bool, underflow: bool, residual_count: int) -> ScsiOutcome:
        residual = residual_count if underflow else -residual_count if overflow else 0
        self.data_in.truncate()
        return ScsiOutcome(status, sense, self.data_in.getvalue(), residual)
