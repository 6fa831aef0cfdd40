"""Fast path that executes batches of ordinary READ, WRITE and SYNCHRONIZE CACHE commands. [C]

A command is eligible if it is next in CmdSN order, has the SIMPLE attribute, carries all its data as immediate data,
and passes the admission check of its logical unit. The first ineligible command and all later ones in the same receive
take the general path. Each eligible command is executed in the first of these ways that the volume accepts:

1. At once. Contiguous commands are merged into one vectored operation, and all responses are sent together.
2. Deferred, in one ``CommandBatch`` with the other commands of its kind, if it must wait for the disk or the peer.
3. On the general path.
"""

from collections.abc import Callable, Sequence
from itertools import groupby
from operator import itemgetter
from struct import Struct
from typing import Final, Protocol, TypeAlias

from storage_model.nexus import ITNexus
from storage_model.standards.iscsi_bhs import (
    FINAL,
    GOOD_DATA_IN,
    GOOD_DATA_IN_BHS,
    GOOD_RESPONSE,
    GOOD_RESPONSE_BHS,
    READ,
    WRITE,
)
from storage_model.standards.iscsi_codes import BHS_LENGTH, RESERVED_TAG, Opcode
from storage_model.standards.scsi_cdb import FUA, OperationCode
from storage_model.standards.scsi_task import TaskAttribute
from storage_model.volume import Buffer
from target.iscsi.command_batch import CommandBatch
from target.iscsi.outgoing import SendQueue
from target.iscsi.outstanding_commands import MIN_ZERO_COPY_BYTES, OutstandingCommands, decode_lun
from target.scsi.fast_path_unit import FastPathUnit

# BHS fields: opcode, flags, lengths, LUN, ITT, Expected Data Transfer Length, CmdSN, ExpStatSN (§11.3). CDB fields:
# operation code, options, LBA, group number and transfer length (swapped in 16-byte CDBs), control.
_unpack_command_10: Final = Struct(">BB2xI8s4IBBIBHB6x").unpack_from
_unpack_command_16: Final = Struct(">BB2xI8s4IBBQIBB").unpack_from
_CDB_OFFSET: Final = 32
_COMMAND: Final = int(Opcode.SCSI_COMMAND)
_SN_MASK: Final = 0xFFFFFFFF
_pack_data_in, _pack_response = GOOD_DATA_IN_BHS.pack_into, GOOD_RESPONSE_BHS.pack_into
_pack_sequence_numbers: Final = Struct(">3I").pack_into  # StatSN, ExpCmdSN and MaxCmdSN
_STAT_SN_OFFSET: Final = 24

# The kind of an operation is the flags byte that its commands must have. Plain ints, because enums are slow.
_FLUSH: Final = FINAL | int(TaskAttribute.SIMPLE)
_READ: Final = _FLUSH | READ
_WRITE: Final = _FLUSH | WRITE
_FUA_WRITE: Final = _WRITE | 0x100
_KINDS_10: Final = {
    int(OperationCode.READ_10): _READ,
    int(OperationCode.WRITE_10): _WRITE,
    int(OperationCode.SYNCHRONIZE_CACHE_10): _FLUSH,
}
_KINDS_16: Final = {
    int(OperationCode.READ_16): _READ,
    int(OperationCode.WRITE_16): _WRITE,
    int(OperationCode.SYNCHRONIZE_CACHE_16): _FLUSH,
}

_MAX_DEFERRED_WRITE_BYTES: Final = 64 << 10
"""The size of a batch of deferred writes, so that the peer applies one batch while this array prepares the next."""

_Cursor: TypeAlias = tuple[int, int, int]
"""A position in a receive: (offset in the received bytes, offset in the response buffer, number of commands before)."""
_Operation: TypeAlias = tuple[FastPathUnit, int, int, list[memoryview], _Cursor]
"""One volume operation: (unit, kind, byte offset, data buffer of each command, cursor of its first command)."""
_UNIT_AND_KIND: Final = itemgetter(0, 1)


class NewBatch(Protocol):
    """The constructor of ``CommandBatch``, bound to one connection."""

    def __call__(
        self, headers: bytes, writes: Sequence[tuple[int, bytes]] = (), data_in_bytes: int = 0
    ) -> CommandBatch: ...


