"""The observer of the initiator checks: PDUs that cross on the wire, limits, and arbitrary bytes."""

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from storage_model.standards import iscsi_pdu as pdus
from storage_model.standards.iscsi_chap import CHAP_KEYS
from storage_model.standards.iscsi_stream import encode_pdu
from storage_model.standards.iscsi_text import KEYS, format_text
from storage_model.standards.scsi_task import ScsiStatus
from target.emulator.checks.observer import REPLY_SECONDS, ConnectionObserver
from target.emulator.checks.results import MAX_VIOLATIONS_PER_RULE, CheckResults
from target.emulator.checks.rules import Rule
from target.emulator.checks.scsi import DiskProperties
from target.emulator.checks.tasks import MAX_TASKS
from target.iscsi.connection import Phase
from target.scsi.unit.limits import default_limits
from tests.support.campaigns import examples
from tests.support.iscsi_driver import NAMES, Driver, good

pytestmark = pytest.mark.sample("one case")

DISK = DiskProperties(block_length=512, block_count=64, limits=default_limits(512, 512, is_thin=True, is_atomic=True))
LOGIN = pdus.LoginRequestPdu(transit=True, csg=1, nsg=3, data=format_text({**NAMES, "InitialR2T": "No"}))
ACCEPTED = pdus.LoginResponsePdu(transit=True, csg=1, nsg=3, max_cmd_sn=9999, data=b"InitialR2T=No\0")
WRITE = pdus.ScsiCommandPdu(write=True, itt=1, expected_data_transfer_length=1024, exp_stat_sn=1)
R2T = pdus.R2TPdu(itt=1, ttt=7, stat_sn=1, desired_data_transfer_length=1024)
DATA = pdus.DataOutPdu(itt=1, ttt=7, data=bytes(1024))
FAILED = pdus.ScsiResponsePdu(itt=1, stat_sn=1, status=ScsiStatus.CHECK_CONDITION)
PING = pdus.NopInPdu(ttt=5, stat_sn=1)
ABORT = pdus.TaskManagementRequestPdu(function=2, itt=2, cmd_sn=1)
ABORT_WRITE = replace(ABORT, function=1, referenced_task_tag=1)
ABORT_OTHER_LU = replace(ABORT, lun=pdus.lun_to_bytes(1))
ABORTED = pdus.TaskManagementResponsePdu(itt=2, stat_sn=1)
SAME_TAG = replace(WRITE, cmd_sn=1)
TEXT = pdus.TextRequestPdu(immediate=True, itt=3, data=b"SendTargets=\0")
TEXT_DONE = pdus.TextResponsePdu(itt=3, stat_sn=1)
TEXT_CONTINUED = replace(TEXT_DONE, final=False, cont=True, ttt=4)
CDB_32 = "7f 00 0000 0000 00 18"


def encode(pdu: pdus.Pdu) -> bytes:
    return b"".join(encode_pdu(pdu))


def connect(results: CheckResults, *exchange: pdus.Pdu, now: float = 0, port: int = 1) -> ConnectionObserver:
    """Observe the PDUs of both sides of a new connection in small pieces."""
    observer = ConnectionObserver(results, lambda lun: DISK, port)
    for pdu in exchange:
        feed = observer.observe_target if pdu.opcode & 0x20 else observer.observe_initiator
        data = encode(pdu)
        for at in range(0, len(data), 7):
            feed(data[at : at + 7], now)
    return observer


def observe(*exchange: pdus.Pdu, seconds: float = REPLY_SECONDS) -> CheckResults:
    """Observe one connection, which ends ``seconds`` after the exchange."""
    results = CheckResults()
    connect(results, *exchange).close(seconds)
    return results


def list_reports(results: CheckResults) -> list[str]:
    return [f"{each.rule}: {each.detail}" for each in results.list_violations()]


def login_with(text: str) -> pdus.LoginRequestPdu:
    return replace(LOGIN, data=bytes(LOGIN.data) + text.encode() + b"\0")


def with_ahs(ahs: str, cdb: str = "", *, read: bool = False) -> pdus.ScsiCommandPdu:
    return replace(WRITE, ahs=bytes.fromhex(ahs), cdb=bytes.fromhex(cdb).ljust(16, b"\0"), read=read)


