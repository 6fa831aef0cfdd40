"""The relay between a scripted host and a scripted array: which PDUs it forwards, rewrites or holds."""

import pytest

from initiator_shim.named_commands import build_command
from initiator_shim.relay.relay import (
    MAX_BACKLOG_BYTES,
    ArbitrationNeeded,
    LoginStarted,
    Redirected,
    Relay,
    ReserveRefused,
)
from storage_model.errors import RemoteProtocolError
from storage_model.nexus import ITNexus
from storage_model.standards.iscsi_codes import LoginStatus, Opcode, lun_to_bytes
from storage_model.standards.iscsi_pdu import (
    DataInPdu,
    LoginRequestPdu,
    LogoutRequestPdu,
    LogoutResponsePdu,
    NopInPdu,
    NopOutPdu,
    RejectPdu,
    ScsiCommandPdu,
    ScsiResponsePdu,
    TaskManagementRequestPdu,
    TaskManagementResponsePdu,
    TextRequestPdu,
    TextResponsePdu,
)
from storage_model.standards.iscsi_stream import EncodablePdu, RawPdu, encode_pdu
from storage_model.standards.iscsi_text import format_text, parse_pairs
from storage_model.standards.scsi_task import ScsiStatus
from tests.support.relay_bench import (
    ARRAY,
    HOST_NAME,
    ISID,
    RESERVE_6,
    SHIM,
    TARGET,
    Bench,
    login_request,
    login_response,
)

RESERVE_10 = build_command("RESERVE(10)").cdb.ljust(16, b"\0")
READ_10 = build_command("READ(10)", blocks=0).cdb.ljust(16, b"\0")
GOOD = ScsiStatus.GOOD
CHECK_CONDITION = ScsiStatus.CHECK_CONDITION
CONFLICT = ScsiStatus.RESERVATION_CONFLICT


def command(itt: int, cdb: bytes, lun: int = 0) -> ScsiCommandPdu:
    return ScsiCommandPdu(itt=itt, cdb=cdb, lun=lun_to_bytes(lun), cmd_sn=itt)


def response(itt: int, status: int = GOOD, stat_sn: int = 5, data: bytes = b"") -> ScsiResponsePdu:
    return ScsiResponsePdu(itt=itt, status=status, stat_sn=stat_sn, exp_cmd_sn=9, max_cmd_sn=40, data=data)


def texts(pdus: list[RawPdu]) -> list[tuple[str, str]]:
    (pdu,) = pdus
    return parse_pairs(pdu.data)


@pytest.fixture
def bench() -> Bench:
    bench = Bench()
    bench.log_in()
    return bench


def held(bench: Bench, itt: int = 7, cdb: bytes = RESERVE_6, lun: int = 0) -> ArbitrationNeeded:
    """Send a RESERVE that the array completes with GOOD, and return the relay's arbitration event."""
    bench.host_sends(command(itt, cdb, lun))
    assert bench.array_sends(response(itt)) == []
    event = bench.events.pop()
    assert isinstance(event, ArbitrationNeeded)
    return event


# ---- login and text


def test_login_determines_the_nexus() -> None:
    bench = Bench()
    bench.host_sends(login_request({"InitiatorName": HOST_NAME, "TargetName": TARGET}))
    assert bench.events == [LoginStarted(HOST_NAME, ISID, TARGET)]
    assert bench.relay.nexus == ITNexus(HOST_NAME, ISID, 1)


def test_a_discovery_login_names_no_target() -> None:
    bench = Bench()
    bench.host_sends(login_request({"InitiatorName": HOST_NAME, "SessionType": "Discovery"}))
    assert bench.events == [LoginStarted(HOST_NAME, ISID, None)]


@pytest.mark.parametrize(
    ("key", "offered", "relayed"),
    [
        ("MaxConnections", "8", "1"),
        ("MaxConnections", "1", "1"),
        ("ErrorRecoveryLevel", "2", "0"),
        ("MaxRecvDataSegmentLength", "16777215", "1048576"),
        ("MaxRecvDataSegmentLength", "65536", "65536"),
        ("MaxBurstLength", "16776192", "16776192"),
    ],
)
def test_values_that_the_relay_cannot_support_are_negotiated_down(key: str, offered: str, relayed: str) -> None:
    bench = Bench()
    pairs = texts(bench.host_sends(login_request({"InitiatorName": HOST_NAME, key: offered})))
    assert pairs == [("InitiatorName", HOST_NAME), (key, relayed)]
    assert texts(bench.array_sends(login_response({key: offered}))) == [(key, relayed)]


