"""The SCSI device server: command dispatch, task management and I_T nexuses (SAM-5 5 to 7). [C]

A command reaches its handler if these conditions hold, in this order:

1. The LU exists (SAM-5 4.7). INQUIRY, REPORT LUNS and REQUEST SENSE also work without one (SPC-4 6.4.1).
2. The task set is not full, no planned pair change holds it, older ORDERED tasks have ended (SAM-5 8), and the LUN
   mapping of the nexus is not stale.
3. No reset unit attention is pending, and the command has a row in the command table (SPC-4 4.2.5).
4. The command passes the admission check (``target.scsi.admission``), which the row controls.
5. No injected fault takes the command over (``target.scsi.fault_hooks``).
"""

import logging
from asyncio import Event, create_task, gather
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from storage_model.errors import CheckCondition
from storage_model.nexus import ITNexus
from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME, PAIR_CONTROL_IN, PairIn, decode_pair_control_in
from storage_model.protocol.unit_frames import UnitChange
from storage_model.shell import format_command
from storage_model.site_names import SiteNames
from storage_model.standards import scsi_pages as pages
from storage_model.standards.scsi_cdb import RESERVE_OPCODES, OperationCode
from storage_model.standards.scsi_sense import AscAscq, SenseData, SenseKey, encode_sense
from storage_model.standards.scsi_target_port_groups import AccessState, StatusCode
from storage_model.standards.scsi_task import ScsiStatus, TaskAttribute, TaskFunction, TaskFunctionResponse
from storage_model.volume import (
    OutcomeUnknown,
    VolumeError,
)
from target.api.array_report import ArrayReport
from target.runtime.completion import Completion
from target.runtime.host_load import HostLoad
from target.scsi.admission import Admission
from target.scsi.check_condition import build_check_condition, end_task, map_volume_error
from target.scsi.commands.block import synchronize_cache
from target.scsi.commands.supported import reject_command, restrict_row
from target.scsi.commands.table import COMMAND_ROWS, ROWS_BY_OPCODE, find_row
from target.scsi.fast_path_unit import FastPathUnit
from target.scsi.fault_hooks import FaultHooks
from target.scsi.forwarding import forward_command
from target.scsi.unit.activity import ArrayActivity
from target.scsi.unit.alua import TargetPortGroups
from target.scsi.unit.alua_report import announce_change, announce_changes
from target.scsi.unit.attachments import Attachments
from target.scsi.unit.command_context import CommandContext, PairControlAudit, ScsiTransport, unsupported_command
from target.scsi.unit.command_row import SCSI_2_LUN, CommandRow, Handler
from target.scsi.unit.logical_unit import LogicalUnit, PairCoordinator, UnitIdentity
from target.scsi.unit.lun_mask import NO_RULES, InitiatorLuns, LunMask, MaskedUnits, Privilege
from target.scsi.unit.task import OUTCOME_UNKNOWN, CopyManagerTask, ScsiTask, TaskOutcome, TaskResult
from target.scsi.unit.task_set import abort
from target.scsi.unit.unit_attention import RESET_CONDITIONS

_CDB_LENGTH: Final = 16
_PAIR_CONTROL = (OperationCode.PAIR_CONTROL_IN, OperationCode.PAIR_CONTROL_OUT)
_ALLOWED_WITH_STALE_LUN = (OperationCode.INQUIRY, OperationCode.REPORT_LUNS, *_PAIR_CONTROL)
"""Commands allowed despite a stale LUN mapping: discovery, and pair control."""
_ROLE_REJECTIONS = (AscAscq.LOGICAL_UNIT_NOT_ACCESSIBLE_TARGET_PORT_IN_STANDBY_STATE, AscAscq.WRITE_PROTECTED)
_IN_TRANSITION = AscAscq.LOGICAL_UNIT_NOT_ACCESSIBLE_ASYMMETRIC_ACCESS_STATE_TRANSITION
_READ_ROW, _WRITE_ROW = (row for row in COMMAND_ROWS if row.name in ("READ_16", "WRITE_16"))
"""The commands that stand for a fast-path batch in the admission check."""

# Cached, because each access to an enum member costs a function call in Python 3.11.
_GOOD = ScsiStatus.GOOD
_SIMPLE = TaskAttribute.SIMPLE
_TEST_UNIT_READY = OperationCode.TEST_UNIT_READY

log = logging.getLogger("pairvol.scsi")


def execute_without_unit(
    task: ScsiTask, visible_luns: Collection[int], build_report: Callable[[ITNexus], ArrayReport]
) -> TaskOutcome:
    """Execute a command for a LUN without a logical unit (SPC-4 6.4.1, 6.35.1, 6.39.1).

    Standard INQUIRY, REPORT LUNS and REQUEST SENSE succeed, and so does REPORT ARRAY if the sender has no LUN to send
    it to. Other commands fail with ILLEGAL REQUEST, logical unit not supported (5/25/00).
    """
    cdb = task.cdb.ljust(16, b"\0")
    not_supported = CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.LOGICAL_UNIT_NOT_SUPPORTED)

    # Each reply is cut to the command's allocation length.
    if cdb[0] == OperationCode.INQUIRY and not cdb[1] & 0x1F and not cdb[2]:  # bits 7:5: SCSI-2 LUN
        data = pages.standard_inquiry("PAIRVOL", "", "", present=False)[: cdb[3] << 8 | cdb[4]]
    elif cdb[0] == OperationCode.REPORT_LUNS and cdb[2] <= 0x02 and int.from_bytes(cdb[6:10], "big") >= 16:
        luns = [] if cdb[2] == 0x01 else sorted(visible_luns)
        data = pages.report_luns(luns)[: int.from_bytes(cdb[6:10], "big")]
    elif cdb[0] == OperationCode.REQUEST_SENSE:
        sense = SenseData(not_supported.sense_key, not_supported.asc_ascq)
        data = encode_sense(sense, descriptor_format=bool(cdb[1] & 0x01))[: cdb[4]]
    elif (cdb[0], cdb[1]) == (PAIR_CONTROL_IN, PairIn.REPORT_ARRAY) and not visible_luns:
        data = build_report(task.nexus).encode()[: decode_pair_control_in(cdb)[1]]
    else:
        return build_check_condition(not_supported, None)
    return TaskOutcome(data_in=data, transfer_length_bytes=len(data))


