"""The results of pyscsi's methods on a ``Device``, against the bytes on the wire."""

import pytest
from pyscsi.pyscsi.scsi import SCSI

from pairvol.testing import ArrayFactory, IscsiArray, MalformedReply, ModeField

pytestmark = pytest.mark.sample("none")


def test_all_luns_are_reported_by_number(iscsi_array_factory: ArrayFactory) -> None:
    luns = [*range(13), 300]  # more than fit pyscsi's 96 bytes
    scsi = SCSI(iscsi_array_factory([f"1M,lun={lun}" for lun in luns]).device(), 512)
    assert scsi.reportluns().result["luns"] == [{f"lun{index}": lun} for index, lun in enumerate(luns)]
    assert scsi.reportluns(alloclen=28).result["luns"] == [{"lun0": 0}, {"lun1": 1}]


def test_each_field_of_block_limits(iscsi_array: IscsiArray) -> None:
    fields = "01 02 0003 00000004 00000005 00000006 00000007 00000008 00000009 8000000a 0000000b0000000c"
    iscsi_array.reply("INQUIRY", page=0xB0, data=bytes.fromhex(f"00 b0 003c {fields}").ljust(64, b"\0"))
    assert SCSI(iscsi_array.device(), 512).inquiry(evpd=1, page_code=0xB0).result == {
        "peripheral_qualifier": 0,
        "peripheral_device_type": 0,
        "page_code": 0xB0,
        "wsnz": 1,
        "max_caw_len": 2,
        "opt_xfer_len_gran": 3,
        "max_xfer_len": 4,
        "opt_xfer_len": 5,
        "max_pfetch_len": 6,
        "max_unmap_lba_count": 7,
        "max_unmap_bd_count": 8,
        "opt_unmap_gran": 9,
        "ugavalid": 1,
        "unmap_gran_alignment": 10,
        "max_ws_len": 0xB0000000C,
    }


def test_ata_information(iscsi_array: IscsiArray) -> None:
    signature = bytes.fromhex("34 00 50 01 02 03 04 05 00000000 06").ljust(20, b"\0")
    identify = (bytes.fromhex("0400 0000 37c8").ljust(20, b"\0") + b"ESIRLA".ljust(20)).ljust(512, b"\0")
    page = bytes.fromhex("00 89 0238 00000000") + b"VENDOR  PRODUCT         REV1" + signature + bytes(4) + identify
    iscsi_array.reply("INQUIRY", page=0x89, data=page)

    result = SCSI(iscsi_array.device(), 512).inquiry(evpd=1, page_code=0x89).result
    assert result["sat_product_identification"] == b"PRODUCT".ljust(16)
    assert result["signature"] == {"lba_low": 2, "lba_mid": 3, "lba_high": 4, "device": 5, "sector_count": 6}
    assert result["identify"]["serial_number"].strip() == b"SERIAL"
    assert result["identify"]["specific_config"] == 0xC837
    assert result["identify"]["general_config"] == {"ata_device": 0, "respose_incomplete": 1}


def test_long_device_identification_is_complete(iscsi_array_factory: ArrayFactory) -> None:
    disk = iscsi_array_factory(ports=2).device(port=2)
    assert len(disk.vpd_page(0x83)) > 96
    descriptors = SCSI(disk, 512).inquiry(evpd=1, page_code=0x83).result["designator_descriptors"]
    assert [each["designator_length"] for each in descriptors] == [
        len(each.value) for each in disk.vpd_device_identification()
    ]
    assert {"target_portal_group": 2} in [each["designator"] for each in descriptors]


@pytest.mark.parametrize("method", ["modesense6", "modesense10"])
def test_all_mode_pages_are_decoded(iscsi_array: IscsiArray, method: str) -> None:
    disk = iscsi_array.device()
    disk.mode_select(ModeField.SWP, 1)
    result = getattr(SCSI(disk, 512), method)(0x3F).result
    pages = {page["page_code"]: page for page in result["mode_pages"]}
    assert {0x01, 0x08, 0x0A, 0x1C} <= pages.keys()
    assert (pages[0x0A]["swp"], result["device_specific_parameter"] >> 7) == (1, 1)


def test_mode_select_returns(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    scsi = SCSI(disk, 512)
    control = scsi.modesense6(0x0A).result
    control["mode_pages"][0]["d_sense"] = 1
    scsi.modeselect6(control)
    assert disk.mode_sense(ModeField.D_SENSE) == 1

    with pytest.raises(disk.CheckCondition) as error:
        scsi.read16(1 << 40, 1)
    assert (error.value.response_code, error.value.asc) == (0x72, 0x21)


def test_truncated_fields_are_missing_and_not_zero(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    disk.write(0, b"x" * 512)
    scsi = SCSI(disk, 512)
    assert scsi.readcapacity16(alloclen=10).result == {"returned_lba": 131071}
    assert "max_ws_len" not in scsi.inquiry(evpd=1, page_code=0xB0, alloclen=40).result
    assert "product_identification" not in scsi.inquiry(alloclen=20).result
    assert scsi.modesense6(0x0A, alloclen=8).result["mode_pages"] == []
    assert len(scsi.getlbastatus(0, alloclen=32).result["lbas"]) == 1
    assert len(scsi.inquiry(evpd=1, page_code=0x83, alloclen=6).result["designator_descriptors"]) == 0


def test_incomplete_transfer_raises(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory(["8M", "8M,block=4096"])
    array.fault("short=512", on="read", lun=0)
    array.fault("short=512", on="write", lun=0)
    with pytest.raises(MalformedReply, match="512 bytes, and not 1024"):
        SCSI(array.device(), 512).read10(0, 2)
    with pytest.raises(MalformedReply, match="512 bytes, and not 1024"):
        SCSI(array.device(), 512).write10(0, 2, bytes(1024))
    with pytest.raises(MalformedReply, match="4096 bytes, and not 512"):
        SCSI(array.device(lun=1), 512).read10(0, 1)
