"""The checks of CDBs, including the limits that the logical unit reports."""

from collections.abc import Callable, Mapping
from typing import NamedTuple

from storage_model.requests import identify_command, list_block_ranges
from storage_model.standards.iscsi_pdu import ScsiCommandPdu
from storage_model.standards.scsi_cdb import OperationCode, cdb_length, decode_block_cdb
from storage_model.standards.scsi_pages import standard_inquiry
from target.emulator.checks.results import Report
from target.emulator.checks.rules import Rule
from target.emulator.faults.injector import Description, FaultInjector
from target.scsi.unit.command_row import SCSI_2_LUN
from target.scsi.unit.limits import BlockLimits
from target.scsi.unit.logical_unit import LogicalUnit


class DiskProperties(NamedTuple):
    """The properties of an LU that an initiator must respect. The defaults stand for unknown values, and permit all."""

    block_length: int | None = None
    block_count: int | None = None
    limits: BlockLimits = BlockLimits()
    allows_naca: bool = True
    allows_lun_in_cdb: bool = True


type FindDisk = Callable[[int], DiskProperties]

_RESERVED_BITS: dict[int, str] = {
    OperationCode.TEST_UNIT_READY: "ffffffff",
    OperationCode.REQUEST_SENSE: "fe ffff",
    OperationCode.INQUIRY: "fc",
    OperationCode.MODE_SENSE_6: "f7",
    OperationCode.MODE_SENSE_10: "e7 0000 ffffff",
    OperationCode.REPORT_LUNS: "ff 00 ffffff 00000000 ff",
    OperationCode.PERSISTENT_RESERVE_IN: "e0 ffffffffff",
    OperationCode.PERSISTENT_RESERVE_OUT: "e0 00 ffff",
    OperationCode.READ_CAPACITY_10: "fe 00000000 ffff fe",
    OperationCode.READ_6: "e0",
    OperationCode.WRITE_6: "e0",
    OperationCode.READ_10: "00 00000000 c0",
    OperationCode.WRITE_10: "00 00000000 c0",
    OperationCode.SYNCHRONIZE_CACHE_10: "f8 00000000 c0",
    OperationCode.UNMAP: "fe ffffffff c0",
}
"""Masks from CDB byte 1 on. The command table cannot supply them: its unused bits include valid, unsupported fields."""
_CONTROL_RESERVED = 0x38
_NACA = 0x04
_NORMACA = 0x20
_SCSI_2 = 2
_OWN_INQUIRY = standard_inquiry("", "", "", removable=False, ports=1)
GROUPS_WITHOUT_LENGTH = 3, 6, 7
_TRANSFERS = "READ", "WRITE", "WRITE AND VERIFY", "ORWRITE", "WRITE ATOMIC"
_LIMITS = {
    **dict.fromkeys((*_TRANSFERS, "VERIFY"), (Rule.TRANSFER_LIMIT, "maximum_transfer_length")),
    "WRITE ATOMIC": (Rule.TRANSFER_LIMIT, "maximum_atomic_transfer_length"),
    "COMPARE AND WRITE": (Rule.TRANSFER_LIMIT, "maximum_compare_and_write_length"),
    "PRE-FETCH": (Rule.TRANSFER_LIMIT, "maximum_prefetch_length"),
    "WRITE SAME": (Rule.WRITE_SAME_LIMIT, "maximum_write_same_length"),
}
"""The rule and the field of ``BlockLimits`` for each family of commands."""
_UNLIMITED = 0, 0xFFFFFFFF


def describe_disk(units: Mapping[int, LogicalUnit], faults: FaultInjector, lun: int) -> DiskProperties:
    """Return the properties that the LU at ``lun`` reports, without those that a fault may have hidden."""
    if (unit := units.get(lun)) is None:  # a scan may assume the SCSI version of another LUN
        return DiskProperties()
    disk = DiskProperties()
    if (lun, Description.CAPACITY) not in faults.obscured:
        disk = DiskProperties(unit.block_length, unit.block_count)
    if (lun, Description.INQUIRY) in faults.obscured:  # its VERSION also decides whether an initiator reads the limits
        return disk
    if (lun, Description.LIMITS) not in faults.obscured:
        disk = disk._replace(limits=unit.limits)
    version, flags = unit.identity.present_inquiry(_OWN_INQUIRY)[2:4]
    return disk._replace(allows_naca=bool(flags & _NORMACA), allows_lun_in_cdb=version <= _SCSI_2)


