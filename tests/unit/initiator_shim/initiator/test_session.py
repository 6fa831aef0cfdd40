"""The initiator's session state machine, tested against handwritten PDUs."""

from dataclasses import dataclass, field, replace

import pytest

from initiator_shim.initiator.login import LoginParameters
from initiator_shim.initiator.session import InitiatorSession
from initiator_shim.initiator.session_errors import (
    CommandRejected,
    CommandTimeout,
    LoginRedirected,
    LoginRefused,
    SessionLost,
)
from initiator_shim.initiator.task import Completed, Ended, Event, Failed, LoggedIn, ScsiOutcome
from storage_model.errors import LocalProtocolError
from storage_model.standards.iscsi_codes import RESERVED_TAG, LoginStatus, Stage
from storage_model.standards.iscsi_pdu import (
    AsyncMessagePdu,
    DataInPdu,
    DataOutPdu,
    LoginRequestPdu,
    LoginResponsePdu,
    LogoutRequestPdu,
    LogoutResponsePdu,
    NopInPdu,
    NopOutPdu,
    Pdu,
    R2TPdu,
    RejectPdu,
    ScsiCommandPdu,
    ScsiResponsePdu,
    TaskManagementRequestPdu,
    TaskManagementResponsePdu,
    TextRequestPdu,
    TextResponsePdu,
    decode_pdu,
    sense_segment,
)
from storage_model.standards.iscsi_stream import EncodablePdu, PduStream, encode_pdu
from storage_model.standards.iscsi_text import format_text, parse_text
from storage_model.standards.scsi_task import TaskFunction
from tests.support.cdbs import TEST_UNIT_READY, read_cdb, write_cdb

PARAMETERS = LoginParameters("iqn.2026-11.org.example:host", bytes.fromhex("800000000001"), "iqn.2026-11.org.example:t")
ANSWER = {"InitialR2T": "No", "ImmediateData": "Yes", "FirstBurstLength": "1024", "MaxRecvDataSegmentLength": "512"}


@dataclass
class Bench:
    session: InitiatorSession = field(default_factory=lambda: InitiatorSession(PARAMETERS, 5.0))
    events: list[Event] = field(default_factory=list)
    now: float = 0.0
    digests: bool = False

    def __post_init__(self) -> None:
        self._stream = PduStream(1 << 24)

    def sent(self) -> list[Pdu]:
        return [decode_pdu(raw) for raw in self._stream.receive_data(b"".join(self.session.data_to_send()))]

    def sent_one[T: Pdu](self, kind: type[T]) -> T:
        (pdu,) = self.sent()
        assert isinstance(pdu, kind)
        return pdu

    def receive(self, *pdus: EncodablePdu) -> list[Event]:
        wire = b"".join(b"".join(encode_pdu(pdu, self.digests, self.digests)) for pdu in pdus)
        events = self.session.receive_data(wire, self.now)
        self.events += events
        return events

    def log_in(self, answer: dict[str, str] | None = None, max_cmd_sn: int = 32) -> Bench:
        self.sent()
        self.receive(login_response({"AuthMethod": "None"}, Stage.SECURITY_NEGOTIATION, stat_sn=0))
        self.sent()
        events = self.receive(login_response(ANSWER | (answer or {}), stat_sn=1, max_cmd_sn=max_cmd_sn))
        assert events == [LoggedIn(self.session.negotiated)]
        return self

    def command(self, cdb: bytes = TEST_UNIT_READY, data_out: bytes = b"", data_in_length: int = 0) -> int:
        return self.session.submit_command(0, cdb, data_out, data_in_length, self.now + 10)

    def at(self, now: float) -> list[Event]:
        self.now = now
        return self.session.handle_deadline(now)