def test_authentication_passes_byte_for_byte() -> None:
    bench = Bench()
    data = b"CHAP_N=host\0CHAP_R=0xdeadBEEF00\0CHAP_I=7\0CHAP_C=0b/+==\0"
    (relayed,) = bench.host_sends(login_request({}, data=data, csg=0, nsg=1))
    assert bytes(relayed.data) == data
    (relayed,) = bench.array_sends(login_response({}, data=data, csg=0, nsg=1))
    assert bytes(relayed.data) == data


def test_key_split_across_continued_pdus_is_still_capped() -> None:
    bench = Bench()
    first = login_request({}, data=b"InitiatorName=" + HOST_NAME.encode() + b"\0MaxConn", cont=True, transit=False)
    second = login_request({}, data=b"ections=4\0TargetName=" + TARGET.encode() + b"\0")
    relayed = bench.host_sends(first)
    bench.array_sends(login_response({}, transit=False))
    relayed += bench.host_sends(second)
    whole = b"".join(bytes(pdu.data) for pdu in relayed)
    assert parse_pairs(whole) == [("InitiatorName", HOST_NAME), ("MaxConnections", "1"), ("TargetName", TARGET)]
    assert bench.relay.target_name == TARGET


def test_send_targets_shows_the_shim_once_for_each_target() -> None:
    bench = Bench()
    bench.log_in({"SessionType": "Discovery"})
    bench.host_sends(TextRequestPdu(itt=2, data=format_text({"SendTargets": "All"})))
    found = [
        ("TargetName", TARGET),
        ("TargetAddress", "10.9.9.9:3260,2"),
        ("TargetAddress", f"{ARRAY},1"),
        ("TargetName", TARGET + "2"),
        ("TargetAddress", "[fe80::1]:3260,3"),
    ]
    assert texts(bench.array_sends(TextResponsePdu(itt=2, data=format_text(found)))) == [
        ("TargetName", TARGET),
        ("TargetAddress", f"{SHIM},1"),  # the tag of the portal that the shim is connected to
        ("TargetName", TARGET + "2"),
        ("TargetAddress", f"{SHIM},3"),
    ]


def test_a_redirection_leads_back_to_the_shim() -> None:
    bench = Bench()
    bench.host_sends(login_request({"InitiatorName": HOST_NAME, "TargetName": TARGET}))
    bench.events.clear()
    moved = login_response(
        {"TargetAddress": "10.0.0.2:3260"}, status=LoginStatus.TARGET_MOVED_TEMPORARILY, transit=False
    )
    assert texts(bench.array_sends(moved)) == [("TargetAddress", SHIM)]
    assert bench.events == [Redirected(HOST_NAME, "10.0.0.2:3260")]
    assert bench.relay.in_login


def test_rewritten_text_that_exceeds_the_segment_limit_is_an_error() -> None:
    bench = Bench(Relay("a-very-long-name-of-a-shim." * 30 + ":3261"))
    bench.log_in({"SessionType": "Discovery", "MaxRecvDataSegmentLength": "512"})
    with pytest.raises(RemoteProtocolError, match="too long for its PDU"):
        bench.array_sends(TextResponsePdu(itt=2, data=format_text([("TargetName", "t"), ("TargetAddress", ARRAY)])))


