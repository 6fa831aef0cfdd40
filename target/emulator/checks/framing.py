"""The framing of one direction of an observed connection, and the checks that need only one PDU."""

from collections.abc import Iterator
from dataclasses import dataclass

from storage_model.standards.iscsi_codes import BHS_LENGTH, NO_LUN, RESERVED_TAG, LogoutReason
from storage_model.standards.iscsi_pdu import (
    DataOutPdu,
    LoginRequestPdu,
    LogoutRequestPdu,
    Pdu,
    ScsiCommandPdu,
    TaskManagementRequestPdu,
)
from storage_model.standards.iscsi_stream import DIGEST_LENGTH, RawPdu, crc32c
from storage_model.standards.scsi_task import TaskFunction
from storage_model.volume import Buffer
from target.emulator.checks.results import Report
from target.emulator.checks.rules import Rule

_LAST_ATTRIBUTE = 4  # ACA (§11.3.1)
_LAST_FUNCTION = 12  # QUERY ASYNCHRONOUS EVENT (RFC 7144)
_TARGET_RESETS = TaskFunction.TARGET_WARM_RESET, TaskFunction.TARGET_COLD_RESET


@dataclass
class FramingLost(Exception):
    """A header after which the next PDU cannot be found, with the arguments for its report."""

    bhs: bytes
    report: tuple[Rule, str, str]


class Framer:
    """A parser of a byte stream. Unlike ``PduStream``, it keeps the padding, and the PDUs before an unusable header."""

    def __init__(self, max_segment_bytes: int) -> None:
        self.max_segment_bytes = max_segment_bytes
        self.header_digest = self.data_digest = False
        self._buffer = bytearray()

    def split(self, received: Buffer) -> Iterator[tuple[RawPdu, bytes]]:
        """Yield each complete PDU and its padding. Changed settings apply to the next one. Raises FramingLost."""
        buffer = self._buffer
        buffer += received
        while len(buffer) >= BHS_LENGTH:
            # A PDU is the BHS, the AHS, the header digest, the data from ``start``, its padding, and the data digest.
            bhs = bytes(buffer[:BHS_LENGTH])
            ahs_end = BHS_LENGTH + 4 * buffer[4]
            start = ahs_end + DIGEST_LENGTH * self.header_digest
            length = int.from_bytes(bhs[5:8])
            if len(buffer) < start:
                return

            # The digest is checked first, because the length in a damaged header means nothing.
            if self.header_digest and crc32c(bytes(buffer[:ahs_end])) != buffer[ahs_end:start]:
                raise FramingLost(bhs, (Rule.DIGEST, "the header digest", "does not match"))
            if length > self.max_segment_bytes:
                problem = f"is {length}, but MaxRecvDataSegmentLength is {self.max_segment_bytes}"
                raise FramingLost(bhs, (Rule.SEGMENT_LENGTH, "DataSegmentLength", problem))

            padded_end = start + length + -length % 4
            end = padded_end + DIGEST_LENGTH * (self.data_digest and length > 0)
            if len(buffer) < end:
                return

            segment = bytes(memoryview(buffer)[start:padded_end])
            is_damaged = end > padded_end and crc32c(segment) != buffer[padded_end:end]
            raw = RawPdu(bhs, bytes(buffer[BHS_LENGTH:ahs_end]), segment[:length], is_damaged)
            del buffer[:end]
            yield raw, segment[length:]


def check_reserved_fields(pdu: Pdu, bhs: bytes, report: Report) -> None:
    """Report the reserved bits and values, and the nonzero unused fields, in the header ``bhs`` of ``pdu``."""
    canonical = pdu.encode_bhs()  # decoding has dropped the reserved bits
    if canonical[4] != bhs[4]:
        report(Rule.AHS, "TotalAHSLength", f"is {bhs[4]}, but only a SCSI Command can have an AHS")
    elif canonical != bhs:
        at = next(at for at in range(BHS_LENGTH) if canonical[at] != bhs[at])
        report(Rule.RESERVED_FIELD, f"byte {at}", f"is {bhs[at]:02X}h instead of {canonical[at]:02X}h")

    # Decoding keeps these fields, so the comparison above cannot find their mistakes.
    match pdu:
        case ScsiCommandPdu() if pdu.attribute > _LAST_ATTRIBUTE:
            report(Rule.RESERVED_FIELD, "ATTR", f"is {pdu.attribute}")
        case DataOutPdu() if pdu.ttt == RESERVED_TAG and pdu.lun != NO_LUN:
            report(Rule.UNUSED_FIELD, "LUN", f"is {pdu.lun.hex()}h in unsolicited data (§11.7.4)")
        case LoginRequestPdu() if pdu.nsg and not pdu.transit:
            report(Rule.UNUSED_FIELD, "NSG", f"is {pdu.nsg} without the T bit (§11.12.3)")
        case LogoutRequestPdu() if pdu.reason > LogoutReason.RECOVERY:
            report(Rule.RESERVED_FIELD, "Reason Code", f"is {pdu.reason}")
        case TaskManagementRequestPdu():
            if not 0 < pdu.function <= _LAST_FUNCTION:
                report(Rule.RESERVED_FIELD, "Function", f"is {pdu.function}")
            if pdu.function in _TARGET_RESETS and pdu.lun != NO_LUN:
                report(Rule.UNUSED_FIELD, "LUN", f"is {pdu.lun.hex()}h in a target reset (§11.5.3)")
            if TaskFunction.ABORT_TASK < pdu.function <= TaskFunction.TASK_REASSIGN and pdu.ref_cmd_sn:
                report(Rule.UNUSED_FIELD, "RefCmdSN", f"is {pdu.ref_cmd_sn} for function {pdu.function} (§11.5.5)")