VALID: dict[str, list[pdus.Pdu]] = {
    "data crosses the status": [WRITE, R2T, FAILED, DATA],
    "R2T is dropped after the status": [WRITE, R2T, FAILED],
    "burst ends early after an abort": [WRITE, R2T, ABORT, replace(DATA, data=bytes(512))],
    "tag is reused after an abort": [WRITE, ABORT, pdus.TaskManagementResponsePdu(itt=2), replace(WRITE, cmd_sn=1)],
    "tag is reused after another initiator's reset": [
        WRITE, replace(WRITE, itt=2, cmd_sn=1), replace(FAILED, itt=2), replace(WRITE, cmd_sn=2),
    ],
    "retry crosses the status": [WRITE, FAILED, WRITE],
    "rejected CmdSN is reused": [WRITE, pdus.RejectPdu(stat_sn=1, data=WRITE.encode_bhs()), replace(WRITE, itt=2)],
    "command crosses a request to log out": [pdus.AsyncMessagePdu(stat_sn=1, async_event=1), WRITE],
    "logout crosses a ping": [PING, pdus.LogoutRequestPdu(exp_stat_sn=1)],
    "tag is reused after ABORT TASK": [WRITE, ABORT_WRITE, ABORTED, SAME_TAG],
    "tag is reused after an escalation": [WRITE, ABORT_WRITE, replace(ABORT, function=5, itt=3), SAME_TAG],
    "tag is reused after a target reset": [
        replace(WRITE, lun=ABORT_OTHER_LU.lun), replace(ABORT, function=6), ABORTED, SAME_TAG,
    ],
    "abort ends a later command": [replace(ABORT, cmd_sn=0), WRITE, R2T, ABORTED, SAME_TAG],
    "R2T is dropped during ABORT TASK": [WRITE, R2T, ABORT_WRITE],
    "R2T is dropped after an abort": [WRITE, R2T, ABORT, ABORTED],
    "retry has another ExpStatSN and immediate data": [WRITE, replace(WRITE, exp_stat_sn=0, data=bytes(512))],
    "another command replaces a rejected one": [
        WRITE, pdus.RejectPdu(stat_sn=1, data=WRITE.encode_bhs()), replace(WRITE, attribute=2),
    ],
    "text follows its response": [TEXT, TEXT_DONE, TEXT],
    "text follows a Reject": [TEXT, pdus.RejectPdu(stat_sn=1, data=TEXT.encode_bhs()), replace(TEXT, itt=4)],
    "text follows an abort": [TEXT, replace(ABORT_WRITE, referenced_task_tag=3, cmd_sn=0), replace(TEXT, itt=4)],
    "empty text fetches the rest": [TEXT, TEXT_CONTINUED, replace(TEXT, ttt=4, data=b"")],
    "empty text resets the exchange": [TEXT, TEXT_CONTINUED, replace(TEXT, data=b"")],
    "vendor key is in a normal session": [replace(TEXT, data=b"X-org.example.a=1\0")],
    "CDB has 32 bytes": [with_ahs("0011 01 00" + 16 * "00", CDB_32)],
    "variable-length CDB fits the BHS": [with_ahs("", "7f 00 0000 0000 00 04")],
    "vendor's CDB has 17 bytes": [with_ahs("0002 01 00 ff 000000", "c0")],
    "bidirectional CDB has 32 bytes": [with_ahs("0011 01 00" + 16 * "00" + "0005 02 00 00000200", CDB_32, read=True)],
    "AHS is an extension": [with_ahs("0001 3c ff")],
    "data is for a forgotten task": [
        WRITE, R2T, *(replace(WRITE, itt=2 + n, cmd_sn=1 + n) for n in range(MAX_TASKS)), DATA,
    ],
}  # fmt: skip


@pytest.mark.parametrize("name", VALID)
def test_valid_exchange_is_not_reported(name: str) -> None:
    assert observe(LOGIN, ACCEPTED, *VALID[name]).list_violations() == []