class FastPathProvider(Protocol):
    """The part of the device server that the fast path needs."""

    def fast_path_unit(self, nexus: ITNexus, lun: int) -> FastPathUnit | None:
        """Return the admitted LU for the commands of one receive, or None if the fast path cannot be used."""
        ...


class FastPath:
    """The fast path of one connection. :class:`DigestFastPath` wraps it if digests were negotiated.

    Responses, including read data, are built in ``response_buffer``. They are built while parsing, on the assumption
    that every command completes at once. Those of deferred commands are cut out afterwards.
    """

    def __init__(
        self,
        units: FastPathProvider,
        outgoing: SendQueue,
        outstanding: OutstandingCommands,
        max_read_bytes: int,
        response_buffer: memoryview,
        new_batch: NewBatch,
    ) -> None:
        self._units = units
        self._outstanding = outstanding
        self._outgoing = outgoing
        self._max_read_bytes = min(max_read_bytes, MIN_ZERO_COPY_BYTES - 1)  # longer reads are sent zero-copy
        self._response_buffer = response_buffer
        self._new_batch = new_batch
        self._operations: list[_Operation] = []
        self._deferred: list[_Operation] = []
        self._writing: _Operation | None = None  # the latest write operation, which may be blocked on the disk
        self.on_written: Callable[[bool], None] | None = None
        """A callback for the end of the stalled write that :meth:`detach` left behind. Gets True on success."""
        self.command_count = 0
        """The number of commands that the last call of :meth:`process` consumed."""
        self.partial_pdu_bytes = 0
        """The total length of the PDU after those commands, if only part of that PDU has been received.

        0 if there is no such PDU or it cannot use the fast path. The caller should pass the PDU to :meth:`process`
        again once it is complete.
        """

    def process(self, received: memoryview, now: float) -> tuple[int, Sequence[Buffer]]:
        """Execute the eligible commands at the start of ``received``; return (bytes consumed, responses).

        The responses must be sent before any later PDU. Commands that the volume did not accept are queued for the
        general path. If :meth:`detach` is called during a stalled write, all bytes count as consumed and no responses
        are returned.
        """
        self._operations, end = self._parse_eligible(received)
        deferred = self._deferred = []
        counted: list[_Operation] = []
        for operation in self._operations:
            unit, kind, start, parts, _ = operation
            if kind == _READ:
                done = unit.volume.readv_now(start, parts)
            elif kind == _WRITE:
                self._writing = operation
                done = unit.volume.writev_now(start, parts)
                if self.on_written is not None:
                    self.on_written(done)
                    return len(received), ()
            else:
                done = False
            if not done:
                deferred.append(operation)
            elif unit.io_stats is not None:
                counted.append(operation)
        if counted:
            _record_statistics(counted, now)
        responses = self._commit(received, end)
        self._operations, self.command_count = [], end[2]
        return end[0], responses

    @property
    def is_running(self) -> bool:
        """Whether :meth:`process` is executing volume operations right now."""
        return bool(self._operations)

    def detach(self, received: memoryview) -> tuple[Sequence[Buffer], CommandBatch, int]:
        """Abandon a receive whose write is stalled on the disk, so that the connection can continue.

        Return the responses of the commands before the stalled write, the stalled commands, and the offset in
        ``received`` at which unprocessed data begins. The caller must set :attr:`on_written` and open a new fast path.
        """
        assert self._writing is not None
        *_, parts, begin = self._writing
        responses = self._commit(received, begin)
        window, headers = self._outgoing.window, list[memoryview]()
        end = _append_write_headers(headers, received, begin[0], parts)
        window.exp_cmd_sn = (window.exp_cmd_sn + len(parts)) & _SN_MASK
        return responses, self._new_batch(b"".join(headers)), end

    def _commit(self, received: memoryview, end: _Cursor) -> Sequence[Buffer]:
        """Account for the commands before ``end``, submit the deferred ones, and return the responses of the others."""
        outgoing, (_, out_end, count) = self._outgoing, end
        outgoing.window.exp_cmd_sn = (outgoing.window.exp_cmd_sn + count) & _SN_MASK
        if self._deferred:
            self._submit_deferred(received)
            return self._cut_out_deferred(out_end) if len(self._deferred) < len(self._operations) else ()
        outgoing.stat_sn = (outgoing.stat_sn + count) & _SN_MASK
        return (self._response_buffer[:out_end],) if out_end else ()

    def _submit_deferred(self, received: memoryview) -> None:
        """Submit the deferred commands in one batch for each unit and kind. Writes may need several batches."""
        groups: dict[tuple[FastPathUnit, int], list[_Operation]] = {}
        for operation in self._deferred:
            groups.setdefault(_UNIT_AND_KIND(operation), []).append(operation)
        for (unit, kind), operations in groups.items():
            if kind & WRITE:
                self._submit_writes(received, unit, operations, fua=kind == _FUA_WRITE)
                continue
            headers = b"".join([received[at : at + BHS_LENGTH * len(parts)] for *_, parts, (at, _, _) in operations])
            if kind == _READ:
                extents = _list_extents(operations)
                batch = self._new_batch(headers, data_in_bytes=sum([length for _, length in extents]))
                is_started = unit.submit_reads(batch, extents)
            else:
                is_started = unit.submit_flush(batch := self._new_batch(headers))
            if not is_started:
                batch.requeue()

    def _submit_writes(
        self, received: memoryview, unit: FastPathUnit, operations: list[_Operation], *, fua: bool
    ) -> None:
        """Copy writes out of the receive buffer, which will be reused, and submit them in batches of a limited size."""

        def submit() -> None:
            batch = self._new_batch(b"".join(headers), writes)
            if not unit.submit_writes(batch, writes, fua=fua):
                batch.requeue()

        headers, writes, batch_bytes = list[memoryview](), list[tuple[int, bytes]](), 0
        for _, _, offset, parts, (in_pos, _, _) in operations:
            data = b"".join(parts)
            batch_bytes += len(data)
            if writes and batch_bytes > _MAX_DEFERRED_WRITE_BYTES:
                submit()
                headers, writes, batch_bytes = [], [], len(data)
            writes.append((offset, data))
            _append_write_headers(headers, received, in_pos, parts)
        submit()

    def _cut_out_deferred(self, out_end: int) -> list[Buffer]:
        """Return the responses before ``out_end`` without those of deferred commands, and renumber them."""
        outgoing, buffer = self._outgoing, self._response_buffer
        window_numbers = outgoing.window.exp_cmd_sn, outgoing.window.max_cmd_sn
        gaps = [(cursor[1], _count_response_bytes(kind, parts)) for _, kind, _, parts, cursor in self._deferred]
        responses: list[Buffer] = []
        position = 0
        for gap_start, gap_bytes in [*gaps, (out_end, 0)]:
            if position < gap_start:
                responses.append(buffer[position:gap_start])
            while position < gap_start:
                _pack_sequence_numbers(buffer, position + _STAT_SN_OFFSET, outgoing.take_stat_sn(), *window_numbers)
                position += BHS_LENGTH + int.from_bytes(buffer[position + 5 : position + 8])
            position += gap_bytes
        return responses

    def _parse_eligible(self, received: memoryview) -> tuple[list[_Operation], _Cursor]:
        """Parse eligible commands and build their responses. Return the volume operations and the cursor after them."""
        responses, stat_sn, exp_cmd_sn = self._response_buffer, self._outgoing.stat_sn, self._outgoing.window.exp_cmd_sn
        credit = (self._outgoing.window.max_cmd_sn - exp_cmd_sn) & _SN_MASK
        in_pos = out_pos = count = last_kind = next_offset = self.partial_pdu_bytes = 0
        in_end, out_end, outstanding = len(received), len(responses), self._outstanding
        last_lun, unit, used_tags = b"", None, outstanding.copy_tags()
        parts, operations = list[memoryview](), list[_Operation]()
        while in_end - in_pos >= BHS_LENGTH:
            if kind := _KINDS_10.get(received[in_pos + _CDB_OFFSET]):
                opcode, flags, lengths, lun, itt, expected, cmd_sn, _, _, options, lba, group, blocks, control = (
                    _unpack_command_10(received, in_pos)
                )
            elif kind := _KINDS_16.get(received[in_pos + _CDB_OFFSET]):
                opcode, flags, lengths, lun, itt, expected, cmd_sn, _, _, options, lba, blocks, group, control = (
                    _unpack_command_16(received, in_pos)
                )
            else:
                break
            if lun != last_lun:
                last_lun, unit, last_kind = lun, self._units.fast_path_unit(outstanding.nexus, decode_lun(lun)), 0
            if unit is None or opcode != _COMMAND or flags != kind or group or control or itt in used_tags:
                break
            if cmd_sn != exp_cmd_sn or count > credit or lba + (blocks or 1) > unit.block_count:
                break
            length, offset, data_pos = blocks * unit.block_length, lba * unit.block_length, in_pos + BHS_LENGTH
            cursor, exp_cmd_sn = (in_pos, out_pos, count), (exp_cmd_sn + 1) & _SN_MASK
            max_cmd_sn = (exp_cmd_sn + credit) & _SN_MASK
            if kind == _READ:
                response_end = out_pos + BHS_LENGTH + length
                if lengths or options or not 0 < expected == length <= self._max_read_bytes or response_end > out_end:
                    break
                _pack_data_in(
                    responses, out_pos, GOOD_DATA_IN, length, lun, itt, RESERVED_TAG, stat_sn, exp_cmd_sn, max_cmd_sn
                )
                part, in_pos, out_pos = responses[out_pos + BHS_LENGTH : response_end], data_pos, response_end
            else:
                if not unit.is_writable or lengths != expected or out_pos + BHS_LENGTH > out_end:
                    break
                if kind == _FLUSH:
                    if expected or options:
                        break
                elif options & ~FUA or not 0 < expected == length <= outstanding.max_immediate_bytes:
                    break
                elif options or unit.is_write_through:
                    kind = _FUA_WRITE
                if (pdu_end := data_pos + expected) > in_end:
                    self.partial_pdu_bytes = BHS_LENGTH + expected
                    break
                _pack_response(responses, out_pos, GOOD_RESPONSE, itt, stat_sn, exp_cmd_sn, max_cmd_sn)
                part, in_pos, out_pos = received[data_pos:pdu_end], pdu_end, out_pos + BHS_LENGTH
            if offset != next_offset or kind != last_kind:
                last_kind, parts = kind, []
                operations.append((unit, kind, offset, parts, cursor))
            parts.append(part)
            used_tags.add(itt)
            next_offset, stat_sn, count = offset + length, (stat_sn + 1) & _SN_MASK, count + 1
        else:
            self.partial_pdu_bytes = BHS_LENGTH if in_pos < in_end else 0
        return operations, (in_pos, out_pos, count)


