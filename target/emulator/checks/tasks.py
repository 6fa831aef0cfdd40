"""The checks of task tags, SCSI commands and their Data-Out sequences."""

from collections import OrderedDict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto

from storage_model.standards.iscsi_codes import RESERVED_TAG, Opcode, lun_from_bytes
from storage_model.standards.iscsi_pdu import (
    DataOutPdu,
    LogoutRequestPdu,
    NopOutPdu,
    R2TPdu,
    ScsiCommandPdu,
    TaskManagementRequestPdu,
    TextRequestPdu,
)
from storage_model.standards.iscsi_text import NO, YES
from storage_model.standards.scsi_cdb import OperationCode
from storage_model.standards.scsi_task import TaskFunction
from storage_model.standards.serial_number import serial_le, serial_lt
from storage_model.volume import Buffer
from target.emulator.checks.ahs import check_ahs
from target.emulator.checks.results import Report
from target.emulator.checks.rules import Rule
from target.emulator.checks.scsi import FindDisk, check_blocks, check_cdb, check_unmap

MAX_TASKS = 1024
Request = ScsiCommandPdu | NopOutPdu | TaskManagementRequestPdu | TextRequestPdu | LogoutRequestPdu
"""The PDUs of the full feature phase that have a CmdSN."""
_LU_WIDE_FUNCTIONS = TaskFunction.ABORT_TASK_SET, TaskFunction.CLEAR_TASK_SET, TaskFunction.LOGICAL_UNIT_RESET
_MULTI_TASK_FUNCTIONS = *_LU_WIDE_FUNCTIONS, TaskFunction.TARGET_WARM_RESET, TaskFunction.TARGET_COLD_RESET
_RETRIED_FIELDS = {
    "the opcode": slice(0, 1),
    "the flags byte": slice(1, 2),
    "LUN": slice(8, 16),
    "bytes 20 to 23 (a length or tag)": slice(20, 24),
    "bytes 32 to 47 (a command's CDB)": slice(32, 48),
}
"""The parts of a BHS that a retry must keep. It may have another ExpStatSN, and another amount of immediate data."""


class _State(Enum):
    """The obligations of the initiator for a task."""

    OPEN = auto()
    ABORTING_TASK_SET = auto()  # its tag is in use, and its R2Ts need an answer, which may be short (§4.2.3.3)
    ABORTING = auto()  # its tag is in use
    ENDED = auto()  # as soon as the initiator may consider it ended


@dataclass(slots=True)
class _Burst:
    """The rest of a Data-Out sequence, from byte ``offset`` to ``end``. An unsolicited one has no ``r2t``."""

    offset: int
    end: int
    r2t: R2TPdu | None = None
    data_sn: int = 0


@dataclass(slots=True)
class _Task:
    cmd_sn: int
    is_immediate: bool
    bhs: bytes
    state: _State = _State.OPEN
    management: TaskManagementRequestPdu | None = None  # the request, if the task is one
    stat_sn: int | None = None
    bursts: dict[int, _Burst] | None = field(default_factory=dict)  # by TTT; None if its data cannot be followed
    lun: int = 0
    unmap_cdb: bytes = b""  # until the parameter list is complete
    parameters: bytes = b""

    @property
    def is_open(self) -> bool:
        return self.state is _State.OPEN

    @property
    def opcode(self) -> int:
        return self.bhs[0] & 0x3F