def login_response(
    pairs: dict[str, str],
    stage: Stage = Stage.LOGIN_OPERATIONAL_NEGOTIATION,
    *,
    stat_sn: int,
    max_cmd_sn: int = 32,
    cont: bool = False,
    status: int = 0,
) -> LoginResponsePdu:
    final = stage == Stage.LOGIN_OPERATIONAL_NEGOTIATION
    return LoginResponsePdu(
        transit=not cont,
        cont=cont,
        csg=stage,
        nsg=(Stage.FULL_FEATURE_PHASE if final else Stage.LOGIN_OPERATIONAL_NEGOTIATION) if not cont else 0,
        tsih=7 if final else 0,
        stat_sn=stat_sn,
        exp_cmd_sn=1,
        max_cmd_sn=max_cmd_sn,
        status=status,
        data=format_text(pairs),
    )


def good(itt: int, stat_sn: int, max_cmd_sn: int = 32) -> ScsiResponsePdu:
    return ScsiResponsePdu(itt=itt, stat_sn=stat_sn, exp_cmd_sn=2, max_cmd_sn=max_cmd_sn)


@pytest.fixture
def bench() -> Bench:
    return Bench().log_in()


def failure(events: list[Event]) -> Exception:
    (event,) = events
    assert isinstance(event, Failed | Ended)
    return event.error


# ---- login


def test_login_passes_through_the_security_and_operational_stages() -> None:
    bench = Bench()
    first = bench.sent_one(LoginRequestPdu)
    assert (first.csg, first.nsg, first.transit, first.isid) == (0, 1, True, PARAMETERS.isid)
    assert parse_text(first.data) == {
        "InitiatorName": PARAMETERS.initiator_name,
        "SessionType": "Normal",
        "TargetName": "iqn.2026-11.org.example:t",
        "AuthMethod": "None",
    }
    bench.receive(login_response({"AuthMethod": "None"}, Stage.SECURITY_NEGOTIATION, stat_sn=40))
    second = bench.sent_one(LoginRequestPdu)
    assert (second.csg, second.nsg, second.exp_stat_sn) == (1, 3, 41)
    assert bench.receive(login_response(ANSWER, stat_sn=41)) == [LoggedIn(bench.session.negotiated)]
    held = bench.session.negotiated
    assert (held.tsih, held.initial_r2t, held.first_burst_length) == (7, False, 1024)
    assert held.target_max_recv_data_segment_length == 512


def test_continued_login_response_is_fetched_with_an_empty_request() -> None:
    bench = Bench()
    bench.sent()
    bench.receive(login_response({"AuthMethod": "None"}, Stage.SECURITY_NEGOTIATION, stat_sn=0))
    bench.sent()
    assert bench.receive(login_response({"HeaderDigest": "None"}, stat_sn=1, cont=True)) == []
    more = bench.sent_one(LoginRequestPdu)
    assert (more.transit, bytes(more.data)) == (False, b"")
    assert len(bench.receive(login_response({"DataDigest": "None"}, stat_sn=2))) == 1


def test_a_key_that_the_target_offers_is_answered() -> None:
    bench = Bench()
    bench.sent()
    bench.receive(
        login_response({"AuthMethod": "None", "TaskReporting": "FastAbort", "X-new": "1"}, Stage(0), stat_sn=0)
    )
    answer = parse_text(bench.sent_one(LoginRequestPdu).data)
    assert answer["X-new"] == "NotUnderstood"
    assert answer["TaskReporting"] == "Reject"


@pytest.mark.parametrize("status", [LoginStatus.AUTHENTICATION_FAILURE, LoginStatus.NOT_FOUND, 0x0399])
def test_refused_login_reports_its_status(status: int) -> None:
    error = failure(Bench().receive(login_response({}, stat_sn=0, status=status)))
    assert isinstance(error, LoginRefused) and error.status == status


def test_login_redirection_reports_the_new_address() -> None:
    moved = login_response({"TargetAddress": "10.0.0.2:3260,1"}, stat_sn=0, status=LoginStatus.TARGET_MOVED_PERMANENTLY)
    error = failure(Bench().receive(moved))
    assert isinstance(error, LoginRedirected) and error.address == "10.0.0.2:3260"


