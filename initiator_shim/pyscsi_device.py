"""A pyscsi device on pairvol's initiator, so that pyscsi scripts run against an array or a shim. [IO]

    with PyscsiDevice("iscsi://127.0.0.1:3260/iqn.2026-11.org.pairvol:site-a/0") as device:
        s = SCSI(device, 512)
        print(s.inquiry().result)

Unlike pyscsi's ISCSIDevice, it returns sense data to the caller.
"""

import secrets
from typing import Any, ClassVar, Self

import pyscsi.pyscsi.scsi_enum_command as scsi_enum_command
from pyscsi.pyscsi.scsi_exception import SCSIDeviceCommandExceptionMeta
from pyscsi.pyscsi.scsi_sense import SCSICheckCondition

from initiator_shim.config import parse_unit_url
from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.initiator.command_executor import MAX_UNIT_ATTENTIONS
from initiator_shim.initiator.login import Encoder
from initiator_shim.initiator.session_errors import SessionLost
from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.initiator.transport import DEFAULT_INITIATOR_NAME, IscsiSession
from storage_model.errors import UserError
from storage_model.process.loop_thread import LoopThread
from storage_model.standards.iscsi_stream import encode_pdu
from storage_model.standards.scsi_sense import FIXED_CURRENT, FIXED_LENGTH, SenseData, decode_sense, encode_sense
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction

_TEST_UNIT_READY = bytes(6)


class ScsiStatusError(RuntimeError):
    """A status other than GOOD and CHECK CONDITION; pyscsi's own device raises a bare RuntimeError for these."""

    def __init__(self, status: int) -> None:
        known = status in ScsiStatus._value2member_map_
        super().__init__(ScsiStatus(status).name.replace("_", " ") if known else f"status {status:02X}h")
        self.status = status


class ReservationConflict(ScsiStatusError):
    """RESERVATION CONFLICT (SAM-5 5.3.1)."""

    def __init__(self) -> None:
        super().__init__(ScsiStatus.RESERVATION_CONFLICT)


class PyscsiDevice(metaclass=SCSIDeviceCommandExceptionMeta):
    """One logical unit, ``iscsi://HOST:PORT/TARGET/LUN``. Usable wherever pyscsi takes a device.

    A CHECK CONDITION raises ``device.CheckCondition``, which is a pyscsi SCSICheckCondition; its ``sense`` attribute,
    like the command's, is the raw sense data. RESERVATION CONFLICT raises ReservationConflict, a RuntimeError.
    """

    CheckCondition: ClassVar[Any]  # created by the metaclass
    ReservationConflict: ClassVar[type[Exception]]
    _session: IscsiSession

    def __init__(
        self,
        device: str,
        initiator_name: str = DEFAULT_INITIATOR_NAME,
        isid: bytes | None = None,
        timeout: float = 30.0,
        chap: ChapCredentials | None = None,
        digests: bool = False,
        encode: Encoder = encode_pdu,
    ) -> None:
        unit = parse_unit_url(device, "device")
        if unit.target_name is None or unit.lun is None:
            raise UserError(f"device {device}: target and LUN are required: iscsi://HOST:PORT/TARGET/LUN")
        self._file_name = device
        self._opcodes = scsi_enum_command.spc
        self._devicetype: int | None = None
        self._lun = unit.lun
        self._encode = encode
        self._timeout, self._requires_digests = timeout, digests
        self._address, self._target_name, self._chap = unit.address, unit.target_name, chap
        self._loop: LoopThread | None = None
        self.initiator_name = initiator_name
        self.isid = isid or b"\x80" + secrets.token_bytes(5)
        self.open()

    def open(self) -> None:
        """Log in, also after :meth:`close`. Has no effect if the device is already open."""
        if self._loop is not None:
            return
        self._loop = LoopThread("pyscsi device")
        try:
            self._session = self._loop.run(
                IscsiSession.connect(
                    self._address.host,
                    self._address.port,
                    self._target_name,
                    self.initiator_name,
                    self.isid,
                    self._timeout,
                    digests=self._requires_digests,
                    chap=self._chap,
                    encode=self._encode,
                )
            )
            self._clear_unit_attentions()
        except BaseException:
            self._loop.stop()
            self._loop = None
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._file_name!r})"

    def close(self) -> None:
        """Log out. Has no effect if the device is already closed."""
        if self._loop is not None:
            self._loop.run(self._session.logout())
            self._loop.stop()
            self._loop = None

    def execute(self, cmd: Any, en_raw_sense: bool = False) -> None:
        """Execute a pyscsi command and fill in its ``datain`` and ``sense``.

        Raises CheckCondition, ReservationConflict or ScsiStatusError unless the status is GOOD. Versions of pyscsi
        after 2.1 pass ``en_raw_sense`` and then also expect the sense data in ``cmd.raw_sense_data``.
        """
        data_out = bytes(cmd.dataout or b"")  # dataout is None for WRITE SAME with NDOB
        outcome = self._run_cdb(bytes(cmd.cdb), data_out, len(cmd.datain))
        cmd.datain[: len(outcome.data_in)] = outcome.data_in
        cmd.sense = bytearray(outcome.sense)
        if en_raw_sense:
            cmd.raw_sense_data = bytearray(outcome.sense)
        if outcome.status == ScsiStatus.CHECK_CONDITION:
            raise self._check_condition(outcome.sense)
        if outcome.status == ScsiStatus.RESERVATION_CONFLICT:
            raise ReservationConflict
        if outcome.status != ScsiStatus.GOOD:
            raise ScsiStatusError(outcome.status)

    def task_management(self, function: TaskFunction) -> int:
        """Send a task management function, such as LOGICAL_UNIT_RESET. Returns the response (RFC 7143 §11.6.1)."""
        return self._thread.run(self._session.task_management(function, self._lun, timeout=self._timeout))

    @property
    def _thread(self) -> LoopThread:
        if self._loop is None:
            raise SessionLost("the device is closed")
        return self._loop

    @property
    def opcodes(self) -> Any:
        return self._opcodes

    @opcodes.setter
    def opcodes(self, value: Any) -> None:
        self._opcodes = value

    @property
    def devicetype(self) -> int | None:
        return self._devicetype

    @devicetype.setter
    def devicetype(self, value: int | None) -> None:
        self._devicetype = value

    def _run_cdb(self, cdb: bytes, data_out: bytes, data_in_length: int) -> ScsiOutcome:
        return self._thread.run(self._session.execute(self._lun, cdb, data_out, data_in_length, self._timeout))

    def _clear_unit_attentions(self) -> None:
        """Clear pending unit attentions, as libiscsi does when it connects, because scripts do not expect any."""
        for _ in range(MAX_UNIT_ATTENTIONS):
            if self._run_cdb(_TEST_UNIT_READY, b"", 0).status == ScsiStatus.GOOD:
                return

    def _check_condition(self, sense: bytes) -> SCSICheckCondition:
        """Build pyscsi's CheckCondition, with the raw bytes in its ``sense`` attribute.

        pyscsi parses only current errors in fixed format (70h, 18 bytes), so other formats are converted first.
        """
        readable = sense
        if len(sense) < FIXED_LENGTH or sense[0] & 0x7F != FIXED_CURRENT:
            try:
                readable = encode_sense(decode_sense(sense))
            except ValueError:
                readable = encode_sense(SenseData(0, 0))
        error: SCSICheckCondition = type(self).CheckCondition(bytearray(readable))
        error.sense = bytearray(sense)
        return error


PyscsiDevice.ReservationConflict = ReservationConflict  # the class that pyscsi > 2.1 creates is never raised
