"""A blocking initiator for scripts and tests, which sends SCSI commands to any iSCSI target. [IO]

    with Device("iscsi://127.0.0.1:3260/iqn.2026-11.org.pairvol:site-a/0") as device:
        print(device.inquiry().vendor)
        print(device.send("RESERVE(6)").status)
        print(SCSI(device, 512).readcapacity10().result)

Users import it from ``pairvol.testing``. Unlike pyscsi's ISCSIDevice, it returns sense data to the caller.
"""

import asyncio
import re
import secrets
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from typing import Any, Self, TypeAlias

from pyscsi.pyscsi import scsi_enum_command
from pyscsi.pyscsi.scsi_command import SCSICommand
from pyscsi.pyscsi.scsi_sense import SCSICheckCondition

from initiator_shim.command_journal import JournaledSession
from initiator_shim.config import parse_unit_url
from initiator_shim.disk_commands import DiskCommands
from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.logical_units import read_relative_target_port
from initiator_shim.initiator.session_errors import CommandRejected, SessionLost
from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.initiator.transport import DEFAULT_INITIATOR_NAME, IscsiSession
from initiator_shim.named_commands import BlockSize, ScsiRequest, build_command
from storage_model.errors import UserError
from storage_model.nexus import ITNexus
from storage_model.options.secret import make_secret
from storage_model.pair.states import REFUSALS_BY_SENSE, Refusal
from storage_model.process.loop_thread import LoopThread
from storage_model.protocol.pair_cdb import PAIR_CONTROL_OUT
from storage_model.requests import identify_command
from storage_model.standards.iscsi_pdu import Pdu
from storage_model.standards.iscsi_stream import encode_pdu
from storage_model.standards.scsi_cdb import cdb_length
from storage_model.standards.scsi_sense import (
    FIXED_CURRENT,
    FIXED_LENGTH,
    Sense,
    SenseData,
    SenseFields,
    decode_sense,
    encode_sense,
)
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction, TaskFunctionResponse
from storage_model.volume import Buffer

Rewrite: TypeAlias = Callable[[Pdu], Pdu | list[Pdu] | bytes]
AnyCommand: TypeAlias = str | Buffer | SCSICommand
Field: TypeAlias = int | ITNexus | Sequence[ITNexus]

_TEST_UNIT_READY = bytes(6)
_HEXADECIMAL = re.compile(r"[0-9A-Fa-f\s]*")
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
        """True if the status is GOOD."""
        return self.status is ScsiStatus.GOOD

    def __repr__(self) -> str:
        sense = f", {self.sense.description}" if self.sense else ""
        residual = f", residual {self.residual}" if self.residual else ""
        return f"<Reply {self.status.name.replace('_', ' ')}{sense}, {len(self.data)} bytes{residual}>"


class ScsiStatusError(RuntimeError):
    """A status other than GOOD and CHECK CONDITION; pyscsi's own device raises a bare RuntimeError for these."""

    def __init__(self, status: int) -> None:
        # ``args`` stays as the caller gave it, because pickle passes it to the constructor.
        self.status = ScsiStatus(status) if status in ScsiStatus._value2member_map_ else status

    def __str__(self) -> str:
        if isinstance(self.status, ScsiStatus):
            return self.status.name.replace("_", " ")
        return f"status {self.status:02X}h"


class ReservationConflict(ScsiStatusError):
    """RESERVATION CONFLICT (SAM-5 5.3.1)."""

    def __init__(self) -> None:
        super().__init__(ScsiStatus.RESERVATION_CONFLICT)


class SenseBytes(SenseFields, bytearray):  # type: ignore[misc]  # unlike a bytearray, it is hashable
    """The sense data of an exception. It compares like that of a reply, but pyscsi scripts expect bytes."""

    def __init__(self, raw: bytes) -> None:
        super().__init__(raw)
        self._set_fields(raw, decode_sense(_convert_to_fixed_format(raw)))

    def __reduce_ex__(self, protocol: object) -> tuple[type[Self], tuple[bytes]]:
        return type(self), (self.raw,)