def test_digest_that_was_not_offered_ends_the_session() -> None:
    bench = Bench()
    bench.receive(login_response({"AuthMethod": "None"}, Stage.SECURITY_NEGOTIATION, stat_sn=0))
    error = failure(bench.receive(login_response({"HeaderDigest": "CRC32C"}, stat_sn=1)))
    assert isinstance(error, SessionLost) and "HeaderDigest" in str(error)


def test_login_timeout_ends_the_session() -> None:
    bench = Bench()
    assert bench.session.next_deadline() == 5.0
    assert bench.at(4.9) == []
    assert isinstance(failure(bench.at(5.0)), SessionLost)
    assert bench.session.next_deadline() is None


def test_digests_apply_to_the_first_pdu_after_login() -> None:
    parameters = replace(PARAMETERS, header_digest="CRC32C", data_digest="CRC32C")
    bench = Bench(InitiatorSession(parameters, 5.0))
    bench.receive(login_response({"AuthMethod": "None"}, Stage.SECURITY_NEGOTIATION, stat_sn=0))
    bench.sent()
    last = login_response({"HeaderDigest": "CRC32C", "DataDigest": "CRC32C"}, stat_sn=1)
    ping = NopInPdu(ttt=3, stat_sn=2, exp_cmd_sn=1, max_cmd_sn=32)
    wire = b"".join(encode_pdu(last)) + b"".join(encode_pdu(ping, True, True))
    assert len(bench.session.receive_data(wire, 0.0)) == 1
    pong = NopOutPdu(immediate=True, ttt=3, cmd_sn=1, exp_stat_sn=2)
    assert b"".join(bench.session.data_to_send()) == b"".join(encode_pdu(pong, True, True))


# ---- commands and data


def test_read_is_reassembled_from_several_data_in_pdus(bench: Bench) -> None:
    itt = bench.command(read_cdb(0, 0), data_in_length=1000)
    sent = bench.sent_one(ScsiCommandPdu)
    assert (sent.read, sent.write, sent.expected_data_transfer_length, sent.cmd_sn) == (True, False, 1000, 1)
    assert bench.receive(DataInPdu(final=False, itt=itt, data=b"a" * 512, max_cmd_sn=32)) == []
    events = bench.receive(
        DataInPdu(
            itt=itt, buffer_offset=512, data=b"b" * 88, status_present=True, stat_sn=2, underflow=True,
            residual_count=400, exp_cmd_sn=2, max_cmd_sn=32,
        )
    )  # fmt: skip
    assert events == [Completed(itt, ScsiOutcome(0, b"", b"a" * 512 + b"b" * 88, 400))]


def test_sense_and_overflow_reach_the_caller(bench: Bench) -> None:
    itt = bench.command(data_in_length=4)
    sense = bytes.fromhex("700005000000000a00000000240000000000")
    response = ScsiResponsePdu(
        itt=itt, status=2, stat_sn=2, overflow=True, residual_count=9, max_cmd_sn=32, data=sense_segment(sense)
    )
    assert bench.receive(response) == [Completed(itt, ScsiOutcome(2, sense, b"", -9))]