class DeviceServer:
    """The device server for all logical units and I_T nexuses of one array.

    ``logical_units`` maps LUN to LU and may change at run time. ``target_iqn`` names the target device in VPD page 83h.
    ``port_groups`` lists the target ports; the default is one port. ``clock`` returns monotonic seconds.
    """

    def __init__(
        self,
        logical_units: Mapping[int, LogicalUnit],
        *,
        target_iqn: str = "iqn.2026-11.org.pairvol:array",
        port_groups: TargetPortGroups | None = None,
        sites: SiteNames | None = None,
        faults: FaultHooks | None = None,
        build_report: Callable[[ITNexus], ArrayReport] = lambda nexus: ArrayReport("", "", "", 0, 0, (), ()),
        audit_pair_control: PairControlAudit = lambda nexus, lu, command: lambda error: None,
        list_allowed_hosts: Callable[[int, Collection[str]], Iterable[str]] = lambda lun, known: (),
        clock: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self.logical_units = logical_units
        self.clock = clock
        self.private_luns: dict[int, str] = {}
        """The LUNs that only one initiator sees, whatever the masks allow, with the name of that initiator."""
        self.host_load = HostLoad(lambda: any(len(lu.tasks) for lu in logical_units.values()))
        self.transports: list[ScsiTransport] = []

        self.port_groups = port_groups or TargetPortGroups()
        self.peer_port_groups = TargetPortGroups(())
        """The target port groups that the peer array has reported."""
        self.peer_port_groups.on_change = self._announce_access_changes
        self.peer_portals: dict[str, int] = {}
        """The group tags of the peer's portals, by address, if it has the same target name."""
        self.target_iqn = target_iqn
        self.sites = sites or SiteNames()

        self._masks: dict[ITNexus, LunMask] = {}  # a nexus without an entry has full access
        self._admission = Admission(self.port_groups, self._masks)
        self._nexuses: set[ITNexus] = set()
        self.activity = ArrayActivity()

        self.attachments = Attachments()
        self.flush_attachments: Callable[[], Awaitable[None]] | None = None
        """Waits until the latest changes of ``attachments`` are durable. None if the array stores no state."""
        self.faults = faults or FaultHooks()
        self.audit_pair_control = audit_pair_control
        self.build_report = build_report
        self._list_allowed_hosts = list_allowed_hosts

    @property
    def command_rows(self) -> Sequence[CommandRow]:
        return COMMAND_ROWS

    def visible_units(self, nexus: ITNexus) -> Mapping[int, LogicalUnit]:
        """Return the logical units that the LUN mask of the nexus allows, by LUN."""
        if self.private_luns:
            return MaskedUnits(self.logical_units, self._get_allowed_luns(nexus))
        if self._masks:
            mask = self._masks.get(nexus)
            if mask is not None and mask.luns is not None:
                return MaskedUnits(self.logical_units, mask.luns)
        return self.logical_units

    def _get_allowed_luns(self, nexus: ITNexus) -> InitiatorLuns:
        return InitiatorLuns(nexus.initiator_name, self._masks.get(nexus, NO_RULES).luns, self.private_luns)

    def has_lun_list(self, nexus: ITNexus) -> bool:
        """Return True if the LUN mask of the nexus allows only certain volumes."""
        return self._masks.get(nexus, NO_RULES).luns is not None

    def hidden_units(self, nexus: ITNexus) -> Iterable[LogicalUnit]:
        """Return the logical units that the LUN mask hides from the nexus."""
        visible = self.visible_units(nexus)
        if visible is self.logical_units:
            return ()
        return [unit for lun, unit in self.logical_units.items() if lun not in visible]

    def is_read_only(self, nexus: ITNexus) -> bool:
        """Return True if every logical unit is write-protected for this nexus."""
        return nexus in self._masks and self._masks[nexus].read_only

    def has_write_access(self, nexus: ITNexus, unit: LogicalUnit) -> bool:
        """Return True if the nexus is logged in, is not stale at ``unit``, and has a LUN mask that allows writes."""
        is_admitted = nexus in self._nexuses and nexus not in unit.stale_nexuses
        return is_admitted and unit.lun in self.visible_units(nexus) and not self.is_read_only(nexus)

    def permits(self, nexus: ITNexus, privilege: Privilege) -> bool:
        return self._masks.get(nexus, NO_RULES).permits(privilege)

    def is_shim_of(self, shim: ITNexus, host: ITNexus) -> bool:
        return any(transport.is_shim_of(shim, host) for transport in self.transports)

    def bypasses_shim(self, nexus: ITNexus) -> bool:
        return self._masks.get(nexus, NO_RULES).bypasses_shim

    def can_reserve_quorum(self, nexus: ITNexus) -> bool:
        return nexus not in self._masks or self._masks[nexus].can_reserve_quorum

    def is_local_host(self, nexus: ITNexus) -> bool | None:
        """Return whether the host of the nexus is at this array's site, or None if that is not configured."""
        return self._masks[nexus].is_local_host if nexus in self._masks else None

    def port_designators(self, relative_target_port: int) -> tuple[pages.Designator, ...]:
        return pages.port_designators(self.target_iqn, relative_target_port)

    def scsi_ports(self) -> bytes:
        ports = {*self.port_groups.numbers, *self.peer_portals.values()}
        return pages.scsi_ports(self.target_iqn, sorted(ports))

    def set_access_states(
        self, states: Mapping[int, AccessState], *, by: ITNexus | None = None, lun: int | None = None
    ) -> None:
        """Set ALUA states, and establish a unit attention for every nexus except ``by`` (SPC-4 5.15.2.6, 5.15.2.7).

        The transition is explicit if the nexus ``by`` requested it, otherwise implicit. Raises ``CheckCondition`` if
        ``by`` has a restrictive LUN mask, or if another session owns a quorum disk.

        Without ``lun``, the states apply to every LU. With it, they apply to the LUs that share the groups of that LU.
        """
        if by is not None and not self._can_set_access_states(by):
            raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.ACCESS_DENIED_NO_ACCESS_RIGHTS)

        status = StatusCode.ALTERED_IMPLICITLY if by is None else StatusCode.ALTERED_BY_COMMAND
        cause = "implicit transition" if by is None else f"SET TARGET PORT GROUPS from {by}"
        has_changed = False
        # ``owner`` is the LUN of an LU that has its own port groups, or None for the groups that the others share.
        for owner, groups in self.port_groups.select(lun).items():
            previous = {group: groups.state(group) for group in states}
            prefix = "" if owner is None else f"LUN {owner}: "
            for group, state in groups.change(states, status).items():
                log.info("%starget port group %d: %s -> %s: %s", prefix, group, previous[group], state, cause)
                has_changed = True
        if not has_changed:
            return

        if by is not None:
            for lu in self.logical_units.values():
                lu.announced_groups.pop(by, None)  # the requester knows the new states
        self._announce_access_changes()

    def _can_set_access_states(self, nexus: ITNexus) -> bool:
        """Return False if the states would also apply to an LU that ``nexus`` may not see or write."""
        if nexus in self._masks and self._masks[nexus].is_restrictive:
            return False

        for lu in self.logical_units.values():
            if lu.pair is not None and lu.pair.is_quorum:
                is_reserved = lu.reservation.scsi2_holder not in (None, nexus)
                if is_reserved or lu.pair.owner_status(nexus) is not _GOOD:
                    return False
        return True

    def _announce_access_changes(self) -> None:
        for lu in self.logical_units.values():
            announce_changes(self, lu)

    def abort_in_transports(self, nexuses: Collection[ITNexus], lun: int) -> None:
        """Abort the commands from ``nexuses`` for ``lun`` that still wait in a transport for data or buffer space."""
        for transport in self.transports:
            transport.abort_queued(nexuses, lun)

    def report_conflict(self, lu: LogicalUnit, task: ScsiTask) -> TaskOutcome:
        """Return RESERVATION CONFLICT, or BUSY if the SCSI-2 reservation of an ended session is being released.

        If the holder is another session of the same initiator, that session is pinged. It may be left over from before
        a host power loss, and only the target can end it.

        Raises ``CheckCondition`` if this gateway's reservation state may be stale, because hosts do not try another
        path after a conflict.
        """
        if lu.gateway is not None:
            lu.gateway.check_membership()

        # A host must not get a conflict, which is final, from a reservation that is about to end.
        nexus = task.nexus
        holder = lu.reservation.scsi2_holder
        if lu.coordinator is not None and lu.coordinator.is_releasing_reserve():
            return TaskOutcome(ScsiStatus.BUSY)
        if holder is not None and holder != nexus and holder.initiator_name == nexus.initiator_name:
            if holder is lu.reservation.holder and not self.is_logged_in(holder):
                return TaskOutcome(ScsiStatus.BUSY)  # the reservation ends when the holder's commands have drained
            self.probe_nexus(holder)

        lu.conflict_log.log_conflict(task.lun, nexus)
        return TaskOutcome(ScsiStatus.RESERVATION_CONFLICT)

    def is_logged_in(self, nexus: ITNexus) -> bool:
        return nexus in self._nexuses

    def probe_nexus(self, nexus: ITNexus) -> None:
        """Ping the initiator of the nexus. Without a timely reply, its session and SCSI-2 reservations end."""
        for transport in self.transports:
            transport.probe_nexus(nexus)

    async def ping_nexus(self, nexus: ITNexus) -> bool:
        """Return True if the initiator of the nexus replies to a ping. Its session continues in any case."""
        for transport in self.transports:
            if await transport.ping_nexus(nexus):
                return True
        return False

    async def execute(self, task: ScsiTask) -> TaskOutcome:
        """Execute a command to completion. Initiator and volume errors are returned in the outcome, not raised."""
        result = self.begin(task)
        return result if isinstance(result, TaskOutcome) else await result

    def begin(self, task: ScsiTask) -> TaskResult:
        """Start a command. Return its outcome if it completed synchronously, otherwise an awaitable.

        Most reads and writes complete synchronously, which avoids a coroutine that would cost as much as all the
        checks. Such commands skip the task set, because no other code could observe them there.
        """
        lu = self.visible_units(task.nexus).get(task.lun)
        if lu is None or task.is_aborted:
            return self._begin_without_unit(task)

        tasks = lu.tasks
        if tasks.is_full and id(task) not in tasks.stalled:  # a retried command has its place already
            return TaskOutcome(ScsiStatus.TASK_SET_FULL)
        if tasks.ordered or tasks.holds or task.attribute is not _SIMPLE:
            return self._begin_ordered(lu, task)

        try:
            outcome = self._admit_and_dispatch(lu, task)
        except CheckCondition as error:
            if lu.offline is not None and lu.offline.wait is not None and error.asc_ascq == lu.offline.code:
                # The LU is offline only briefly, so the command waits instead of failing.
                tasks.add(task)
                return self._finish(lu, task, self._execute_after(lu.offline.wait, lu, task))
            outcome = _fail_task(lu, task, error)
        except VolumeError as error:
            outcome = _fail_task(lu, task, map_volume_error(error, task, lu))

        if isinstance(outcome, TaskOutcome):
            if tasks.stalled:  # this command is in the task set if it has stalled on the disk, or is a retry
                tasks.remove_stalled(task)
            if lu.io_stats is not None:
                lu.io_stats.end(task)
            return outcome

        # The command continues by callback or as a coroutine, so aborts must be able to find it.
        tasks.add(task)
        if isinstance(outcome, Completion):
            outcome.transform = partial(end_task, lu, task)
            return outcome
        return self._finish(lu, task, outcome)

    def _begin_without_unit(self, task: ScsiTask) -> TaskResult:
        """Start a command whose LU is absent or hidden, or end one that was aborted before the retry of its batch."""
        if (lu := self.logical_units.get(task.lun)) is not None:
            lu.tasks.remove_stalled(task)  # a retried command is in the task set already
        if task.is_aborted:
            return TaskOutcome(ScsiStatus.BUSY)  # never sent, so the command must not consume a unit attention
        return execute_without_unit(task, self.visible_units(task.nexus), self.build_report)

    def fast_path_unit(self, nexus: ITNexus, lun: int) -> FastPathUnit | None:
        """Return the LU state for one fast-path batch from ``nexus``, or None if the general path is required.

        This runs the admission check of WRITE or READ once for the whole batch instead of once per command.
        """
        lu = self.visible_units(nexus).get(lun)
        # The fast path cannot order or hold commands, report a unit attention, wait for a lock or inject a fault.
        if (
            lu is None
            or lu.vectored_volume is None
            or lu.tasks.is_full
            or lu.tasks.ordered
            or lu.tasks.holds
            or nexus in lu.unit_attentions.pending
            or lu.range_lock.exclusive
            or lu.range_lock.read_locking is not None
            or (self.faults.active and self.faults.covers_lun(lun))
        ):
            return None

        # If the pair restricts access, writes take the general path, because their admission check has a side effect:
        # it may make the host the owner of a quorum volume.
        is_writable = (lu.pair is None or lu.pair.allows_all_access) and self._admission.admits(lu, nexus, _WRITE_ROW)
        if not (is_writable or self._admission.admits(lu, nexus, _READ_ROW)):
            return None

        admits_writes = partial(self._admits_write, lu, nexus)
        return FastPathUnit(
            lu, nexus, lu.vectored_volume, admits_writes, self.activity, self.host_load, is_writable=is_writable
        )

    def _admits_write(self, lu: LogicalUnit, nexus: ITNexus) -> bool:
        return nexus not in lu.unit_attentions.pending and self._admission.admits(lu, nexus, _WRITE_ROW)

    def register_stalled(self, tasks: Sequence[ScsiTask]) -> Callable[[], None]:
        """Track synchronous commands that are blocked in disk I/O, and return a function that ends the tracking.

        Task management can then find the commands, and exclusive range locks on the LU wait for them.
        """
        lu = self.logical_units[tasks[0].lun]
        held = lu.tasks.add_stalled(tasks)
        if held:  # the other tasks are already in the task set and manage their own range locks
            written = lu.range_lock.acquire_shared_nowait(0, lu.block_count)
            lu.tasks.call_when_ended(held, partial(lu.range_lock.release, written))

        def end_tracking() -> None:
            for task in held:
                lu.tasks.remove_stalled(task)

        return end_tracking

    async def _finish(self, lu: LogicalUnit, task: ScsiTask, rest: Awaitable[TaskOutcome]) -> TaskOutcome:
        try:
            return await rest
        except CheckCondition as error:
            return _fail_task(lu, task, error)
        except OutcomeUnknown:
            return TaskOutcome(OUTCOME_UNKNOWN)
        except VolumeError as error:
            return _fail_task(lu, task, map_volume_error(error, task, lu))
        finally:
            lu.end_task(task)

    def _begin_ordered(self, lu: LogicalUnit, task: ScsiTask) -> Coroutine[Any, Any, TaskOutcome]:
        """Start a task that may have to wait for older ones. Add it to the task set now, so that later ones wait."""
        if lu.pair is not None and task.peer_heartbeat is None:
            task.peer_heartbeat = lu.pair.peer_heartbeat
        lu.tasks.add(task)
        return self._finish(lu, task, self._execute_after_holds(lu, task))

    async def _execute_after_holds(self, lu: LogicalUnit, task: ScsiTask) -> TaskOutcome:
        if lu.tasks.holds and task.cdb[0] not in _PAIR_CONTROL:
            with lu.tasks.keeping_dormant(task):
                await lu.tasks.holds[-1].wait()
        return await self._execute_in_order(lu, task)

    async def _execute_after(
        self, wait: Callable[[], Awaitable[object]], lu: LogicalUnit, task: ScsiTask
    ) -> TaskOutcome:
        await wait()
        return await self._execute_in_order(lu, task)

    async def _execute_in_order(self, lu: LogicalUnit, task: ScsiTask) -> TaskOutcome:
        await self._wait_until_enabled(lu, task)
        outcome = self._admit_and_dispatch(lu, task)
        return outcome if isinstance(outcome, TaskOutcome) else await outcome

    def _dispatch(self, context: CommandContext) -> Awaitable[TaskOutcome] | TaskOutcome:
        """Count an admitted command, and pass it to an injected fault, to the peer or to its handler."""
        row = context.row
        pair = context.lu.pair
        self.host_load.commands += row.touches_medium
        io_stats = context.lu.io_stats
        if row.touches_medium and (row.writes or context.task.data_in_length):
            task = context.task
            length = len(task.data_out) if row.writes else task.data_in_length
            self.activity.note_command(context.lu.activity, length)
            if row.writes:
                context.lu.write_results.admitted.add(task.nexus.initiator_name)
            if io_stats is not None:
                io_stats.begin(task, 1, length, writes=row.writes)

        if self.faults.active and context.task.faults is None:  # a command is matched against faults only once
            execute = partial(self._admit_and_dispatch, context.lu, context.task)
            if (injected := self.faults.inject(context, execute)) is not None:
                return injected

        flushes = row.handler is synchronize_cache
        if pair is not None and row.touches_medium and pair.must_forward(writes=row.writes, flushes=flushes):
            return self._forward(context, pair)
        return row.handler(context)

    async def _forward(self, context: CommandContext, pair: PairCoordinator) -> TaskOutcome:
        """Forward a command to the peer, or execute it locally if forwarding is no longer required."""
        lu = context.lu
        task = context.task
        writes = context.row.writes
        admit_again = partial(self._admit, lu, task)
        has_access = partial(self._admission.admits, lu, task.nexus, context.row)
        while pair.must_forward(writes=writes):
            outcome = await forward_command(context, pair, self.ping_nexus, admit_again, has_access)
            if outcome is not None and outcome.status is ScsiStatus.RESERVATION_CONFLICT:  # it arose during the wait
                return await self._confirm_and_readmit(lu, task, pair)
            if outcome is not None:
                return outcome
        return await self._execute_in_order(lu, task)  # the pair has changed; repeat the checks locally

    async def execute_forwarded(self, lu: LogicalUnit, task: ScsiTask, handler: Handler | None = None) -> TaskOutcome:
        """Execute a medium access command that the peer has admitted and forwarded, by default with its own handler."""
        if lu.tasks.is_full:
            return TaskOutcome(ScsiStatus.TASK_SET_FULL)
        lu.tasks.add(task)
        return await self._finish(lu, task, self._dispatch_forwarded(lu, task, handler))

    async def _dispatch_forwarded(self, lu: LogicalUnit, task: ScsiTask, handler: Handler | None) -> TaskOutcome:
        row = find_row(task.cdb)
        if row is None or not row.touches_medium:
            raise unsupported_command(ROWS_BY_OPCODE[task.cdb[0]] is not None)

        status = self._admission.check(lu, task.nexus, row, b"", None)
        context = CommandContext(self, lu, task, task.cdb, row)
        outcome = (handler or row.handler)(context) if status is _GOOD else TaskOutcome(status)
        outcome = outcome if isinstance(outcome, TaskOutcome) else await outcome

        # An aborted command may have written a part. COMPARE AND WRITE writes all or nothing, and reports which.
        is_partial = task.is_aborted and row.operation_code != OperationCode.COMPARE_AND_WRITE
        return TaskOutcome(OUTCOME_UNKNOWN) if is_partial else outcome

    def _admit_and_dispatch(
        self, lu: LogicalUnit, task: ScsiTask, *, is_confirmed: bool = False
    ) -> Awaitable[TaskOutcome] | TaskOutcome:
        """Start a host's command if it passes the admission check. Raises CheckCondition or VolumeError.

        ``is_confirmed`` is True if the LU's pair has just confirmed that this path works.

        Hosts try no other path after DATA PROTECT or RESERVATION CONFLICT. A paired LU therefore reports them only
        after that confirmation, and a second admission check.
        """
        try:
            admitted = self._admit(lu, task)
        except CheckCondition as error:
            if error.sense_key != SenseKey.DATA_PROTECT or lu.pair is None or is_confirmed:
                raise
            return self._confirm_and_readmit(lu, task, lu.pair)

        if not isinstance(admitted, TaskOutcome):
            return self._dispatch(admitted)
        if admitted.status is not ScsiStatus.RESERVATION_CONFLICT:
            return admitted
        if lu.pair is None or is_confirmed:
            return self.report_conflict(lu, task)
        return self._confirm_and_readmit(lu, task, lu.pair)

    def _admit(self, lu: LogicalUnit, task: ScsiTask) -> CommandContext | TaskOutcome:
        """Look up a host's command and run the admission check. Return the context for its handler, or its outcome.

        A unit attention that is raised is also cleared. Raises CheckCondition or VolumeError.
        """
        nexus = task.nexus
        cdb = task.cdb
        if len(cdb) < _CDB_LENGTH:
            cdb = cdb.ljust(_CDB_LENGTH, b"\0")
        row = find_row(cdb)
        if lu.features.restricts_commands and row is not None and not isinstance(task, CopyManagerTask):
            row = restrict_row(row, lu)

        # A stale host may have another disk cached at this LUN, so the LU appears absent to it.
        if lu.stale_nexuses and nexus in lu.stale_nexuses and cdb[0] not in _ALLOWED_WITH_STALE_LUN:
            return execute_without_unit(task, self.visible_units(nexus), self.build_report)

        if cdb[0] == _TEST_UNIT_READY:
            # In this command, bits 7:5 of byte 1 can only be a SCSI-2 LUN, so it shows whether the host sends one.
            if cdb[1] & SCSI_2_LUN:
                lu.omits_lun_in_cdb.discard(nexus)
            else:
                lu.omits_lun_in_cdb.add(nexus)
            if nexus in lu.announced_groups:  # some changes have no event, such as the expiry of a gateway's lease
                announce_change(self, lu, nexus)
            lu.path_checks.on_check(nexus, self.clock())

        # Only peek, because a unit attention stays pending if another status takes precedence. The unit attention of a
        # reset takes precedence over every other status (SAM-5 5.3.3).
        attention = None
        if lu.unit_attentions.pending and (row is None or row.reports_unit_attention):
            attention = None if isinstance(task, CopyManagerTask) else lu.unit_attentions.peek(nexus)

        try:
            if attention is not None and attention in RESET_CONDITIONS:
                raise CheckCondition(SenseKey.UNIT_ATTENTION, attention)
            if row is None:
                # This raises the rejection, unless an injected fault supplies a reply to the unknown command.
                row = self.faults.admit_unsupported(task, reject_command(cdb[0], COMMAND_ROWS, lu))
            status = self._admission.check(lu, nexus, row, cdb, attention)
        except CheckCondition as error:
            if error.sense_key == SenseKey.UNIT_ATTENTION:
                lu.unit_attentions.take(nexus)
                self.attachments.record_use(nexus, lu)  # the first use of an LU always gets a unit attention
            elif row is not None and row.writes and self._is_due_to_role(lu, nexus, error):
                lu.write_results.rejected.add(nexus.initiator_name)
            raise

        return CommandContext(self, lu, task, cdb, row) if status is _GOOD else TaskOutcome(status)

    def _is_due_to_role(self, lu: LogicalUnit, nexus: ITNexus, error: CheckCondition) -> bool:
        """Return True if a write has failed its admission only because the LU is not the primary of its pair."""
        if lu.pair is None or lu.pair.allows_all_access or lu.is_write_protected or self.is_read_only(nexus):
            return False
        return error.asc_ascq in _ROLE_REJECTIONS

    async def _confirm_and_readmit(self, lu: LogicalUnit, task: ScsiTask, pair: PairCoordinator) -> TaskOutcome:
        """Repeat an admission check that ended with RESERVATION CONFLICT or DATA PROTECT, once the path is confirmed.

        Hosts try no other path after either, so neither may come from a replica that the peer has left behind.
        """
        if task.peer_heartbeat is None:
            task.peer_heartbeat = pair.peer_heartbeat
        await pair.confirm_rejection()
        if task.is_aborted:
            return TaskOutcome(ScsiStatus.BUSY)  # never sent to the initiator
        outcome = self._admit_and_dispatch(lu, task, is_confirmed=True)
        return outcome if isinstance(outcome, TaskOutcome) else await outcome

    async def _wait_until_enabled(self, lu: LogicalUnit, task: ScsiTask) -> None:
        """Wait until the task attributes allow the task to start (SAM-5 8.7).

        Raises ``CheckCondition`` if the task was aborted or has the ACA attribute, which is unsupported (NORMACA 0).
        """
        if task.attribute is TaskAttribute.ACA:
            raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.INVALID_MESSAGE_ERROR)

        blockers = lu.tasks.find_blockers(task)
        if blockers and not self.faults.is_exempt(task.nexus.initiator_name):  # a fault may be holding a blocker
            enabled = Event()
            lu.tasks.call_when_ended(blockers, enabled.set)
            with lu.tasks.keeping_dormant(task):
                await enabled.wait()

        if task.is_aborted:
            raise CheckCondition(SenseKey.ABORTED_COMMAND, AscAscq.NO_ADDITIONAL_SENSE)  # never sent to the initiator

    async def manage_tasks(
        self, nexus: ITNexus, function: TaskFunction, lun: int, referenced_tag: int
    ) -> TaskFunctionResponse:
        """Execute a task management function. No aborted task writes after this returns COMPLETE (SAM-5 7)."""
        if function in (TaskFunction.TARGET_WARM_RESET, TaskFunction.TARGET_COLD_RESET):
            if function is TaskFunction.TARGET_COLD_RESET and self.has_lun_list(nexus):
                # A cold reset would also end sessions that use LUs hidden from this nexus (RFC 7143 §11.5.1).
                return TaskFunctionResponse.AUTHORIZATION_FAILED
            units = list(self.visible_units(nexus).values())
            return await self._reset_with_peers(nexus, units, AscAscq.SCSI_BUS_RESET_OCCURRED)

        if function is TaskFunction.TASK_REASSIGN:
            return TaskFunctionResponse.REASSIGN_NOT_SUPPORTED
        if function is TaskFunction.CLEAR_ACA:
            return TaskFunctionResponse.NOT_SUPPORTED

        unit = self.visible_units(nexus).get(lun)
        if unit is None or nexus in unit.stale_nexuses:
            return TaskFunctionResponse.LUN_DOES_NOT_EXIST
        if function is TaskFunction.LOGICAL_UNIT_RESET:
            return await self._reset_with_peers(nexus, [unit], AscAscq.BUS_DEVICE_RESET_FUNCTION_OCCURRED)

        if function is TaskFunction.ABORT_TASK:
            task = unit.tasks.find(nexus, referenced_tag)
            if task is None:
                return TaskFunctionResponse.TASK_DOES_NOT_EXIST
            await _abort_and_wait(unit, [task])
        elif function is TaskFunction.ABORT_TASK_SET:
            await _abort_and_wait(unit, unit.tasks.find_by_nexus(nexus))
        elif function is TaskFunction.CLEAR_TASK_SET:
            cleared_nexuses = await _clear_task_set(unit, nexus, AscAscq.COMMANDS_CLEARED_BY_ANOTHER_INITIATOR)
            for other in cleared_nexuses - {nexus}:
                # With TAS 0, aborted tasks get no status, so other nexuses get a unit attention (SAM-5 5.6).
                unit.unit_attentions.establish(AscAscq.COMMANDS_CLEARED_BY_ANOTHER_INITIATOR, only=other)
        return TaskFunctionResponse.COMPLETE

    def affected_luns(self, nexus: ITNexus, function: TaskFunction, lun: int) -> Collection[int]:
        """Return the LUNs at which :meth:`manage_tasks` aborts the commands of all nexuses for this function."""
        visible = self.visible_units(nexus)
        if function is TaskFunction.TARGET_WARM_RESET:
            return set(visible)
        if function is TaskFunction.TARGET_COLD_RESET:
            return () if self.has_lun_list(nexus) else set(visible)
        one_unit = function in (TaskFunction.CLEAR_TASK_SET, TaskFunction.LOGICAL_UNIT_RESET)
        return {lun} if one_unit and lun in visible and nexus not in visible[lun].stale_nexuses else ()

    async def _reset_with_peers(
        self, sender: ITNexus, units: Sequence[LogicalUnit], condition: AscAscq
    ) -> TaskFunctionResponse:
        """Reset logical units locally and at the other arrays that export them. Return REJECTED if that fails."""
        replications = []
        for lu in units:
            await self.reset(lu, condition, sender)
            if lu.coordinator is not None:  # start before the next LU, so that a later RESERVE is not cleared
                replications.append(create_task(lu.coordinator.replicate_unit_change(UnitChange(reset=condition))))

        try:
            await gather(*replications)
        except CheckCondition:
            return TaskFunctionResponse.REJECTED
        return TaskFunctionResponse.COMPLETE

    async def reset(self, lu: LogicalUnit, condition: AscAscq, sender: ITNexus | None = None) -> None:
        """Reset an LU at this array only. The SCSI-2 reservation is cleared after the aborted tasks have ended."""
        await _clear_task_set(lu, sender, condition)
        lu.reset(condition)

    def nexus_established(self, nexus: ITNexus, mask: LunMask | None = None) -> None:
        """Attach a new nexus to the LUs that ``mask`` allows. A ``mask`` of None grants full access."""
        if mask is not None:
            self._masks[nexus] = mask
        self._nexuses.add(nexus)
        self.attachments.on_nexus_established(nexus)
        for lu in self.visible_units(nexus).values():
            self._attach_nexus(lu, nexus)
            if nexus in lu.stale_nexuses:
                self.attachments.record_refusal(nexus.initiator_name, lu)

    def set_lun_mask(self, nexus: ITNexus, mask: LunMask | None) -> None:
        """Replace the LUN mask of a logged-in nexus.

        If the set of visible LUs changes, those that stay visible report the unit attention REPORTED LUNS DATA HAS
        CHANGED (SPC-4 6.35). At an LU that becomes hidden, the commands in flight complete, and then the SCSI-2
        reservation of the nexus ends.
        """
        before = set(self.visible_units(nexus))
        self._masks.pop(nexus, None)
        if mask is not None:
            self._masks[nexus] = mask
        after = self.visible_units(nexus)

        for lun in before.difference(after):
            lu = self.logical_units[lun]
            self._detach_nexus(lu, nexus)
            self.attachments.on_lun_hidden(nexus, lun)
            lu.tasks.call_when_ended(lu.tasks.find_by_nexus(nexus), partial(lu.release_nexus, nexus))

        for lun, lu in after.items():
            if lun not in before:
                self._attach_nexus(lu, nexus)
            elif after.keys() != before:
                lu.unit_attentions.establish(AscAscq.REPORTED_LUNS_DATA_HAS_CHANGED, only=nexus)
            announce_change(self, lu, nexus)  # the mask also has the site of the host

    def _attach_nexus(self, lu: LogicalUnit, nexus: ITNexus) -> None:
        if nexus.initiator_name != ADMIN_INITIATOR_NAME:  # costly with many LUs, and pairvol ignores ALUA
            announce_change(self, lu, nexus)
        lu.unit_attentions.add_nexus(nexus)
        self.attachments.apply_write_through(lu)
        self._update_staleness(lu, nexus)

    def set_identity(self, lu: LogicalUnit, identity: UnitIdentity, *, is_regained: bool = False) -> None:
        """Change the identity of an LU. The hosts that are attached to its old WWID become stale.

        ``is_regained`` is True if a rebuilt array gets back the WWID that its predecessor served at this LUN.
        """
        lu.identity = identity
        if is_regained:
            self.attachments.rebind(lu)
        self._update_stale_nexuses(lu)

    def set_peer_attachments(self, lu: LogicalUnit, wwids: Mapping[str, str]) -> None:
        """Take note of the WWIDs to which hosts are attached at the peer's replica of ``lu``, by initiator name."""
        self.attachments.record_peer_report(lu, wwids)
        self._update_stale_nexuses(lu)

    def presume_attached(self, lu: LogicalUnit) -> None:
        """Attach each known host that an access rule admits to the LU, because its record may be incomplete."""
        for host in self._list_allowed_hosts(lu.lun, self.attachments.list_known_hosts()):
            self.attachments.presume_attached(host, lu)

    def reattach(self, lu: LogicalUnit, host: str) -> None:
        """Admit the stale initiator ``host`` to the LU. An operator must have confirmed that it has no old cache."""
        self.attachments.reattach(host, lu)
        self._update_stale_nexuses(lu)

    def _update_stale_nexuses(self, lu: LogicalUnit) -> None:
        for nexus in sorted(self._nexuses):
            if self.visible_units(nexus).get(lu.lun) is lu:
                self._update_staleness(lu, nexus)

    def _update_staleness(self, lu: LogicalUnit, nexus: ITNexus) -> None:
        """Reject or admit the nexus at the LU, according to whether its host may have another disk cached there."""
        host = nexus.initiator_name
        is_stale = self.attachments.is_stale(host, lu)
        if is_stale and nexus not in lu.stale_nexuses:
            lu.stale_nexuses.add(nexus)
            log.warning(
                "LUN %d: the WWID changed since %s last used this LUN; its commands are rejected until you detach the"
                " old disk on that host, and run %s",
                lu.lun,
                nexus,
                format_command("pairvol host reattach {}", host),
            )
        elif not is_stale and nexus in lu.stale_nexuses:
            lu.stale_nexuses.remove(nexus)
            self.attachments.record_use(nexus, lu)  # no unit attention may be left to mark its first command
            log.info("LUN %d: %s: stale -> admitted", lu.lun, nexus)

    def _detach_nexus(self, lu: LogicalUnit, nexus: ITNexus) -> None:
        lu.unit_attentions.remove_nexus(nexus)
        lu.stale_nexuses.discard(nexus)
        lu.announced_groups.pop(nexus, None)
        lu.omits_lun_in_cdb.discard(nexus)
        lu.path_checks.remove_nexus(nexus)

    async def nexus_lost(self, nexus: ITNexus, *, logged_out: bool = False) -> None:
        """Handle I_T nexus loss: abort its tasks, then clear its SCSI-2 reservations and other per-nexus state.

        See SAM-5 6.3.4 and SPC-2 5.5.1. The attachments of the nexus end only if ``logged_out`` is True.
        """
        self._nexuses.discard(nexus)  # first, so that an LU added during the waits does not attach the nexus
        units = list(self.logical_units.values())
        for lu in units:
            if tasks := lu.tasks.find_by_nexus(nexus):
                await _abort_and_wait(lu, tasks)
            lu.release_nexus(nexus)
            self._detach_nexus(lu, nexus)

        # A replicated RESERVE must also be released at the other array before the session counts as ended.
        releases = [
            lu.coordinator.wait_reserve_released()
            for lu in units
            if lu.coordinator and lu.coordinator.is_releasing_reserve()
        ]
        await gather(*releases)

        self._masks.pop(nexus, None)
        self.attachments.on_nexus_lost(nexus, self.logical_units, logged_out=logged_out)
        for lu in units:
            self.attachments.apply_write_through(lu)
        if logged_out and self.flush_attachments is not None:
            await self.flush_attachments()  # a crash must not turn a confirmed logout into a lost session

    def on_inventory_changed(self, lun: int) -> None:
        """Notify the nexuses that may see ``lun`` after its LU was added to or removed from ``logical_units``.

        Their other LUs report the unit attention REPORTED LUNS DATA HAS CHANGED (SPC-4 6.35). A new LU reports a power
        on.
        """
        self.port_groups.rejoin(lun)  # the states of one LU must not pass to the next

        new = self.logical_units.get(lun)
        for nexus in self._nexuses:
            if lun not in self._get_allowed_luns(nexus):
                continue
            for lu in self.visible_units(nexus).values():
                if lu is new:
                    self._attach_nexus(lu, nexus)
                else:
                    lu.unit_attentions.establish(AscAscq.REPORTED_LUNS_DATA_HAS_CHANGED, only=nexus)

    async def drain(self, lu: LogicalUnit) -> None:
        """Wait until all commands currently in the task set of the LU have ended."""
        await _wait_until_ended(lu, lu.tasks.all())

    async def abort_all(self, lu: LogicalUnit) -> None:
        """Abort all commands currently in the task set of the LU, and wait until they have ended."""
        await _abort_and_wait(lu, lu.tasks.all())


