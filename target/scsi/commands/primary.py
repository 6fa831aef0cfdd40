"""SCSI primary commands (SPC-4 6), START STOP UNIT and PREVENT ALLOW MEDIUM REMOVAL (SBC-3 5.23, 5.13). [C]"""

from storage_model.errors import CheckCondition
from storage_model.protocol.unit_frames import UnitChange, UnitParameters
from storage_model.standards import scsi_pages as pages
from storage_model.standards.scsi_cdb import OperationCode
from storage_model.standards.scsi_copy import third_party_copy_page
from storage_model.standards.scsi_sense import AscAscq, SenseData, SenseKey, encode_sense, to_sense_data
from storage_model.volume import InTransition
from target.scsi.commands.supported import list_commands
from target.scsi.unit.command_context import CommandContext, invalid_field
from target.scsi.unit.features import ListedCommand
from target.scsi.unit.logical_unit import LogicalUnit
from target.scsi.unit.task import TaskOutcome

_IDENTITY_PAGES = (pages.VpdPage.UNIT_SERIAL_NUMBER, pages.VpdPage.DEVICE_IDENTIFICATION)


def check_ready(lu: LogicalUnit) -> None:
    """Raise NOT READY if the medium is ejected or the LU is offline, being restored or stopped (SBC-3 4.4)."""
    if lu.offline is not None:
        raise CheckCondition(SenseKey.NOT_READY, lu.offline.code)
    if lu.is_restoring:
        raise CheckCondition(SenseKey.NOT_READY, AscAscq.LOGICAL_UNIT_NOT_READY_OPERATION_IN_PROGRESS)
    if not lu.is_loaded:
        raise CheckCondition(SenseKey.NOT_READY, AscAscq.MEDIUM_NOT_PRESENT)
    if not lu.is_started:
        raise CheckCondition(SenseKey.NOT_READY, AscAscq.LOGICAL_UNIT_NOT_READY_INITIALIZING_COMMAND_REQUIRED)


async def _check_usable(lu: LogicalUnit) -> None:
    if lu.operation is not None:  # SANITIZE or FORMAT UNIT
        raise lu.operation.build_sense()
    check_ready(lu)
    if lu.coordinator is not None:
        try:
            await lu.coordinator.check_ready()
        except InTransition:
            transition = AscAscq.LOGICAL_UNIT_NOT_ACCESSIBLE_ASYMMETRIC_ACCESS_STATE_TRANSITION
            raise CheckCondition(SenseKey.NOT_READY, transition) from None


async def test_unit_ready(context: CommandContext) -> TaskOutcome:
    """Execute TEST UNIT READY (SPC-4 6.47). It fails if a READ would, because multipath uses it as a path check."""
    offline = context.lu.offline
    if offline is not None and offline.wait is not None:
        await offline.wait()  # as a READ would
    await _check_usable(context.lu)
    context.lu.path_checks.on_passed(context.task.nexus)
    return TaskOutcome()


async def request_sense(context: CommandContext) -> TaskOutcome:
    """Execute REQUEST SENSE. A pending unit attention is returned as data and cleared (SPC-4 6.39)."""
    lu = context.lu
    cdb = context.cdb
    context.server.attachments.record_use(context.task.nexus, lu)

    condition = lu.unit_attentions.take(context.task.nexus)
    if condition is not None:
        sense = SenseData(SenseKey.UNIT_ATTENTION, condition)
    else:
        try:  # report the error that TEST UNIT READY would return
            context.server.port_groups.for_lun(lu.lun).check_accessible(context.task.nexus.target_port)
            await _check_usable(lu)
            sense = SenseData(SenseKey.NO_SENSE, AscAscq.NO_ADDITIONAL_SENSE)
        except CheckCondition as not_ready:
            sense = to_sense_data(not_ready)

    return context.data_in(encode_sense(sense, descriptor_format=bool(cdb[1] & 0x01)), cdb[4])


async def inquiry(context: CommandContext) -> TaskOutcome:
    """Execute INQUIRY: return standard data, or one VPD page if EVPD is set (SPC-4 6.4)."""
    lu = context.lu
    cdb = context.cdb
    nexus = context.task.nexus
    allocation_length = cdb[3] << 8 | cdb[4]

    is_vpd = cdb[1] & 0x01
    page_code = cdb[2]
    if not is_vpd:
        if page_code:
            raise invalid_field(2)
        context.server.attachments.record_use(nexus, lu)
        identity = lu.identity
        ports = len(context.server.port_groups if lu.gateway is None else lu.gateway.group_states())
        data = pages.standard_inquiry(
            identity.vendor,
            identity.product,
            identity.revision,
            removable=lu.is_removable,
            ports=ports if lu.pair is None else ports + 1,  # for MULTIP; the peer has at least one port
        )
        return context.data_in(identity.present_inquiry(data), allocation_length)

    body = lu.identity.present_vpd(page_code, _vpd_body(context, page_code))  # a device profile may replace it
    if body is None:
        raise invalid_field(2)
    context.server.attachments.record_use(nexus, lu, reads_wwid=page_code in _IDENTITY_PAGES)
    return context.data_in(pages.vpd_page(page_code, body), allocation_length)