def test_new_segment_limit_applies_only_after_the_negotiation() -> None:
    """RFC 7143 §6.4: until then, the array uses the old limit, which must not end the connection."""
    bench = Bench()
    bench.log_in({"MaxRecvDataSegmentLength": "4096"})
    limit = b"MaxRecvDataSegmentLength=512\0"
    long = format_text([("X-" + "a" * 40, "b" * 1000)])
    bench.host_sends(TextRequestPdu(final=False, itt=2, data=limit))
    assert bench.array_sends(TextResponsePdu(final=False, itt=2, ttt=7, data=long))[0].data == long
    bench.host_sends(TextRequestPdu(itt=2, ttt=7))
    assert bench.array_sends(TextResponsePdu(itt=2, data=long))[0].data == long
    bench.host_sends(TextRequestPdu(itt=3, data=b"X-more=1\0"))
    with pytest.raises(RemoteProtocolError, match="too long for its PDU"):
        bench.array_sends(TextResponsePdu(itt=3, data=long))


def test_abandoned_negotiation_leaves_no_partial_key() -> None:
    """RFC 7143 §6.4: a request without a Target Transfer Tag starts a new negotiation."""
    bench = Bench()
    bench.log_in()
    bench.host_sends(TextRequestPdu(final=False, cont=True, itt=2, data=b"X-whole=1\0X-ha"))
    (request,) = bench.host_sends(TextRequestPdu(itt=3, data=b"SendTargets=\0"))
    assert request.data == b"SendTargets=\0"


def test_text_request_after_login_cannot_change_the_nexus(bench: Bench) -> None:
    """Otherwise a host could have its RESERVE arbitrated under another initiator's name."""
    pairs = {"InitiatorName": "iqn.2026-11.org.example:victim", "TargetName": "t", "HeaderDigest": "CRC32C"}
    (request,) = bench.host_sends(TextRequestPdu(itt=2, data=format_text(pairs)))
    assert request.data == format_text(pairs), "the request is left to the array"
    assert held(bench).nexus == ITNexus(HOST_NAME, ISID, 1)
    assert bench.relay.target_name == TARGET
    bench.relay.release_arbitrated(7, won=False)
    assert len(b"".join(bench.relay.data_to_host())) == 48, "no digest was agreed upon"


# ---- forwarding


def test_other_pdus_pass_unchanged_byte_by_byte(bench: Bench) -> None:
    down: list[EncodablePdu] = [
        command(3, READ_10),
        NopOutPdu(itt=4, data=b"ping!"),
        TextRequestPdu(itt=5, data=b"X-a=b\0"),
    ]
    up: list[EncodablePdu] = [
        DataInPdu(itt=3, data=b"d" * 700),
        response(3, CHECK_CONDITION, data=b"\0\2ab"),
        NopInPdu(itt=4, data=b"ping!"),
    ]
    for byte in b"".join(map(bench.wire, down)):
        assert bench.relay.receive_from_host(bytes((byte,))) == []
    for byte in b"".join(map(bench.wire, up)):
        assert bench.relay.receive_from_array(bytes((byte,))) == []
    assert b"".join(bench.relay.data_to_array()) == b"".join(map(bench.wire, down))
    assert b"".join(bench.relay.data_to_host()) == b"".join(map(bench.wire, up))


def test_digests_apply_to_the_first_pdu_after_login() -> None:
    bench = Bench()
    bench.host_sends(login_request({"InitiatorName": HOST_NAME, "HeaderDigest": "CRC32C,None", "DataDigest": "CRC32C"}))
    last = login_response({"HeaderDigest": "CRC32C", "DataDigest": "CRC32C"})
    nop = b"".join(encode_pdu(NopInPdu(ttt=9, data=b"abc"), True, True))
    bench.relay.receive_from_array(bench.wire(last) + nop)
    assert b"".join(bench.relay.data_to_host()) == bench.wire(last) + nop


def test_a_digest_that_the_array_declines_is_not_used() -> None:
    bench = Bench()
    bench.log_in({"HeaderDigest": "CRC32C,None"}, {"HeaderDigest": "None"})
    (relayed,) = bench.host_sends(command(3, READ_10))
    assert relayed.bhs == command(3, READ_10).encode_bhs()


def test_damaged_segment_is_forwarded_with_its_original_digest() -> None:
    bench = Bench()
    bench.log_in({"DataDigest": "CRC32C"}, {"DataDigest": "CRC32C"})
    wire = bytearray(b"".join(encode_pdu(NopOutPdu(itt=4, data=b"ping"), False, True)))
    wire[48] ^= 1
    bench.relay.receive_from_host(wire)
    assert b"".join(bench.relay.data_to_array()) == wire