class TaskChecks:
    """The latest tasks of one connection. Ended tasks are kept, because their Data-Out PDUs may be in flight."""

    def __init__(self, negotiated: Mapping[str, str], find_disk: FindDisk, report: Report) -> None:
        self._keys = negotiated
        self._find_disk = find_disk
        self._report = report
        self._tasks: OrderedDict[int, _Task] = OrderedDict()
        self._last_text: _Task | None = None
        self._unsolicited_cmd_sn: int | None = None  # of the task that last sent an unsolicited Data-Out

    @property
    def has_open_tasks(self) -> bool:
        return any(task.state is not _State.ENDED for task in self._tasks.values())

    def accept_retry(self, pdu: Request) -> bool:
        """Return True if ``pdu`` repeats a command whose response the initiator has not seen (§7.2.1)."""
        task = self._tasks.get(pdu.itt)
        if task is None or pdu.immediate or task.is_immediate or task.cmd_sn != pdu.cmd_sn:
            return False
        task.bursts = None
        return task.stat_sn is None or serial_le(pdu.exp_stat_sn, task.stat_sn)

    def check_retry(self, pdu: Request) -> None:
        """Compare a PDU that :meth:`accept_retry` has accepted with the original."""
        original = self._tasks[pdu.itt].bhs
        retry = pdu.encode_bhs()
        for name, part in _RETRIED_FIELDS.items():
            if retry[part] != original[part]:
                change = f"changed from {original[part].hex()}h to {retry[part].hex()}h"
                self._report(Rule.RETRY_CHANGED, name, f"{change} with the same ITT and CmdSN")
                return

    def begin(self, pdu: Request) -> None:
        """Check a new request and its Initiator Task Tag (ITT), and start to track it as a task."""
        task = _Task(pdu.cmd_sn, pdu.immediate, pdu.encode_bhs())
        previous = self._tasks.pop(pdu.itt, None)

        if isinstance(pdu, ScsiCommandPdu):
            self._check_command(pdu, task)
        elif isinstance(pdu, TaskManagementRequestPdu):
            self._check_reference(pdu)
            self._begin_abort(pdu)
            task.management = pdu
        elif isinstance(pdu, TextRequestPdu):
            if self._last_text is not None and self._last_text.is_open:
                self._report(Rule.TEXT_OVERLAP, "the request", "was sent before the response to the previous one")
                self._last_text.state = _State.ENDED  # so that its tag causes no second report
            self._last_text = task

        if pdu.itt == RESERVED_TAG:
            self._report(Rule.TASK_TAG, "ITT", "is the reserved value FFFFFFFFh")
        elif previous is not None and previous.state is not _State.ENDED:
            self._report_tag_in_use(pdu.itt, previous)
            previous.state = _State.ENDED  # its response can no longer be recognized
            task.bursts = None  # a Data-Out could belong to either task, so it is not checked

        self._tasks[pdu.itt] = task
        if len(self._tasks) > MAX_TASKS:
            _, oldest = self._tasks.popitem(last=False)
            oldest.state = _State.ENDED

    def _report_tag_in_use(self, itt: int, owner: _Task) -> None:
        if owner.is_open:
            self._report(Rule.TASK_TAG, "ITT", f"{itt:X}h is still in use by CmdSN {owner.cmd_sn}")
        else:
            self._report(Rule.ABORT_PENDING, "ITT", f"{itt:X}h was reused before the task management response")

    def end(self, itt: int, stat_sn: int) -> None:
        if (task := self._tasks.get(itt)) is not None:
            task.state = _State.ENDED
            task.stat_sn = stat_sn

    def assume_aborted(self) -> None:
        """Permit the initiator to abandon the present tasks, because an abort ends a task without a response."""
        for task in self._tasks.values():
            task.state = _State.ENDED

    def _begin_abort(self, request: TaskManagementRequestPdu) -> None:
        """Relax the obligations for the tasks that ``request`` affects.

        An initiator that escalates may conclude the tasks of its earlier request without a response (§4.2.3.3).
        """
        for itt, task in self._tasks.items():
            if not task.is_open or task.opcode != Opcode.SCSI_COMMAND:
                task.state = _State.ENDED
            elif _affects(request, itt, task):
                is_multi_task = request.function in _MULTI_TASK_FUNCTIONS
                task.state = _State.ABORTING_TASK_SET if is_multi_task else _State.ABORTING

    def conclude_abort(self, itt: int) -> None:
        """End the tasks that the task management request ``itt`` affects, because the target has answered it."""
        answered = self._tasks.get(itt)
        request = answered.management if answered is not None else None
        for tag, task in self._tasks.items():
            if request is None or _affects(request, tag, task):
                task.state = _State.ENDED

    def record_r2t(self, pdu: R2TPdu) -> None:
        if (task := self._tasks.get(pdu.itt)) is not None and task.bursts is not None:
            task.bursts[pdu.ttt] = _Burst(pdu.buffer_offset, pdu.buffer_offset + pdu.desired_data_transfer_length, pdu)

    def list_unanswered(self) -> Iterator[tuple[Rule, R2TPdu]]:
        """Yield each R2T that still needs data, with the rule that requires it."""
        for task in self._tasks.values():
            if task.state in (_State.OPEN, _State.ABORTING_TASK_SET) and task.bursts:
                rule = Rule.R2T_UNANSWERED if task.is_open else Rule.ABORT_PENDING
                yield from ((rule, burst.r2t) for burst in task.bursts.values() if burst.r2t is not None)

    def _check_reference(self, pdu: TaskManagementRequestPdu) -> None:
        tag = pdu.referenced_task_tag
        if TaskFunction.ABORT_TASK < pdu.function < TaskFunction.TASK_REASSIGN and tag != RESERVED_TAG:
            self._report(Rule.TASK_REFERENCE, "Referenced Task Tag", f"is {tag:X}h for function {pdu.function}")
        elif pdu.function == TaskFunction.ABORT_TASK and (task := self._tasks.get(tag)) and task.is_open:
            expected = pdu.cmd_sn if task.is_immediate else task.cmd_sn
            if pdu.ref_cmd_sn != expected:
                self._report(Rule.TASK_REFERENCE, "RefCmdSN", f"is {pdu.ref_cmd_sn} instead of {expected}")

    def _check_command(self, pdu: ScsiCommandPdu, task: _Task) -> None:
        """Check the flags, unsolicited data and CDB of a SCSI Command, and prepare ``task`` for its Data-Out."""
        length = len(pdu.data)
        expected = pdu.expected_data_transfer_length
        if (expected and not (pdu.read or pdu.write)) or (length and not pdu.write):
            self._report(Rule.COMMAND_FLAGS, "the direction", f"is missing for {length or expected} bytes")
        check_ahs(pdu, self._report)

        # Immediate data and unsolicited Data-Out PDUs together must fit into the first burst.
        if length and self._keys["ImmediateData"] == NO:
            self._report(Rule.UNSOLICITED_DATA, "immediate data", f"has {length} bytes, but ImmediateData is No")
        limit = min(expected, int(self._keys["FirstBurstLength"]))
        if length > limit:
            self._report_first_burst(length, limit)

        # Without the F bit, unsolicited Data-Out PDUs follow. They have the reserved TTT.
        if not pdu.final:
            task.bursts = {RESERVED_TAG: _Burst(length, limit)}
            if not pdu.write or length == expected:
                self._report(Rule.COMMAND_FLAGS, "the F bit", "is 0, but no data can follow")
            elif self._keys["InitialR2T"] == YES:
                self._report(Rule.UNSOLICITED_DATA, "the F bit", "announces Data-Out, but InitialR2T is Yes")

        task.lun = lun_from_bytes(pdu.lun)
        disk = self._find_disk(task.lun)
        check_cdb(pdu.cdb, disk, self._report)
        check_blocks(pdu, disk, self._report)

        if pdu.cdb[0] == OperationCode.UNMAP:
            task.unmap_cdb = pdu.cdb
            self._collect_unmap(task, 0, pdu.data)
        elif pdu.cdb[0] == OperationCode.PERSISTENT_RESERVE_OUT:  # PREEMPT AND ABORT can name the sender's own key
            self.assume_aborted()

    def _report_first_burst(self, length: int, limit: int) -> None:
        name = "FirstBurstLength" if limit == int(self._keys["FirstBurstLength"]) else "the expected length"
        self._report(Rule.FIRST_BURST, "unsolicited data", f"has {length} bytes, but {name} is {limit}")

    def check_data_out(self, pdu: DataOutPdu) -> None:
        """Check that a Data-Out belongs to an open burst of a known command, and continues it in order."""
        if len(pdu.data) % 4 and not pdu.final:
            self._report(Rule.DATA_ALIGNMENT, "DataSegmentLength", f"is {len(pdu.data)} without the F bit")

        task = self._tasks.get(pdu.itt)
        # Once the table is full, an unknown tag may belong to a task that was evicted.
        if task is None and len(self._tasks) < MAX_TASKS:
            self._report(Rule.DATA_TAGS, "ITT", f"{pdu.itt:X}h belongs to no command")
        if task is None or task.bursts is None:
            return

        if (burst := task.bursts.get(pdu.ttt)) is None:
            if pdu.ttt == RESERVED_TAG:
                self._report(Rule.UNSOLICITED_DATA, "unsolicited data", "follows a PDU with the F bit")
            else:
                self._report(Rule.DATA_TAGS, "TTT", f"{pdu.ttt:X}h belongs to no outstanding R2T")
            return

        # Unsolicited data must follow the order of the commands, and solicited data that of the R2Ts.
        if burst.r2t is None:
            self._check_command_order(task)
        elif lun_from_bytes(pdu.lun) != task.lun:
            self._report(Rule.DATA_TAGS, "LUN", f"is {pdu.lun.hex()}h instead of {burst.r2t.lun.hex()}h")
        elif task.is_open and burst is not next(each for each in task.bursts.values() if each.r2t):
            self._report(Rule.DATA_ORDER, "R2TSN", f"{burst.r2t.r2t_sn} is answered before an earlier R2T")

        self._check_burst(pdu, burst, may_end_early=not task.is_open)
        self._collect_unmap(task, pdu.buffer_offset, pdu.data)
        if pdu.final:
            del task.bursts[pdu.ttt]

    def _check_command_order(self, task: _Task) -> None:
        if task.is_open and not task.is_immediate:
            last = self._unsolicited_cmd_sn
            self._unsolicited_cmd_sn = task.cmd_sn
            if last is not None and serial_lt(task.cmd_sn, last):
                self._report(Rule.UNSOLICITED_DATA, "the data", f"of CmdSN {task.cmd_sn} follows that of CmdSN {last}")

    def _check_burst(self, pdu: DataOutPdu, burst: _Burst, *, may_end_early: bool) -> None:
        if pdu.data_sn != burst.data_sn:
            self._report(Rule.DATA_ORDER, "DataSN", f"is {pdu.data_sn} instead of {burst.data_sn}")
        if pdu.buffer_offset != burst.offset and self._keys["DataPDUInOrder"] == YES:
            self._report(Rule.DATA_ORDER, "Buffer Offset", f"is {pdu.buffer_offset} instead of {burst.offset}")
        burst.data_sn += 1
        burst.offset += len(pdu.data)
        if burst.offset > burst.end and burst.r2t is None:
            self._report_first_burst(burst.offset, burst.end)
        elif burst.offset > burst.end or (pdu.final and burst.offset < burst.end and not may_end_early):
            self._report(Rule.BURST_LENGTH, "the burst", f"ends at byte {burst.offset} instead of {burst.end}")

    def _collect_unmap(self, task: _Task, offset: int, data: Buffer) -> None:
        if task.unmap_cdb and offset == len(task.parameters):
            task.parameters += data
            if len(task.parameters) >= int.from_bytes(task.unmap_cdb[7:9]):
                check_unmap(task.unmap_cdb, task.parameters, self._find_disk(task.lun), self._report)
                task.unmap_cdb = task.parameters = b""


def _affects(request: TaskManagementRequestPdu, itt: int, task: _Task) -> bool:
    """Return True if ``request`` may abort ``task``, whose tag is ``itt``. An unknown function may abort any task."""
    if request.function == TaskFunction.ABORT_TASK:
        return itt == request.referenced_task_tag
    return request.function not in _LU_WIDE_FUNCTIONS or task.lun == lun_from_bytes(request.lun)
