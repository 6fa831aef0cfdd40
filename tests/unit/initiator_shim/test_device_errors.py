"""The exceptions that ``Device`` raises for SCSI errors, and the comparison of their sense codes."""

import pickle
from collections.abc import Callable

import pytest

from initiator_shim.device import CheckCondition, ReservationConflict, ScsiStatusError
from initiator_shim.reply import Reply
from storage_model.errors import UserError
from storage_model.reservations.persistent import ReservationType
from storage_model.standards.scsi_pages import Association, DesignatorType
from storage_model.standards.scsi_sense import AscAscq, Sense, SenseData, SenseKey, encode_sense
from storage_model.standards.scsi_target_port_groups import AccessState
from storage_model.standards.scsi_task import ScsiStatus, TaskFunctionResponse

pytestmark = pytest.mark.sample("one case")


@pytest.mark.parametrize("response_code", [0x70, 0x71, 0x72, 0x73])
@pytest.mark.parametrize("code", [0x0000, 0x1100, 0x117F, 0x1180, 0x7F00, 0xFFFF])
def test_check_condition_prints_any_sense_code_in_any_format(response_code: int, code: int) -> None:
    for key in range(16):
        sense = encode_sense(SenseData(key, code), descriptor_format=response_code >= 0x72)
        error = CheckCondition(bytes([response_code]) + sense[1:])
        numbers = f"({key:X}/{code >> 8:02X}/{code & 0xFF:02X})"
        assert str(error).endswith((numbers, f"(0x{code:04X})"))
        assert numbers in repr(error)


@pytest.mark.parametrize("sense", [b"", b"\x70", b"\x72" + bytes(3), b"\x7f" + bytes(17)])
def test_check_condition_without_valid_sense_data_prints_no_sense(sense: bytes) -> None:
    error = CheckCondition(sense)
    assert "NO SENSE" in str(error) and "NO SENSE" in repr(error)
    assert error.sense == sense


def test_check_condition_accepts_more_forwarded_sense_data_than_the_fixed_format_holds() -> None:
    sense = bytes.fromhex("71 00 0a 00000000 f4 01000000").ljust(252, b"\0")
    assert "COPY ABORTED" in str(CheckCondition(sense))


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (ReservationConflict(), "RESERVATION CONFLICT"),
        (ScsiStatusError(0x08), "BUSY"),
        (ScsiStatusError(0x7E), "status 7Eh"),
        (CheckCondition(encode_sense(SenseData(0xB, 0))), "(B/00/00)"),
    ],
)
def test_error_can_be_returned_from_a_child_process(error: Exception, text: str) -> None:
    received = pickle.loads(pickle.dumps(error))  # noqa: S301 (the test's own data)
    assert type(received) is type(error) and str(received).endswith(text)


STANDBY = encode_sense(SenseData(0x2, 0x040B))
on_reply_and_exception = pytest.mark.parametrize(
    "sense", [Sense(STANDBY), CheckCondition(STANDBY).sense], ids=["reply", "error"]
)


@on_reply_and_exception
@pytest.mark.parametrize(
    "code",
    [
        "2/04/0B",
        "2/4/b",
        "04/0B",
        "standby",
        "NOT READY",
        "not ready, Standby",
        "NOT READY, standby (2/04/0B)",
        "LOGICAL UNIT NOT ACCESSIBLE, TARGET PORT IN STANDBY STATE",
        SenseKey.NOT_READY,
        AscAscq.LOGICAL_UNIT_NOT_ACCESSIBLE_TARGET_PORT_IN_STANDBY_STATE,
        (2, 4, 0xB),
        STANDBY,
        Sense(encode_sense(SenseData(0x2, 0x040B), descriptor_format=True)),
    ],
)
def test_sense_equals_its_code_by_name_and_by_number(sense: object, code: object) -> None:
    assert (sense == code, code == sense, sense != code) == (True, True, False)


@on_reply_and_exception
@pytest.mark.parametrize(
    "code",
    [
        "6/04/0B",
        "2/04/0A",
        "unavailable",
        "MEDIUM ERROR",
        "MEDIUM ERROR, standby",
        "NOT READY, unavailable (2/04/0B)",
        "ILLEGAL REQUEST, vendor specific (5/80/05)",
        "no additional sense information",
        SenseKey.NO_SENSE,
        "GOOD",
        "RESERVATION CONFLICT",
        "error",
        "",
        None,
    ],
)
def test_sense_differs_from_another_code(sense: object, code: object) -> None:
    assert (sense == code, sense != code) == (False, True)