def test_damaged_text_segment_is_not_forwarded_with_a_new_digest() -> None:
    bench = Bench()
    bench.log_in({"DataDigest": "CRC32C"}, {"DataDigest": "CRC32C"})
    wire = bytearray(b"".join(encode_pdu(TextRequestPdu(itt=4, data=b"X-a=b"), False, True)))
    wire[48] ^= 1
    with pytest.raises(RemoteProtocolError, match="digest"):
        bench.relay.receive_from_host(wire)
    assert bench.relay.data_to_array() == []


def test_reserve_response_with_a_bad_header_digest_is_not_forwarded() -> None:
    bench = Bench()
    bench.log_in({"HeaderDigest": "CRC32C"}, {"HeaderDigest": "CRC32C"})
    bench.relay.receive_from_host(b"".join(encode_pdu(command(7, RESERVE_6), True)))
    bench.relay.data_to_array()
    wire = bytearray(b"".join(encode_pdu(response(7), True)))
    wire[27] ^= 1  # StatSN
    with pytest.raises(RemoteProtocolError, match="header digest"):
        bench.relay.receive_from_array(wire)
    assert bench.relay.data_to_host() == []


def test_long_data_segment_is_forwarded_as_it_arrives(bench: Bench) -> None:
    up = bench.wire(DataInPdu(itt=3, data=bytes(1 << 18)))
    bench.relay.receive_from_array(up[:5000])
    assert b"".join(bench.relay.data_to_host()) == up[:5000]
    bench.relay.receive_from_array(up[5000:])
    assert b"".join(bench.relay.data_to_host()) == up[5000:]


# ---- RESERVE


@pytest.mark.parametrize("cdb", [RESERVE_6, RESERVE_10])
def test_good_reserve_response_is_held_and_released_unchanged(bench: Bench, cdb: bytes) -> None:
    event = held(bench, itt=7, cdb=cdb, lun=3)
    assert event == ArbitrationNeeded(ITNexus(HOST_NAME, ISID, 1), 3, 7)
    assert bench.relay.is_reserve_pending(7)
    (released,) = bench.decide(7, won=True)
    assert released.bhs == response(7).encode_bhs()


def test_lost_reserve_changes_only_the_status(bench: Bench) -> None:
    held(bench)
    (released,) = bench.decide(7, won=False)
    assert released.bhs == response(7, CONFLICT).encode_bhs()


def test_a_lost_reserve_has_a_new_header_digest() -> None:
    bench = Bench()
    bench.log_in({"HeaderDigest": "CRC32C", "DataDigest": "CRC32C"}, {"HeaderDigest": "CRC32C", "DataDigest": "CRC32C"})
    bench.use_digests()
    held(bench)
    (released,) = bench.decide(7, won=False)  # the host's stream checks the digest
    assert released.bhs == response(7, CONFLICT).encode_bhs()


def test_held_response_blocks_later_responses_but_not_commands(bench: Bench) -> None:
    held(bench)
    assert bench.array_sends(NopInPdu(ttt=1, stat_sn=6), response(8, stat_sn=6)) == []
    assert [pdu.opcode for pdu in bench.host_sends(command(9, READ_10))] == [Opcode.SCSI_COMMAND]
    released = bench.decide(7, won=True)
    assert [(pdu.opcode, pdu.itt) for pdu in released[::2]] == [(Opcode.SCSI_RESPONSE, 7), (Opcode.SCSI_RESPONSE, 8)]
    assert released[1].opcode == Opcode.NOP_IN


def test_array_is_not_read_while_the_backlog_is_full(bench: Bench) -> None:
    held(bench)
    bench.host_sends(command(8, READ_10))
    data = DataInPdu(itt=8, data=bytes(1 << 18))
    while bench.relay.wants_array_data:
        bench.array_sends(data)
    assert len(bench.relay._backlog) <= MAX_BACKLOG_BYTES + (1 << 19)
    bench.decide(7, won=True)
    assert bench.relay.wants_array_data


