"""The commands that are sent to a LUN without a logical unit."""

from collections.abc import Callable, Collection

from storage_model.errors import CheckCondition
from storage_model.nexus import ITNexus
from storage_model.protocol.pair_cdb import PAIR_CONTROL_IN, PairIn, decode_pair_control_in
from storage_model.standards import scsi_pages as pages
from storage_model.standards.scsi_cdb import OperationCode
from storage_model.standards.scsi_sense import AscAscq, SenseData, SenseKey, encode_sense
from target.api.array_report import ArrayReport
from target.scsi.check_condition import build_check_condition
from target.scsi.unit.task import ScsiTask, TaskOutcome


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