def test_a_write_sends_immediate_then_unsolicited_then_solicited_data(bench: Bench) -> None:
    data = bytes(range(256)) * 8
    itt = bench.command(write_cdb(0, 0), data_out=data)
    command, unsolicited = bench.sent()
    assert isinstance(command, ScsiCommandPdu) and isinstance(unsolicited, DataOutPdu)
    assert (command.write, command.final, bytes(command.data)) == (True, False, data[:512])
    assert (unsolicited.ttt, unsolicited.final, unsolicited.buffer_offset) == (RESERVED_TAG, True, 512)
    assert bytes(unsolicited.data) == data[512:1024]
    bench.receive(R2TPdu(itt=itt, ttt=77, buffer_offset=1024, desired_data_transfer_length=1024, max_cmd_sn=32))
    solicited = bench.sent()
    assert [(p.ttt, p.data_sn, p.buffer_offset, p.final) for p in solicited if isinstance(p, DataOutPdu)] == [
        (77, 0, 1024, False),
        (77, 1, 1536, True),
    ]
    assert b"".join(bytes(p.data) for p in solicited if isinstance(p, DataOutPdu)) == data[1024:]
    assert bench.receive(good(itt, 2)) == [Completed(itt, ScsiOutcome(0))]


@pytest.mark.parametrize(
    ("initial_r2t", "immediate", "sizes"),
    [("Yes", "Yes", [512]), ("Yes", "No", [0]), ("No", "No", [0, 512, 512]), ("No", "Yes", [512, 512])],
)
def test_unsolicited_data_follows_initial_r2t_and_immediate_data(
    initial_r2t: str, immediate: str, sizes: list[int]
) -> None:
    parameters = replace(PARAMETERS, initial_r2t=initial_r2t == "Yes", immediate_data=immediate == "Yes")
    bench = Bench(InitiatorSession(parameters, 5.0)).log_in({"InitialR2T": initial_r2t, "ImmediateData": immediate})
    bench.command(write_cdb(0, 0), data_out=bytes(2048))
    sent = bench.sent()
    assert [len(p.data) for p in sent if isinstance(p, ScsiCommandPdu | DataOutPdu)] == sizes
    assert isinstance(sent[0], ScsiCommandPdu) and sent[0].final == (len(sizes) == 1)


def test_commands_wait_for_the_window() -> None:
    bench = Bench().log_in(max_cmd_sn=2)
    itts = [bench.command() for _ in range(4)]
    assert [p.cmd_sn for p in bench.sent() if isinstance(p, ScsiCommandPdu)] == [1, 2]
    bench.receive(good(itts[0], 2, max_cmd_sn=3))
    assert bench.sent_one(ScsiCommandPdu).itt == itts[2]
    bench.receive(good(itts[1], 3, max_cmd_sn=1))  # a smaller MaxCmdSN is ignored (RFC 7143 §4.2.2.1)
    assert bench.sent() == []
    bench.receive(NopInPdu(stat_sn=4, exp_cmd_sn=4, max_cmd_sn=9))
    assert bench.sent_one(ScsiCommandPdu).itt == itts[3]


def test_bidirectional_commands_are_refused(bench: Bench) -> None:
    with pytest.raises(LocalProtocolError):
        bench.command(data_out=b"x", data_in_length=1)


# ---- timeouts and task management


def test_timed_out_command_is_aborted_and_its_late_pdus_are_ignored(bench: Bench) -> None:
    itt = bench.command(data_in_length=512)
    bench.sent()
    assert bench.session.next_deadline() == 10
    error = failure(bench.at(10))
    assert isinstance(error, CommandTimeout)
    abort = bench.sent_one(TaskManagementRequestPdu)
    assert (abort.function, abort.referenced_task_tag, abort.ref_cmd_sn) == (TaskFunction.ABORT_TASK, itt, 1)
    late = DataInPdu(itt=itt, data=bytes(512), max_cmd_sn=32)
    assert bench.receive(late, good(itt, 2), TaskManagementResponsePdu(itt=abort.itt, stat_sn=3, max_cmd_sn=32)) == []
    error = failure(bench.receive(late))
    assert isinstance(error, SessionLost)


def test_a_command_that_was_never_sent_needs_no_abort() -> None:
    bench = Bench().log_in(max_cmd_sn=0)
    bench.command()
    assert isinstance(failure(bench.at(10)), CommandTimeout)
    assert bench.sent() == []


