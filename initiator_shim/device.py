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
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Self

from pyscsi.pyscsi import scsi_enum_command
from pyscsi.pyscsi.scsi_command import SCSICommand
from pyscsi.pyscsi.scsi_sense import SCSICheckCondition

from initiator_shim.command_journal import JournaledSession
from initiator_shim.config import parse_unit_url
from initiator_shim.disk_commands import DiskCommands
from initiator_shim.initiator.chap import ChapCredentials
from initiator_shim.initiator.command_executor import execute_with_ua_retry
from initiator_shim.initiator.logical_units import read_relative_target_port
from initiator_shim.initiator.session_errors import (
    CommandRejected,
    CommandTimeout,
    MalformedReply,
    SessionError,
    SessionLost,
)
from initiator_shim.initiator.task import ScsiOutcome
from initiator_shim.initiator.transport import DEFAULT_INITIATOR_NAME, IscsiSession
from initiator_shim.named_commands import BlockSize, ScsiRequest, build_command
from initiator_shim.pending_command import PendingCommand
from initiator_shim.pyscsi_results import replace_decoder
from initiator_shim.reply import Reply
from storage_model.errors import UserError
from storage_model.nexus import ITNexus
from storage_model.options.secret import make_secret
from storage_model.pair.states import REFUSALS_BY_SENSE, Refusal
from storage_model.process.loop_thread import LoopThread
from storage_model.protocol.pair_cdb import PAIR_CONTROL_OUT
from storage_model.requests import PLAIN_WRITES, identify_command
from storage_model.standards.iscsi_pdu import Pdu
from storage_model.standards.iscsi_stream import encode_pdu
from storage_model.standards.scsi_cdb import cdb_length
from storage_model.standards.scsi_sense import (
    FIXED_CURRENT,
    FIXED_LENGTH,
    SenseData,
    SenseFields,
    decode_sense,
    encode_sense,
)
from storage_model.standards.scsi_task import ScsiStatus, TaskFunction, TaskFunctionResponse
from storage_model.volume import Buffer

type Rewrite = Callable[[Pdu], Pdu | list[Pdu] | bytes]
type AnyCommand = str | Buffer | SCSICommand
type Field = int | ITNexus | Sequence[ITNexus]

type _Execute = Callable[[JournaledSession], Coroutine[Any, Any, ScsiOutcome]]

