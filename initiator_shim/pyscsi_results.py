"""Correct decoders for the ``result`` of pyscsi's commands. Those of pyscsi 2.1 return wrong values without an error.

- REPORT LUNS: it returns the LUN fields as 64-bit numbers, and half of the last.
- INQUIRY: it has wrong layouts for the VPD pages Block Limits and ATA Information.
- MODE SENSE: it decodes only the first page, and invents one if there is none.
- MODE SELECT: it raises an exception after the command has succeeded.
- All: it requests 96 bytes of most replies, and decodes the missing bytes of a truncated one as zeros.

A device replaces the decoder of each command object that it executes. pyscsi itself stays unchanged.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from pyscsi.pyscsi.scsi_cdb_getlbastatus import GetLBAStatus
from pyscsi.pyscsi.scsi_cdb_inquiry import Inquiry
from pyscsi.pyscsi.scsi_cdb_modesense6 import ModeSelect6, ModeSense6
from pyscsi.pyscsi.scsi_cdb_modesense10 import ModeSelect10, ModeSense10
from pyscsi.pyscsi.scsi_cdb_readcapacity10 import ReadCapacity10
from pyscsi.pyscsi.scsi_cdb_readcapacity16 import ReadCapacity16
from pyscsi.pyscsi.scsi_cdb_report_luns import ReportLuns
from pyscsi.utils.converter import decode_bits

from initiator_shim.named_commands import ScsiRequest
from initiator_shim.pyscsi_commands import encode_fields
from storage_model.standards.iscsi_codes import lun_from_bytes
from storage_model.standards.scsi_pages import VpdPage

type Fields = dict[str, Any]

_DEFAULT_ALLOCATION_BYTES = 96
_STANDARD_INQUIRY_BYTES = 57
"""The part of the standard INQUIRY data that pyscsi decodes."""
_ATA_INFORMATION = 0x89
_SPF = 0x40
_BLOCK_LIMITS = {"unmap_gran_alignment": (0x7FFFFFFF, 32), "max_ws_len": ((1 << 64) - 1, 36)}  # SBC-3 6.6.3
_ATA_SIGNATURE = {"lba_low": 40, "lba_mid": 41, "lba_high": 42, "device": 43, "sector_count": 48}  # SAT-3 12.4.2
_ATA_STRINGS = {"serial_number": slice(20, 40), "firmware_rev": slice(46, 54), "model_number": slice(54, 94)}


def replace_decoder(command: Any, data: bytes, execute: Callable[[ScsiRequest], bytes]) -> None:
    """Make ``command.unmarshall()`` decode the received ``data`` correctly.

    If pyscsi's default allocation length has cut the data, the decoder calls ``execute`` to get all of it.
    """
    kind = type(command)  # a subclass may have its own decoder
    if kind in (ModeSelect6, ModeSelect10):
        command.unmarshall_datain = lambda _datain: {}
    elif kind in _FORMATS:
        command.unmarshall_datain = partial(_decode, kind, bytes(command.cdb), len(data), execute)


def _decode(
    kind: Any, cdb: bytes, received_bytes: int, execute: Callable[[ScsiRequest], bytes], datain: bytearray, **_: int
) -> Fields:
    """Return the fields of a reply. Those that it lacks because it is truncated are omitted."""
    data = bytes(datain[:received_bytes])
    measure, decode = _FORMATS[kind]
    if kind is Inquiry and not cdb[1] & 1:
        measure, decode = _STANDARD_INQUIRY

    if len(data) == len(datain) == _DEFAULT_ALLOCATION_BYTES < measure(data):
        mask, offset = kind._cdb_bits["alloc_len"]
        length = min(measure(data), mask, 1 << 24)
        longer = bytearray(cdb)
        longer[offset : offset + mask.bit_length() // 8] = bytes(mask.bit_length() // 8)
        encode_fields(kind._cdb_bits, {"alloc_len": length}, longer)
        data = execute(ScsiRequest(bytes(longer), b"", length))
    return decode(data[: measure(data)])


def _measure(field: slice, header_bytes: int, data: bytes) -> int:
    """Return the length of the whole reply, whose ``field`` counts the bytes after ``header_bytes``."""
    return header_bytes + int.from_bytes(data[field]) if len(data) >= field.stop else len(data)


def _decode_present(decode: Callable[[bytearray], Fields], length: int, data: bytes) -> Fields:
    """Return the fields that do not depend on the bytes that ``data`` lacks of its ``length``."""
    zeros, ones = (decode(bytearray(data.ljust(length, filler))) or {} for filler in (b"\0", b"\xff"))
    return {name: value for name, value in zeros.items() if ones.get(name) == value}


def _decode_standard_inquiry(data: bytes) -> Fields:
    length = 5 + data[4] if len(data) > 4 else _STANDARD_INQUIRY_BYTES
    return _decode_present(Inquiry.unmarshall_datain, length, data)


def _decode_vpd_page(data: bytes) -> Fields:
    if len(data) < 4:
        return {}

    # A list keeps its whole entries.
    if data[1] == VpdPage.SUPPORTED_PAGES:
        return _decode_whole_vpd_page(bytearray(data))
    if data[1] == VpdPage.DEVICE_IDENTIFICATION:
        end = 4
        while end + 4 <= len(data) and end + 4 + data[end + 3] <= len(data):
            end += 4 + data[end + 3]
        return _decode_whole_vpd_page(bytearray(data[:end]))
    return _decode_present(_decode_whole_vpd_page, 4 + int.from_bytes(data[2:4]), data)


def _decode_whole_vpd_page(page: bytearray) -> Fields:
    fields: Fields = Inquiry.unmarshall_datain(page, evpd=1) or {}  # None for a page that pyscsi does not know
    if page[1] == VpdPage.BLOCK_LIMITS:
        decode_bits(page, _BLOCK_LIMITS, fields)
    elif page[1] == _ATA_INFORMATION:
        fields |= _decode_ata_information(page.ljust(572, b"\0"))
    return fields


def _decode_ata_information(page: bytearray) -> Fields:
    identify = page[60:572]  # IDENTIFY DEVICE data, whose words are little-endian
    identify[0::2], identify[1::2] = identify[1::2], identify[0::2]
    general = {"ata_device": identify[0] >> 7, "respose_incomplete": identify[1] >> 2 & 1}  # pyscsi's spelling
    strings = {name: identify[field] for name, field in _ATA_STRINGS.items()}
    return {
        "sat_product_identification": page[16:32],
        "signature": {name: page[offset] for name, offset in _ATA_SIGNATURE.items()},
        "identify": {"general_config": general, "specific_config": int.from_bytes(identify[4:6]), **strings},
    }


def _decode_luns(data: bytes) -> Fields:
    offsets = range(8, len(data) - 7, 8)
    return {"luns": [{f"lun{index}": lun_from_bytes(data[at : at + 8])} for index, at in enumerate(offsets)]}


def _decode_lba_status(data: bytes) -> Fields:
    fields: Fields = GetLBAStatus.unmarshall_datain(data[: 8 + max(len(data) - 8, 0) // 16 * 16])
    return fields


def _decode_mode_data(kind: Any, header_bytes: int, descriptor_length: slice, data: bytes) -> Fields:
    """Return the header and each whole page of MODE SENSE data. pyscsi gets the pages one at a time."""
    no_page = bytes(2)
    fields = _decode_present(
        lambda header: kind.unmarshall_datain(header[: descriptor_length.start].ljust(header_bytes, b"\0") + no_page),
        header_bytes,
        data[:header_bytes],
    )

    fields["mode_pages"] = []
    rest = data[header_bytes + int.from_bytes(data[descriptor_length]) :]
    while len(rest) >= 2:
        length = 4 + int.from_bytes(rest[2:4]) if rest[0] & _SPF else 2 + rest[1]
        if length <= len(rest):
            fields["mode_pages"] += kind.unmarshall_datain(bytes(header_bytes) + rest[:length])["mode_pages"]
        rest = rest[length:]
    return fields


class _Format(NamedTuple):
    """The function that returns the length of a whole reply from its beginning, and the decoder."""

    measure: Callable[[bytes], int]
    decode: Callable[[bytes], Fields]


_STANDARD_INQUIRY = _Format(lambda _: _STANDARD_INQUIRY_BYTES, _decode_standard_inquiry)
_FORMATS = {
    Inquiry: _Format(partial(_measure, slice(2, 4), 4), _decode_vpd_page),
    ReportLuns: _Format(partial(_measure, slice(0, 4), 8), _decode_luns),
    GetLBAStatus: _Format(partial(_measure, slice(0, 4), 4), _decode_lba_status),
    ModeSense6: _Format(partial(_measure, slice(0, 1), 1), partial(_decode_mode_data, ModeSense6, 4, slice(3, 4))),
    ModeSense10: _Format(partial(_measure, slice(0, 2), 2), partial(_decode_mode_data, ModeSense10, 8, slice(6, 8))),
    ReadCapacity10: _Format(len, partial(_decode_present, ReadCapacity10.unmarshall_datain, 8)),
    ReadCapacity16: _Format(len, partial(_decode_present, ReadCapacity16.unmarshall_datain, 32)),
}
