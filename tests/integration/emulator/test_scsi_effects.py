"""The effects of faults on SCSI commands, as an initiator sees them over TCP."""

import time
from collections.abc import Iterator

import pytest

from pairvol.testing import (
    ArrayFactory,
    Device,
    IscsiArray,
    ReservationType,
    ScsiStatus,
    TaskFunction,
    TaskFunctionResponse,
    UnusedFaultWarning,
    UserError,
    start_array,
)
from storage_model.protocol.pair_cdb import ADMIN_INITIATOR_NAME, PairControlOut, PairOut
from storage_model.requests import COMMANDS
from target.emulator.faults.fault import MAX_FAULTS
from target.scsi.commands.table import COMMAND_ROWS
from target.scsi.unit.command_row import CommandRow, DataDirection
from tests.support.fault_commands import abort, make_blocks, read_letters

pytestmark = pytest.mark.sample("none")


@pytest.fixture
def disk(iscsi_array: IscsiArray) -> Device:
    return iscsi_array.device(host="a")


@pytest.fixture(scope="module")
def shared() -> Iterator[tuple[IscsiArray, Device]]:
    with start_array() as array:
        yield array, array.device()


@pytest.mark.sample("one case")
@pytest.mark.parametrize("row", COMMAND_ROWS, ids=lambda row: str(COMMANDS[row.operation_code, row.service_action]))
def test_every_command_row_can_be_failed(shared: tuple[IscsiArray, Device], row: CommandRow) -> None:
    array, device = shared
    name = str(COMMANDS[row.operation_code, row.service_action])
    code = hex(row.operation_code) + ("" if row.service_action is None else f"/{row.service_action:#x}")
    cdb = bytes([row.operation_code, row.service_action or 0]).ljust(row.length, b"\0")
    for on in (name, code):
        with array.fail(on=on, sense="B/47/03") as fault:
            reply = device.send(cdb, write=b"busy" if row.direction is DataDirection.OUT else b"")
        assert (reply.sense, fault.hits, array.commands[-1].full_name) == ("B/47/03", 1, name)


@pytest.mark.parametrize(
    ("fault", "command", "fields", "sense", "lba"),
    [
        ("fail,on=read,lba=5", "READ(10)", {"lba": 3, "blocks": 4}, "3/11/00", 5),
        ("fail,on=write,lba=5,blocks=2", "WRITE(10)", {"lba": 6, "write": bytes(512)}, "3/0C/00", 6),
        ("fail,lba=5", "UNMAP", {"lba": 5, "blocks": 1}, "3/0C/00", 5),
        ("fail,on=flush", "SYNCHRONIZE CACHE(10)", {}, "3/0C/00", None),
        ("fail,lba=5,sense=4/44/00", "READ(10)", {"lba": 5}, "4/44/00", 5),
        ("fail,sense=2/04/01", "READ(10)", {"lba": 5}, "2/04/01", None),
        ("fail,on=any", "TEST UNIT READY", {}, "4/44/00", None),
        ("full", "WRITE(10)", {"write": bytes(512)}, "7/27/07", None),
    ],
)
def test_failed_command_has_the_sense_code_and_lba(iscsi_array, disk, fault, command, fields, sense, lba) -> None:
    iscsi_array.fault(fault)
    reply = disk.send(command, **fields)
    assert (reply.status, reply.sense, reply.sense.information) == (ScsiStatus.CHECK_CONDITION, sense, lba)