_TEST_UNIT_READY = bytes(6)
_READ_CAPACITY = build_command("READ CAPACITY(10)")
_USUAL_BLOCK_BYTES = 512
_HEXADECIMAL = re.compile(r"[0-9A-Fa-f\s]*")
_MAX_CDB_BYTES = 16
_MAX_TRANSFER_BYTES = 0xFFFFFFFF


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
        if sense:  # pyscsi has seen the converted format
            self.response_code = self.data["response_code"] = sense[0] & 0x7F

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
    - ``block_size``: the disk's block size in bytes, or a function that returns it. Without it, the device sends READ
      CAPACITY where that takes no unit attention from the test: see :attr:`block_size`.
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
        clear_unit_attention: bool | Callable[[Device], None] = True,
        retry_unit_attention: bool = False,
        rewrite: Rewrite = lambda pdu: pdu,
        block_size: int | BlockSize | None = None,
    ) -> None:
        self.url, account = split_account(url, chap)
        unit = parse_unit_url(self.url, "device")
        if unit.target_name is None or unit.lun is None:
            raise UserError(f"device {self.url}: target and LUN are required: iscsi://HOST:PORT/TARGET/LUN")

        self.initiator_name = initiator_name
        self.isid = isid or _draw_isid()
        self.opcodes: Any = scsi_enum_command.spc  # pyscsi sets this and the device type after its INQUIRY
        self.devicetype: int | None = None
        self._portal = unit.address
        self._lun = unit.lun
        self._timeout = timeout
        self._given_block_size = block_size
        self._reported_block_size = 0
        self._clear_unit_attention = clear_unit_attention
        self._retries_unit_attention = retry_unit_attention

        self._connect = partial(
            IscsiSession.connect,
            *unit.address,
            unit.target_name,
            initiator_name,
            timeout=timeout,
            digests=digests,
            chap=None if account is None else make_credentials(account),
        )
        self._encode = partial(_encode_rewritten, rewrite)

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
            self._session = loop.run(self._connect(self.isid, encode=self._encode))
        except BaseException:
            loop.stop()
            raise
        self._loop = loop
        self._journaled = self._make_executor()
        self._reported_block_size = 0

        try:
            if callable(self._clear_unit_attention):
                self._clear_unit_attention(self)
            elif self._clear_unit_attention:
                loop.run(execute_with_ua_retry(self._journaled, self._lun, _TEST_UNIT_READY, b"", 0, self._timeout))
                if self._given_block_size is None:
                    with suppress(CheckCondition, ScsiStatusError, CommandRejected, CommandTimeout, MalformedReply):
                        self._reported_block_size = loop.run(self._read_block_size(self._journaled))
        except BaseException:
            self.kill()
            raise

    def _make_executor(self) -> JournaledSession:
        return JournaledSession(
            self._session, self._portal, self.initiator_name, self.isid, is_retrying=self._retries_unit_attention
        )

    @property
    def block_size(self) -> int:
        """The size of a logical block in bytes. Raises the exceptions of the methods.

        Unless the device was given it, the device reads it when it clears the unit attentions of its login. Failing
        that, it reads it in a second session, which has unit attentions of its own.
        """
        if self._given_block_size is not None:
            return self._given_block_size() if callable(self._given_block_size) else self._given_block_size
        if not self._reported_block_size:
            self._reported_block_size = self._thread.run(self._read_block_size_aside())
        return self._reported_block_size

    def _guess_block_size(self) -> int:
        """Return the block size. A disk that refuses READ CAPACITY must still get the test's command, and answer it."""
        try:
            return self.block_size
        except CheckCondition, ScsiStatusError, SessionError:
            return _USUAL_BLOCK_BYTES

    async def _read_block_size_aside(self) -> int:
        isid = _draw_isid()
        session = await self._connect(isid)
        try:
            executor = JournaledSession(session, self._portal, self.initiator_name, isid, is_retrying=True)
            return await self._read_block_size(executor)
        finally:
            await session.logout()

    async def _read_block_size(self, executor: JournaledSession) -> int:
        outcome = await execute_with_ua_retry(executor, self._lun, *_READ_CAPACITY, self._timeout)
        _check_status(_READ_CAPACITY.cdb, outcome)
        if len(outcome.data_in) < 8 or not any(outcome.data_in[4:8]):
            raise MalformedReply(f"READ CAPACITY(10): the reply [{outcome.data_in.hex(' ')}] has no block size")
        return int.from_bytes(outcome.data_in[4:8])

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
        execute = self._prepare(cdb, read, write, timeout, fields)
        return Reply.from_outcome(self._thread.run(execute(self._journaled)))

    async def send_async(
        self,
        cdb: AnyCommand,
        *,
        read: int | None = None,
        write: Buffer = b"",
        timeout: float | None = None,
        **fields: Field,
    ) -> Reply:
        """Send a command like :meth:`send`, from a coroutine. If that is cancelled, it ends after the abort."""
        command = self.submit(cdb, read=read, write=write, timeout=timeout, **fields)
        reply = asyncio.wrap_future(command)
        try:
            await asyncio.wait([reply])  # a cancellation must not reach the reply before the abort
            return reply.result()
        except asyncio.CancelledError:
            reply.add_done_callback(lambda _: reply.cancelled() or reply.exception())  # or asyncio would log it
            await asyncio.to_thread(command.cancel)
            raise

    def submit(
        self,
        cdb: AnyCommand,
        *,
        read: int | None = None,
        write: Buffer = b"",
        timeout: float | None = None,
        **fields: Field,
    ) -> PendingCommand:
        """Start a command like :meth:`send`, without waiting. Return a future that can also abort the command.

        Raises UserError for an invalid argument, and SessionLost if the device is closed. The future raises the other
        errors, and CommandAborted after this device's own reset.
        """
        execute = self._prepare(cdb, read, write, timeout, fields)
        return PendingCommand(self._thread, self._make_executor(), execute, self._lun, self._timeout)

    def _prepare(
        self, cdb: AnyCommand, read: int | None, write: Buffer, timeout: float | None, fields: dict[str, Field]
    ) -> _Execute:
        """Check the arguments of :meth:`send`, and return a function that executes the command."""
        if isinstance(write, str | int):
            raise UserError(f"write= must be the data as bytes, such as bytes(512), not {type(write).__name__}")
        if not 0 <= (read or 0) <= _MAX_TRANSFER_BYTES or (read and write):
            raise UserError("give either read=BYTE_COUNT or write=BYTES; no command transfers data in both directions")

        if isinstance(cdb, str) and not _HEXADECIMAL.fullmatch(cdb):
            request = build_command(cdb, self._guess_block_size, read=read, write=bytes(write), **fields)
        elif fields:
            raise UserError(f"{min(fields)}= needs the name of a command, such as 'READ(10)'", fix="omit the field")
        elif not isinstance(cdb, SCSICommand):
            request = ScsiRequest(_parse_cdb(cdb), bytes(write), read or 0)
        elif read or write:
            raise UserError("a pyscsi command has its own data", fix="omit read= and write=")
        else:
            return partial(self._execute_pyscsi, cdb, timeout)
        return partial(self._execute, request, timeout)

    def execute(self, cmd: Any, en_raw_sense: bool = False) -> None:
        """Execute a pyscsi command and fill in its ``datain`` and ``sense``.

        Raises CheckCondition, ReservationConflict or ScsiStatusError unless the status is GOOD. Versions of pyscsi
        after 2.1 pass ``en_raw_sense`` and then also expect the sense data in ``cmd.raw_sense_data``. Raises
        CommandTimeout after the device's ``timeout``, SessionLost for a lost connection, and MalformedReply if a READ
        or WRITE has not transferred exactly its blocks.
        """
        outcome = self._thread.run(self._execute_pyscsi(cmd, None, self._journaled))
        if en_raw_sense:
            cmd.raw_sense_data = bytearray(outcome.sense)
        _check_status(bytes(cmd.cdb), outcome)

        # A pyscsi script cannot see the residual, and would take the missing data for zeros.
        command = identify_command(bytes(cmd.cdb).ljust(2, b"\0"))
        if outcome.residual and (command.family == "READ" or command in PLAIN_WRITES):
            expected = len(cmd.datain) or len(cmd.dataout)
            raise MalformedReply(f"{command}: the transfer has {expected - outcome.residual} bytes, and not {expected}")

    def _run(self, name: str, **arguments: Any) -> bytes:
        return self._run_request(build_command(name, lambda: self.block_size, **arguments))

    def _run_request(self, request: ScsiRequest) -> bytes:
        outcome = self._thread.run(self._execute(request, None, self._journaled))
        _check_status(request.cdb, outcome)
        return outcome.data_in

    def task_management(self, function: TaskFunction) -> TaskFunctionResponse:
        """Send a task management function, and return its response. The commands that it aborts raise CommandAborted.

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

    async def _execute(self, request: ScsiRequest, timeout: float | None, executor: JournaledSession) -> ScsiOutcome:
        seconds = self._timeout if timeout is None else timeout
        if self._retries_unit_attention:
            return await execute_with_ua_retry(executor, self._lun, *request, seconds)
        return await executor.execute(self._lun, *request, seconds)

    async def _execute_pyscsi(self, command: Any, timeout: float | None, executor: JournaledSession) -> ScsiOutcome:
        """Execute a pyscsi command, fill in its ``datain`` and ``sense``, and correct its decoder."""
        data_out = bytes(command.dataout or b"")  # dataout is None for WRITE SAME with NDOB
        outcome = await self._execute(ScsiRequest(bytes(command.cdb), data_out, len(command.datain)), timeout, executor)

        command.datain[:] = outcome.data_in.ljust(len(command.datain), b"\0")
        command.sense = bytearray(outcome.sense)
        replace_decoder(command, outcome.data_in, self._run_request)
        return outcome


def _draw_isid() -> bytes:
    return b"\x80" + secrets.token_bytes(5)  # RFC 7143 §11.12.5: type 10b, "random"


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
    except ValueError, TypeError:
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
