"""LOG SENSE and LOG SELECT (SPC-4 6.7, 6.8). [C]

The log pages report uncorrected errors of the backing store and the absence of informational exceptions. The
self-test log is empty, and exists because ``smartctl --all`` fails without one. Temperature, background scans and media
wear belong to the underlying disks and are not reported.
"""

from storage_model.standards import scsi_log as log_pages
from storage_model.standards.scsi_log import LogPage, PageControl
from storage_model.standards.scsi_sense import AscAscq
from target.scsi.unit.command_context import CommandContext, invalid_field
from target.scsi.unit.logical_unit import LogicalUnit
from target.scsi.unit.task import TaskOutcome

_PCR = 0x02
_TEMPERATURE_UNKNOWN = 0xFF
_NO_EXCEPTION = bytes((0x00, 0x00, _TEMPERATURE_UNKNOWN, _TEMPERATURE_UNKNOWN))
"""ASC and ASCQ 0, unknown temperature, and an unknown temperature limit in the vendor byte (SPC-4 7.3.9)."""
_SELF_TEST_CODES = range(1, 21)
_UNUSED_SELF_TEST = bytes(16)


async def log_sense(context: CommandContext) -> TaskOutcome:
    """Execute LOG SENSE. The CDB usage mask has already rejected SP, because parameters cannot be saved."""
    cdb = context.cdb
    page_control = PageControl(cdb[2] >> 6)
    page_code = cdb[2] & 0x3F
    subpage = cdb[3]
    pointer = cdb[5] << 8 | cdb[6]  # the first parameter code to return
    allocation_length = cdb[7] << 8 | cdb[8]
    if page_code == LogPage.SUPPORTED_PAGES:
        return context.data_in(_build_supported_pages(subpage, pointer), allocation_length)

    if page_code not in list(LogPage):
        raise invalid_field(2, 5)
    if subpage:
        raise invalid_field(3)
    if page_control in (PageControl.THRESHOLD, PageControl.DEFAULT_THRESHOLD):
        raise invalid_field(2, 7)  # no parameter has a threshold

    parameters = _build_parameters(context.lu, LogPage(page_code), page_control)
    last_code, _ = parameters[-1]
    if last_code < pointer:
        raise invalid_field(5)
    body = b"".join(encoded for code, encoded in parameters if code >= pointer)
    return context.data_in(log_pages.log_page(page_code, body), allocation_length)


def _build_supported_pages(subpage: int, pointer: int) -> bytes:
    if pointer:
        raise invalid_field(5)  # this page has no parameters to point to
    if subpage == 0:
        return log_pages.supported_pages(sorted(LogPage))
    if subpage == log_pages.ALL_SUBPAGES:
        lists = ((LogPage.SUPPORTED_PAGES, 0), (LogPage.SUPPORTED_PAGES, log_pages.ALL_SUBPAGES))
        rest = ((page, 0) for page in sorted(LogPage) if page != LogPage.SUPPORTED_PAGES)
        return log_pages.supported_subpages((*lists, *rest))
    raise invalid_field(3)


def _build_parameters(lu: LogicalUnit, page: LogPage, page_control: PageControl) -> list[tuple[int, bytes]]:
    """Return the (parameter code, encoded parameter) pairs of a page, sorted by code. The list is never empty."""
    if page is LogPage.INFORMATIONAL_EXCEPTIONS:
        return [(0, log_pages.log_parameter(0, log_pages.BINARY_LIST, _NO_EXCEPTION))]
    if page is LogPage.SELF_TEST_RESULTS:  # the default self-test, the only supported one, is not logged
        return [
            (code, log_pages.log_parameter(code, log_pages.BINARY_LIST, _UNUSED_SELF_TEST)) for code in _SELF_TEST_CODES
        ]
    count = 0 if page_control is PageControl.DEFAULT_CUMULATIVE else lu.error_counters.uncorrected[page]
    code = log_pages.TOTAL_UNCORRECTED_ERRORS
    return [(code, log_pages.log_parameter(code, log_pages.BOUNDED_COUNTER, count.to_bytes(8, "big")))]


async def log_select(context: CommandContext) -> TaskOutcome:
    """Execute LOG SELECT, which can only reset the error counters (SPC-4 6.7).

    After a reset, other nexuses get the unit attention LOG PARAMETERS CHANGED (6/2A/02).
    """
    lu = context.lu
    cdb = context.cdb
    page_control = cdb[2] >> 6
    page_code = cdb[2] & 0x3F
    subpage = cdb[3]
    if cdb[7] or cdb[8]:
        raise invalid_field(7)  # counters cannot be set from a parameter list

    # SPC-4 table 180: PCR, or a PC field of 11b (default values), resets the parameters of the selected page.
    reset = bool(cdb[1] & _PCR) or page_control == PageControl.DEFAULT_CUMULATIVE
    if page_code or subpage:
        if page_code not in lu.error_counters.uncorrected:
            raise invalid_field(2, 5)
        if subpage:
            raise invalid_field(3)

    if reset:
        lu.error_counters.reset(LogPage(page_code) if page_code else None)
        lu.unit_attentions.establish(AscAscq.LOG_PARAMETERS_CHANGED, but=context.task.nexus)
    return TaskOutcome()