class CheckCondition(SCSICheckCondition):
    """pyscsi's exception for CHECK CONDITION. Compare its ``sense`` like that of a :class:`Reply`."""

    def __init__(self, sense: bytes) -> None:
        super().__init__(bytearray(_convert_to_fixed_format(sense)))
        self.sense = SenseBytes(sense)

    @property
    def refusal(self) -> Refusal | None:
        """The reason for which a pairvol array has refused a pair command, or None for any other sense code."""
        return REFUSALS_BY_SENSE.get((self.sense.key, self.sense.asc << 8 | self.sense.ascq))

    def __str__(self) -> str:
        try:
            return str(super().__str__())  # existing scripts match pyscsi's wording
        except KeyError:  # its tables lack many codes, even 00/00
            return f"Check Condition: {self.sense.description}"

    def __repr__(self) -> str:
        return f"<CheckCondition {self.sense.description}>"


class Device(DiskCommands):
    """One session to the logical unit at ``url``, which is ``iscsi://[USER%SECRET@]HOST[:PORT]/TARGET/LUN``.

    :meth:`send` takes any command and returns its reply. The methods for single commands raise an exception unless the
    status is GOOD. pyscsi accepts the object as its device. The constructor logs in, and raises UserError or
    SessionError.

    - ``chap``: ``(user, secret)``, or ``(user, secret, target user, target secret)`` for mutual CHAP.
    - ``isid``: the 6 bytes that identify the I_T nexus together with ``initiator_name``. By default they are random.
    - ``timeout``: the time limit in seconds for the login and for each command.
    - ``digests``: whether to require header and data digests.
    - ``clear_unit_attention``: whether to clear the unit attentions after each login with TEST UNIT READY, as libiscsi
      does. A function that receives the device can clear them instead.
    - ``retry_unit_attention``: whether to repeat a command that gets a unit attention, as an operating system does.
    - ``rewrite``: a function that receives each outgoing PDU, and returns a PDU, a list of PDUs, or the bytes to send.
    - ``block_size``: the disk's block size in bytes, or a function that returns it. Without it, the first named command
      that transfers blocks is preceded by READ CAPACITY, whose failure raises an exception even in :meth:`send`.
    """

    # pyscsi scripts expect the exceptions as attributes of the device.
    CheckCondition = CheckCondition
    ReservationConflict = ReservationConflict

    def __init__(
        self,
        url: str,
        initiator_name: str = DEFAULT_INITIATOR_NAME,
        *,
        chap: Sequence[str] | None = None,
        isid: bytes | None = None,
        timeout: float = 30.0,
        digests: bool = False,
        clear_unit_attention: "bool | Callable[[Device], None]" = True,
        retry_unit_attention: bool = False,
        rewrite: Rewrite = lambda pdu: pdu,
        block_size: int | BlockSize | None = None,
    ) -> None:
        super().__init__(block_size)
        self.url, account = split_account(url, chap)
        unit = parse_unit_url(self.url, "device")
        if unit.target_name is None or unit.lun is None:
            raise UserError(f"device {self.url}: target and LUN are required: iscsi://HOST:PORT/TARGET/LUN")

        self.initiator_name = initiator_name
        self.isid = isid or b"\x80" + secrets.token_bytes(5)  # RFC 7143 §11.12.5: type 10b, "random"
        self.opcodes: Any = scsi_enum_command.spc  # pyscsi sets this and the device type after its INQUIRY
        self.devicetype: int | None = None
        self._portal = unit.address
        self._lun = unit.lun
        self._timeout = timeout
        self._clear_unit_attention = clear_unit_attention
        self._retries_unit_attention = retry_unit_attention

        self._connect = partial(
            IscsiSession.connect,
            *unit.address,
            unit.target_name,
            initiator_name,
            self.isid,
            timeout,
            digests=digests,
            chap=None if account is None else make_credentials(account),
            encode=partial(_encode_rewritten, rewrite),
        )

        self._loop: LoopThread | None = None
        self.open()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __repr__(self) -> str:
        return f"Device({self.url!r}, {self.initiator_name!r})"

    def open(self) -> None:
        """Log in, also after :meth:`close`. Has no effect if the device is open. Raises SessionError."""
        if self._loop is not None:
            return

        loop = LoopThread("device")
        try:
            self._session = loop.run(self._connect())
        except BaseException:
            loop.stop()
            raise
        self._loop = loop
        self._journaled = JournaledSession(
            self._session, self._portal, self.initiator_name, self.isid, is_retrying=self._retries_unit_attention
        )

        try:
            if callable(self._clear_unit_attention):
                self._clear_unit_attention(self)
            elif self._clear_unit_attention:
                loop.run(execute_with_ua_retry(self._journaled, self._lun, _TEST_UNIT_READY, b"", 0, self._timeout))
        except BaseException:
            self.kill()
            raise

    def close(self) -> None:
        """Log out. Has no effect if the device is already closed."""
        if self._loop is not None:
            self._loop.run(self._session.logout())
            self._loop.stop()
            self._loop = None

    def kill(self) -> None:
        """Close the connection without a logout, as the crash of a host would. Has no effect on a closed device."""
        if self._loop is not None:
            self._loop.call(self._session.close)
            self.close()

    def reconnect(self) -> None:
        """Log in again as the same I_T nexus, which keeps its persistent reservations. Raises SessionError."""
        self.close()
        self.open()

    def send(
        self,
        cdb: AnyCommand,
        *,
        read: int | None = None,
        write: Buffer = b"",
        timeout: float | None = None,
        **fields: Field,
    ) -> Reply:
        """Send a command, and return the reply whatever its status.

        ``cdb`` is a name such as ``"READ(10)"``, a pyscsi command, or a CDB in hexadecimal or as bytes. A name takes
        ``fields`` such as ``lba``, ``blocks`` and ``fua``. ``write`` is the data to send. ``read`` is the number of
        bytes to receive, which only a raw CDB needs. A pyscsi command also gets the reply in its ``datain``.

        After ``timeout`` seconds, the command is aborted with ABORT TASK and CommandTimeout is raised. A lost
        connection raises SessionLost. An invalid argument raises UserError.
        """
        return self.submit(cdb, read=read, write=write, timeout=timeout, **fields).result()

    async def send_async(
        self,
        cdb: AnyCommand,
        *,
        read: int | None = None,
        write: Buffer = b"",
        timeout: float | None = None,
        **fields: Field,
    ) -> Reply:
        """Send a command like :meth:`send`, from a coroutine. Cancelling the coroutine aborts the command."""
        return await asyncio.wrap_future(self.submit(cdb, read=read, write=write, timeout=timeout, **fields))

    def submit(
        self,
        cdb: AnyCommand,
        *,
        read: int | None = None,
        write: Buffer = b"",
        timeout: float | None = None,
        **fields: Field,
    ) -> Future[Reply]:
        """Start a command like :meth:`send`, without waiting. Cancelling the future aborts the command.

        Raises UserError for an invalid argument, and SessionLost if the device is closed. The future raises the other
        errors.
        """
        if isinstance(write, str | int):
            raise UserError(f"write= must be the data as bytes, such as bytes(512), not {type(write).__name__}")
        if not 0 <= (read or 0) <= _MAX_TRANSFER_BYTES or (read and write):
            raise UserError("give either read=BYTE_COUNT or write=BYTES; no command transfers data in both directions")

        if isinstance(cdb, str) and not _HEXADECIMAL.fullmatch(cdb):
            request = self._build(cdb, read=read, write=bytes(write), **fields)
        elif fields:
            raise UserError(f"{min(fields)}= needs the name of a command, such as 'READ(10)'", fix="omit the field")
        elif not isinstance(cdb, SCSICommand):
            request = ScsiRequest(_parse_cdb(cdb), bytes(write), read or 0)
        elif read or write:
            raise UserError("a pyscsi command has its own data", fix="omit read= and write=")
        else:
            return self._thread.submit(_make_reply(partial(self._execute_pyscsi, cdb, timeout)))
        return self._thread.submit(_make_reply(partial(self._execute, request, timeout)))

    def execute(self, cmd: Any, en_raw_sense: bool = False) -> None:
        """Execute a pyscsi command and fill in its ``datain`` and ``sense``.

        Raises CheckCondition, ReservationConflict or ScsiStatusError unless the status is GOOD. Versions of pyscsi
        after 2.1 pass ``en_raw_sense`` and then also expect the sense data in ``cmd.raw_sense_data``. Raises
        CommandTimeout after the device's ``timeout``, and SessionLost for a lost connection.
        """
        outcome = self._thread.run(self._execute_pyscsi(cmd))
        if en_raw_sense:
            cmd.raw_sense_data = bytearray(outcome.sense)
        _check_status(bytes(cmd.cdb), outcome)

    def _run(self, name: str, **arguments: Any) -> bytes:
        request = self._build(name, **arguments)
        outcome = self._thread.run(self._execute(request))
        _check_status(request.cdb, outcome)
        return bytes(outcome.data_in)

    def _build(self, name: str, **arguments: Any) -> ScsiRequest:
        return build_command(name, lambda: self.block_size, **arguments)

    def task_management(self, function: TaskFunction) -> TaskFunctionResponse:
        """Send a task management function, and return its response.

        Raises UserError for an unknown function, CommandTimeout after the device's ``timeout``, or SessionLost.
        """
        if function not in list(TaskFunction):
            names = ", ".join(each.name for each in TaskFunction)
            raise UserError(f"task management function {function!r} must be a member of TaskFunction: {names}")
        return self._thread.run(self._journaled.task_management(function, self._lun, self._timeout))

    def reset(self) -> None:
        """Send LOGICAL UNIT RESET. Raises SessionError unless the target completes it."""
        response = self.task_management(TaskFunction.LOGICAL_UNIT_RESET)
        if response is not TaskFunctionResponse.COMPLETE:
            raise CommandRejected(f"LOGICAL UNIT RESET failed: {response.name.replace('_', ' ')}")

    def read_nexus(self) -> ITNexus:
        """Return this session's I_T nexus, for REGISTER AND MOVE or a claim. Sends INQUIRY. Raises SessionError."""
        port = self._thread.run(read_relative_target_port(self._journaled, self._lun))
        return ITNexus(self.initiator_name, self.isid, port or 1)

    def ping(self, timeout: float | None = None) -> None:
        """Send a NOP-Out and wait for the reply. Raises CommandTimeout or SessionLost.

        ``timeout`` is in seconds, and by default that of the device.
        """
        self._thread.run(self._session.ping(self._timeout if timeout is None else timeout))

    @property
    def _thread(self) -> LoopThread:
        if self._loop is None:
            raise SessionLost("the device is closed")
        return self._loop

    async def _execute(self, request: ScsiRequest, timeout: float | None = None) -> ScsiOutcome:
        seconds = self._timeout if timeout is None else timeout
        if self._retries_unit_attention:
            return await execute_with_ua_retry(self._journaled, self._lun, *request, seconds)
        return await self._journaled.execute(self._lun, *request, seconds)

    async def _execute_pyscsi(self, command: Any, timeout: float | None = None) -> ScsiOutcome:
        """Execute a pyscsi command, and fill in its ``datain`` and ``sense``."""
        data_out = bytes(command.dataout or b"")  # dataout is None for WRITE SAME with NDOB
        outcome = await self._execute(ScsiRequest(bytes(command.cdb), data_out, len(command.datain)), timeout)

        command.datain[: len(outcome.data_in)] = outcome.data_in
        command.sense = bytearray(outcome.sense)
        return outcome