@pytest.mark.parametrize(
    ("options", "command", "fields", "is_accepted"),
    [
        ({}, "UNMAP", {}, True),
        ({"on": "write", "lba": 0}, "UNMAP", {}, True),
        ({}, "WRITE SAME(16)", {"unmap": True, "write": bytes(512)}, True),
        ({}, "WRITE SAME(16)", {"unmap": True, "write": b"y" * 512}, False),
        ({}, "WRITE SAME(10)", {"write": bytes(512)}, False),
        ({}, "UNMAP", {"anchor": True}, False),
        ({"on": "UNMAP"}, "UNMAP", {}, False),
        ({"on": "write+UNMAP"}, "UNMAP", {}, False),
        ({"on": "write+UNMAP"}, "WRITE SAME(16)", {"unmap": True, "write": bytes(512)}, True),
    ],
)
def test_full_disk_accepts_commands_that_free_space(iscsi_array, disk, options, command, fields, is_accepted) -> None:
    disk.write(0, b"x" * 512)
    fault = iscsi_array.full(**options)
    reply = disk.send(command, lba=0, blocks=1, **fields)
    assert (reply.is_good, fault.hits, read_letters(disk)) == ((True, 0, b"\0") if is_accepted else (False, 1, b"x"))


@pytest.mark.parametrize("status", ["BUSY", "RESERVATION CONFLICT", "TASK SET FULL", "ACA ACTIVE", "TASK ABORTED"])
def test_command_with_an_injected_status_is_not_executed(iscsi_array: IscsiArray, disk: Device, status: str) -> None:
    iscsi_array.fail(status=status, times=1)
    reply = disk.send("WRITE(10)", write=b"x" * 512)
    assert reply.status is iscsi_array.commands[-1].status is ScsiStatus[status.replace(" ", "_")]
    assert read_letters(disk) == b"\0"


@pytest.mark.parametrize("error", ["sense=1/17/01", "sense=0/00/00", "status=CONDITION MET"])
def test_command_that_reports_success_is_executed(iscsi_array: IscsiArray, disk: Device, error: str) -> None:
    iscsi_array.fault(f"fail,{error},times=2")
    written = disk.send("WRITE(10)", write=b"x" * 512)
    first = disk.send("READ(10)")
    second = disk.send("READ(10)")
    assert [each.is_good for each in (written, first, second)] == [False, False, True]
    assert first.data == second.data == b"x" * 512 and written.residual == first.residual == 0


def test_recovered_error_does_not_hide_a_real_error(iscsi_array: IscsiArray, disk: Device) -> None:
    iscsi_array.fail(sense="1/17/01")
    assert disk.send("READ(10)", lba=1 << 30).sense == "5/21/00"


@pytest.mark.parametrize("sense", ["3/11/00", (3, 0x11, 0), (3, 0x1100), [3, 0x11, 0]])
def test_sense_code_is_accepted_as_text_or_numbers(iscsi_array: IscsiArray, disk: Device, sense) -> None:
    iscsi_array.fail(on=[0x28, "flush"], sense=sense)
    assert disk.send("READ(10)").sense == disk.send("SYNCHRONIZE CACHE(10)").sense == "3/11/00"


def test_short_transfer_reports_a_residual(iscsi_array: IscsiArray, disk: Device) -> None:
    with iscsi_array.fault("short=700", on="write"):
        assert disk.send("WRITE(10)", write=make_blocks(b"abc")).residual == 1024
    assert read_letters(disk, 0, 3) == b"a\0\0"
    with iscsi_array.fault("short=512") as fault:
        reply = disk.send("READ(10)", blocks=4)
        assert (reply.is_good, reply.data, reply.residual) == (True, b"a" * 512, 1536)
        assert disk.send("READ(10)").residual == 0 and fault.hits == 1  # the second read is not longer than the limit


def test_corruption_changes_only_the_matching_blocks(iscsi_array_factory: ArrayFactory, tmp_path) -> None:
    array = iscsi_array_factory(f"1M,file={tmp_path}/disk", record=False)  # large reads could be sent without a copy
    disk = array.device()
    disk.write(0, b"a" * 512 * 256)
    with array.fault("corrupt", lba=1):
        assert disk.read(0, blocks=256)[511::512] == b"ab" + b"a" * 254
    with array.fault("corrupt", on="write"):
        disk.write(0, b"x" * 1024)
    assert disk.read(0, blocks=3)[511::512] == b"yya"


