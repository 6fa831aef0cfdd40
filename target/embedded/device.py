"""A logged-in initiator with which a test sends raw CDBs or pyscsi commands. [IO]"""

from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from typing import TypeAlias

from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.pyscsi_device import PyscsiDevice
from storage_model.errors import UserError
from storage_model.standards.iscsi_pdu import Pdu
from storage_model.standards.iscsi_stream import encode_pdu
from storage_model.standards.scsi_cdb import cdb_length
from storage_model.standards.scsi_sense import Sense
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction, TaskFunctionResponse
from storage_model.volume import Buffer

Rewrite: TypeAlias = Callable[[Pdu], Pdu | list[Pdu] | bytes]

_MAX_CDB_BYTES = 16
_MAX_TRANSFER_BYTES = 0xFFFFFFFF


@dataclass(frozen=True, slots=True)
class Reply:
    """The result of a SCSI command. ``residual`` is in bytes: positive for an underflow, negative for an overflow."""

    status: ScsiStatus
    sense: Sense | None
    data: bytes
    residual: int

    @property
    def is_good(self) -> bool:
        return self.status is ScsiStatus.GOOD

    def __repr__(self) -> str:
        sense = f", {self.sense.description}" if self.sense else ""
        residual = f", residual {self.residual}" if self.residual else ""
        return f"<Reply {self.status.name.replace('_', ' ')}{sense}, {len(self.data)} bytes{residual}>"


class Device(PyscsiDevice):
    """One session to one LUN. ``clear``, unless None, clears the unit attentions of the session with a given ISID."""

    def __init__(
        self,
        url: str,
        initiator_name: str,
        timeout: float,
        chap: ChapCredentials | None,
        digests: bool,
        clear: Callable[[bytes], None] | None,
        rewrite: Rewrite = lambda pdu: pdu,
    ) -> None:
        self._clear = clear
        # pyscsi's metaclass builds each class several times, which rules out super().
        PyscsiDevice.__init__(
            self,
            url,
            initiator_name,
            timeout=timeout,
            chap=chap,
            digests=digests,
            encode=partial(_encode_rewritten, rewrite),
        )

    def send(self, cdb: str | Buffer, *, read: int = 0, write: Buffer = b"", timeout: float | None = None) -> Reply:
        """Send a CDB, given in hexadecimal or as bytes, and return the reply whatever its status.

        ``read`` is the number of bytes to receive, and ``write`` the data to send. After ``timeout`` seconds, the
        command is aborted with ABORT TASK and CommandTimeout is raised. A lost connection raises SessionLost.
        """
        return self.submit(cdb, read=read, write=write, timeout=timeout).result()

    def submit(
        self, cdb: str | Buffer, *, read: int = 0, write: Buffer = b"", timeout: float | None = None
    ) -> Future[Reply]:
        """Start a command like :meth:`send`, without waiting. Cancelling the future aborts the command."""
        if isinstance(write, str | int):
            raise UserError(f"write= must be the data as bytes, such as bytes(512), not {type(write).__name__}")
        if not 0 <= read <= _MAX_TRANSFER_BYTES or (read and write):
            raise UserError("give either read=BYTE_COUNT or write=BYTES; no command transfers data in both directions")
        parsed, seconds = _parse_cdb(cdb), self._timeout if timeout is None else timeout
        return self._thread.submit(self._send(parsed, bytes(write), read, seconds))

    async def _send(self, cdb: bytes, data_out: bytes, data_in_length: int, timeout: float) -> Reply:
        outcome = await self._session.execute(self._lun, cdb, data_out, data_in_length, timeout)
        sense = Sense(outcome.sense) if outcome.sense else None
        return Reply(ScsiStatus(outcome.status), sense, bytes(outcome.data_in), outcome.residual)

    def task_management(self, function: TaskFunction) -> TaskFunctionResponse:
        """Send a task management function, and return its response. Raises CommandTimeout or SessionLost."""
        if function not in list(TaskFunction):
            names = ", ".join(each.name for each in TaskFunction)
            raise UserError(f"task management function {function!r} must be a member of TaskFunction: {names}")
        return TaskFunctionResponse(PyscsiDevice.task_management(self, function))

    def ping(self, timeout: float | None = None) -> None:
        """Send a NOP-Out and wait for the reply. Raises CommandTimeout or SessionLost."""
        self._thread.run(self._session.ping(self._timeout if timeout is None else timeout))

    def reconnect(self) -> None:
        """Log in again as the same I_T nexus, which keeps its persistent reservations. Raises SessionError."""
        self.close()
        self.open()

    def _clear_unit_attentions(self) -> None:
        if self._clear is not None:
            self._clear(self.isid)


# The metaclass has created new exception classes, which handlers for those of the base class would miss.
Device.CheckCondition, Device.ReservationConflict = PyscsiDevice.CheckCondition, PyscsiDevice.ReservationConflict


def _encode_rewritten(rewrite: Rewrite, pdu: Pdu, header_digest: bool, data_digest: bool) -> list[Buffer]:
    result = rewrite(pdu)
    if isinstance(result, bytes):
        return [result]
    pdus = result if isinstance(result, list) else [result]
    if not all(isinstance(each, Pdu) for each in pdus):
        raise UserError(f"rewrite returned {result!r}", fix="return a PDU, a list of PDUs, or bytes")
    return [part for each in pdus for part in encode_pdu(each, header_digest, data_digest)]


def _parse_cdb(cdb: str | Buffer) -> bytes:
    try:
        parsed = bytes.fromhex(cdb) if isinstance(cdb, str) else bytes(memoryview(cdb))
    except (ValueError, TypeError):
        raise UserError(
            f"CDB {cdb!r} is invalid", fix="give bytes, or hexadecimal such as '12 00 00 00 24 00'"
        ) from None
    is_standard = bool(parsed) and parsed[0] >> 5 not in (3, 6, 7)  # the other groups have no fixed length
    length = cdb_length(parsed[0]) if is_standard else len(parsed)
    if not 0 < length <= len(parsed) <= _MAX_CDB_BYTES or any(parsed[length:]):
        expected = f"operation code {parsed[0]:02X}h needs {length}" if is_standard else "give 1 to 16"
        raise UserError(f"CDB '{parsed.hex(' ')}' has {len(parsed)} bytes; {expected}")
    return parsed
