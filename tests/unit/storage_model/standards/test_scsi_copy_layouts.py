"""The layouts of third-party copy, against parameter data that sg3_utils 1.46 sends or decodes."""

import pytest

from storage_model.standards import scsi_copy as copy
from storage_model.standards.scsi_copy import CopyCommandStatus, CopyRequest, Cscd, ListIdUsage, Segment
from storage_model.standards.scsi_pages import Designator, DesignatorType

SOURCE = bytes.fromhex("6122232425262728292a2b2c2d2e2f30")
DESTINATION = bytes.fromhex("6142434445464748494a4b4c4d4e4f50")


def test_parameter_list_is_what_sg_xcopy_sends() -> None:
    """_HEADER, _CSCD and _SEGMENT: ``sg_xcopy list_id=7 id_usage=discard dc=1``, with the second WWID changed."""
    data = bytes.fromhex(
        "07 11 0040 00000000 0000001c 00000000"
        f"e4 00 0000 01 03 00 10 {SOURCE.hex()} 00000000 00 000200"
        f"e4 00 0000 01 03 00 10 {DESTINATION.hex()} 00000000 00 000200"
        "02 02 0018 0000 0001 0000 0102 0000000011121314 0000000021222324"
    )
    cscds = tuple(Cscd(Designator(DesignatorType.NAA, wwid), block_length=512) for wwid in (SOURCE, DESTINATION))
    segment = Segment(0, 1, blocks=0x0102, source_lba=0x11121314, destination_lba=0x21222324, counts_destination=True)
    assert copy.parse_copy_request(data) == CopyRequest(cscds, (segment,), 7, ListIdUsage.DISCARD)


@pytest.mark.parametrize(("byte_1", "is_null", "peripheral_type"), [("20", True, 0), ("05", False, 5)])
def test_fields_that_sg_xcopy_leaves_zero_follow_the_standard(byte_1: str, is_null: bool, peripheral_type: int) -> None:
    """NUL and PERIPHERAL DEVICE TYPE (SPC-4 6.4.5.1), and a source other than the first CSCD, with CAT (6.4.6.5)."""
    data = bytes.fromhex(
        "00 00 0020 00000000 0000001c 00000000"
        f"e4 {byte_1} 0000 01 03 00 10 {SOURCE.hex()} 00000000 00 000200"
        "02 01 0018 0304 0506 0000 0102 0000000011121314 0000000021222324"
    )
    cscd = Cscd(Designator(DesignatorType.NAA, SOURCE), 512, is_null, peripheral_type)
    segment = Segment(0x0304, 0x0506, 0x0102, 0x11121314, 0x21222324)
    assert copy.parse_copy_request(data) == CopyRequest((cscd,), (segment,))


def test_operating_parameters_are_where_sg_copy_results_reads_them() -> None:
    data = "0000002a 01 000000 0040 0040 00000f00 10000000 00000000 00000000 00000000 0000 0010 10 0c 00 00 000000"
    assert copy.operating_parameters(block_length=4096) == bytes.fromhex(data + "02 02 e4")


def test_each_operating_parameter_is_where_sg_copy_results_reads_it() -> None:
    """Many of the array's own values are equal, so its data cannot show their order."""
    parameters = {
        "available_data": 0x2A,
        "snlid": 1,
        "maximum_cscd_descriptors": 2,
        "maximum_segment_descriptors": 3,
        "maximum_descriptor_list_length": 4,
        "maximum_segment_length": 5,
        "maximum_inline_data_length": 6,
        "held_data_limit": 7,
        "maximum_stream_device_transfer_size": 8,
        "total_concurrent_copies": 9,
        "maximum_concurrent_copies": 10,
        "data_segment_granularity": 11,
        "inline_data_granularity": 12,
        "held_data_granularity": 13,
        "implemented_descriptors": b"\x02\xe4",
    }
    data = "0000002a 01 000000 0002 0003 00000004 00000005 00000006 00000007 00000008 0000 0009 0a 0b 0c 0d 000000"
    assert copy._OPERATING_PARAMETERS.build(parameters) == bytes.fromhex(data + "02 02 e4")


def test_copy_status_is_where_sg_copy_results_reads_it() -> None:
    """_COPY_STATUS, with a transfer count in KiB."""
    status = copy.copy_status(CopyCommandStatus.FAILED, segments_processed=0x0102, transferred_bytes=0x11121314 << 10)
    assert status == bytes.fromhex("00000008 02 0102 01 11121314")


def test_failure_details_are_where_sg_copy_results_reads_them() -> None:
    sense = bytes.fromhex("70000a000000000a000000000d0100000000")
    data = bytes.fromhex("0000004a") + bytes(52) + bytes.fromhex("02 00 0012") + sense
    assert copy.failed_segment_details(sense) == data


def test_third_party_copy_page_is_where_sg_vpd_reads_it() -> None:
    descriptors = [
        "0001 0008 07 830100 84020003",  # supported commands
        "0004 001c 00000000 0040 0040 00000f00 00000000" + "00" * 12,  # parameter data
        "0008 0004 02 02e4 00",  # supported descriptors
        "000c 0004 0002 ffff",  # supported CSCD IDs
        "8001 0020 00000010 00000010 10000000 0c 00" + "00" * 18,  # general copy operations
        "c001 001c" + "00" * 28,  # held data
    ]
    body = copy.third_party_copy_page([(0x83, [0x00]), (0x84, [0x00, 0x03])], block_length=4096)
    assert body == bytes.fromhex("".join(descriptors))