@pytest.mark.parametrize(
    ("effect", "stored"), [("hang", b"\0"), ("ignore", b"\0"), ("delay=3600", b"\0"), ("lose-reply", b"x")]
)
async def test_unanswered_command_can_be_aborted(
    iscsi_array: IscsiArray, disk: Device, effect: str, stored: bytes
) -> None:
    fault = iscsi_array.fault(effect, times=1)
    writing = disk.submit("WRITE(10)", write=b"x" * 512)
    fault.wait()
    disk.ping()  # a response to the write would arrive first
    await abort(iscsi_array, writing)
    iscsi_array.heal()
    assert read_letters(disk) == stored
    outcomes = {each.name: (each.status, each.duration is not None) for each in iscsi_array.requests}
    assert (outcomes["WRITE(10)"], outcomes["ABORT TASK"]) == ((None, True), (TaskFunctionResponse.COMPLETE, True))


def test_held_commands_run_in_order_when_released(iscsi_array: IscsiArray, disk: Device) -> None:
    with iscsi_array.hold(on="write") as held:
        writes = [disk.submit("WRITE(10)", write=letter * 512) for letter in (b"a", b"b", b"c")]
        held.wait(hits=3)
        assert read_letters(disk) == b"\0" and not any(each.done() for each in writes)
    assert all(each.result().is_good for each in writes) and read_letters(disk) == b"c"


def test_hang_ends_with_its_duration(iscsi_array: IscsiArray, disk: Device) -> None:
    begun = time.monotonic()
    fault = iscsi_array.hold(duration=0.2)
    assert disk.send("READ(10)").is_good and disk.send("READ(10)").is_good
    assert time.monotonic() - begun >= 0.2 and fault.hits <= 1


def test_delay_precedes_an_older_failure(iscsi_array: IscsiArray, disk: Device) -> None:
    iscsi_array.fail()
    iscsi_array.delay(0.05)
    assert disk.send("READ(10)").sense == "3/11/00"
    record = iscsi_array.commands[-1]
    assert record.faults == ("delay=0.05", "fail") and record.duration is not None and record.duration >= 0.049


def test_reset_aborts_a_held_command(iscsi_array: IscsiArray, disk: Device) -> None:
    other = iscsi_array.device(host="b")
    with iscsi_array.hold(on="write") as held:
        disk.submit("WRITE(10)", write=b"x" * 512)
        held.wait()
        assert other.task_management(TaskFunction.LOGICAL_UNIT_RESET) == TaskFunctionResponse.COMPLETE
    assert other.send("READ(10)").sense == "6/29/03" and read_letters(other) == b"\0"


@pytest.mark.parametrize("fault", ["fail,sense=1/17/01", "corrupt", "short=0", "lose-reply", "busy", "hang"])
def test_fault_does_not_bypass_a_reservation(iscsi_array: IscsiArray, disk: Device, fault: str) -> None:
    iscsi_array.device(host="b").send("RESERVE(6)")
    injected = iscsi_array.fault(fault, on="write")
    assert (disk.send("WRITE(10)", write=b"x" * 512).status, injected.hits) == (ScsiStatus.RESERVATION_CONFLICT, 0)


def test_held_write_of_a_preempted_host_is_not_executed(iscsi_array: IscsiArray, disk: Device) -> None:
    other = iscsi_array.device(host="b")
    for key, device in enumerate((disk, other), 1):
        device.pr_register(key)
    disk.pr_reserve(1, ReservationType.WRITE_EXCLUSIVE)
    with iscsi_array.hold(on="write", host="a") as held:
        late = disk.submit("WRITE(10)", write=b"x" * 512)
        held.wait()
        other.pr_preempt(2, 1, ReservationType.WRITE_EXCLUSIVE)
    assert late.result().status is ScsiStatus.RESERVATION_CONFLICT and read_letters(other) == b"\0"


