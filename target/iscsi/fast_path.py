"""Fast path that executes batches of ordinary READ and WRITE commands, which make up most of the load. [C]

A command is eligible if it is next in CmdSN order, has the SIMPLE attribute, carries all its data as immediate data,
and addresses a logical unit with no special condition for this I_T nexus. Contiguous commands are merged into one
vectored volume operation, and all responses are sent together. The batch ends at the first command that is ineligible
or that the volume cannot execute immediately. That command and the following ones take the general path.
"""

from collections.abc import Callable, Container, Sequence
from itertools import groupby
from operator import itemgetter
from struct import Struct
from typing import Final, Protocol, TypeAlias

from storage_model.nexus import ITNexus
from storage_model.standards.iscsi_bhs import FINAL, HEADER, READ, STATUS_PRESENT, WRITE
from storage_model.standards.iscsi_codes import BHS_LENGTH, NO_LUN, RESERVED_TAG, Opcode
from storage_model.standards.scsi_cdb import OperationCode
from storage_model.standards.scsi_task import TaskAttribute
from storage_model.volume import Buffer
from target.iscsi.outgoing import SendQueue
from target.iscsi.outstanding_commands import MIN_ZERO_COPY_BYTES, decode_lun
from target.iscsi.pending_writes import PendingWrites
from target.scsi.unit.fast_path_unit import FastPathUnit

# BHS fields: opcode, flags, lengths, LUN, ITT, Expected Data Transfer Length, CmdSN, ExpStatSN (§11.3). CDB fields:
# operation code, options, LBA, group number and transfer length (swapped in 16-byte CDBs), control.
_unpack_command_10: Final = Struct(">BB2xI8s4IBBIBHB6x").unpack_from
_unpack_command_16: Final = Struct(">BB2xI8s4IBBQIBB").unpack_from
_CDB_OFFSET: Final = 32
_OPCODES_10: Final = (int(OperationCode.READ_10), int(OperationCode.WRITE_10))
_OPCODES_16: Final = (int(OperationCode.READ_16), int(OperationCode.WRITE_16))
_COMMAND: Final = int(Opcode.SCSI_COMMAND)
_READ: Final = FINAL | READ | int(TaskAttribute.SIMPLE)
_WRITE: Final = FINAL | WRITE | int(TaskAttribute.SIMPLE)
_DATA_IN, _RESPONSE, _WITH_STATUS = int(Opcode.DATA_IN), int(Opcode.SCSI_RESPONSE), FINAL | STATUS_PRESENT
_READ_OPCODES: Final = (int(OperationCode.READ_10), int(OperationCode.READ_16))
_MIRRORED: Final = 1  # a third operation kind, besides _READ and _WRITE
_NO_HEADERS: Final[list[memoryview]] = []
_SN_MASK: Final = 0xFFFFFFFF
_PAGE_OFFSET_MASK: Final = 4095
_pack_bhs: Final = HEADER.pack_into

_MAX_BATCHED_WRITE_BYTES: Final = 32 << 10
"""Longest replicated write that is batched. Longer ones are replicated singly, from a buffer of their own."""
_MAX_BATCH_WRITES: Final = 16
"""Maximum writes per replicated batch, so that the peer applies one batch while this array prepares the next."""

_Cursor: TypeAlias = tuple[int, int, int, int]
"""A position in a batch: (offset in the received bytes, offset in the response buffer, ExpCmdSN, StatSN)."""
_Operation: TypeAlias = tuple[FastPathUnit, int, int, list[memoryview], list[memoryview], _Cursor]
"""One volume operation: (unit, kind, byte offset, data buffers, BHSs if replicated, cursor of its first command)."""
_UNIT_AND_KIND: Final = itemgetter(0, 1)


class FastPathProvider(Protocol):
    """The part of the device server that the fast path needs."""

    def fast_path_unit(self, nexus: ITNexus, lun: int) -> FastPathUnit | None:
        """Return the LU state needed for one batch of READs and WRITEs, or None if the fast path cannot be used."""
        ...