INVALID: list[tuple[str, list[pdus.Pdu]]] = [
    ("abort-pending: TTT 7h got no final reply", [WRITE, R2T, ABORT]),
    ("abort-pending: ITT 1h was reused", [WRITE, ABORT, SAME_TAG]),
    ("abort-pending: ITT 1h was reused", [WRITE, ABORT_WRITE, SAME_TAG]),
    ("task-tag: ITT 1h", [WRITE, ABORT_OTHER_LU, ABORTED, SAME_TAG]),
    ("r2t-unanswered: TTT 7h", [WRITE, R2T, replace(ABORT_WRITE, referenced_task_tag=9), ABORTED]),
    ("retry-changed: the flags byte changed from a1h to a2h", [WRITE, replace(WRITE, attribute=2)]),
    ("retry-changed: LUN", [WRITE, replace(WRITE, lun=ABORT_OTHER_LU.lun)]),
    ("text-overlap", [TEXT, TEXT]),
    ("empty-request", [TEXT, TEXT_DONE, replace(TEXT, data=b"")]),
    ("ahs: AHSLength is 5, but TotalAHSLength leaves 1", [with_ahs("0005 02 00")]),
    ("ahs: the bidirectional AHS has AHSLength 4", [with_ahs("0004 02 00 00000200", read=True)]),
    ("ahs: the reserved byte is 01h", [with_ahs("0005 02 01 00000200", read=True)]),
    ("ahs: the Extended CDB AHS is empty", [with_ahs("0001 01 00", "c0")]),
    ("ahs: the Extended CDB AHS follows a CDB of only 6 bytes", [with_ahs("0005 01 00 00000000")]),
    ("ahs: the CDB has 32 bytes by its length field, but the PDU carries 16", [with_ahs("", CDB_32)]),
    ("padding: the padding of an AHS", [with_ahs("0002 01 00 ff 000001", "c0")]),
    ("command-flags: R and W", [with_ahs("0011 01 00" + 16 * "00", CDB_32, read=True)]),
]


@pytest.mark.parametrize(("report", "exchange"), INVALID, ids=[report for report, _ in INVALID])
def test_invalid_exchange_gets_one_report(report: str, exchange: list[pdus.Pdu]) -> None:
    (found,) = list_reports(observe(LOGIN, ACCEPTED, *exchange))
    assert found.startswith(report)


def test_ahs_outside_a_command_is_reported() -> None:
    results = CheckResults()
    header = bytearray(encode(TEXT)[:48])
    header[4] = 1
    connect(results, LOGIN, ACCEPTED).observe_initiator(bytes(header) + bytes(4) + encode(TEXT)[48:], 0)
    assert list_reports(results) == ["ahs: TotalAHSLength is 1, but only a SCSI Command can have an AHS"]


@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("iqn.2026-11.org.example:hôte-1", None),
        ("eui.02004567A425678D", None),
        ("naa." + 32 * "a", None),
        ("iqn.2026-11.org.example:my_host", "has the character '_'"),
        ("iqn.2026-11.org.example:Host", "has the character 'H'"),
        ("iqn.2026-11.org.example:hÔte", "is not normalized"),
        ("iqn.2026-11.org.example:" + 200 * "a", "is longer than 223 bytes"),
        ("iqn.org.example:host", "with a date and a domain"),
        ("eui.1234", "with 16 hexadecimal digits"),
        ("host", "does not start with iqn."),
    ],
)
def test_report_of_a_name_gives_its_cause(name: str, cause: str | None) -> None:
    reports = list_reports(observe(replace(LOGIN, data=format_text({**NAMES, "InitiatorName": name}))))
    assert [cause is not None and cause in each for each in reports] == ([True] if cause else [])


@pytest.mark.parametrize(
    ("key", "report"),
    [
        ("maxConnections", "text-format: a key starts with 'm' instead of a capital letter"),
        ("Max Connections", "text-format: a key has the character ' '"),
    ],
)
def test_report_of_a_key_gives_its_cause(key: str, report: str) -> None:
    assert list_reports(observe(login_with(f"{key}=1"))) == [report]


def test_iser_keys_are_accepted_and_kept() -> None:
    keys = {"RDMAExtensions": "Yes", "iSERHelloRequired": "No", "TargetRecvDataSegmentLength": "8192"}
    results = observe(replace(LOGIN, data=bytes(LOGIN.data) + format_text(keys)), ACCEPTED)
    assert list_reports(results) == []
    assert results.sessions[0].offered.items() >= keys.items()


def test_public_extension_key_is_accepted_in_discovery() -> None:
    login = replace(LOGIN, data=format_text({**NAMES, "SessionType": "Discovery", "X#NodeArchitecture": "a"}))
    assert list_reports(observe(login, ACCEPTED)) == []
    (found,) = list_reports(observe(login, ACCEPTED, replace(TEXT, data=b"X-org.example.a=1\0")))
    assert found.startswith("vendor-key")