def test_faults_never_match_the_commands_that_remove_them(iscsi_array: IscsiArray, disk: Device) -> None:
    everything = iscsi_array.fault("ignore", on="any+login+logout", port=1)
    for_lun = iscsi_array.fail(on="any", lun=0)
    with Device(iscsi_array.url, ADMIN_INITIATOR_NAME):
        assert disk.send(PairControlOut(PairOut.SET_FAULTS).encode()).is_good
    assert (everything.hits, for_lun.hits) == (0, 0)
    everything.remove()
    assert disk.send("READ(10)").is_good


def test_fault_matches_only_its_host_port_and_lun(iscsi_array_factory: ArrayFactory) -> None:
    array = iscsi_array_factory(["1M", "1M"], ports=2)
    array.busy(host="a", port=2, lun=1)
    paths = [(lun, host, port) for lun in (0, 1) for host in "ab" for port in (1, 2)]
    failing = [each for each in paths if not array.device(*each[:2], port=each[2]).send("READ(10)").is_good]
    assert failing == [(1, "a", 2)]


def test_schedule_counts_only_matching_commands(iscsi_array: IscsiArray, disk: Device) -> None:
    fault = iscsi_array.busy(on="read", after=1, every=2, times=2)
    results = [disk.send("WRITE(10)", write=b"x" * 512).is_good and disk.send("READ(10)").is_good for _ in range(8)]
    assert results == [True, True, False, True, False, True, True, True] and fault.hits == 2


def test_fault_interrupts_and_restores_the_fast_path(iscsi_array_factory: ArrayFactory, tmp_path) -> None:
    array = iscsi_array_factory(f"1M,file={tmp_path}/disk", record=False)
    disk = array.device()
    server = array.array.server
    (nexus,) = server.logical_units[0].unit_attentions.nexuses
    assert disk.send("READ(10)").is_good and server.fast_path_unit(nexus, 0) is not None
    array.busy(times=1)
    assert disk.send("READ(10)").status is ScsiStatus.BUSY and server.fast_path_unit(nexus, 0) is not None


def test_spent_faults_do_not_count_towards_the_limit(iscsi_array: IscsiArray, disk: Device) -> None:
    iscsi_array.busy(times=1)
    disk.send("READ(10)")
    faults = [iscsi_array.fail(lba=1) for _ in range(MAX_FAULTS)]
    with pytest.raises(UserError, match="at most 1024 active faults"):
        iscsi_array.fail()
    assert not any(each.hits for each in faults)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"lun": 1}, "no LUN 1: the array has LUN 0"),
        ({"port": 2}, "no port 2: the array has port 1"),
        ({"lba": 131072}, "beyond the end of the volume; use 0 to 131071"),
        ({"sense": (3, 0x11)}, "is not KEY/ASC/ASCQ"),
        ({"timse": 1}, "did you mean times"),
    ],
)
def test_fault_that_cannot_fire_on_this_array_is_rejected(iscsi_array: IscsiArray, options, message: str) -> None:
    with pytest.raises(UserError, match=message):
        iscsi_array.fail(**options)


def test_closing_warns_about_each_fault_that_never_fired() -> None:
    with pytest.warns(UnusedFaultWarning) as warnings, start_array() as array:  # noqa: PT031 - close() warns
        array.fail(host="nobody").remove()
        array.busy(after=5)
        array.delay(0)
        assert array.full().hits == 0
        array.device().send("READ(10)")
    assert [str(each.message) for each in warnings] == [
        "fault fail,host=nobody never fired: no matching request reached it",
        "fault busy,after=5 never fired: its schedule skipped all 1 matching requests",
    ]


def test_wait_fails_at_once_if_the_fault_has_ended(iscsi_array: IscsiArray, disk: Device) -> None:
    fault = iscsi_array.busy(times=1)
    disk.send("READ(10)")
    with pytest.raises(TimeoutError, match="has had 1 of the expected 2 hits"):
        fault.wait(hits=2, timeout=600)