def test_an_unanswered_abort_ends_the_session(bench: Bench) -> None:
    bench.command()
    bench.at(10)
    deadline = bench.session.next_deadline()
    assert deadline is not None
    assert isinstance(failure(bench.at(deadline)), SessionLost)


def test_lu_reset_is_sent_as_an_immediate_request_and_completes(bench: Bench) -> None:
    itt = bench.session.task_management(TaskFunction.LOGICAL_UNIT_RESET, 5, RESERVED_TAG, 10)
    sent = bench.sent_one(TaskManagementRequestPdu)
    assert (sent.function, sent.lun[1], sent.immediate, sent.cmd_sn) == (5, 5, True, 1)
    assert bench.receive(TaskManagementResponsePdu(response=0, itt=itt, stat_sn=2, max_cmd_sn=32)) == [
        Completed(itt, 0)
    ]


def test_lu_reset_ends_only_the_commands_of_its_lun(bench: Bench) -> None:
    other = bench.command()
    aborted = bench.session.submit_command(5, TEST_UNIT_READY, b"", 0, 10)
    reset = bench.session.task_management(TaskFunction.LOGICAL_UNIT_RESET, 5, RESERVED_TAG, 10)
    failed, completed = bench.receive(TaskManagementResponsePdu(itt=reset, stat_sn=2, max_cmd_sn=32))
    assert isinstance(failed, Failed) and (failed.itt, completed) == (aborted, Completed(reset, 0))

    (result,) = bench.receive(good(other, 3))
    assert isinstance(result, Completed) and result.itt == other


# ---- other PDUs of the full feature phase


def test_a_ping_of_the_target_is_answered(bench: Bench) -> None:
    assert bench.receive(NopInPdu(ttt=0x55, stat_sn=2, exp_cmd_sn=1, max_cmd_sn=32)) == []
    pong = bench.sent_one(NopOutPdu)
    assert (pong.itt, pong.ttt, pong.immediate) == (RESERVED_TAG, 0x55, True)


def test_idle_session_sends_a_keepalive_and_ends_if_it_is_unanswered() -> None:
    bench = Bench(InitiatorSession(PARAMETERS, 5.0, keepalive=2.0)).log_in()
    assert bench.session.next_deadline() == 2.0
    assert bench.at(2.0) == []
    itt = bench.sent_one(NopOutPdu).itt
    bench.now = 3.0
    bench.receive(NopInPdu(itt=itt, stat_sn=2, exp_cmd_sn=1, max_cmd_sn=32))
    assert bench.session.next_deadline() == 5.0
    assert bench.at(5.0) == []
    assert bench.session.next_deadline() == 7.0
    events = bench.at(7.0)
    assert isinstance(events[-1], Ended) and "keepalive ping timed out" in str(events[-1].error)


def test_continued_text_response_is_reassembled(bench: Bench) -> None:
    itt = bench.session.send_text({"SendTargets": "All"}, 10)
    assert bytes(bench.sent_one(TextRequestPdu).data) == b"SendTargets=All\0"
    part = TextResponsePdu(final=False, cont=True, itt=itt, ttt=9, stat_sn=2, max_cmd_sn=32, data=b"TargetName=a\0Targ")
    assert bench.receive(part) == []
    assert bench.sent_one(TextRequestPdu).ttt == 9
    last = TextResponsePdu(itt=itt, stat_sn=3, max_cmd_sn=32, data=b"etAddress=h:1,1\0")
    assert bench.receive(last) == [Completed(itt, [("TargetName", "a"), ("TargetAddress", "h:1,1")])]


def test_logout_response_completes_the_logout(bench: Bench) -> None:
    itt = bench.session.logout(10)
    assert bench.receive(LogoutResponsePdu(itt=itt, stat_sn=2, max_cmd_sn=32)) == [Completed(itt, 0)]