def test_second_reserve_response_is_held_after_the_first_is_released(bench: Bench) -> None:
    bench.host_sends(command(7, RESERVE_6, lun=0), command(8, RESERVE_6, lun=1))
    assert bench.array_sends(response(7), response(8, stat_sn=6), NopInPdu(ttt=1)) == []
    assert bench.events == [ArbitrationNeeded(ITNexus(HOST_NAME, ISID, 1), 0, 7)]
    assert [pdu.itt for pdu in bench.decide(7, won=True)] == [7]
    assert bench.events[1:] == [ArbitrationNeeded(ITNexus(HOST_NAME, ISID, 1), 1, 8)]
    assert [pdu.bhs[3] for pdu in bench.decide(8, won=False)] == [CONFLICT, 0]


@pytest.mark.parametrize("status", [CHECK_CONDITION, 0x08, CONFLICT, 0x28])
def test_failed_reserve_is_forwarded_without_arbitration(bench: Bench, status: int) -> None:
    bench.host_sends(command(7, RESERVE_6))
    (relayed,) = bench.array_sends(response(7, status))
    assert relayed.bhs == response(7, status).encode_bhs()
    assert bench.events == [ReserveRefused(0, status, b"")]


def test_aborted_reserve_stays_good_on_an_unarbitrated_volume(bench: Bench) -> None:
    held(bench)
    bench.host_sends(TaskManagementRequestPdu(function=1, referenced_task_tag=7, itt=9))
    bench.relay.release_unchanged(7)
    (released,) = bench.host_receives()
    assert released.bhs[3] == GOOD


ABORTS: dict[str, EncodablePdu] = {
    "ABORT TASK": TaskManagementRequestPdu(function=1, referenced_task_tag=7, itt=9),
    "ABORT TASK SET": TaskManagementRequestPdu(function=2, lun=lun_to_bytes(2), itt=9),
    "CLEAR TASK SET": TaskManagementRequestPdu(function=4, lun=lun_to_bytes(2), itt=9),
    "LOGICAL UNIT RESET": TaskManagementRequestPdu(function=5, lun=lun_to_bytes(2), itt=9),
    "TARGET WARM RESET": TaskManagementRequestPdu(function=6, itt=9),
    "TARGET COLD RESET": TaskManagementRequestPdu(function=7, itt=9),
    "LOGOUT": LogoutRequestPdu(itt=9),
}


@pytest.mark.parametrize("abort", ABORTS.values(), ids=ABORTS)
def test_a_held_reserve_that_the_host_aborts_is_never_good(bench: Bench, abort: EncodablePdu) -> None:
    held(bench, lun=2)
    assert len(bench.host_sends(abort)) == 1
    assert not bench.relay.is_reserve_pending(7)
    assert bench.array_sends(TaskManagementResponsePdu(response=1, itt=9, stat_sn=6)) == []
    released = bench.decide(7, won=True)
    assert [(pdu.itt, pdu.bhs[3]) for pdu in released] == [(7, CONFLICT), (9, 0)]


@pytest.mark.parametrize("abort", ABORTS.values(), ids=ABORTS)
def test_good_response_that_crosses_an_abort_becomes_a_conflict(bench: Bench, abort: EncodablePdu) -> None:
    bench.host_sends(command(7, RESERVE_6, lun=2), abort)
    assert bench.array_sends(response(7)) == []
    assert not bench.relay.is_reserve_pending(7)
    (released,) = bench.decide(7, won=True)
    assert released.bhs[3] == CONFLICT


@pytest.mark.parametrize(
    "other",
    [
        TaskManagementRequestPdu(function=1, referenced_task_tag=6, itt=9),
        TaskManagementRequestPdu(function=5, lun=lun_to_bytes(1), itt=9),
    ],
)
def test_abort_of_another_task_or_lun_does_not_affect_the_reserve(bench: Bench, other: EncodablePdu) -> None:
    held(bench, lun=2)
    bench.host_sends(other)
    (released,) = bench.decide(7, won=True)
    assert released.bhs[3] == GOOD