class FastPath:
    """The fast path of one connection. :class:`DigestFastPath` wraps it if digests were negotiated.

    Responses, including read data, are built in ``response_buffer``.
    """

    def __init__(
        self,
        units: FastPathProvider,
        nexus: ITNexus,
        outgoing: SendQueue,
        outstanding: Container[int],
        max_read_bytes: int,
        max_write_bytes: int,
        response_buffer: memoryview,
        new_pending_writes: Callable[[bytes, bytes], PendingWrites],
    ) -> None:
        self._units = units
        self._nexus = nexus
        self._outstanding = outstanding
        self._outgoing = outgoing
        self._max_read_bytes = min(max_read_bytes, MIN_ZERO_COPY_BYTES - 1)  # longer reads are sent zero-copy
        self._max_write_bytes = max_write_bytes
        self._response_buffer = response_buffer
        self._new_pending_writes = new_pending_writes
        self._starting_writes: PendingWrites | None = None  # the batch being passed to mirror_batch right now
        self._operations: list[_Operation] = []
        self._end_cursor: _Cursor = (0, 0, 0, 0)
        self._write_cursor = self._end_cursor  # start of the write operation that may block on the disk
        self.on_written: Callable[[bool], None] | None = None
        """A callback for the end of the stalled write that :meth:`detach` left behind. Gets True on success."""
        self.command_count = 0
        """The number of commands in the last batch."""
        self.partial_pdu_bytes = 0
        """The total length of the PDU after the last batch, if only part of that PDU has been received.

        0 if there is no such PDU or it cannot use the fast path. The caller should pass the PDU to :meth:`process`
        again once it is complete.
        """
        self.deferred_read_bytes = 0
        """The total length of the READ PDUs at which the last batch stopped because they would have to wait, or 0.

        The caller executes those PDUs on the general path, and may then pass the bytes after them to :meth:`process`.
        """

    def process(self, received: memoryview, now: float) -> tuple[int, Sequence[Buffer]]:
        """Execute the eligible commands at the start of ``received``; return (bytes consumed, responses).

        The responses must be sent before any later PDU. If :meth:`detach` is called during a stalled write, all bytes
        count as consumed and no responses are returned.
        """
        self.deferred_read_bytes = 0
        self._operations, self._end_cursor = self._parse_eligible(received)
        in_pos, out_pos, exp_cmd_sn, stat_sn = self._end_cursor
        counted: list[_Operation] = []
        for operation in self._operations:
            unit, kind, start, parts, headers, before = operation
            if kind == _READ:
                done = unit.is_readable and unit.volume.readv_now(start, parts)
            else:
                self._write_cursor = before
                done = (
                    unit.volume.writev_now(start, parts)
                    if not headers
                    else self._begin_mirrored(unit, start, parts, headers)
                )
                if self.on_written is not None:
                    if not headers or not done:  # otherwise the write completes when the peer acknowledges it
                        self.on_written(done)
                    return len(received), ()
            if not done:
                in_pos, out_pos, exp_cmd_sn, stat_sn = before
                self.partial_pdu_bytes = 0
                if kind == _READ:
                    self.deferred_read_bytes = self._cursor_after(before, reads=not unit.is_readable)[0] - in_pos
                break
            if unit.io_stats is not None and not headers:  # replicated writes are counted on completion
                counted.append(operation)
        if counted:
            _record_statistics(counted, now)
        self._operations = []
        self.command_count = (exp_cmd_sn - self._outgoing.window.exp_cmd_sn) & _SN_MASK
        self._outgoing.window.exp_cmd_sn, self._outgoing.stat_sn = exp_cmd_sn, stat_sn
        return in_pos, (self._response_buffer[:out_pos],) if out_pos else ()

    def _begin_mirrored(
        self, unit: FastPathUnit, start: int, parts: list[memoryview], headers: list[memoryview]
    ) -> bool:
        """Start a batch of replicated writes, which completes asynchronously. Return False if it was not started."""
        assert unit.mirror_batch is not None
        data = b"".join(parts)
        self._starting_writes = batch = self._new_pending_writes(b"".join(headers), data)
        started = unit.mirror_batch(start, data, batch, len(self._operations) > 1)
        self._starting_writes = None
        if not started and self.on_written is None:
            batch.cancel()
        return started

    @property
    def is_running(self) -> bool:
        """Whether :meth:`process` is executing volume operations right now."""
        return bool(self._operations)

    def detach(self, received: memoryview) -> tuple[Sequence[Buffer], PendingWrites, int]:
        """Abandon a batch whose write is stalled on the disk, so that the connection can continue.

        Return the responses of the commands before the stalled write, the stalled commands, and the offset in
        ``received`` at which unprocessed data begins. The caller must set :attr:`on_written` and open a new fast path.
        """
        begin, end = self._write_cursor, self._cursor_after(self._write_cursor)
        self._outgoing.window.exp_cmd_sn, self._outgoing.stat_sn = end[2], begin[3]
        batch = self._starting_writes or self._new_pending_writes(_extract_headers(received[begin[0] : end[0]]), b"")
        return (self._response_buffer[: begin[1]],), batch, end[0]

    def _cursor_after(self, before: _Cursor, *, reads: bool = False) -> _Cursor:
        """Return the batch position after the volume operation that starts at position ``before``.

        With ``reads``, also skip the read operations that directly follow that operation.
        """
        cursors = [before for *_, before in self._operations] + [self._end_cursor]
        after = cursors.index(before) + 1
        while reads and after < len(self._operations) and self._operations[after][1] == _READ:
            after += 1
        return cursors[after]

    def _parse_eligible(self, received: memoryview) -> tuple[list[_Operation], _Cursor]:
        """Parse eligible commands and build their responses. Return the volume operations and the cursor after them."""
        responses, stat_sn, exp_cmd_sn = self._response_buffer, self._outgoing.stat_sn, self._outgoing.window.exp_cmd_sn
        credit = (self._outgoing.window.max_cmd_sn - exp_cmd_sn) & _SN_MASK
        in_pos = out_pos = kind = next_offset = self.partial_pdu_bytes = 0
        in_end, out_end, outstanding, seen = len(received), len(responses), self._outstanding, {RESERVED_TAG}
        last_lun, unit = b"", None
        parts, headers, operations = list[memoryview](), list[memoryview](), list[_Operation]()
        while in_end - in_pos >= BHS_LENGTH:
            scsi_opcode = received[in_pos + _CDB_OFFSET]
            if scsi_opcode in _OPCODES_10:
                opcode, flags, lengths, lun, itt, expected, cmd_sn, _, _, options, lba, group, blocks, control = (
                    _unpack_command_10(received, in_pos)
                )
            elif scsi_opcode in _OPCODES_16:
                opcode, flags, lengths, lun, itt, expected, cmd_sn, _, _, options, lba, blocks, group, control = (
                    _unpack_command_16(received, in_pos)
                )
            else:
                break
            if lun != last_lun:
                last_lun, unit, kind = lun, self._units.fast_path_unit(self._nexus, decode_lun(lun)), 0
            if unit is None or opcode != _COMMAND or cmd_sn != exp_cmd_sn or options or group or control:
                break
            length, offset, data_pos = blocks * unit.block_length, lba * unit.block_length, in_pos + BHS_LENGTH
            if length != expected or not blocks or lba + blocks > unit.block_count or itt in outstanding or itt in seen:
                break
            seen.add(itt)
            seq_nums = stat_sn, (exp_cmd_sn + 1) & _SN_MASK, (exp_cmd_sn + 1 + credit) & _SN_MASK
            cursor = in_pos, out_pos, exp_cmd_sn, stat_sn
            if flags == _READ and scsi_opcode in _READ_OPCODES:
                response_end = out_pos + BHS_LENGTH + length
                if lengths or length > self._max_read_bytes or response_end > out_end:
                    break
                _pack_bhs(
                    responses, out_pos, _DATA_IN, _WITH_STATUS, 0, 0, length, lun, itt, RESERVED_TAG, *seq_nums, 0, 0, 0
                )
                part, in_pos, out_pos = responses[out_pos + BHS_LENGTH : response_end], data_pos, response_end
            elif flags == _WRITE and scsi_opcode not in _READ_OPCODES:
                if lengths != length or length > self._max_write_bytes or out_pos + BHS_LENGTH > out_end:
                    break
                if not unit.is_writable or (offset | length) & _PAGE_OFFSET_MASK:  # a partial page may need a read
                    break
                if (pdu_end := data_pos + length) > in_end:
                    if unit.mirror_batch is None or length <= _MAX_BATCHED_WRITE_BYTES:
                        self.partial_pdu_bytes = BHS_LENGTH + length
                    break
                if unit.mirror_batch is not None:
                    if credit < 0 or length > _MAX_BATCHED_WRITE_BYTES:
                        break
                    if offset != next_offset or kind != _MIRRORED or len(headers) == _MAX_BATCH_WRITES:
                        kind, parts, headers = _MIRRORED, [], []
                        operations.append((unit, kind, offset, parts, headers, cursor))
                    headers.append(received[in_pos:data_pos])
                    parts.append(received[data_pos:pdu_end])
                    in_pos, exp_cmd_sn, next_offset, credit = pdu_end, seq_nums[1], offset + length, credit - 1
                    continue
                _pack_bhs(responses, out_pos, _RESPONSE, FINAL, 0, 0, 0, NO_LUN, itt, 0, *seq_nums, 0, 0, 0)
                part, in_pos, out_pos = received[data_pos:pdu_end], pdu_end, out_pos + BHS_LENGTH
            else:
                break
            if offset != next_offset or flags != kind:
                kind, parts = flags, []
                operations.append((unit, kind, offset, parts, _NO_HEADERS, cursor))
            parts.append(part)
            next_offset, exp_cmd_sn, stat_sn = offset + length, seq_nums[1], (stat_sn + 1) & _SN_MASK
        else:
            self.partial_pdu_bytes = BHS_LENGTH if in_pos < in_end else 0
        return operations, (in_pos, out_pos, exp_cmd_sn, stat_sn)


def _record_statistics(operations: list[_Operation], started_at: float) -> None:
    """Add the operations to their units' I/O statistics. Each command is charged the latency of the whole batch."""
    for (unit, kind), same_kind in groupby(operations, _UNIT_AND_KIND):
        parts = [part for operation in same_kind for part in operation[3]]
        unit.io_stats.add(len(parts), sum(map(len, parts)), kind != _READ, started_at)


def _extract_headers(pdus: memoryview) -> bytes:
    """Return the concatenated BHSs of a sequence of SCSI Command PDUs, without their data segments."""
    headers, in_pos = [], 0
    while in_pos < len(pdus):
        headers.append(pdus[in_pos : in_pos + BHS_LENGTH])
        in_pos += BHS_LENGTH + int.from_bytes(pdus[in_pos + 5 : in_pos + 8])
    return b"".join(headers)