@on_reply_and_exception
@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("stanby", "did you mean standby"),
        ("NOT READY, stand", "did you mean NOT READY, standby"),
        ("logical unit communication failure", "give its number"),
        ("2h 04h/0Bh", "give its number"),
    ],
)
def test_comparison_with_an_unknown_name_raises(sense: object, name: str, advice: str) -> None:
    with pytest.raises(UserError, match=advice):
        assert sense != name


@on_reply_and_exception
def test_sense_prints_its_code_and_has_its_fields(sense: Sense) -> None:
    copy = pickle.loads(pickle.dumps(sense))  # noqa: S301 (the test's own data)
    assert (f"{copy}", repr(copy)) == ("2/04/0B", "'NOT READY, standby (2/04/0B)'")
    assert (copy.key, copy.asc, copy.ascq, copy.raw) == (2, 4, 0xB, STANDBY)
    assert copy in {"2/04/0B"}


def test_sense_of_an_exception_is_still_bytes_for_pyscsi_scripts() -> None:
    sense = CheckCondition(STANDBY).sense
    assert (bytes(sense), sense[12:14].hex(), len(sense)) == (STANDBY, "040b", 18)


def test_status_of_an_exception_is_a_member_of_the_enum() -> None:
    assert ScsiStatusError(0x08).status is ScsiStatus.BUSY


GOOD = Reply(ScsiStatus.GOOD, None, b"", 0)
FAILED = Reply(ScsiStatus.CHECK_CONDITION, Sense(STANDBY), b"", 0)


def test_reply_is_true_only_if_it_is_good() -> None:
    assert GOOD and not FAILED and not Reply(ScsiStatus.BUSY, None, b"", 0)
    assert len({GOOD, FAILED, Reply(ScsiStatus.GOOD, None, b"", 0)}) == 2


def test_status_has_the_truth_of_its_number_as_in_release_0_6() -> None:
    assert (bool(GOOD.status), bool(FAILED.status)) == (False, True)


@pytest.mark.parametrize(
    ("code", "name", "other"),
    [
        (GOOD.status, "GOOD", "BUSY"),
        (GOOD.status, "good", "NOT READY"),
        (FAILED.status, "CHECK CONDITION", "GOOD"),
        (FAILED.status, "CHECK_CONDITION", ""),
        (TaskFunctionResponse.COMPLETE, "COMPLETE", "REJECTED"),
        (Sense(STANDBY).key, "NOT READY", "MEDIUM ERROR"),
        (AccessState.ACTIVE_NON_OPTIMIZED, "active/non-optimized", "standby"),
        (ReservationType.WRITE_EXCLUSIVE, "write exclusive", "EXCLUSIVE_ACCESS"),
        (DesignatorType.EUI_64, "EUI-64", "NAA"),
        (Association.TARGET_PORT, "target port", "logical unit"),
    ],
)
def test_code_equals_its_name_and_its_number(code: int, name: str, other: str) -> None:
    assert (code == name, name == code, code != name, code in (other, name)) == (True, True, False, True)
    assert (code == other, code != other, code in {int(code)}, code != None) == (False, True, True, True)  # noqa: E711 (tests the operator)


@pytest.mark.parametrize(
    "line",
    [
        lambda: bool(TaskFunctionResponse.REJECTED),
        lambda: GOOD.status != "OK",
        lambda: FAILED.status != "NOT READY",
        lambda: GOOD != "GOOD",
        lambda: ScsiStatus.GOOD == GOOD,
        lambda: GOOD != b"",
        lambda: FAILED.sense == FAILED,
        lambda: FAILED.sense != "CHECK CONDITION",
        lambda: FAILED.sense != ScsiStatus.CHECK_CONDITION,
        lambda: FAILED.sense != 0x040B,
        lambda: FAILED.sense != (0x04, 0x0B),
    ],
)
def test_misleading_comparison_raises(line: Callable[[], bool]) -> None:
    with pytest.raises(UserError):
        line()


def test_part_of_a_sense_code_is_found_by_name_and_by_number() -> None:
    sense = Sense(STANDBY)
    assert "not ready" in sense and "04/0B" in sense and "MEDIUM ERROR" not in sense
    assert sense.startswith("NOT READY") and sense.startswith("2/") and not sense.startswith("6/")
