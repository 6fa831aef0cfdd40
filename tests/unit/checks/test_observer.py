"""The observer of the initiator checks: PDUs that cross on the wire, limits, and arbitrary bytes."""

from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from storage_model.standards import iscsi_pdu as pdus
from storage_model.standards.iscsi_stream import encode_pdu
from storage_model.standards.iscsi_text import KEYS, format_text
from storage_model.standards.scsi_task import ScsiStatus
from target.checks.observer import REPLY_SECONDS, ConnectionObserver
from target.checks.results import MAX_VIOLATIONS_PER_RULE, CheckResults
from target.checks.rules import Rule
from target.checks.scsi import DiskProperties
from target.checks.tasks import MAX_TASKS
from target.iscsi.connection import Phase
from target.scsi.unit.limits import default_limits
from tests.support.campaigns import examples
from tests.support.iscsi_driver import NAMES, Driver, good

DISK = DiskProperties(block_length=512, block_count=64, limits=default_limits(512, 512, is_thin=True, is_atomic=True))
LOGIN = pdus.LoginRequestPdu(transit=True, csg=1, nsg=3, data=format_text({**NAMES, "InitialR2T": "No"}))
ACCEPTED = pdus.LoginResponsePdu(transit=True, csg=1, nsg=3, max_cmd_sn=9999, data=b"InitialR2T=No\0")
WRITE = pdus.ScsiCommandPdu(write=True, itt=1, expected_data_transfer_length=1024, exp_stat_sn=1)
R2T = pdus.R2TPdu(itt=1, ttt=7, stat_sn=1, desired_data_transfer_length=1024)
DATA = pdus.DataOutPdu(itt=1, ttt=7, data=bytes(1024))
FAILED = pdus.ScsiResponsePdu(itt=1, stat_sn=1, status=ScsiStatus.CHECK_CONDITION)
PING = pdus.NopInPdu(ttt=5, stat_sn=1)
ABORT = pdus.TaskManagementRequestPdu(function=2, itt=2, cmd_sn=1)


def encode(pdu: pdus.Pdu) -> bytes:
    return b"".join(encode_pdu(pdu))


def observe(*exchange: pdus.Pdu, seconds: float = REPLY_SECONDS) -> CheckResults:
    """Observe the PDUs of both sides in small pieces, and end the connection ``seconds`` later."""
    observer = ConnectionObserver(results := CheckResults(), lambda lun: DISK, 1)
    for pdu in exchange:
        feed = observer.observe_target if pdu.opcode & 0x20 else observer.observe_initiator
        data = encode(pdu)
        for at in range(0, len(data), 7):
            feed(data[at : at + 7], 0)
    observer.close(seconds)
    return results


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
    "data is for a forgotten task": [
        WRITE, R2T, *(replace(WRITE, itt=2 + n, cmd_sn=1 + n) for n in range(MAX_TASKS)), DATA,
    ],
}  # fmt: skip


@pytest.mark.parametrize("name", VALID)
def test_valid_exchange_is_not_reported(name: str) -> None:
    assert observe(LOGIN, ACCEPTED, *VALID[name]).list_violations() == []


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
        results.add(Rule.PADDING, f"host-{number % 100}", "NOP-Out", b"", "field", str(number))
    results.add(Rule.CMD_SN, "host", "NOP-Out", b"", "field", "problem")
    assert [each.count for each in results.list_violations()] == [10] * MAX_VIOLATIONS_PER_RULE + [1]


@st.composite
def damaged(draw: st.DrawFn, originals: st.SearchStrategy[Any]) -> bytes:
    data = bytearray(encode(draw(originals)))
    for at, value in draw(st.lists(st.tuples(st.integers(0, 99), st.integers(0, 255)), max_size=3)):
        data[at % len(data)] = value
    return bytes(data)


_VALUES = st.sampled_from(["Yes", "No", "0", "512", "0x400", "None", "Reject", "Discovery"]) | st.text(max_size=4)
_TEXTS = st.lists(st.tuples(st.sampled_from([*KEYS, "CHAP_A", "CHAP_C"]), _VALUES), max_size=3).map(format_text)
_LOGINS = _TEXTS.map(lambda text: replace(LOGIN, data=bytes(LOGIN.data) + text))
_REQUESTS = st.one_of(
    st.sampled_from([WRITE, replace(WRITE, final=False), ABORT, LOGIN, pdus.NopOutPdu(), pdus.LogoutRequestPdu()]),
    st.sampled_from([0, 1, pdus.RESERVED_TAG]).map(lambda ttt: replace(DATA, ttt=ttt)),
    st.binary(min_size=16, max_size=64).map(lambda data: replace(WRITE, immediate=True, cdb=data[:16], data=data)),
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