def test_tag_of_an_aborted_reserve_can_be_reused(bench: Bench) -> None:
    bench.host_sends(command(7, RESERVE_6), ABORTS["ABORT TASK"])
    bench.array_sends(TaskManagementResponsePdu(itt=9, stat_sn=5))
    bench.host_sends(command(7, READ_10))
    (relayed,) = bench.array_sends(response(7, stat_sn=6))
    assert relayed.bhs[3] == GOOD
    assert bench.events == []


def test_rejected_reserve_is_no_longer_tracked(bench: Bench) -> None:
    bench.host_sends(command(7, RESERVE_6))
    bench.array_sends(RejectPdu(reason=4, data=command(7, RESERVE_6).encode_bhs()))
    assert bench.array_sends(response(7)) != []


def test_reserve_status_in_a_data_in_pdu_is_a_protocol_error(bench: Bench) -> None:
    bench.host_sends(command(7, RESERVE_6))
    with pytest.raises(RemoteProtocolError, match="RESERVE"):
        bench.array_sends(DataInPdu(itt=7, status_present=True))


def test_held_response_is_delivered_before_a_later_protocol_error(bench: Bench) -> None:
    held(bench)
    bench.host_sends(command(8, RESERVE_6))
    bench.array_sends(NopInPdu(ttt=1), DataInPdu(itt=8, status_present=True))
    with pytest.raises(RemoteProtocolError, match="RESERVE"):
        bench.decide(7, won=True)
    assert [pdu.opcode for pdu in bench.host_receives()] == [Opcode.SCSI_RESPONSE, Opcode.NOP_IN]


def test_held_pdus_are_discarded_when_the_connection_is_lost(bench: Bench) -> None:
    held(bench)
    bench.array_sends(NopInPdu(ttt=1))
    bench.relay.connection_lost()
    assert not bench.relay.is_reserve_pending(7)
    assert bench.decide(7, won=True) == []


def test_too_many_reserves_in_flight_are_a_protocol_error(bench: Bench) -> None:
    with pytest.raises(RemoteProtocolError, match="too many"):
        bench.host_sends(*(command(itt, RESERVE_6) for itt in range(1, 300)))


# ---- logout


def test_a_logout_is_clean_once_the_array_has_confirmed_it(bench: Bench) -> None:
    bench.host_sends(LogoutRequestPdu(itt=9))
    assert not bench.relay.is_logged_out
    bench.array_sends(LogoutResponsePdu(itt=9))
    assert bench.relay.is_logged_out


@pytest.mark.parametrize("answer", [LogoutResponsePdu(itt=9, response=3), LogoutResponsePdu(itt=8)])
def test_failed_or_unrelated_logout_response_is_not_a_logout(bench: Bench, answer: LogoutResponsePdu) -> None:
    bench.host_sends(LogoutRequestPdu(itt=9))
    bench.array_sends(answer)
    assert not bench.relay.is_logged_out


def test_logout_is_not_complete_until_the_held_reserve_is_released(bench: Bench) -> None:
    held(bench)
    bench.host_sends(LogoutRequestPdu(itt=9))
    bench.array_sends(LogoutResponsePdu(itt=9))
    assert not bench.relay.is_logged_out
    bench.decide(7, won=False)
    assert bench.relay.is_logged_out


@pytest.mark.parametrize("request_type", [TextRequestPdu, LoginRequestPdu])
def test_request_that_overtakes_the_login_response_is_refused(
    request_type: type[TextRequestPdu | LoginRequestPdu],
) -> None:
    bench = Bench()
    bench.host_sends(login_request({"InitiatorName": HOST_NAME, "SessionType": "Discovery"}))
    with pytest.raises(RemoteProtocolError, match="one Login Request at a time"):
        bench.host_sends(request_type(itt=2, data=format_text({"InitiatorName": "another"})))
    assert bench.relay.initiator_name == HOST_NAME


def test_text_with_too_many_keys_is_refused_before_it_is_rewritten() -> None:
    bench = Bench()
    with pytest.raises(RemoteProtocolError, match="keys in one PDU"):
        bench.host_sends(login_request({}, data=b"a=b\0" * 2000 + format_text({"InitiatorName": HOST_NAME})))
    assert not bench.relay.initiator_name