def _vpd_body(context: CommandContext, page_code: int) -> bytes | None:
    """Return pairvol's own VPD page without its header, or None if the page is not supported."""
    lu = context.lu
    match page_code:
        case pages.VpdPage.SUPPORTED_PAGES:
            return bytes(sorted(pages.VpdPage))
        case pages.VpdPage.UNIT_SERIAL_NUMBER:
            return lu.identity.serial.encode("ascii", "replace")
        case pages.VpdPage.DEVICE_IDENTIFICATION:
            port = context.server.port_designators(context.task.nexus.target_port)
            return b"".join(designator.encode() for designator in (*lu.identity.unit_designators(), *port))
        case pages.VpdPage.EXTENDED_INQUIRY:
            return pages.EXTENDED_INQUIRY_BODY
        case pages.VpdPage.SCSI_PORTS:
            return context.server.scsi_ports()
        case pages.VpdPage.THIRD_PARTY_COPY:
            return third_party_copy_page(_copy_commands(context), lu.block_length)
        case pages.VpdPage.BLOCK_LIMITS:
            return lu.limits.encode()
        case pages.VpdPage.BLOCK_DEVICE_CHARACTERISTICS:
            keyed = lu.volume.can_replace_key
            return pages.block_device_characteristics(block_erase=lu.is_thin, cryptographic_erase=keyed)
        case pages.VpdPage.LOGICAL_BLOCK_PROVISIONING:
            return pages.THIN_PROVISIONING_BODY if lu.is_thin else pages.FULL_PROVISIONING_BODY
    return None


def _copy_commands(context: CommandContext) -> list[tuple[int, list[int]]]:
    actions: dict[int, list[int]] = {OperationCode.EXTENDED_COPY: [], OperationCode.RECEIVE_COPY_RESULTS: []}
    for row in context.server.command_rows:
        if row.service_action is not None and row.operation_code in actions:
            actions[row.operation_code].append(row.service_action)
    return list(actions.items())


async def report_luns(context: CommandContext) -> TaskOutcome:
    """Execute REPORT LUNS (SPC-4 6.35). SELECT REPORT 01h returns an empty list, as no well-known LUs exist."""
    cdb = context.cdb
    allocation_length = int.from_bytes(cdb[6:10], "big")
    if cdb[2] > 0x02:
        raise invalid_field(2)
    if allocation_length < 16:
        raise invalid_field(6)
    luns = [] if cdb[2] == 0x01 else context.server.nexuses.list_luns(context.task.nexus)
    context.lu.unit_attentions.clear(context.task.nexus, AscAscq.REPORTED_LUNS_DATA_HAS_CHANGED)
    return context.data_in(pages.report_luns(luns), allocation_length)


async def start_stop_unit(context: CommandContext) -> TaskOutcome:
    """Execute START STOP UNIT (SBC-3 5.23). A POWER CONDITION other than START_VALID is accepted and ignored.

    Stopping a removable LU only flushes it, as libiscsi's NoLoej test expects. An eject takes it out of service.
    """
    lu = context.lu
    cdb = context.cdb
    if cdb[4] & 0xF0:  # POWER CONDITION
        return TaskOutcome()

    start = bool(cdb[4] & 0x01)
    load_eject = bool(cdb[4] & 0x02)
    if not start and not cdb[4] & 0x04:  # NO_FLUSH
        await lu.volume.flush()
        if context.task.is_aborted:  # for example by another host's win
            return TaskOutcome()

    if lu.is_removable:
        if load_eject:
            _load_or_eject(context, start)
        elif start:
            check_ready(lu)
    elif not load_eject and lu.is_started is not start:
        lu.is_started = start
        if lu.coordinator is not None:
            await lu.coordinator.replicate_unit_change(UnitChange(UnitParameters(is_started=start)))
    return TaskOutcome()