def _record_statistics(operations: list[_Operation], started_at: float) -> None:
    """Add the operations to their units' I/O statistics. Each command is charged the latency of the whole batch."""
    for (unit, kind), same_kind in groupby(operations, _UNIT_AND_KIND):
        parts = [part for operation in same_kind for part in operation[3]]
        unit.io_stats.add(len(parts), sum(map(len, parts)), kind != _READ, started_at)


def _append_write_headers(headers: list[memoryview], received: memoryview, in_pos: int, parts: list[memoryview]) -> int:
    """Append the BHS of each consecutive WRITE at ``in_pos`` whose data is in ``parts``. Return the end of the last."""
    for part in parts:
        headers.append(received[in_pos : in_pos + BHS_LENGTH])
        in_pos += BHS_LENGTH + len(part)
    return in_pos


def _list_extents(operations: list[_Operation]) -> list[tuple[int, int]]:
    """Return the byte offset and length of each command of ``operations``."""
    extents = []
    for _, _, offset, parts, _ in operations:
        for part in parts:
            extents.append((offset, len(part)))
            offset += len(part)
    return extents


def _count_response_bytes(kind: int, parts: list[memoryview]) -> int:
    return BHS_LENGTH * len(parts) + (sum(map(len, parts)) if kind == _READ else 0)
