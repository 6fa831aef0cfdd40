"""MODE SENSE and MODE SELECT, 6 and 10 (SPC-4 6.9 to 6.12). [C]"""

from storage_model.errors import CheckCondition
from storage_model.protocol.unit_frames import UnitChange, UnitParameters
from storage_model.standards.scsi_cdb import OperationCode
from storage_model.standards.scsi_mode import (
    ALL_PAGES,
    ALL_SUBPAGES,
    NO_PAGE,
    SUBPAGE_FORMAT,
    WRITE_PROTECT,
    ModePage,
    ModePageLayout,
)
from storage_model.standards.scsi_sense import AscAscq, SenseKey
from target.scsi.unit.command_context import CommandContext, invalid_field, invalid_parameter
from target.scsi.unit.logical_unit import LogicalUnit
from target.scsi.unit.task import TaskOutcome

_DBD = 0x08
_LLBAA = 0x10

_CURRENT, _CHANGEABLE, _DEFAULT, _SAVED = range(4)
"""Values of the PAGE CONTROL field."""


async def mode_sense(context: CommandContext) -> TaskOutcome:
    """Execute MODE SENSE(6/10): return a header, a block descriptor and the selected pages."""
    lu = context.lu
    cdb = context.cdb
    is_6_byte = cdb[0] == OperationCode.MODE_SENSE_6
    allocation_length = cdb[4] if is_6_byte else cdb[7] << 8 | cdb[8]
    page_control = cdb[2] >> 6
    page_code = cdb[2] & 0x3F
    subpage = cdb[3]
    lu.path_checks.on_scan(context.task.nexus, context.server.clock())
    if page_control == _SAVED:
        raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.SAVING_PARAMETERS_NOT_SUPPORTED)

    layouts = _select_layouts(lu, page_code, subpage)
    if not lu.has_write_cache and page_control == _CURRENT and any(each.page == ModePage.CACHING for each in layouts):
        # A host that has read WCE = 0 may never flush, even if the cache is enabled later.
        context.server.attachments.record_disabled_cache(context.task.nexus, lu)

    long_lba = not is_6_byte and bool(cdb[1] & _LLBAA)
    descriptor = b"" if cdb[1] & _DBD else _block_descriptor(lu, long_lba)
    body = descriptor + b"".join(_get_page(lu, layout, page_control) for layout in layouts)

    # The header has MODE DATA LENGTH (without its own bytes), the medium type, the device-specific parameter, LONGLBA
    # in the long form, and the descriptor's length.
    protected = lu.is_write_protected or context.server.nexuses.is_read_only(context.task.nexus)
    device_specific = lu.features.device_specific | (WRITE_PROTECT if protected else 0)
    if is_6_byte:
        header = bytes((min(len(body) + 3, 0xFF), 0, device_specific, len(descriptor)))
    else:
        header = (
            (len(body) + 6).to_bytes(2, "big")
            + bytes((0, device_specific, 0x01 if long_lba and descriptor else 0, 0))
            + len(descriptor).to_bytes(2, "big")
        )
    return context.data_in(header + body, allocation_length)


def _select_layouts(lu: LogicalUnit, page_code: int, subpage: int) -> list[ModePageLayout]:
    """Return the mode pages that PAGE CODE and SUBPAGE CODE select (SPC-4 table 189)."""
    if (page_code, subpage) == (NO_PAGE, 0) and NO_PAGE not in lu.mode_pages:
        return []
    of_page = [layout for layout in lu.features.mode_layouts if page_code in (ALL_PAGES, layout.page_code)]
    if not of_page and page_code != ALL_PAGES:
        raise invalid_field(2, 5)
    if page_code == ALL_PAGES and subpage not in (0, ALL_SUBPAGES):
        raise invalid_field(3)
    layouts = [layout for layout in of_page if subpage in (ALL_SUBPAGES, layout.subpage)]
    if of_page and not layouts:
        raise invalid_field(3)
    return layouts


def _block_descriptor(lu: LogicalUnit, long_lba: bool) -> bytes:
    """Encode the block descriptor. A block count that does not fit is reported as all ones (SBC-3 6.5.2)."""
    if long_lba:
        return lu.block_count.to_bytes(8, "big") + b"\0" * 4 + lu.block_length.to_bytes(4, "big")
    return min(lu.block_count, 0xFFFFFFFF).to_bytes(4, "big") + lu.block_length.to_bytes(4, "big")


def _get_page(lu: LogicalUnit, layout: ModePageLayout, page_control: int) -> bytes:
    if page_control == _CHANGEABLE:
        return layout.changeable
    if page_control == _DEFAULT:
        return layout.default
    return bytes(lu.mode_pages[layout.page])


