"""Configured login keys take effect whether or not the initiator offers them (RFC 7143 §6.2, §13)."""

from dataclasses import replace

import pytest

from storage_model.standards.iscsi_pdu import DataInPdu, LoginResponsePdu, LoginStatus, R2TPdu, Stage
from storage_model.standards.iscsi_text import parse_text
from tests.support.iscsi_driver import INITIATOR, NAMES, TARGET, Driver, good


def configured(**keys: str) -> Driver:
    return Driver(good, target=replace(TARGET, login=tuple(keys.items())))


def exchange(driver: Driver, pairs: dict[str, str], **fields: object) -> LoginResponsePdu:
    (response,) = driver.send(driver.login_request(pairs, **fields))
    assert isinstance(response, LoginResponsePdu)
    return response


def finish(driver: Driver, pairs: dict[str, str]) -> None:
    assert driver.send(driver.login_request(pairs)) == []
    driver.connection.accept_login(1)
    (response,) = driver.received()
    assert isinstance(response, LoginResponsePdu) and (response.status, response.transit) == (0, True)
    assert not response.data  # an answer is not answered


@pytest.mark.parametrize(
    ("key", "own", "offer"),
    [
        ("HeaderDigest", "CRC32C", "None,CRC32C"),
        ("DataDigest", "None", "CRC32C,None"),
        ("InitialR2T", "Yes", "No"),
        ("ImmediateData", "No", "Yes"),
        ("MaxBurstLength", "2097152", "4194304"),
        ("FirstBurstLength", "1024", "65536"),
        ("MaxRecvDataSegmentLength", "512", "65536"),
        ("MaxOutstandingR2T", "2", "8"),
        ("DefaultTime2Wait", "7", "0"),
    ],
)
def test_offer_is_answered_with_the_configured_value(key: str, own: str, offer: str) -> None:
    assert configured(**{key: own}).login(**{key: offer})[key] == own


def test_max_burst_length_limits_first_burst_r2ts_and_data_in_sequences() -> None:
    driver = configured(MaxBurstLength="4096")
    answers = driver.login(FirstBurstLength="65536", MaxBurstLength="262144", MaxOutstandingR2T="8")
    assert answers["FirstBurstLength"] == answers["MaxBurstLength"] == "4096"
    r2ts = [pdu for pdu in driver.send(driver.write(1, 12288)) if isinstance(pdu, R2TPdu)]
    assert [pdu.desired_data_transfer_length for pdu in r2ts] == [4096] * 3
    data_in = [pdu for pdu in driver.send(driver.read(2, 8192)) if isinstance(pdu, DataInPdu)]
    assert [(len(pdu.data), pdu.final) for pdu in data_in] == [(4096, True)] * 2


def test_omitted_keys_are_offered_and_the_answers_apply() -> None:
    driver = configured(MaxBurstLength="4096", HeaderDigest="CRC32C", DataDigest="None", ImmediateData="No")
    response = exchange(driver, NAMES)
    assert not response.transit
    offers = {"MaxBurstLength": "4096", "FirstBurstLength": "4096", "HeaderDigest": "CRC32C", "ImmediateData": "No"}
    assert parse_text(response.data) == {"TargetPortalGroupTag": "1", "MaxRecvDataSegmentLength": "262144", **offers}
    finish(driver, offers | {"MaxBurstLength": "0x800", "FirstBurstLength": "Irrelevant"})
    result = driver.connection.parameters
    assert (result.max_burst_length, result.first_burst_length) == (2048, 2048)
    assert (result.header_digest, result.data_digest, result.immediate_data) == (True, False, False)


def test_offered_first_burst_length_does_not_exceed_the_initiators_max_burst_length() -> None:
    response = exchange(configured(FirstBurstLength="8192"), NAMES | {"MaxBurstLength": "1024"})
    assert parse_text(response.data)["FirstBurstLength"] == "1024"


def test_initiator_cannot_skip_the_operational_stage() -> None:
    driver = configured(MaxRecvDataSegmentLength="512")
    response = exchange(driver, NAMES, csg=Stage.SECURITY_NEGOTIATION)
    assert (response.transit, response.nsg) == (True, Stage.LOGIN_OPERATIONAL_NEGOTIATION)
    assert driver.login()["MaxRecvDataSegmentLength"] == "512"


def test_initiator_without_the_required_digest_is_refused() -> None:
    driver = configured(HeaderDigest="CRC32C")
    assert exchange(driver, NAMES | {"HeaderDigest": "None"}).status == LoginStatus.INITIATOR_ERROR
    assert "configured with HeaderDigest=CRC32C" in str(driver.end_reason)


@pytest.mark.parametrize(
    ("key", "own", "answer"),
    [
        ("HeaderDigest", "CRC32C", "None"),
        ("HeaderDigest", "CRC32C", "Reject"),
        ("ImmediateData", "No", "Yes"),
        ("MaxOutstandingR2T", "2", "3"),
        ("MaxOutstandingR2T", "2", "NotUnderstood"),
    ],
)
def test_answer_that_contradicts_the_offer_is_refused(key: str, own: str, answer: str) -> None:
    driver = configured(**{key: own})
    exchange(driver, NAMES)
    assert exchange(driver, {key: answer}).status == LoginStatus.INITIATOR_ERROR


def test_ignored_offer_is_refused() -> None:
    driver = configured(DataDigest="CRC32C")
    exchange(driver, NAMES)
    assert exchange(driver, {}).status == LoginStatus.MISSING_PARAMETER


def test_discovery_session_keeps_the_defaults() -> None:
    driver = configured(HeaderDigest="CRC32C", DataDigest="CRC32C")
    keys = {"InitiatorName": INITIATOR, "SessionType": "Discovery", "HeaderDigest": "None"}
    assert driver.send(driver.login_request(keys)) == [] and driver.end_reason is None