@pytest.mark.parametrize(
    ("flags", "reports"),
    [
        ({"transit": True, "nsg": 3}, []),
        ({"cont": True}, []),
        ({}, ["empty-request: the request has neither text nor the T bit"]),
    ],
)
def test_empty_login_request_needs_a_purpose(flags: dict[str, Any], reports: list[str]) -> None:
    first = replace(LOGIN, transit=False, nsg=0), replace(ACCEPTED, transit=False, nsg=0)
    assert list_reports(observe(*first, pdus.LoginRequestPdu(csg=1, **flags))) == reports


@pytest.mark.parametrize(
    ("changed", "report"),
    [
        ({}, None),
        ({"CHAP_R": "0X" + 31 * "A"}, None),
        ({"CHAP_R": "0b" + 22 * "A" + "=="}, None),
        ({"CHAP_C": "0x" + 1024 * "ab", "CHAP_I": "0xff"}, None),
        ({"CHAP_C": "12345"}, "CHAP_C is neither 0x with hexadecimal digits nor 0b with base64"),
        ({"CHAP_R": "0b" + 22 * "A"}, "CHAP_R is not base64 with the padding of RFC 4648"),
        ({"CHAP_R": "0x" + 15 * "ab"}, "CHAP_R has 15 bytes, but MD5 has 16"),
        ({"CHAP_R": 16 * "ab"}, "CHAP_R is neither 0x with hexadecimal digits nor 0b with base64"),
        ({"CHAP_C": "0x" + 1025 * "ab"}, "CHAP_C is longer than 1024 bytes"),
        ({"CHAP_I": "-3"}, "CHAP_I is not a number from 0 to 255"),
    ],
)
def test_chap_values_may_have_any_encoding_of_the_standard(changed: dict[str, str], report: str | None) -> None:
    offer = pdus.LoginRequestPdu(data=format_text({**NAMES, "CHAP_A": "7,0x5"}))
    challenge = pdus.LoginResponsePdu(data=format_text({"CHAP_A": "5", "CHAP_I": "1", "CHAP_C": "0x01"}))
    keys = {"CHAP_N": "host", "CHAP_R": "0x" + 16 * "ab", "CHAP_I": "0", "CHAP_C": "0x02", **changed}
    results = observe(offer, challenge, pdus.LoginRequestPdu(data=format_text(keys)))
    assert list_reports(results) == ([f"chap-encoding: {report}"] if report else [])


@pytest.mark.parametrize("reflected", ["0x0abc", "0XABC", "0bCrw="])
def test_reflected_challenge_is_reported_in_any_encoding(reflected: str) -> None:
    offer = pdus.LoginRequestPdu(data=format_text({**NAMES, "CHAP_A": "5"}))
    challenge = pdus.LoginResponsePdu(data=format_text({"CHAP_A": "5", "CHAP_I": "1", "CHAP_C": "0x0abc"}))
    keys = {"CHAP_N": "host", "CHAP_R": "0x" + 16 * "ab", "CHAP_I": "0", "CHAP_C": reflected}
    results = observe(offer, challenge, pdus.LoginRequestPdu(data=format_text(keys)))
    assert list_reports(results) == ["chap-challenge: CHAP_C equals the target's challenge"]


def test_name_of_a_chap_algorithm_is_reported_as_an_encoding() -> None:
    results = observe(pdus.LoginRequestPdu(data=format_text({**NAMES, "CHAP_A": "MD5"})))
    assert list_reports(results) == ["chap-encoding: CHAP_A is not a list of numbers, such as 7,5"]


@pytest.mark.parametrize(
    ("last", "login", "seconds", "port", "is_reported"),
    [
        ([], LOGIN, 0.9, 1, True),
        ([], LOGIN, 1.0, 1, False),
        ([], LOGIN, 0, 2, False),
        ([], replace(LOGIN, isid=b"\x80" + bytes(5)), 0, 1, False),
        ([], replace(LOGIN, data=format_text({**NAMES, "SessionType": "Discovery"})), 0, 1, False),
        ([pdus.LogoutRequestPdu()], LOGIN, 0, 1, False),
    ],
    ids=["early", "timer in whole seconds", "other port", "other ISID", "discovery", "after a logout"],
)
def test_time2wait_applies_only_to_the_session_that_was_reset(
    last: list[pdus.Pdu], login: pdus.Pdu, seconds: float, port: int, is_reported: bool
) -> None:
    results = CheckResults()
    connect(results, LOGIN, ACCEPTED, *last).observe_reset(0)
    connect(results, login, now=seconds, port=port)
    assert [each.rule for each in results.list_violations()] == ["time2wait"] * is_reported