def check_cdb(cdb: bytes, disk: DiskProperties, report: Report) -> None:
    """Report the reserved bits of a CDB, and the fields that are invalid for ``disk``."""
    if cdb[0] >> 5 in GROUPS_WITHOUT_LENGTH:
        return

    name = identify_command(cdb).name
    control = cdb_length(cdb[0]) - 1
    masks = enumerate(bytes.fromhex(_RESERVED_BITS.get(cdb[0], "")), 1)
    for at, mask in (*masks, (control, _CONTROL_RESERVED)):
        if at == 1 and disk.allows_lun_in_cdb:
            mask &= ~SCSI_2_LUN
        if cdb[at] & mask:
            report(Rule.CDB_RESERVED, f"byte {at} of {name}", f"has the reserved bits {cdb[at] & mask:02X}h")

    if cdb[control] & _NACA and not disk.allows_naca:
        report(Rule.ACA, name, "has NACA, but the LU does not support ACA")
    if cdb[0] == OperationCode.INQUIRY and cdb[2] and not cdb[1] & 3:  # EVPD, or the obsolete CMDDT
        report(Rule.INQUIRY_PAGE, "PAGE CODE", f"is {cdb[2]:02X}h without EVPD")


def check_blocks(pdu: ScsiCommandPdu, disk: DiskProperties, report: Report) -> None:
    """Check a command that has an LBA and a length in its CDB. Other commands pass."""
    command = identify_command(pdu.cdb)
    name = command.name
    family = command.family
    if family not in _LIMITS:
        return

    _, lba, blocks = decode_block_cdb(pdu.cdb)
    if family == "WRITE ATOMIC":
        blocks &= 0xFFFF  # without ATOMIC BOUNDARY
    if family == "WRITE SAME" and not blocks:
        if disk.limits.wsnz:
            report(Rule.WRITE_SAME_LIMIT, name, "has 0 blocks, but WSNZ is set")
            return
        # 0 stands for all blocks up to the end of the LU.
        blocks = max((disk.block_count or 0) - lba, 0)

    _check_range(name, lba, blocks, disk, report)
    _check_limit(*_LIMITS[family], name, blocks, disk, report)

    # The iSCSI header must agree with the CDB on the length and the direction.
    if family in _TRANSFERS and disk.block_length is not None:
        length = blocks * disk.block_length
        expected = pdu.expected_data_transfer_length
        if length != expected:
            report(Rule.EXPECTED_LENGTH, name, f"transfers {length} bytes, but the PDU expects {expected}")
        if length and not (pdu.read if family == "READ" else pdu.write):
            report(Rule.COMMAND_FLAGS, name, f"has R={pdu.read:d} and W={pdu.write:d}")


def check_unmap(cdb: bytes, parameters: bytes, disk: DiskProperties, report: Report) -> None:
    ranges = list_block_ranges(cdb, parameters)
    for lba, blocks in ranges:
        _check_range("UNMAP", lba, blocks, disk, report)
    _check_limit(Rule.UNMAP_LIMIT, "maximum_unmap_lba_count", "UNMAP", sum(each[1] for each in ranges), disk, report)
    _check_limit(Rule.UNMAP_LIMIT, "maximum_unmap_block_descriptor_count", "UNMAP", len(ranges), disk, report)


def _check_range(name: str, lba: int, blocks: int, disk: DiskProperties, report: Report) -> None:
    if disk.block_count is not None and lba + blocks > disk.block_count:
        report(Rule.LBA_RANGE, name, f"has {blocks} blocks at LBA {lba}, but the LU has {disk.block_count} blocks")


def _check_limit(rule: Rule, field: str, name: str, count: int, disk: DiskProperties, report: Report) -> None:
    limit = getattr(disk.limits, field)
    if count > limit and limit not in _UNLIMITED:
        report(rule, field.upper().replace("_", " "), f"is {limit}, but {name} has {count}")