async def _make_reply(execute: Callable[[], Awaitable[ScsiOutcome]]) -> Reply:
    outcome = await execute()
    sense = Sense(outcome.sense) if outcome.sense else None
    return Reply(ScsiStatus(outcome.status), sense, bytes(outcome.data_in), outcome.residual)


def _check_status(cdb: bytes, outcome: ScsiOutcome) -> None:
    """Raise the exception for a status other than GOOD."""
    if outcome.status == ScsiStatus.CHECK_CONDITION:
        error = CheckCondition(outcome.sense)
        # pytest.raises(match=...) also searches the notes, so it finds the names that pairvol's pages use.
        if cdb[0] == PAIR_CONTROL_OUT and error.refusal is not None:
            error.add_note(f"The array has refused the pair command: {error.refusal.text}.")
        else:
            error.add_note(f"{identify_command(cdb.ljust(2, bytes(1)))}: {error.sense.description}")
        raise error
    if outcome.status == ScsiStatus.RESERVATION_CONFLICT:
        raise ReservationConflict
    if outcome.status != ScsiStatus.GOOD:
        raise ScsiStatusError(outcome.status)


def make_credentials(chap: Sequence[str]) -> ChapCredentials:
    """Convert the ``chap`` argument of a script or a test. Raises UserError."""
    match chap:
        case [str(user), str(secret)]:
            return ChapCredentials(user, make_secret(secret.encode(), "chap", minimum=1))
        case [str(user), str(secret), str(target_user), str(target_secret)]:
            mutual = make_secret(target_secret.encode(), "chap", minimum=1)
            return ChapCredentials(user, make_secret(secret.encode(), "chap", minimum=1), target_user, mutual)
    raise UserError("chap must be (user, secret), or (user, secret, target user, target secret) for mutual CHAP")