def test_restarted_initiator_need_not_wait() -> None:
    results = observe(LOGIN, ACCEPTED, seconds=0)
    connect(results, LOGIN)
    assert list_reports(results) == []


def test_sequence_numbers_wrap() -> None:
    last = 0xFFFFFFFF
    login = replace(LOGIN, cmd_sn=last), replace(ACCEPTED, stat_sn=last, exp_cmd_sn=last)
    commands = replace(WRITE, cmd_sn=last, exp_stat_sn=last), replace(WRITE, itt=2, exp_stat_sn=0)
    assert observe(*login, *commands).list_violations() == []


def test_reply_is_missed_only_after_the_initiator_had_time() -> None:
    exchange = LOGIN, ACCEPTED, PING, WRITE, R2T
    assert observe(*exchange, seconds=REPLY_SECONDS / 2).list_violations() == []
    assert [each.pdu for each in observe(*exchange).list_violations()] == ["NOP-In", "R2T"]


@pytest.mark.parametrize(
    "text", ["CHAP_R=@\0CHAP_R=@\0", "CHAP_R@\0", "chap_r=@\0", "Response=@", "MaxConnections=1CHAP_R=@\0"]
)
def test_misplaced_chap_response_is_not_kept(text: str) -> None:
    results = observe(replace(LOGIN, data=bytes(LOGIN.data) + text.replace("@", "0x5ec2e7").encode()), ACCEPTED)
    assert results.list_violations()
    assert "5ec2e7" not in f"{results.list_violations()} {results.sessions}"


def test_frequent_violation_is_bounded_and_hides_no_other_rule() -> None:
    results = CheckResults()
    for number in range(1000):
        results.add(Rule.PADDING, f"host-{number % 100}", "NOP-Out", b"", "field", str(number), 0.0)
    results.add(Rule.CMD_SN, "host", "NOP-Out", b"", "field", "problem", 0.0)
    assert [each.count for each in results.list_violations()] == [10] * MAX_VIOLATIONS_PER_RULE + [1]


@st.composite
def damaged(draw: st.DrawFn, originals: st.SearchStrategy[Any]) -> bytes:
    data = bytearray(encode(draw(originals)))
    for at, value in draw(st.lists(st.tuples(st.integers(0, 99), st.integers(0, 255)), max_size=3)):
        data[at % len(data)] = value
    return bytes(data)


_VALUES = st.sampled_from(["Yes", "No", "0", "512", "0x400", "None", "Reject", "Discovery"]) | st.text(max_size=4)
_TEXTS = st.lists(st.tuples(st.sampled_from([*KEYS, *CHAP_KEYS]), _VALUES), max_size=3).map(format_text)
_LOGINS = _TEXTS.map(lambda text: replace(LOGIN, data=bytes(LOGIN.data) + text))
_REQUESTS = st.one_of(
    st.sampled_from([WRITE, replace(WRITE, final=False), ABORT, LOGIN, pdus.NopOutPdu(), pdus.LogoutRequestPdu()]),
    st.sampled_from([0, 1, pdus.RESERVED_TAG]).map(lambda ttt: replace(DATA, ttt=ttt)),
    st.binary(min_size=16, max_size=64).map(lambda data: replace(WRITE, immediate=True, cdb=data[:16], data=data)),
    st.binary(min_size=12, max_size=12).map(lambda ahs: replace(WRITE, immediate=True, ahs=b"\0" + ahs[1:])),
    _TEXTS.map(lambda text: pdus.TextRequestPdu(immediate=True, data=text)),
)


@examples(1000)
@given(st.just(encode(LOGIN)) | damaged(_LOGINS), st.lists(damaged(_REQUESTS) | st.binary(max_size=99), max_size=12))
def test_no_input_makes_the_observer_raise_or_touch_the_receive_buffer(login: bytes, requests: list[bytes]) -> None:
    driver = Driver(good)
    observer = ConnectionObserver(CheckResults(), lambda lun: DISK, 1)
    for data in (login, *requests):
        observer.observe_initiator(memoryview(buffer := bytearray(data)), 0)
        assert buffer == data
        buffer.clear()  # raises BufferError if the observer has kept a view
        responses = driver.send_bytes(data)
        if driver.connection.phase is Phase.ESTABLISHING:
            driver.connection.accept_login(1)
        observer.observe_target(b"".join(map(encode, responses + driver.received())), 0)
    observer.close(REPLY_SECONDS)
