"""Text negotiation in the full feature phase (RFC 7143 §6.4, §11.10), and deviations that the target tolerates."""

import pytest

from storage_model.standards.iscsi_pdu import (
    RESERVED_TAG,
    DataInPdu,
    LoginResponsePdu,
    LoginStatus,
    Pdu,
    RejectPdu,
    RejectReason,
    TextRequestPdu,
    TextResponsePdu,
)
from storage_model.standards.iscsi_text import format_text, parse_pairs, parse_text
from tests.support.iscsi_driver import INITIATOR, IQN, NAMES, Driver, good

DISCOVERY = {"InitiatorName": INITIATOR, "SessionType": "Discovery"}


class Negotiator:
    """A session with 1024-byte Data-In PDUs. Each Text Request continues the previous negotiation by default."""

    def __init__(self) -> None:
        self.driver = Driver(good)
        self.driver.login(MaxRecvDataSegmentLength="1024")
        self.ttt = RESERVED_TAG

    def send_text(self, text: bytes = b"", *, final: bool = True, cont: bool = False, new: bool = False) -> Pdu:
        driver = self.driver
        ttt = RESERVED_TAG if new else self.ttt
        request = TextRequestPdu(False, final, cont, itt=9, ttt=ttt, cmd_sn=driver.cmd_sn, data=text)
        driver.cmd_sn += 1
        (response,) = driver.send(request)
        self.ttt = response.ttt if isinstance(response, TextResponsePdu) else RESERVED_TAG
        return response

    def segment_length(self) -> int:
        pdus = self.driver.send(self.driver.read(1, 4096))
        return max(len(pdu.data) for pdu in pdus if isinstance(pdu, DataInPdu))


def is_protocol_error(response: Pdu) -> bool:
    return isinstance(response, RejectPdu) and response.reason == RejectReason.PROTOCOL_ERROR


def test_value_takes_effect_only_when_the_negotiation_ends() -> None:
    """§6.4: a negotiation ends when both sides have set the F bit."""
    session = Negotiator()
    response = session.send_text(b"MaxRecvDataSegmentLength=512\0", final=False)
    assert isinstance(response, TextResponsePdu) and not response.final
    assert session.segment_length() == 1024
    response = session.send_text()
    assert isinstance(response, TextResponsePdu) and response.final
    assert session.segment_length() == 512


def test_abandoned_negotiation_has_no_effect() -> None:
    """§6.4: a request without the Target Transfer Tag resets the negotiation."""
    session = Negotiator()
    session.send_text(b"MaxRecvDataSegmentLength=512\0", final=False)
    response = session.send_text(b"MaxRecvDataSegmentLength=2048\0", final=False, new=True)
    assert isinstance(response, TextResponsePdu)  # not treated as a duplicate key
    session.send_text(b"X-nothing=1\0", new=True)
    assert session.segment_length() == 1024


def test_request_with_both_c_and_f_bits_is_rejected() -> None:
    """§11.10.2."""
    session = Negotiator()
    assert is_protocol_error(session.send_text(b"MaxRecvDataSegmentLength=512\0", cont=True))
    assert session.segment_length() == 1024
    assert isinstance(session.send_text(b"MaxRecvDataSegmentLength=512\0"), TextResponsePdu)


@pytest.mark.parametrize("final", [False, True])
def test_duplicate_key_in_one_negotiation_is_rejected(final: bool) -> None:
    """§6.4: this holds within one request and across requests. The Reject resets the negotiation."""
    session = Negotiator()
    key = b"MaxRecvDataSegmentLength=512\0"
    assert is_protocol_error(session.send_text(key + key, final=final))
    session.send_text(key, final=False)
    assert is_protocol_error(session.send_text(key, final=final))
    assert session.segment_length() == 1024


def test_text_sent_during_a_continued_response_is_rejected() -> None:
    """§6.2: after a response with the C bit, the initiator's next request must be empty."""
    session = Negotiator()
    response = session.send_text(b"".join(b"X-%02d=1\0" % number for number in range(80)))
    assert isinstance(response, TextResponsePdu) and response.cont
    assert is_protocol_error(session.send_text(b"MaxRecvDataSegmentLength=512\0"))


@pytest.mark.parametrize(("value", "length"), [("512", 512), ("16777215", 4096), ("511", 1024), ("16777216", 1024)])
def test_segment_length_is_accepted_only_within_its_range(value: str, length: int) -> None:
    """§13.12: the range is 512 to 2**24 - 1. Any other value gets Reject, and the old value stays in effect."""
    session = Negotiator()
    response = session.send_text(f"MaxRecvDataSegmentLength={value}\0".encode())
    assert isinstance(response, TextResponsePdu) and response.final
    assert parse_pairs(response.data) == ([("MaxRecvDataSegmentLength", "Reject")] if length == 1024 else [])
    assert session.segment_length() == length


# Deviations tolerated for interoperability


def test_final_nul_may_be_missing_in_a_discovery_session() -> None:
    """§6.1 requires the NUL, but LIO and tgt do not. iSCSIConsole's client omits it and could not discover targets."""
    driver = Driver()
    driver.send(driver.login_request(data=format_text(DISCOVERY)[:-1]))
    driver.connection.accept_login(1)
    driver.received()
    (response,) = driver.send(TextRequestPdu(itt=4, cmd_sn=100, data=b"SendTargets=All"))
    assert isinstance(response, TextResponsePdu) and ("TargetName", IQN) in parse_pairs(response.data)


def test_the_last_nul_may_be_missing_in_a_normal_session() -> None:
    session = Negotiator()
    assert isinstance(session.send_text(b"MaxRecvDataSegmentLength=512"), TextResponsePdu)
    assert session.segment_length() == 512
    driver = Driver()
    driver.send(driver.login_request(data=format_text({**NAMES, "MaxBurstLength": "8192"})[:-1]))
    driver.connection.accept_login(1)
    (response,) = driver.received()
    assert isinstance(response, LoginResponsePdu) and response.status == LoginStatus.SUCCESS
    assert parse_text(response.data)["MaxBurstLength"] == "8192"


def test_discovery_login_returns_values_instead_of_irrelevant() -> None:
    """§13 allows Irrelevant for keys of normal sessions, but uiscsi (Go) cannot parse that value."""
    offers = {
        "MaxConnections": "1",
        "InitialR2T": "Yes",
        "ImmediateData": "No",
        "MaxBurstLength": "262144",
        "FirstBurstLength": "65536",
        "MaxOutstandingR2T": "1",
        "DataPDUInOrder": "Yes",
        "DataSequenceInOrder": "Yes",
        "ErrorRecoveryLevel": "0",
    }
    driver = Driver()
    driver.send(driver.login_request({**DISCOVERY, **offers}))
    driver.connection.accept_login(1)
    (response,) = driver.received()
    assert isinstance(response, LoginResponsePdu)
    answers = parse_text(response.data)
    assert {key: answers[key] for key in offers} == offers