def split_account(url: str, chap: Sequence[str] | None) -> tuple[str, Sequence[str] | None]:
    """Return the URL without libiscsi's ``USER%SECRET@``, and the account to use.

    Raises UserError, which does not show the secret.
    """
    account, at, location = url.removeprefix("iscsi://").rpartition("@")
    if not at:
        return url, chap

    user, percent, secret = account.partition("%")
    if not (url.startswith("iscsi://") and user and percent):
        raise UserError(f"device …@{location}: expected iscsi://USER%SECRET@HOST:PORT/TARGET/LUN")
    if chap is not None:
        raise UserError(f"device …@{location}: both the URL and chap= have an account", fix="omit one of them")

    return f"iscsi://{location}", (user, secret)


def _convert_to_fixed_format(sense: bytes) -> bytes:
    """Return sense data as a current error in fixed format (70h, 18 bytes), because pyscsi parses no other."""
    if len(sense) >= FIXED_LENGTH and sense[0] & 0x7F == FIXED_CURRENT:
        return sense
    try:
        return encode_sense(decode_sense(sense))
    except ValueError:
        return encode_sense(SenseData(0, 0))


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
            f"CDB {cdb!r} is invalid",
            fix="give a name such as 'READ(10)', bytes, or hexadecimal such as '12 00 00 00 24 00'",
        ) from None

    is_standard = bool(parsed) and parsed[0] >> 5 not in (3, 6, 7)  # the other groups have no fixed length
    length = cdb_length(parsed[0]) if is_standard else len(parsed)
    if not 0 < length <= len(parsed) <= _MAX_CDB_BYTES or any(parsed[length:]):
        expected = f"operation code {parsed[0]:02X}h needs {length}" if is_standard else "give 1 to 16"
        raise UserError(f"CDB '{parsed.hex(' ')}' has {len(parsed)} bytes; {expected}")
    return parsed