def _load_or_eject(context: CommandContext, loaded: bool) -> None:
    """Load or eject the medium. Both are rejected while medium removal is prevented.

    After a load, all other nexuses get the unit attention MEDIUM MAY HAVE CHANGED (SBC-3 4.4).
    """
    lu = context.lu
    if lu.is_loaded == loaded:
        return
    if lu.removal_preventers:
        raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.MEDIUM_REMOVAL_PREVENTED)
    lu.is_loaded = loaded
    if loaded:
        changed = AscAscq.NOT_READY_TO_READY_CHANGE_MEDIUM_MAY_HAVE_CHANGED
        lu.unit_attentions.establish(changed, but=context.task.nexus)


async def prevent_allow_medium_removal(context: CommandContext) -> TaskOutcome:
    """Execute PREVENT ALLOW MEDIUM REMOVAL (SBC-3 5.13).

    Removal is allowed only if no nexus prevents it. The obsolete PREVENT values 10b and 11b are rejected.
    """
    prevent = context.cdb[4] & 0x03
    if prevent > 1:
        raise invalid_field(4)
    if prevent:
        context.lu.removal_preventers.add(context.task.nexus)
    else:
        context.lu.removal_preventers.discard(context.task.nexus)
    return TaskOutcome()


async def send_diagnostic(context: CommandContext) -> TaskOutcome:
    """Execute SEND DIAGNOSTIC. Only the default self-test is supported, and it always passes (SPC-4 6.42)."""
    cdb = context.cdb
    self_test = cdb[1] & 0x04  # with SELFTEST, bits 7:5 are the SCSI-2 LUN instead of the SELF-TEST CODE
    if cdb[1] & 0xE0 and not self_test:
        raise invalid_field(1, 7)
    if cdb[3] or cdb[4]:
        raise invalid_field(3)
    return TaskOutcome()


_RCTD = 0x80


async def report_supported_operation_codes(context: CommandContext) -> TaskOutcome:
    """Execute REPORT SUPPORTED OPERATION CODES for all commands or one, per REPORTING OPTIONS (SPC-4 6.34).

    The options are 0 for all commands, 1 for an operation code without service actions, 2 for one with a service
    action, and 3 for either.
    """
    cdb = context.cdb
    with_timeouts = bool(cdb[2] & _RCTD)
    options = cdb[2] & 0x07
    operation_code = cdb[3]
    service_action = cdb[4] << 8 | cdb[5]
    allocation_length = int.from_bytes(cdb[6:10], "big")

    rows = list_commands(context.server.command_rows, context.lu)
    if options == 0:
        body = b"".join(row.encode(with_timeouts=with_timeouts) for row in rows)
        return context.data_in(len(body).to_bytes(4, "big") + body, allocation_length)

    if options > 3:
        raise invalid_field(2)
    same_opcode = [row for row in rows if row.operation_code == operation_code]
    has_actions = any(row.service_action is not None for row in same_opcode)
    if (options == 1 and has_actions) or (options == 2 and same_opcode and not has_actions):
        raise invalid_field(2)

    # Option 1 ignores the service action field. Otherwise it must be 0 for a command without service actions.
    wanted = 0 if options == 1 else service_action
    command = next((row for row in same_opcode if (row.service_action or 0) == wanted), None)
    return context.data_in(_one_command_data(command, with_timeouts), allocation_length)


def _one_command_data(row: ListedCommand | None, with_timeouts: bool) -> bytes:
    """Encode the one_command parameter data (SPC-4 6.34.3).

    SUPPORT is 011b (conforms to the standard), or 001b (unsupported) without CDB usage data if ``row`` is None.
    """
    if row is None:
        return b"\x00\x01\x00\x00"
    flags = 0x03 | (0x80 if with_timeouts else 0)
    return (
        bytes((0, flags))
        + len(row.usage).to_bytes(2, "big")
        + row.usage
        + (row.encode_timeouts() if with_timeouts else b"")
    )


_REPD = 0x80
_TASK_MANAGEMENT_FUNCTIONS = 0xDA
"""ATS, ATSS, CTSS, LURS and TRS (SPC-4 6.36): ABORT TASK, ABORT TASK SET, CLEAR TASK SET, LU RESET, TARGET RESET."""


async def report_supported_task_management_functions(context: CommandContext) -> TaskOutcome:
    """Execute REPORT SUPPORTED TASK MANAGEMENT FUNCTIONS. The extended form reports no timeouts (SPC-4 6.36)."""
    cdb = context.cdb
    allocation_length = int.from_bytes(cdb[6:10], "big")
    if allocation_length < 4:
        raise invalid_field(6)
    if not cdb[2] & _REPD:
        return context.data_in(bytes((_TASK_MANAGEMENT_FUNCTIONS, 0, 0, 0)), allocation_length)
    extended = bytes((_TASK_MANAGEMENT_FUNCTIONS, 0, 0, 0x0C)) + b"\0" * 12
    return context.data_in(extended, allocation_length)
