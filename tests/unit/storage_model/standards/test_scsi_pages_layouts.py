"""The layouts of INQUIRY, VPD and capacity data, against bytes that sg3_utils 1.46 decodes to the same values."""

import pytest

from storage_model.standards import scsi_pages as pages
from storage_model.standards.scsi_pages import Designator, DesignatorType, VpdPage

PORT_NAME = bytes.fromhex("53 98 00 14") + b"iqn.a:b,t,0x0102\0\0\0\0"


@pytest.mark.parametrize(
    ("options", "first_bytes"),
    [
        ({"removable": True}, "00 80 06 12 5b 38 00 02"),
        ({"ports": 2}, "00 00 06 12 5b 38 10 02"),
        ({"present": False}, "7f 00 06 12 5b 38 00 02"),
    ],
    ids=["RMB", "MULTIP", "no LU"],
)
def test_standard_inquiry_data_is_where_sg_inq_reads_it(options: dict, first_bytes: str) -> None:
    """STANDARD_INQUIRY: ``sg_inq --descriptors`` shows SPC-4, HISUP, TPGS 3, 3PC and CMDQUE."""
    names = b"VENDOR  " + b"PRODUCT         " + b"REV1"
    versions = bytes.fromhex("00a0 0960 0460 04c0")  # SAM-5, iSCSI, SPC-4, SBC-3
    data = bytes.fromhex(first_bytes) + names + bytes(22) + versions + bytes(30)
    assert pages.standard_inquiry("VENDOR", "PRODUCT", "REV1", **options) == data


def test_designators_are_where_sg_vpd_reads_them() -> None:
    designators = [
        Designator(DesignatorType.NAA, bytes.fromhex("5122232425262728")),
        Designator(DesignatorType.T10_VENDOR_ID, b"VENDOR  "),
        *pages.port_designators("iqn.a:b", 0x0102),
    ]
    header = bytes.fromhex("00 83 004c")
    descriptors = [
        bytes.fromhex("01 03 00 08 5122232425262728"),
        bytes.fromhex("02 01 00 08") + b"VENDOR  ",
        bytes.fromhex("51 94 00 04 00000102"),  # relative target port
        bytes.fromhex("51 95 00 04 00000102"),  # target port group
        PORT_NAME,
        bytes.fromhex("53 a8 00 08") + b"iqn.a:b\0",  # target device
    ]
    body = b"".join(descriptors)

    assert [designator.encode() for designator in designators] == descriptors
    assert pages.vpd_page(VpdPage.DEVICE_IDENTIFICATION, body) == header + body

    decoded = pages.decode_designators(header + body)
    assert decoded == designators
    assert [designator.code_set for designator in decoded] == [1, 2, 1, 1, 3, 3]
    assert pages.split_designators(body) == descriptors
    assert pages.split_vpd_pages(2 * (header + body)) == 2 * [header + body]


def test_scsi_ports_are_where_sg_vpd_reads_them() -> None:
    assert pages.scsi_ports("iqn.a:b", [0x0102]) == bytes.fromhex("0000 0102 0000 0000 0000 0018") + PORT_NAME


def test_block_limits_are_where_sg_vpd_reads_them() -> None:
    limits = {
        "wsnz": 0x01,
        "maximum_compare_and_write_length": 0x02,
        "optimal_transfer_length_granularity": 0x0304,
        "maximum_transfer_length": 0x11121314,
        "optimal_transfer_length": 0x21222324,
        "maximum_prefetch_length": 0x31323334,
        "maximum_unmap_lba_count": 0x41424344,
        "maximum_unmap_block_descriptor_count": 0x51525354,
        "optimal_unmap_granularity": 0x61626364,
        "unmap_granularity_alignment": 0x71727374,
        "maximum_write_same_length": 0x0102030405060708,
        "maximum_atomic_transfer_length": 0x15161718,
        "atomic_alignment": 0x25262728,
        "atomic_transfer_length_granularity": 0x35363738,
        "maximum_atomic_transfer_length_with_atomic_boundary": 0x45464748,
        "maximum_atomic_boundary_size": 0x55565758,
    }
    body = bytes.fromhex(
        "01 02 0304 11121314 21222324 31323334 41424344 51525354 61626364 71727374"
        "0102030405060708 15161718 25262728 35363738 45464748 55565758"
    )
    assert pages.BLOCK_LIMITS.build(limits) == body
    assert pages.BLOCK_LIMITS.parse(body) == limits


def test_features_are_where_sg_vpd_reads_them() -> None:
    # HEADSUP, ORDSUP and SIMPSUP; V_SUP; LUICLR
    assert bytes.fromhex("00 07 01 01") + bytes(56) == pages.EXTENDED_INQUIRY_BODY
    # LBPU, LBPWS, LBPWS10, LBPRZ and ANC_SUP; thin provisioned
    assert bytes.fromhex("00 e6 02 00") == pages.THIN_PROVISIONING_BODY

    # A non-rotating medium; WABEREQ 1 or WACEREQ 1
    encode = pages.block_device_characteristics
    assert encode(block_erase=True, cryptographic_erase=False) == bytes.fromhex("0001 00 40") + bytes(56)
    assert encode(block_erase=False, cryptographic_erase=True) == bytes.fromhex("0001 00 10") + bytes(56)


def test_capacity_is_where_sg_readcap_reads_it() -> None:
    short = {"last_lba": 0x01020304, "block_length": 4096}
    assert pages.READ_CAPACITY_10.build(short) == bytes.fromhex("01020304 00001000")

    long = {"last_lba": 0x0102030405060708, "block_length": 4096, "protection": 3, "exponents": 4}
    for provisioning, bytes_14_and_15 in ((pages.LBPME, "8000"), (pages.LBPME_LBPRZ, "c000")):
        data = bytes.fromhex("0102030405060708 00001000 03 04" + bytes_14_and_15) + bytes(16)
        assert pages.READ_CAPACITY_16.build({**long, "provisioning": provisioning}) == data


def test_lba_status_is_where_sg_get_lba_status_reads_it() -> None:
    """_LBA_STATUS_DESCRIPTOR, after the header."""
    extents = [
        (0x0102030405060708, 0x11121314, pages.LBA_STATUS_DEALLOCATED),
        (0x2122232425262728, 0x31323334, pages.LBA_STATUS_MAPPED),
    ]
    data = "00000024 00000000  0102030405060708 11121314 01 000000  2122232425262728 31323334 00 000000"
    assert pages.lba_status(extents) == bytes.fromhex(data)


def test_luns_are_where_sg_luns_reads_them() -> None:
    assert pages.report_luns([5, 291]) == bytes.fromhex("00000010 00000000 0005000000000000 4123000000000000")


def test_unmap_parameter_list_is_what_sg_unmap_sends() -> None:
    sent = bytes.fromhex("0016 0010 00000000  0000000102030405 00000607 00000000")
    assert pages.unmap_parameter_list([(0x0102030405, 0x607)]) == sent