async def mode_select(context: CommandContext) -> TaskOutcome:
    """Execute MODE SELECT(6/10). All pages are validated before any takes effect (SPC-4 6.9).

    After a change, other nexuses get the unit attention MODE PARAMETERS CHANGED (6/2A/01).
    """
    lu = context.lu
    cdb = context.cdb
    is_6_byte = cdb[0] == OperationCode.MODE_SELECT_6
    length = cdb[4] if is_6_byte else cdb[7] << 8 | cdb[8]
    if not cdb[1] & 0x10:  # PF 0 selects vendor-specific pages, which are unsupported
        raise invalid_field(1)
    if length == 0:
        return TaskOutcome()

    parameters = bytes(context.parameter_list(length))
    offset = _skip_block_descriptor(lu, parameters, is_6_byte)
    changed = _parse_pages(lu, parameters, offset)

    if changed:
        lu.mode_pages.update(changed)
        lu.apply_mode_pages()
        lu.unit_attentions.establish(AscAscq.MODE_PARAMETERS_CHANGED, but=context.task.nexus)
        if lu.coordinator is not None:
            pages = {int(code): bytes(page) for code, page in changed.items()}
            await lu.coordinator.replicate_unit_change(UnitChange(UnitParameters(pages)))
    return TaskOutcome(transfer_length_bytes=length)


def _skip_block_descriptor(lu: LogicalUnit, parameters: bytes, is_6_byte: bool) -> int:
    """Validate the header and block descriptor, and return the offset of the first mode page.

    The descriptor cannot change the LU. Its fields must hold the current values or 0; the count may also be all ones.
    """
    header_length = 4 if is_6_byte else 8
    if len(parameters) < header_length:
        raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.PARAMETER_LIST_LENGTH_ERROR)

    descriptor_length = parameters[3] if is_6_byte else parameters[6] << 8 | parameters[7]
    long_lba = not is_6_byte and bool(parameters[4] & 0x01)
    expected = 16 if long_lba else 8
    if descriptor_length == 0:
        return header_length
    if descriptor_length != expected:
        raise invalid_parameter(3 if is_6_byte else 6)

    descriptor = parameters[header_length : header_length + expected]
    if len(descriptor) < expected:
        raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.PARAMETER_LIST_LENGTH_ERROR)
    count = int.from_bytes(descriptor[:8] if long_lba else descriptor[:4], "big")
    block_length = int.from_bytes(descriptor[-4:] if long_lba else descriptor[5:8], "big")
    all_ones = 0xFFFFFFFFFFFFFFFF if long_lba else 0xFFFFFFFF

    if count not in (0, lu.block_count, all_ones):
        raise invalid_parameter(header_length)
    if block_length not in (0, lu.block_length):
        raise invalid_parameter(header_length + expected - 4)
    return header_length + expected


def _parse_pages(lu: LogicalUnit, parameters: bytes, offset: int) -> dict[int, bytearray]:
    """Return the new contents of each changed page. Non-changeable bits must keep their values (SPC-4 6.9.1)."""
    changed: dict[int, bytearray] = {}
    while offset < len(parameters):
        layout = _find_layout(lu, parameters, offset)
        page = bytearray(parameters[offset : offset + len(layout.default)])
        header = layout.header_length
        has_right_page_length = page[1:header] == layout.default[1:header]
        is_truncated = len(page) < header or (len(page) < len(layout.default) and has_right_page_length)
        if is_truncated:
            raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.PARAMETER_LIST_LENGTH_ERROR)
        if not has_right_page_length:
            raise invalid_parameter(offset + header // 2)  # PAGE LENGTH is the second half of the header

        page[0] &= 0x7F  # PS is reserved in MODE SELECT, but initiators echo it from MODE SENSE
        current = lu.mode_pages[layout.page]
        for index in range(header, len(page)):
            if (page[index] ^ current[index]) & ~layout.changeable[index]:
                raise invalid_parameter(offset + index)

        if page != current:
            changed[layout.page] = page
        offset += len(page)
    return changed


def _find_layout(lu: LogicalUnit, parameters: bytes, offset: int) -> ModePageLayout:
    """Return the layout of the mode page at ``offset``. Raises ``CheckCondition`` for an unknown page."""
    page_code = parameters[offset] & 0x3F
    subpage = 0
    if parameters[offset] & SUBPAGE_FORMAT:
        if offset + 1 == len(parameters):
            raise CheckCondition(SenseKey.ILLEGAL_REQUEST, AscAscq.PARAMETER_LIST_LENGTH_ERROR)
        subpage = parameters[offset + 1]

    has_subpage_format = bool(parameters[offset] & SUBPAGE_FORMAT)
    for layout in lu.features.mode_layouts:
        if (layout.page_code, layout.subpage) == (page_code, subpage) and has_subpage_format is bool(subpage):
            return layout
    raise invalid_parameter(offset)
