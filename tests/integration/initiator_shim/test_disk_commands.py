"""The typed methods of a device, and ``send()`` with a name or a pyscsi command, against a running array."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from pyscsi.pyscsi.scsi_cdb_readcapacity10 import ReadCapacity10
from pyscsi.pyscsi.scsi_enum_command import sbc

from initiator_shim.named_commands import STANDARD_COMMANDS, list_fields
from pairvol.testing import (
    AccessState,
    ArrayFactory,
    BlockLimits,
    Capacity,
    CheckCondition,
    DesignatorType,
    Device,
    InquiryData,
    IscsiArray,
    LbaStatus,
    LogPage,
    MalformedReply,
    ModeField,
    PersistentReserveOut,
    PrOutAction,
    Provisioning,
    Reservation,
    ReservationConflict,
    ReservationType,
    ScsiStatus,
    SessionLost,
    UserError,
    VpdPage,
)

pytestmark = pytest.mark.sample("none")

BLOCK = b"x" * 512
EXCLUSIVE = ReservationType.EXCLUSIVE_ACCESS


def test_data_methods_use_the_block_size_and_the_shortest_cdb(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory("32T,block=4096")
    disk = array.device()
    data = b"a" * 4096 + b"b" * 4096

    for lba in 7, 1 << 32:
        disk.write(lba, data, fua=True)
        disk.synchronize_cache(lba, 2)
        assert disk.read(lba + 1) == data[4096:]

    families = "WRITE", "SYNCHRONIZE CACHE", "READ"
    assert [each.name for each in array.commands] == [f"{name}({size})" for size in (10, 16) for name in families]
    assert array.commands[0].cdb[:10] == bytes.fromhex("2a 08 00000007 00 0002 00")


def test_device_of_a_script_reads_the_block_size_only_at_its_login(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory("8M,block=4096")
    with Device(array.url) as disk:
        array.clear_commands()
        array.unit_attention("capacity data has changed")
        assert disk.submit("READ(10)").result().sense == "capacity data has changed"
        assert len(disk.read(0) + disk.read(1)) == 8192
    assert {each.name for each in array.commands} == {"READ(10)"}


def test_block_size_is_read_without_taking_the_first_unit_attention(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory("8M,block=4096")
    with Device(array.url, clear_unit_attention=False) as disk:
        assert disk.send("WRITE(10)", write=bytes(4096)).sense == "UNIT ATTENTION"
        assert len(disk.send("READ(10)").data) == 4096
    assert [each.name for each in array.commands if each.isid == disk.isid] == ["WRITE(10)", "READ(10)"]


def test_disk_that_refuses_read_capacity_gets_the_command_of_send(iscsi_array: IscsiArray) -> None:
    iscsi_array.fail(on="any", sense="NOT READY, standby")
    with Device(iscsi_array.url) as disk:
        assert disk.send("READ(10)").sense == "standby"
        assert iscsi_array.commands[-1].name == "READ(10)"
        with pytest.raises(CheckCondition):
            assert disk.block_size


def test_session_that_is_lost_at_read_capacity_fails_the_login(iscsi_array: IscsiArray) -> None:
    iscsi_array.fault("disconnect", on="READ CAPACITY(10)")
    with pytest.raises(SessionLost):
        Device(iscsi_array.url)
    with Device(iscsi_array.url, block_size=512) as disk:
        assert disk.send("READ(10)")


def test_device_of_a_fixture_has_the_block_size_of_a_later_volume(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device(lun=1, retry_unit_attention=True)
    assert disk.send("READ(10)").sense == "logical unit not supported"
    iscsi_array.add_volume("8M,block=4096")
    assert len(disk.read(0)) == 4096


def test_short_read_raises(iscsi_array: IscsiArray) -> None:
    iscsi_array.fault("short=1024", on="read")
    with pytest.raises(MalformedReply, match="only 1024 of 4096 bytes"):
        iscsi_array.device().read(0, 8)


@pytest.mark.parametrize(
    ("on", "page", "data", "method"),
    [
        ("INQUIRY", VpdPage.BLOCK_LIMITS, "00 80 0002 5331", Device.vpd_block_limits),
        ("MODE SENSE", None, "000a 000000000000 0a 02 04 00", lambda disk: disk.mode_sense(ModeField.WCE)),
        ("LOG SENSE", None, "02 00 0000", lambda disk: disk.log_sense(LogPage.READ_ERROR_COUNTERS)),
    ],
)
def test_reply_with_another_page_raises(
    iscsi_array: IscsiArray, on: str, page: int | None, data: str, method: Callable[[Device], object]
) -> None:
    iscsi_array.reply(on, page=page, data=bytes.fromhex(data))
    with pytest.raises(MalformedReply, match="the reply has the page"):
        method(iscsi_array.device())


def test_vendor_specific_cdb_can_have_one_byte(iscsi_array: IscsiArray) -> None:
    assert iscsi_array.device().send("c1").sense == "ILLEGAL REQUEST"


@pytest.mark.parametrize("name", STANDARD_COMMANDS)
def test_each_command_is_understood_by_the_array(iscsi_array_factory: ArrayFactory, name: str) -> None:
    array = iscsi_array_factory("1M")
    disk = array.device()
    needed: dict[str, dict[str, Any]] = {
        "COMPARE AND WRITE": {"write": bytes(1024)},
        "PERSISTENT RESERVE OUT/REGISTER AND MOVE": {"to": disk.read_nexus()},
        "READ BUFFER(10)": {"mode": 2},
        "WRITE BUFFER": {"mode": 2},
        "SANITIZE/OVERWRITE": {"write": bytes.fromhex("01 00 0001 00")},
    }
    fields = list_fields(STANDARD_COMMANDS[name])
    arguments: dict[str, Any] = {"pr_type": EXCLUSIVE} if "pr_type" in fields else {}
    if "WRITE" in name and "blocks" in fields:
        arguments["write"] = BLOCK

    reply = disk.send(name, **needed.get(name, arguments))

    # No copy has the default list identifier, and the volume is not encrypted.
    is_invalid_here = name.endswith(("COPY STATUS", "RECEIVE DATA", "SEGMENT DETAILS", "CRYPTOGRAPHIC ERASE"))
    assert reply.sense == ("invalid field in CDB" if is_invalid_here else None)
    assert reply.residual >= 0
    assert array.commands[-1].full_name == name
    assert array.violations == []


def test_send_takes_a_pyscsi_command_and_raises_for_no_status(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    command = ReadCapacity10(sbc.READ_CAPACITY_10)
    assert disk.send(command).data == command.datain
    command.unmarshall()
    assert command.result["block_length"] == 512

    reserve = PersistentReserveOut(service_action=PrOutAction.RESERVE, pr_type=EXCLUSIVE, reservation_key=1)
    assert disk.send(reserve).status is ScsiStatus.RESERVATION_CONFLICT


async def test_cancelled_coroutine_aborts_its_command(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    held = iscsi_array.hold(on="read")
    reading = asyncio.create_task(disk.send_async("READ(10)", lba=3))
    await asyncio.to_thread(held.wait)

    reading.cancel()
    await asyncio.wait([reading])

    assert (await disk.send_async("TEST UNIT READY")).is_good
    assert "ABORT TASK" in [each.name for each in iscsi_array.requests]


def test_methods_can_be_called_from_several_threads(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()

    def write_and_read(lba: int) -> bytes:
        disk.write(lba, bytes([lba]) * 512)
        disk.inquiry()
        return disk.read(lba)[:1]

    with ThreadPoolExecutor(8) as threads:
        assert b"".join(threads.map(write_and_read, range(200))) == bytes(range(200))


def test_identity_of_a_volume(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory(["8M,vendor=ACME,product=Disk 9", "8M,lun=300"])
    disk = array.device()
    assert (disk.inquiry().vendor, disk.inquiry().product) == ("ACME", "Disk 9")
    assert (disk.read_capacity().blocks, disk.read_capacity().block_size) == (16384, 512)
    assert disk.report_luns() == [0, 300]
    (naa,) = (each for each in disk.vpd_device_identification() if each.designator_type is DesignatorType.NAA)
    assert naa.value.hex() == array.volume().wwid[1:]
    assert LogPage.READ_ERROR_COUNTERS in disk.log_supported_pages()


# The replies follow the tables of SPC-4 and SBC-3, and neighbouring fields have different values.
@pytest.mark.parametrize(
    ("on", "data", "method", "result"),
    [
        (
            "INQUIRY",
            "25 80 05 02 1f 20 00 00" + b"VENDOR  PRODUCT         1.0 ".hex(),
            Device.inquiry,
            InquiryData("VENDOR", "PRODUCT", "1.0", 1, 5, version=5, rmb=True, tpgs=2, multip=False),
        ),
        (
            "READ CAPACITY(16)",
            "0000000100000000 00000200 00 03 8007" + "00" * 16,
            Device.read_capacity,
            Capacity((1 << 32) + 1, 512, 4096, lowest_aligned_lba=7, lbpme=True, lbprz=False),
        ),
        ("INQUIRY", "00 80 0006 202053313233", Device.vpd_unit_serial_number, "S123"),
        (
            "INQUIRY",
            "00 b0 002c 01 02 0003 00000004 00000005 00000006 00000007 00000008 00000009 8000000a 000000010000000b"
            " 0000000c",
            Device.vpd_block_limits,
            BlockLimits(True, 2, 3, 4, 5, 7, 8, 9, 10, (1 << 32) + 11, 12),
        ),
        (
            "INQUIRY",
            "00 b0 000c 00 02 0003 00000004 00000005",
            Device.vpd_block_limits,
            BlockLimits(False, 2, 3, 4, 5, 0, 0, 0, None, 0, 0),
        ),
        (
            "INQUIRY",
            "00 b2 0004 00 a2 02 00",
            Device.vpd_logical_block_provisioning,
            Provisioning(True, False, True, False, True, 2),
        ),
        (
            "INQUIRY",
            "00 b2 0004 00 44 01 00",
            Device.vpd_logical_block_provisioning,
            Provisioning(False, True, False, True, False, 1),
        ),
        (
            "GET LBA STATUS",
            "00000034 00000000 0000000000000000 00000008 00000000 0000000000000008 00000002 02000000 0000",
            Device.get_lba_status,
            [LbaStatus(0, 8, 0), LbaStatus(8, 2, 2)],
        ),
        (
            "REPORT LUNS",
            "00000018 00000000 0002000000000000 412c000000000000 0001000000000000",
            Device.report_luns,
            [1, 2, 300],
        ),
        (
            "LOG SENSE",
            "03 00 000d 0005 02 01 07 0006 02 04 00000102",
            lambda disk: disk.log_sense(LogPage.READ_ERROR_COUNTERS),
            {5: 7, 6: 0x102},
        ),
        (
            "MODE SENSE(10)",
            "001a 00 00 0000 0008 0000000000000200 8a 0a 00 06 00 00 0000 0000 0000",  # a block descriptor despite DBD
            lambda disk: disk.mode_sense(ModeField.QERR),
            3,
        ),
    ],
)
def test_reply_is_decoded(
    iscsi_array: IscsiArray, on: str, data: str, method: Callable[[Device], object], result: object
) -> None:
    reply = bytes.fromhex(data)
    is_vpd_page = on == "INQUIRY" and method is not Device.inquiry
    iscsi_array.reply(on, data=reply, page=reply[1] if is_vpd_page else None)
    assert method(iscsi_array.device()) == result


@pytest.mark.parametrize(
    ("field", "page"),
    [
        (ModeField.AWRE, "01 0a 80"),
        (ModeField.ARRE, "01 0a 40"),
        (ModeField.WCE, "08 12 04"),
        (ModeField.RCD, "08 12 01"),
        (ModeField.TST, "0a 0a 20"),
        (ModeField.D_SENSE, "0a 0a 04"),
        (ModeField.QERR, "0a 0a 00 02"),
        (ModeField.UA_INTLCK_CTRL, "0a 0a 00 00 10"),
        (ModeField.SWP, "0a 0a 00 00 08"),
        (ModeField.TAS, "0a 0a 00 00 00 40"),
        (ModeField.DEXCPT, "1c 0a 08"),
        (ModeField.MRIE, "1c 0a 00 01"),
    ],
)
def test_mode_field_is_at_its_place_in_the_standard(iscsi_array: IscsiArray, field: ModeField, page: str) -> None:
    data = bytes.fromhex("001a 000000000000" + page).ljust(28, b"\0")
    iscsi_array.reply("MODE SENSE(10)", page=data[8], data=data)
    assert iscsi_array.device().mode_sense(field) == 1


@pytest.mark.parametrize(
    "method",
    [
        Device.inquiry,
        Device.read_capacity,
        Device.report_luns,
        Device.request_sense,
        Device.vpd_block_limits,
        Device.get_lba_status,
        Device.report_target_port_groups,
        Device.pr_read_keys,
        Device.pr_read_reservation,
        Device.pr_read_full_status,
        Device.pr_report_capabilities,
        Device.log_supported_pages,
        lambda disk: disk.mode_sense(ModeField.WCE),
    ],
)
@pytest.mark.parametrize("data", ["", "00 08 00 10 00 00 00 10 00"])
def test_truncated_reply_raises(iscsi_array: IscsiArray, method: Callable[[Device], object], data: str) -> None:
    on = "INQUIRY", "READ CAPACITY", "REPORT LUNS", "REQUEST SENSE", "GET LBA STATUS", "REPORT TARGET PORT GROUPS"
    truncated = bytes.fromhex(data)[: 7 if method is Device.pr_report_capabilities else None]
    if method is Device.vpd_block_limits:
        iscsi_array.reply("INQUIRY", page=VpdPage.BLOCK_LIMITS, data=truncated)
    else:
        iscsi_array.reply([*on, "PERSISTENT RESERVE IN", "LOG SENSE", "MODE SENSE"], data=truncated)
    with pytest.raises(MalformedReply):
        method(iscsi_array.device())


def test_mode_select_changes_only_its_field(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    assert (disk.mode_sense(ModeField.SWP, changeable=True), disk.mode_sense(ModeField.TAS, changeable=True)) == (1, 0)

    disk.mode_select(ModeField.D_SENSE, True)
    disk.mode_select(ModeField.SWP, True)

    assert [disk.mode_sense(field) for field in (ModeField.D_SENSE, ModeField.SWP, ModeField.WP)] == [1, 1, 1]
    with pytest.raises(CheckCondition, match=r"WRITE\(10\): DATA PROTECT") as failure:
        disk.write(0, BLOCK)
    assert failure.value.sense == "logical unit software write protected"


def test_persistent_reservation_from_registration_to_clear(iscsi_array: IscsiArray) -> None:
    first = iscsi_array.device(host="first", retry_unit_attention=True)
    second = iscsi_array.device(host="second", retry_unit_attention=True)
    first.pr_register(1, aptpl=True)
    assert first.pr_report_capabilities().ptpl_a
    first.pr_register(3, old_key=1)
    second.pr_register_and_ignore_existing_key(2)
    assert (sorted(first.pr_read_keys()), first.pr_read_generation()) == ([2, 3], 3)

    first.pr_reserve(3, EXCLUSIVE)
    assert second.pr_read_reservation() == Reservation(3, EXCLUSIVE)
    second.pr_preempt(2, 3, ReservationType.WRITE_EXCLUSIVE)
    assert first.pr_read_reservation() == Reservation(2, ReservationType.WRITE_EXCLUSIVE)
    with pytest.raises(ReservationConflict):
        first.pr_preempt_and_abort(3, 2, EXCLUSIVE)
    assert iscsi_array.commands[-1].action == "PREEMPT AND ABORT"

    second.pr_release(2, ReservationType.WRITE_EXCLUSIVE)
    assert (second.pr_read_reservation(), second.pr_read_keys()) == (None, [2])
    second.pr_clear(2)
    assert second.pr_read_full_status() == []


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda disk: disk.read(-1), "lba=-1 must be"),
        (lambda disk: disk.write(0, b"short"), "data has 5 bytes, but must be whole blocks of 512"),
        (lambda disk: disk.write(0, "text"), "data must be bytes"),
        (lambda disk: disk.write_same(0, 8, 2 * BLOCK), "must be one block"),
        (lambda disk: disk.compare_and_write(0, BLOCK, 3 * BLOCK), "must be as long as expected"),
        (lambda disk: disk.compare_and_write(0, 256 * BLOCK, 256 * BLOCK), "blocks=256 must be a number from 0 to 255"),
        (lambda disk: disk.unmap(0, 1 << 32), "blocks=4294967296 must be"),
        (lambda disk: disk.pr_register(b"key"), "reservation_key=b'key' must be"),
        (lambda disk: disk.pr_reserve(1, 16), "pr_type=16 must be"),
        (lambda disk: disk.vpd_page(256), "page_code=256 must be"),
        (lambda disk: disk.mode_sense("WCE"), "must be a member of ModeField"),
        (lambda disk: disk.mode_select(ModeField.WP, True), "WP is read-only"),
        (lambda disk: disk.mode_select(ModeField.WCE, 2), "WCE=2 must be a number from 0 to 1"),
        (lambda disk: disk.set_target_port_groups({1: "standby"}), "state='standby' must be"),
        (lambda disk: disk.send("00 00 00 00 00 00", lba=1), "lba= needs the name of a command"),
        (lambda disk: disk.send(PersistentReserveOut(), read=8), "omit read= and write="),
    ],
)
def test_invalid_argument_is_named_and_changes_nothing(
    iscsi_array: IscsiArray, call: Callable[[Device], object], message: str
) -> None:
    with pytest.raises(UserError, match=message):
        call(iscsi_array.device())
    assert {each.name for each in iscsi_array.commands} <= {"MODE SENSE(10)"}


def test_array_takes_names_in_place_of_codes(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    iscsi_array.fail(on="read", sense="NOT READY, becoming ready", times=1)
    assert disk.send("READ(10)").sense == "2/04/01"

    iscsi_array.reply("INQUIRY", page=VpdPage.UNIT_SERIAL_NUMBER, data=b"\0\x80\0\x02S1")
    assert disk.vpd_unit_serial_number() == "S1"

    iscsi_array.port(1).alua = AccessState.STANDBY
    assert disk.request_sense() == "asymmetric access state changed"
    assert disk.send("READ(10)").sense == "2/04/0B"


def test_submitted_command_refuses_the_comparison_with_a_status(iscsi_array: IscsiArray) -> None:
    pending = iscsi_array.device().submit("READ(10)")
    for other in ("GOOD", 0, pending.result()):
        with pytest.raises(UserError, match=r"use result\(\)"):
            assert pending != other
    assert pending in {pending}


def test_reservation_type_can_be_given_by_name(iscsi_array: IscsiArray) -> None:
    disk = iscsi_array.device()
    disk.pr_register(1)
    with pytest.raises(UserError, match="not a name of ReservationType; use one of WRITE EXCLUSIVE, "):
        disk.pr_reserve(1, "EXCLUSIVE")
    disk.pr_reserve(1, "WRITE EXCLUSIVE")
    assert disk.pr_read_reservation().pr_type == 1
