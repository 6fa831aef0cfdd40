"""The outstanding commands of one connection, from SCSI Command PDU to status (RFC 7143 §4.2.5, §11.3, §11.4, §11.7).

This is the data path. It packs and unpacks BHS fields directly, because creating a PDU object would cost more than the
rest of the processing.
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Final

from storage_model.errors import RemoteProtocolError
from storage_model.nexus import ITNexus
from storage_model.standards.iscsi_bhs import (
    ATTRIBUTE,
    FINAL,
    GOOD_DATA_IN,
    GOOD_DATA_IN_BHS,
    GOOD_RESPONSE,
    GOOD_RESPONSE_BHS,
    IMMEDIATE,
    OVERFLOW,
    READ,
    SCSI_COMMAND_BHS,
    STATUS_PRESENT,
    UNDERFLOW,
    WRITE,
    data_in_bhs,
    scsi_response_bhs,
)
from storage_model.standards.iscsi_codes import BHS_LENGTH
from storage_model.standards.iscsi_pdu import (
    RESERVED_TAG,
    DataOutPdu,
    Opcode,
    RejectReason,
    lun_from_bytes,
    sense_segment,
)
from storage_model.standards.iscsi_stream import RawPdu
from storage_model.standards.scsi_sense import AscAscq, SenseData, SenseKey, encode_sense
from storage_model.standards.scsi_task import ScsiStatus, TaskAttribute
from storage_model.standards.serial_number import serial_lt
from storage_model.volume import Buffer
from target.iscsi.events import CommandTracer, Limits
from target.iscsi.outgoing import SendQueue
from target.iscsi.session import SessionParameters
from target.iscsi.write_transfer import WriteTransfer
from target.runtime.sendable import Sendable, slice_sendable
from target.scsi.unit.task import ABORTED_OUTCOME, ScsiTask, TaskOutcome

_EXTENDED_CDB: Final = 1  # AHSType (§11.2.2.1)
_ATTRIBUTES: Final = (*TaskAttribute, *[TaskAttribute.SIMPLE] * (ATTRIBUTE + 1 - len(TaskAttribute)))
"""Task attributes indexed by the ATTR field. Reserved values map to SIMPLE."""
_BIDIRECTIONAL: Final = READ | WRITE
_WRONG_DIRECTION_SENSE: Final = encode_sense(
    SenseData(SenseKey.ILLEGAL_REQUEST, AscAscq.INVALID_FIELD_IN_COMMAND_INFORMATION_UNIT)
)
MIN_ZERO_COPY_BYTES: Final = 256 << 10
"""Minimum length of a read for zero-copy send. Below this, copying is cheaper than the checks of the page cache."""
_MIN_ZERO_COPY_SEGMENT_BYTES: Final = 64 << 10
"""Minimum length of its data segments, each of which takes two system calls."""
_MAX_BATCH_BYTES: Final = 512 << 10
"""Data-In bytes after which responses are flushed, so that the initiator can process them while more are read."""
decode_lun: Final = lru_cache(256)(lun_from_bytes)  # a session uses the same few LUN fields repeatedly


class OutstandingCommand:
    """An outstanding SCSI command, with the field names of §11.3. As an event: execute ``task``, then complete it.

    ``transfer`` is set if the command needs Data-Out PDUs. ``task`` has no data until that transfer is done.
    """

    __slots__ = (
        "bhs",
        "expected_length",
        "flags",
        "has_ended",
        "immediate",
        "is_running",
        "itt",
        "lun_field",
        "reserved_bytes",
        "task",
        "transfer",
    )

    def __init__(self, raw: RawPdu, nexus: ITNexus) -> None:
        """Decode a SCSI Command PDU, and create its task."""
        byte0, flags, _, _, _, self.lun_field, self.itt, expected_length, _, _, cdb = SCSI_COMMAND_BHS.unpack(raw.bhs)
        if raw.ahs:
            cdb = _assemble_cdb(cdb, raw.ahs)

        self.bhs = raw.bhs
        self.flags: int = flags
        self.expected_length: int = expected_length
        self.immediate = bool(byte0 & IMMEDIATE)
        # Data-In bytes reserved while the command runs. If the W bit is also set, the length refers to Data-Out
        # (§11.3.4); no supported command is bidirectional.
        self.reserved_bytes: int = expected_length if flags & _BIDIRECTIONAL == READ else 0

        self.task = ScsiTask(
            nexus,
            decode_lun(self.lun_field),
            self.itt,
            cdb,
            raw.data,
            self.reserved_bytes,
            _ATTRIBUTES[flags & ATTRIBUTE],
        )

        self.transfer: WriteTransfer | None = None
        self.is_running = False
        self.has_ended = False

    @property
    def lun(self) -> int:
        return self.task.lun


def _assemble_cdb(cdb: bytes, ahs: bytes) -> bytes:
    """Return the 16 CDB bytes of the BHS, followed by those of an Extended CDB AHS if present (§11.2.2.3)."""
    while len(ahs) >= 4:
        length = int.from_bytes(ahs[:2])
        if ahs[2] == _EXTENDED_CDB and 1 <= length <= len(ahs) - 3:
            return cdb + ahs[4 : 3 + length]
        ahs = ahs[(3 + length + 3) & ~3 :]
    return cdb


def compute_residual(expected: int, transfer: int) -> tuple[int, int]:
    """Return the residual flag (OVERFLOW, UNDERFLOW or 0) and count for a transfer of ``transfer`` bytes (§11.4.5)."""
    if transfer > expected:
        return OVERFLOW, min(transfer - expected, 0xFFFFFFFF)
    return (UNDERFLOW if transfer < expected else 0), expected - transfer


class BufferUsage:
    """The total Data-In and Data-Out bytes reserved by the commands of all connections of a portal."""

    __slots__ = ("used_bytes",)

    def __init__(self) -> None:
        self.used_bytes = 0


class OutstandingCommands:
    """The outstanding commands of one connection, keyed by Initiator Task Tag.

    A command collects its Data-Out, waits for buffer space, and then runs. Reserved and unsent Data-In is limited by
    ``limits.data_in_bytes``, Data-Out buffers by ``limits.data_out_bytes``, and the total of all connections that share
    ``buffer_usage`` by ``limits.total_data_bytes``. Each connection may always run one command, so it needs no wake-up
    when another connection frees space.

    The device server orders tasks by their arrival there (SAM-5 8.6), which for a write is the end of its Data-Out. So
    within a LUN, no command passes an ORDERED one here, and an ORDERED command passes none. One that waits for that is
    *dormant*. It gets neither buffer space nor an R2T, and so cannot block the write for which it waits.
    """

    def __init__(
        self,
        nexus: ITNexus,
        parameters: SessionParameters,
        outgoing: SendQueue,
        limits: Limits,
        buffer_usage: BufferUsage | None = None,
        can_zero_copy: bool = False,
    ) -> None:
        self.is_writing_paused = False
        self.tracer: CommandTracer | None = None
        self._buffer_usage = buffer_usage or BufferUsage()
        self.nexus = nexus
        self._parameters = parameters
        self._outgoing = outgoing
        self._limits = limits

        self._commands: dict[int, OutstandingCommand] = {}
        self._batched_tags: set[int] = set()  # the ITTs of commands that are still in a CommandBatch
        self._immediate_count = 0
        self._ready: deque[OutstandingCommand] = deque()
        self._soliciting: dict[int, OutstandingCommand] = {}  # commands that may still need an R2T, oldest first
        self._dormant: dict[int, deque[OutstandingCommand]] = {}  # by LUN
        self._has_barrier = False  # an ORDERED command is dormant or soliciting, so a new command may have to wait

        self._data_in_reserved = 0
        self._data_out_reserved = 0
        self._last_ttt = 0
        self._on_no_data_owed: Callable[[], None] | None = None  # set while R2Ts are held

        # With zero-copy send, the file may change until the initiator has received the data. That is allowed because
        # concurrent reads and writes are unordered, unless the initiator uses a task attribute other than SIMPLE.
        self._can_zero_copy = (
            can_zero_copy
            and not parameters.data_digest
            and parameters.initiator_max_recv_data_segment_length >= _MIN_ZERO_COPY_SEGMENT_BYTES
        )
        self._last_zero_copy_stat_sn: int | None = None

        # A write up to this size that arrives entirely as immediate data needs no WriteTransfer.
        self.max_immediate_bytes = min(
            parameters.first_burst_length,
            parameters.max_burst_length,
            parameters.max_recv_data_segment_length,
            limits.data_out_bytes_per_command,
        )
        if not parameters.immediate_data:
            self.max_immediate_bytes = 0

    def __len__(self) -> int:
        return len(self._commands) + len(self._batched_tags)

    @property
    def has_backlog(self) -> bool:
        """Whether commands are queued or must queue: for buffer space, for order, or because of unread responses."""
        if self.is_writing_paused or self._ready or self._has_barrier:
            return True
        return self._data_in_reserved > 0 and (
            self._data_in_reserved >= self._limits.data_in_bytes
            or self._buffer_usage.used_bytes >= self._limits.total_data_bytes
        )

    def __contains__(self, itt: object) -> bool:
        return itt in self._commands or itt in self._batched_tags

    def begin(self, raw: RawPdu) -> None:
        """Accept the next SCSI Command PDU in CmdSN order. Raises RemoteProtocolError with a RejectReason."""
        command = OutstandingCommand(raw, self.nexus)
        itt = command.itt
        flags = command.flags
        length = len(raw.data)

        if itt in self:
            raise RemoteProtocolError(f"ITT {itt:08X}h is in use", RejectReason.TASK_IN_PROGRESS)
        if itt == RESERVED_TAG or (length and not flags & WRITE):
            raise RemoteProtocolError("SCSI Command with a reserved ITT or stray data", RejectReason.INVALID_PDU_FIELD)

        # An immediate command takes no slot of the CmdSN window, so it needs a limit of its own.
        if command.immediate:
            if self._immediate_count >= self._limits.immediate_commands:
                raise RemoteProtocolError("too many immediate commands", RejectReason.IMMEDIATE_COMMAND_REJECT)
            self._immediate_count += 1
        else:
            self._outgoing.window.active += 1
        self._commands[itt] = command
        if self.tracer is not None:
            needs_data = bool(flags & WRITE) and length < command.expected_length
            self.tracer.on_accepted(command.bhs, command.task, needs_data=needs_data)

        # Zero-copy data is read only as it is transmitted, which is safe only while all commands are unordered.
        if self._can_zero_copy:
            if command.task.attribute is not TaskAttribute.SIMPLE:
                must_retry = self._disable_zero_copy(raw)
                if must_retry:
                    self.complete(command, TaskOutcome(ScsiStatus.BUSY), "it must follow the data of an earlier read")
                    return
            elif command.reserved_bytes >= MIN_ZERO_COPY_BYTES:
                command.task.can_zero_copy = True

        # A command can run as soon as it has all its data. Any other write must first collect Data-Out PDUs.
        if flags & WRITE and not (
            flags & FINAL and length == command.expected_length and length <= self.max_immediate_bytes
        ):
            self._create_transfer(command)

        attribute = command.task.attribute
        if attribute is TaskAttribute.ORDERED or (self._has_barrier and attribute is not TaskAttribute.HEAD_OF_QUEUE):
            self._dormant.setdefault(command.lun, deque()).append(command)
            self._enable_dormant()
        elif command.transfer is None:
            self._ready.append(command)
        else:
            self._begin_transfer(command, command.transfer)

    def _enable_dormant(self) -> None:
        """Let the oldest dormant commands of each LUN continue, up to the first that must still wait."""
        for lun, dormant in list(self._dormant.items()):
            while dormant and not self._must_wait(dormant[0]):
                command = dormant.popleft()
                if command.transfer is None:
                    self._ready.append(command)
                else:
                    self._begin_transfer(command, command.transfer)
            if not dormant:
                del self._dormant[lun]

        has_ordered_write = any(each.task.attribute is TaskAttribute.ORDERED for each in self._soliciting.values())
        self._has_barrier = bool(self._dormant) or has_ordered_write

    def _must_wait(self, command: OutstandingCommand) -> bool:
        """Return True if a write to the same LUN still needs data, and either of the two is ORDERED."""
        older = [each for each in self._soliciting.values() if each.lun == command.lun]
        return any(TaskAttribute.ORDERED in (command.task.attribute, each.task.attribute) for each in older)

    def copy_tags(self) -> set[int]:
        """Return a new set of the Initiator Task Tags that a further command must not use."""
        return {RESERVED_TAG, *self._commands, *self._batched_tags}

    def add_batch(self, tags: Sequence[int], data_in_bytes: int) -> None:
        """Count the commands of a ``CommandBatch`` as outstanding and running, and reserve space for their Data-In."""
        self._batched_tags.update(tags)
        self._outgoing.window.active += len(tags)
        if data_in_bytes:
            self._reserve_data_in(data_in_bytes)

    def split_batch(self, tags: Sequence[int], pdus: Sequence[memoryview]) -> list[OutstandingCommand]:
        """Create and return a running command for each tag of a batch, so that each can get its own status.

        Each of ``pdus`` begins with a command and its data. The caller must complete or requeue each command.
        """
        self._batched_tags.difference_update(tags)

        commands: list[OutstandingCommand] = []
        for pdu in pdus:
            data_length = int.from_bytes(pdu[5:8])
            raw = RawPdu(bytes(pdu[:BHS_LENGTH]), data=pdu[BHS_LENGTH:][:data_length])
            command = OutstandingCommand(raw, self.nexus)
            command.is_running = True
            self._commands[command.itt] = command
            commands.append(command)
        return commands

    def requeue(self, commands: Sequence[OutstandingCommand]) -> None:
        """Queue commands from :meth:`split_batch` that never started, so that :meth:`next_commands` returns them."""
        for command in commands:
            command.is_running = False
            self._reserve_data_in(-command.reserved_bytes)
        self._ready += commands

    def end_batch(self, tags: Sequence[int], data_in_bytes: int) -> None:
        """Free the tags, window slots and buffer space of a batch that was not split."""
        self._batched_tags.difference_update(tags)
        self._outgoing.window.active -= len(tags)
        if data_in_bytes:
            self._reserve_data_in(-data_in_bytes)

    def send_batch_responses(self, tags: Sequence[int], lun_field: bytes, data_in: Sequence[Buffer] | None) -> None:
        """Send GOOD status for each of ``tags``. For reads, ``data_in`` has the data of each, which fits one PDU."""
        outgoing = self._outgoing
        pdus: list[Buffer] = []
        exp_cmd_sn = outgoing.window.exp_cmd_sn
        max_cmd_sn = outgoing.window.max_cmd_sn
        stat_sn = outgoing.stat_sn

        for index, tag in enumerate(tags):
            if data_in is None:
                pdus.append(GOOD_RESPONSE_BHS.pack(GOOD_RESPONSE, tag, stat_sn, exp_cmd_sn, max_cmd_sn))
            else:
                data = data_in[index]
                header = GOOD_DATA_IN_BHS.pack(
                    GOOD_DATA_IN, len(data), lun_field, tag, RESERVED_TAG, stat_sn, exp_cmd_sn, max_cmd_sn
                )
                pdus += (header, data)  # the Data-In also carries the status (§11.7.3)
            stat_sn = (stat_sn + 1) & 0xFFFFFFFF

        outgoing.stat_sn = stat_sn
        outgoing.send_many(pdus, has_data=data_in is not None)

    def _reserve_data_in(self, length_bytes: int) -> None:
        self._data_in_reserved += length_bytes
        self._buffer_usage.used_bytes += length_bytes

    def _disable_zero_copy(self, raw: RawPdu) -> bool:
        """Stop using zero-copy send on this connection, because the command ``raw`` is not SIMPLE (SAM-5 8.6).

        Zero-copy data is read from the file only when it is transmitted, so this command could change the data of an
        earlier read. Return True if the initiator must retry the command for that reason: its ExpStatSN shows that it
        has not yet received all zero-copy data.
        """
        self._can_zero_copy = False
        for command in self._commands.values():
            command.task.can_zero_copy = False
        last = self._last_zero_copy_stat_sn
        self._last_zero_copy_stat_sn = None
        return last is not None and not serial_lt(last, int.from_bytes(raw.bhs[28:32]))

    def _create_transfer(self, command: OutstandingCommand) -> None:
        """Accept the data of a write that needs no R2T, beginning with its immediate data."""
        immediate = command.task.data_out
        command.task.data_out = b""
        command.transfer = WriteTransfer(
            command.expected_length,
            self._parameters,
            immediate,
            bool(command.flags & FINAL),
            self._limits.data_out_bytes_per_command,
        )

    def _begin_transfer(self, command: OutstandingCommand, transfer: WriteTransfer) -> None:
        """Start soliciting the rest of a write's data."""
        if transfer.is_done:
            self._on_transfer_done(command, transfer)
            return

        # The initiator may send the first burst without an R2T, so a write that fits in it does not wait for space.
        if transfer.expected_length <= self._parameters.first_burst_length:
            self._reserve_buffer(transfer)
        self._soliciting[command.itt] = command
        self._send_r2ts()

    def _reserve_buffer(self, transfer: WriteTransfer) -> None:
        transfer.is_buffer_reserved = True
        self._data_out_reserved += transfer.expected_length
        self._buffer_usage.used_bytes += transfer.expected_length

    def close(self) -> None:
        """Return this connection's reservations to the shared buffer budget, even if its commands are still running."""
        self._buffer_usage.used_bytes -= self._data_in_reserved + self._data_out_reserved
        self._buffer_usage = BufferUsage()
        self._on_no_data_owed = None  # it refers to the connection

    def find_data_out_buffer(self, bhs: bytes, length: int) -> memoryview | None:
        """Return the buffer into which an expected Data-Out PDU's data can be received; None for any other PDU.

        ``length`` is in bytes.
        """
        if bhs[0] & 0x3F != Opcode.DATA_OUT:
            return None
        pdu = DataOutPdu.decode(bhs, b"", b"")
        command = self._commands.get(pdu.itt)
        if command is None or command.transfer is None or command.is_running:
            return None
        return command.transfer.find_buffer(pdu.ttt, pdu.data_sn, pdu.buffer_offset, length)

    def receive_data_out(self, pdu: DataOutPdu, damaged: bool = False) -> None:
        """Process a Data-Out PDU, ignoring it if its task has ended. Raises RemoteProtocolError with a RejectReason."""
        command = self._commands.get(pdu.itt)
        if command is None or command.has_ended:
            return

        transfer = command.transfer
        if transfer is None or command.is_running:
            raise RemoteProtocolError("Data-Out for a command that expects no more data", RejectReason.PROTOCOL_ERROR)

        transfer.receive(pdu, damaged)
        if transfer.is_done and self._soliciting.pop(pdu.itt, None) is not None:  # otherwise it is dormant
            self._on_transfer_done(command, transfer)
            if self._has_barrier:
                self._enable_dormant()
            if self._on_no_data_owed is not None:
                self._send_r2ts()
        elif pdu.final:
            self._send_r2ts()

    @property
    def is_data_owed(self) -> bool:
        """Whether the initiator has yet to end a Data-Out sequence, solicited or not."""
        return any(each.transfer is not None and each.transfer.has_open_burst for each in self._commands.values())

    def hold_r2ts(self, on_no_data_owed: Callable[[], None]) -> None:
        """Send no R2T until the open Data-Out sequences have ended. Then call ``on_no_data_owed``, and resume."""
        self._on_no_data_owed = on_no_data_owed

    def resume_r2ts(self) -> None:
        """End :meth:`hold_r2ts` without its callback."""
        self._on_no_data_owed = None
        self._send_r2ts()

    def _send_r2ts(self) -> None:
        """Send all R2Ts that the buffer limits allow, oldest command first."""
        if (callback := self._on_no_data_owed) is not None:
            if self.is_data_owed:
                return
            self._on_no_data_owed = None
            callback()

        limit = self._limits.data_out_bytes
        is_full = False
        for itt, command in self._soliciting.items():
            transfer = command.transfer
            assert transfer is not None

            # Reserve the whole buffer before the first R2T, so that a transfer that has begun can finish. A connection
            # without any buffer is exempt from the limits, because nothing would wake it when another connection frees
            # space.
            if not transfer.is_buffer_reserved and transfer.needs_r2t:
                length = transfer.expected_length
                if self._data_out_reserved and not is_full:
                    is_full = (
                        self._data_out_reserved + length > limit
                        or self._buffer_usage.used_bytes + length > self._limits.total_data_bytes
                    )
                if is_full:
                    continue  # a later short write has its buffer already, and frees it only if it gets its R2T
                self._reserve_buffer(transfer)

            while transfer.needs_r2t:
                window = self._outgoing.window
                self._last_ttt = (self._last_ttt + 1) % RESERVED_TAG
                self._outgoing.send(
                    transfer.next_r2t(
                        self._last_ttt,
                        itt,
                        command.lun_field,
                        self._outgoing.stat_sn,
                        window.exp_cmd_sn,
                        window.max_cmd_sn,
                    )
                )

    def _on_transfer_done(self, command: OutstandingCommand, transfer: WriteTransfer) -> None:
        if command.task.abort_outcome is not None:
            self.complete(command, ABORTED_OUTCOME)
            return
        if transfer.failure is None:
            command.task.data_out = transfer.data
            self._ready.append(command)
            return
        sense = encode_sense(SenseData(*transfer.failure))
        self.complete(command, TaskOutcome(ScsiStatus.CHECK_CONDITION, sense=sense), transfer.cause)

    def next_commands(self) -> list[OutstandingCommand]:
        """Dequeue and return the commands that may start now, and reserve buffer space for their Data-In.

        One call stops after ``_MAX_BATCH_BYTES`` of Data-In, so that responses are sent in between.
        """
        started: list[OutstandingCommand] = []
        ready = self._ready
        limits = self._limits
        usage = self._buffer_usage
        batch_bytes = 0

        while ready and batch_bytes < _MAX_BATCH_BYTES and not self.is_writing_paused:
            command = ready[0]
            length = command.reserved_bytes
            if length:
                # A connection that uses no buffer space is exempt from the limits, because nothing would wake it when
                # another connection frees space.
                in_use = self._data_in_reserved + self._outgoing.queued_bytes
                if in_use and (
                    in_use + length > limits.data_in_bytes or usage.used_bytes + length > limits.total_data_bytes
                ):
                    break

            ready.popleft()
            if command.has_ended:  # aborted while it was queued
                continue
            if length:
                self._reserve_data_in(length)
                batch_bytes += length
            command.is_running = True
            started.append(command)
        return started

    def complete(self, command: OutstandingCommand, outcome: TaskOutcome, cause: str = "") -> None:
        """Send the command's Data-In and status, unless it has already ended, and free its resources.

        ``cause`` explains an outcome that is not the device server's.
        """
        if not self._end(command):
            return

        outgoing = self._outgoing
        status = outcome.status
        data: Sendable = outcome.data_in if outcome.file_range is None else outcome.file_range
        window = outgoing.window
        flags = command.flags

        # The residual compares the initiator's expected length with the bytes that the CDB transfers (§11.4.5). For a
        # failed read, only the data that is actually returned counts.
        expected = command.expected_length
        available = len(data)
        transfer = outcome.transfer_length_bytes
        if transfer < available or (status is not ScsiStatus.GOOD and not flags & WRITE):
            transfer = available
        residual_flag, residual_count = (0, 0) if transfer == expected else compute_residual(expected, transfer)

        data_pdus = 0
        sense = outcome.sense
        if available and command.reserved_bytes:  # there is Data-In, and the initiator expects some
            is_status_in_data = status is ScsiStatus.GOOD and not sense  # saves the SCSI Response (§11.7.3)
            if available > expected:
                data = slice_sendable(data, 0, expected)
            data_pdus = self._send_data_in(command, data, is_status_in_data, residual_flag, residual_count)
            if outcome.file_range is not None:
                # The last Data-In carries the status.
                self._last_zero_copy_stat_sn = (outgoing.stat_sn - 1) & 0xFFFFFFFF
            if is_status_in_data:
                if self.tracer is not None:
                    self.tracer.on_ended(command.bhs, status)
                return
        elif (available or not flags & WRITE) and transfer and expected and status is ScsiStatus.GOOD:
            # The R and W bits contradict the CDB (§11.3.1): a read has data but lacks the R bit, or a write lacks the W
            # bit. The residual reports that no data was transferred. libiscsi's test suite expects GOOD for such a
            # read. A write must fail, or it would look successful.
            residual_flag, residual_count = compute_residual(expected, 0)
            if not available:
                status = ScsiStatus.CHECK_CONDITION
                sense = _WRONG_DIRECTION_SENSE
            cause = f"no data was transferred, because the {'R' if available else 'W'} bit is 0"

        if self.tracer is not None:
            self.tracer.on_ended(command.bhs, status, sense, cause)
        segment = sense_segment(sense) if sense else b""
        outgoing.send_raw(
            scsi_response_bhs(
                FINAL | residual_flag, status, len(segment), command.itt, outgoing.take_stat_sn(),
                window.exp_cmd_sn, window.max_cmd_sn, data_pdus, residual_count,
            ),
            segment,
        )  # fmt: skip

    def _send_data_in(
        self, command: OutstandingCommand, data: Sendable, with_status: bool, residual_flag: int, residual_count: int
    ) -> int:
        """Send ``data`` as Data-In PDUs and return their number.

        PDUs are limited by the initiator's MaxRecvDataSegmentLength and sequences by MaxBurstLength. With
        ``with_status``, the last PDU carries GOOD status (§11.7.3).
        """
        outgoing = self._outgoing
        itt = command.itt
        lun = command.lun_field
        exp_cmd_sn = outgoing.window.exp_cmd_sn
        max_cmd_sn = outgoing.window.max_cmd_sn
        segment_length = self._parameters.initiator_max_recv_data_segment_length
        burst_length = self._parameters.max_burst_length

        length = len(data)
        offset = data_sn = 0
        while offset < length:
            burst_end = min((offset // burst_length + 1) * burst_length, length)
            end = min(offset + segment_length, burst_end)

            # The F bit ends each burst. StatSN and the residual are valid only together with the status.
            flags = FINAL if end == burst_end else 0
            stat_sn = 0
            count = 0
            if with_status and end == length:
                flags = flags | STATUS_PRESENT | residual_flag
                stat_sn = outgoing.take_stat_sn()
                count = residual_count

            bhs = data_in_bhs(
                flags, end - offset, lun, itt, stat_sn, exp_cmd_sn, max_cmd_sn, data_sn, offset, count
            )  # fmt: skip
            outgoing.send_raw(bhs, data if end - offset == length else slice_sendable(data, offset, end))
            offset = end
            data_sn += 1
        return data_sn

    def _end(self, command: OutstandingCommand) -> bool:
        """Free the command's tag, window slot and buffers. Return False if it had already ended or been aborted."""
        itt = command.itt
        if self._commands.get(itt) is not command:  # after an abort, the tag may belong to a new command
            return False

        del self._commands[itt]
        command.has_ended = True
        if command.immediate:
            self._immediate_count -= 1
        else:
            self._outgoing.window.active -= 1

        if command.is_running and command.reserved_bytes:
            self._reserve_data_in(-command.reserved_bytes)

        transfer = command.transfer
        if transfer is not None:
            self._soliciting.pop(itt, None)
            if transfer.is_buffer_reserved:
                self._data_out_reserved -= transfer.expected_length
                self._buffer_usage.used_bytes -= transfer.expected_length
            if transfer.is_buffer_reserved or self._on_no_data_owed is not None:
                self._send_r2ts()  # other writes may be waiting for this space, or for this command's data
        return True

    def _end_aborted(self, aborted: Sequence[OutstandingCommand]) -> None:
        """End commands that may be queued, and enable those that have waited for them."""
        for command in aborted:
            self.drop(command)
        if aborted:  # so that they do not pile up behind a command that is waiting
            self._ready = deque(command for command in self._ready if not command.has_ended)
            for lun, dormant in self._dormant.items():
                self._dormant[lun] = deque(command for command in dormant if not command.has_ended)
            self._enable_dormant()

    def drop(self, command: OutstandingCommand, cause: str = "") -> None:
        """End a command without sending status (SAM-5 5.3.1, RFC 7143 §11.5.1). Without a ``cause``, it is aborted."""
        if self._end(command) and self.tracer is not None:
            self.tracer.on_ended(command.bhs, None, cause=cause)

    def flag_all_aborted(self) -> None:
        """Prevent every command from starting or responding. Running ones end when the nexus loss aborts them."""
        for command in self._commands.values():
            command.task.is_aborted = True
            command.task.abort_outcome = None

    def drop_aborted(self) -> None:
        """Free the ITTs of aborted tasks, which the initiator may reuse once it has the task management response."""
        aborted = [command for command in self._commands.values() if command.task.is_aborted]
        self._end_aborted([command for command in aborted if command.task.abort_outcome is None])

    def abort_queued(self, matches: Callable[[OutstandingCommand], bool]) -> int:
        """Drop the matching commands that have not reached the device server. Return their number."""
        aborted = [command for command in self._commands.values() if not command.is_running and matches(command)]
        self._end_aborted(aborted)
        return len(aborted)

    def abort_queued_with_status(self, matches: Callable[[OutstandingCommand], bool]) -> bool:
        """End the matching commands that have not reached the device server with TASK ABORTED.

        A write gets no further R2T, and its status at the end of its open Data-Out sequences. Returns False if there is
        such a write.
        """
        aborted = [command for command in self._commands.values() if not command.is_running and matches(command)]
        for command in aborted:  # all of them first, because the end of one write may send the R2T of another
            command.task.is_aborted = True
            command.task.abort_outcome = ABORTED_OUTCOME
            if command.transfer is not None:
                command.transfer.cancel()

        ended = [command for command in aborted if command.transfer is None or command.transfer.is_done]
        self._complete_aborted(ended)
        return len(ended) == len(aborted)

    def complete_aborted_writes(self) -> None:
        """Send the TASK ABORTED that :meth:`abort_queued_with_status` has deferred. Later Data-Out is ignored."""
        commands = self._commands.values()
        self._complete_aborted([each for each in commands if each.task.abort_outcome and not each.is_running])

    def _complete_aborted(self, aborted: Sequence[OutstandingCommand]) -> None:
        for command in aborted:
            self.complete(command, ABORTED_OUTCOME)
        self._end_aborted(aborted)