def test_a_reject_fails_its_request(bench: Bench) -> None:
    itt = bench.command()
    header = bench.sent_one(ScsiCommandPdu).encode_bhs()
    events = bench.receive(RejectPdu(reason=9, data=header, stat_sn=2, max_cmd_sn=32))
    assert isinstance(failure(events), CommandRejected)
    assert isinstance(events[0], Failed) and events[0].itt == itt


def test_target_failure_is_not_a_scsi_status(bench: Bench) -> None:
    itt = bench.command()
    events = bench.receive(ScsiResponsePdu(itt=itt, response=1, stat_sn=2, max_cmd_sn=32))
    assert isinstance(failure(events), CommandRejected)


def test_connection_loss_fails_each_request_once(bench: Bench) -> None:
    itts = {bench.command(), bench.command(), bench.session.ping(10)}
    events = bench.session.connection_lost("cable cut")
    assert {event.itt for event in events if isinstance(event, Failed)} == itts
    assert isinstance(events[-1], Ended)
    assert bench.session.connection_lost("again") == []
    with pytest.raises(SessionLost):
        bench.command()


def test_logout_request_from_the_target_drains_commands_then_logs_out(bench: Bench) -> None:
    """RFC 7143 §11.9.1, event 1. No new command may start in the meantime."""
    itt = bench.command()
    bench.sent()
    assert bench.receive(AsyncMessagePdu(async_event=1, parameter3=5, stat_sn=2, max_cmd_sn=32)) == []
    assert bench.sent() == []
    with pytest.raises(SessionLost):
        bench.command()
    (done,) = bench.receive(good(itt, 3))
    assert isinstance(done, Completed)
    logout = bench.sent_one(LogoutRequestPdu)
    assert logout.reason == 0 and not bench.session.has_ended
    bench.receive(LogoutResponsePdu(itt=logout.itt, stat_sn=4, max_cmd_sn=32))
    assert bench.session.has_ended


@pytest.mark.parametrize("event", [2, 3])
def test_async_message_that_drops_the_connection_ends_the_session(bench: Bench, event: int) -> None:
    assert isinstance(failure(bench.receive(AsyncMessagePdu(async_event=event, stat_sn=2, max_cmd_sn=32))), SessionLost)


def test_command_after_the_end_fails_with_the_initiator_and_the_first_cause(bench: Bench) -> None:
    bench.session.connection_lost("the target closed the connection")
    bench.session.connection_lost("the session was closed")
    with pytest.raises(SessionLost, match="example:host has ended: the target closed the connection"):
        bench.command()


BROKEN = {
    "status lost": lambda itt: [good(itt, 9)],
    "unknown task": lambda itt: [good(itt + 1, 2)],
    "data for an unknown task": lambda itt: [DataInPdu(itt=itt + 1, data=b"x", max_cmd_sn=32)],
    "data out of order": lambda itt: [DataInPdu(itt=itt, buffer_offset=4, data=b"x", max_cmd_sn=32)],
    "too much data": lambda itt: [DataInPdu(itt=itt, data=bytes(513), max_cmd_sn=32)],
    "R2T for a read": lambda itt: [R2TPdu(itt=itt, desired_data_transfer_length=1, max_cmd_sn=32)],
    "an initiator's PDU": lambda itt: [NopOutPdu(itt=itt)],
    "login again": lambda itt: [login_response({}, stat_sn=2)],
}


@pytest.mark.parametrize("pdus", BROKEN.values(), ids=BROKEN)
def test_a_target_that_breaks_the_protocol_ends_the_session(bench: Bench, pdus) -> None:
    itt = bench.command(data_in_length=512)
    events = bench.receive(*pdus(itt))
    assert isinstance(events[-1], Ended) and isinstance(events[-1].error, SessionLost)
    assert bench.session.has_ended


def test_garbage_input_never_raises(bench: Bench) -> None:
    for value in range(256):
        fresh = Bench().log_in()
        fresh.session.receive_data(bytes((value,)) * 48 + bytes(1000), 0.0)
