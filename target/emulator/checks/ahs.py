"""The checks of the Additional Header Segments of a SCSI Command (RFC 7143 §11.2.2)."""

from storage_model.standards.iscsi_pdu import ScsiCommandPdu
from storage_model.standards.scsi_cdb import cdb_length
from target.emulator.checks.results import Report
from target.emulator.checks.rules import Rule
from target.emulator.checks.scsi import GROUPS_WITHOUT_LENGTH

_EXTENDED_CDB = 1
_BIDIRECTIONAL_LENGTH = 2
_EXTENSION_TYPES = range(60, 64)  # RFC 3720 §10.2.2.1 left them to extensions
_CDB_BYTES_IN_BHS = 16
_VARIABLE_LENGTH_CDB = 0x7F


def check_ahs(pdu: ScsiCommandPdu, report: Report) -> None:
    """Check each AHS of a command, and that it has those that its CDB and its flags require."""
    contents = _split(pdu.ahs, report)
    if contents is None:
        return
    _check_extended_cdb(pdu.cdb, contents.get(_EXTENDED_CDB), report)
    read_length = contents.get(_BIDIRECTIONAL_LENGTH)
    if read_length is None:
        if pdu.read and pdu.write and pdu.expected_data_transfer_length:
            report(Rule.COMMAND_FLAGS, "R and W", "are both set without a bidirectional AHS")
    elif len(read_length) != 4:
        report(Rule.AHS, "the bidirectional AHS", f"has AHSLength {len(read_length) + 1} instead of 5")


def _split(ahs: bytes, report: Report) -> dict[int, bytes] | None:
    """Return the bytes that follow the reserved byte of each AHS, by AHSType. None if the segments are unreadable."""
    contents = {}
    while ahs:
        # AHSLength excludes itself and AHSType, and each AHS is padded to a multiple of 4 bytes.
        length = int.from_bytes(ahs[:2])
        kind = ahs[2]
        end = 3 + length
        padded_end = end + -end % 4
        if end > len(ahs):
            report(Rule.AHS, "AHSLength", f"is {length}, but TotalAHSLength leaves {len(ahs) - 3} bytes")
            return None

        if kind in (_EXTENDED_CDB, _BIDIRECTIONAL_LENGTH):
            contents[kind] = ahs[4:end]
            if ahs[3]:
                report(Rule.AHS, "the reserved byte", f"is {ahs[3]:02X}h in an AHS of type {kind}")
        elif kind not in _EXTENSION_TYPES:
            report(Rule.AHS, "AHSType", f"{kind:02X}h is reserved")
            return None

        if any(ahs[end:padded_end]):
            report(Rule.PADDING, "the padding of an AHS", "is not zero")
        ahs = ahs[padded_end:]
    return contents


def _check_extended_cdb(cdb: bytes, extension: bytes | None, report: Report) -> None:
    carried = _CDB_BYTES_IN_BHS + len(extension or b"")
    if extension == b"":
        report(Rule.AHS, "the Extended CDB AHS", "is empty")
    elif cdb[0] == _VARIABLE_LENGTH_CDB:
        length = 8 + cdb[7]  # ADDITIONAL CDB LENGTH
        if max(length, _CDB_BYTES_IN_BHS) != carried:
            report(Rule.AHS, "the CDB", f"has {length} bytes by its length field, but the PDU carries {carried}")
    elif extension and cdb[0] >> 5 not in GROUPS_WITHOUT_LENGTH:
        report(Rule.AHS, "the Extended CDB AHS", f"follows a CDB of only {cdb_length(cdb[0])} bytes")
