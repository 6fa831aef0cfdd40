"""Runs of plain READs and WRITEs, each run answered in one go: what most of an array's commands are. [C]

A command is plain when nothing about it is special: it is the next in order, simple, has all its data with it, and its
unit is in its ordinary state for this nexus. Neighbours become one operation of the volume, and all answers leave
together. The first command that is not plain ends the run, and goes the long way with all that follows; so does
whatever a volume cannot do at once.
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
from target.iscsi.outgoing import Outgoing
from target.iscsi.outstanding_commands import LENT_BYTES_MIN, lun_of
from target.iscsi.write_run import WriteRun
from target.scsi.plain_unit import PlainUnit

# Of the BHS: opcode, flags, lengths, LUN, ITT, Expected Data Transfer Length, CmdSN, ExpStatSN (§11.3). Of the CDB:
# operation code, options, LBA, group number, transfer length, control.
_CDB_10: Final = Struct(">BB2xI8s4IBBIBHB6x").unpack_from
_CDB_16: Final = Struct(">BB2xI8s4IBBQIBB").unpack_from
_CDB: Final = 32
_OF_10_BYTES: Final = (int(OperationCode.READ_10), int(OperationCode.WRITE_10))
_OF_16_BYTES: Final = (int(OperationCode.READ_16), int(OperationCode.WRITE_16))
_COMMAND: Final = int(Opcode.SCSI_COMMAND)
_READ: Final = FINAL | READ | int(TaskAttribute.SIMPLE)
_WRITE: Final = FINAL | WRITE | int(TaskAttribute.SIMPLE)
_DATA_IN, _RESPONSE, _WITH_STATUS = int(Opcode.DATA_IN), int(Opcode.SCSI_RESPONSE), FINAL | STATUS_PRESENT
_READS: Final = (int(OperationCode.READ_10), int(OperationCode.READ_16))
_MIRRORED: Final = 1  # a way like _READ and _WRITE
_NO_HEADERS: Final[list[memoryview]] = []
_MASK: Final = 0xFFFFFFFF
_WITHIN_PAGE: Final = 4095
_answer: Final = HEADER.pack_into

_MIRRORED_BYTES: Final = 32 << 10
"""A longer write is mirrored alone, and from where it was received, which nobody else may use until then."""
_TOGETHER: Final = 16
"""So many writes are mirrored as one: the other array works on them while this one makes the next."""

_Place: TypeAlias = tuple[int, int, int, int]
"""In what was received, in the answers, in the numbers of commands (ExpCmdSN) and of answers (StatSN)."""
_Operation: TypeAlias = tuple[PlainUnit, int, int, list[memoryview], list[memoryview], _Place]
"""Of which unit, which way, from which byte on, with which parts; the headers, if it is mirrored; and where its first
command begins."""
_UNIT_AND_WAY: Final = itemgetter(0, 1)


class PlainUnits(Protocol):
    """What a lane asks the device server."""

    def plain_unit(self, nexus: ITNexus, lun: int) -> PlainUnit | None:
        """The unit as long as nothing else is done with it; None: it has more to say to this nexus than data."""
        ...


class Lane:
    """Of one connection; see :class:`DigestLane` for digests. ``answers`` is where it makes those of a run."""

    def __init__(
        self,
        units: PlainUnits,
        nexus: ITNexus,
        outgoing: Outgoing,
        outstanding: Container[int],
        read_max: int,
        write_max: int,
        answers: memoryview,
        write_run: Callable[[bytes, bytes], WriteRun],
    ) -> None:
        self._units = units
        self._nexus = nexus
        self._outstanding = outstanding
        self._outgoing = outgoing
        self._read_max = min(read_max, LENT_BYTES_MIN - 1)  # longer ones leave from where they lie
        self._write_max = write_max
        self._answers = answers
        self._write_run = write_run
        self._mirrored: WriteRun | None = None  # that is being begun
        self._operations: list[_Operation] = []
        self._end: _Place = (0, 0, 0, 0)
        self._before = self._end  # of the operation that a disk may hold up
        self.written: Callable[[bool], None] | None = None
        """Called, once the lane was left behind, with whether the volume has what it was given."""
        self.commands = 0
        """How many the last run had."""
        self.awaited = 0
        """What the last run has left begins with a part of a plain command, of so many bytes: it is to be offered again
        when they are there."""
        self.refused = 0
        """It begins with so many bytes of reads that have to wait for the disk: what follows may be offered again, when
        these have gone the long way."""

    def run(self, received: memoryview, now: float) -> tuple[int, Sequence[Buffer]]:
        """How many bytes of ``received`` are done with, and what has to leave before anything else does.

        When the lane is left behind meanwhile (:meth:`leave_behind`) nothing is left for it to do.
        """
        self.refused = 0
        self._operations, self._end = self._plain_commands(received)
        position, place, exp_cmd_sn, stat_sn = self._end
        counted: list[_Operation] = []
        for operation in self._operations:
            unit, way, start, parts, headers, before = operation
            if way == _READ:
                done = unit.readable and unit.volume.read_run(start, parts)
            else:
                self._before = before
                done = unit.volume.write_run(start, parts) if not headers else self._mirror(unit, start, parts, headers)
                if self.written is not None:
                    if not headers or not done:  # else it ends when the other array has it
                        self.written(done)
                    return len(received), ()
            if not done:
                position, place, exp_cmd_sn, stat_sn = before
                self.awaited = 0
                if way == _READ:
                    self.refused = self._place_after(before, reads=not unit.readable)[0] - position
                break
            if unit.traffic is not None and not headers:  # what is mirrored counts when it ends
                counted.append(operation)
        if counted:
            _count(counted, now)
        self._operations = []
        self.commands = (exp_cmd_sn - self._outgoing.window.exp_cmd_sn) & _MASK
        self._outgoing.window.exp_cmd_sn, self._outgoing.stat_sn = exp_cmd_sn, stat_sn
        return position, (self._answers[:place],) if place else ()

    def _mirror(self, unit: PlainUnit, start: int, parts: list[memoryview], headers: list[memoryview]) -> bool:
        """Begin it; it ends later."""
        assert unit.mirror is not None
        data = b"".join(parts)
        self._mirrored = run = self._write_run(b"".join(headers), data)
        begun = unit.mirror(start, data, run, len(self._operations) > 1)
        self._mirrored = None
        if not begun and self.written is None:
            run.withdraw()
        return begun

    @property
    def runs(self) -> bool:
        """True in the middle of :meth:`run`."""
        return bool(self._operations)

    def leave_behind(self, received: memoryview) -> tuple[Sequence[Buffer], WriteRun, int]:
        """A disk holds up a run: its connection goes on with another lane, and says what :attr:`written` is.

        Answers what has to leave of the run, the commands that the disk has, and where they end in what was received:
        what follows has not been looked at.
        """
        begin, end = self._before, self._place_after(self._before)
        self._outgoing.window.exp_cmd_sn, self._outgoing.stat_sn = end[2], begin[3]
        run = self._mirrored or self._write_run(_headers(received[begin[0] : end[0]]), b"")
        return (self._answers[: begin[1]],), run, end[0]

    def _place_after(self, before: _Place, *, reads: bool = False) -> _Place:
        """Where the operation ends that begins there; with ``reads``, all of them that follow it."""
        befores = [before for *_, before in self._operations] + [self._end]
        after = befores.index(before) + 1
        while reads and after < len(self._operations) and self._operations[after][1] == _READ:
            after += 1
        return befores[after]

    def _plain_commands(self, received: memoryview) -> tuple[list[_Operation], _Place]:
        """What they ask of the volumes, and where the first begins that is not plain. Their answers are made."""
        answers, stat_sn, exp_cmd_sn = self._answers, self._outgoing.stat_sn, self._outgoing.window.exp_cmd_sn
        ahead = (self._outgoing.window.max_cmd_sn - exp_cmd_sn) & _MASK
        position = place = way = follows = 0
        end, room, taken, seen = len(received), len(answers), self._outstanding, {RESERVED_TAG}
        known, unit = b"", None
        parts, headers, operations = list[memoryview](), list[memoryview](), list[_Operation]()
        self.awaited = 0
        while end - position >= BHS_LENGTH:
            code = received[position + _CDB]
            if code in _OF_10_BYTES:
                opcode, flags, lengths, lun, itt, expected, cmd_sn, _, _, options, lba, group, count, control = _CDB_10(
                    received, position
                )
            elif code in _OF_16_BYTES:
                opcode, flags, lengths, lun, itt, expected, cmd_sn, _, _, options, lba, count, group, control = _CDB_16(
                    received, position
                )
            else:
                break
            if lun != known:
                known, unit, way = lun, self._units.plain_unit(self._nexus, lun_of(lun)), 0
            if unit is None or opcode != _COMMAND or cmd_sn != exp_cmd_sn or options or group or control:
                break
            length, offset, data = count * unit.block_length, lba * unit.block_length, position + BHS_LENGTH
            if length != expected or not count or lba + count > unit.block_count or itt in taken or itt in seen:
                break
            seen.add(itt)
            numbers = stat_sn, (exp_cmd_sn + 1) & _MASK, (exp_cmd_sn + 1 + ahead) & _MASK
            before = position, place, exp_cmd_sn, stat_sn
            if flags == _READ and code in _READS:
                after = place + BHS_LENGTH + length
                if lengths or length > self._read_max or after > room:
                    break
                _answer(answers, place, _DATA_IN, _WITH_STATUS, 0, 0, length, lun, itt, RESERVED_TAG, *numbers, 0, 0, 0)
                part = answers[place + BHS_LENGTH : after]
                position, place = data, after
            elif flags == _WRITE and code not in _READS:
                if lengths != length or length > self._write_max or place + BHS_LENGTH > room or not unit.writable:
                    break
                if (offset | length) & _WITHIN_PAGE:  # what is in the rest of the page may have to be read first
                    break
                if data + length > end:
                    self.awaited = BHS_LENGTH + length if unit.mirror is None or length <= _MIRRORED_BYTES else 0
                    break
                if unit.mirror is not None:
                    if ahead < 0 or length > _MIRRORED_BYTES:
                        break
                    if offset != follows or way != _MIRRORED or len(headers) == _TOGETHER:
                        way, parts, headers = _MIRRORED, [], []
                        operations.append((unit, way, offset, parts, headers, before))
                    headers.append(received[position:data])
                    parts.append(received[data : data + length])
                    position, exp_cmd_sn, follows, ahead = data + length, numbers[1], offset + length, ahead - 1
                    continue
                _answer(answers, place, _RESPONSE, FINAL, 0, 0, 0, NO_LUN, itt, 0, *numbers, 0, 0, 0)
                part = received[data : data + length]
                position, place = data + length, place + BHS_LENGTH
            else:
                break
            if offset != follows or flags != way:
                way, parts = flags, []
                operations.append((unit, way, offset, parts, _NO_HEADERS, before))
            parts.append(part)
            follows = offset + length
            exp_cmd_sn, stat_sn = numbers[1], (stat_sn + 1) & _MASK
        else:
            self.awaited = BHS_LENGTH if position < end else 0
        return operations, (position, place, exp_cmd_sn, stat_sn)


def _count(operations: list[_Operation], since: float) -> None:
    """Each command of a run takes as long as the whole. Those of one kind are counted at once."""
    for (unit, way), alike in groupby(operations, _UNIT_AND_WAY):
        parts = [part for operation in alike for part in operation[3]]
        unit.traffic.add(len(parts), sum(map(len, parts)), way != _READ, since)


def _headers(pdus: memoryview) -> bytes:
    """The BHSs of commands."""
    headers, position = [], 0
    while position < len(pdus):
        headers.append(pdus[position : position + BHS_LENGTH])
        position += BHS_LENGTH + int.from_bytes(pdus[position + 5 : position + 8])
    return b"".join(headers)