def _fail_task(lu: LogicalUnit, task: ScsiTask, error: CheckCondition) -> TaskOutcome:
    """Return the outcome for ``error``. During a planned stop, a host that may lack multipath gets no NOT READY."""
    nexus = task.nexus
    if error.sense_key == SenseKey.NOT_READY:
        if nexus.initiator_name in lu.retrying_hosts and nexus not in lu.departing_nexuses:
            return TaskOutcome(ScsiStatus.BUSY)
        if error.asc_ascq != _IN_TRANSITION:  # which hosts retry on the same path
            lu.path_checks.on_failed(nexus)
    return build_check_condition(error, lu)


async def _abort_and_wait(lu: LogicalUnit, tasks: list[ScsiTask]) -> set[ITNexus]:
    """Abort the tasks, wait until they have ended, and return their nexuses."""
    nexuses = abort(tasks)
    await _wait_until_ended(lu, tasks)
    return nexuses


async def _clear_task_set(lu: LogicalUnit, sender: ITNexus | None, condition: AscAscq) -> set[ITNexus]:
    """End the tasks of all nexuses for a request of ``sender``, and return the nexuses whose tasks were aborted.

    Another host's RESERVE of a quorum disk fails with the unit attention ``condition``. Without a status, the owner
    would wait for its timeout, and lose the disk meanwhile.

    Pair control completes instead, unless an injected fault may hold it. An abort would not stop it, but only suppress
    its status, so a challenger's reset would make the winner's shim time out and withdraw a claim that has committed.
    """
    tasks = lu.tasks.all()
    if lu.pair is not None and lu.pair.is_quorum:
        for task in tasks:
            if task.cdb[0] in RESERVE_OPCODES and task.nexus != sender and not task.is_aborted:
                task.abort_outcome = build_check_condition(CheckCondition(SenseKey.UNIT_ATTENTION, condition), lu)

    nexuses = abort([task for task in tasks if task.faults or task.cdb[0] not in _PAIR_CONTROL])
    await _wait_until_ended(lu, tasks)
    return nexuses


async def _wait_until_ended(lu: LogicalUnit, tasks: list[ScsiTask]) -> None:
    ended = Event()
    lu.tasks.call_when_ended(tasks, ended.set)
    await ended.wait()
