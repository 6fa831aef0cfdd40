"""Redirection at login: status 0101h with the new TargetAddress (RFC 7143 §11.13.5)."""

from dataclasses import replace

import pytest

from storage_model.standards.iscsi_pdu import LoginResponsePdu, LoginStatus, Stage
from storage_model.standards.iscsi_text import format_text, parse_text
from target.iscsi.connection import Phase
from target.iscsi.events import ConnectionEnded
from tests.support.chap_login import MUTUAL, OWN_CHALLENGE, SECURITY, TARGET_USER, ChapLogin, control, response_to
from tests.support.chap_login import USER as CHAP_USER
from tests.support.iscsi_driver import INITIATOR, NAMES, TARGET, Driver

ELSEWHERE = "[2001:db8::7]:3260"
MOVED = replace(TARGET, redirect=ELSEWHERE)


def assert_moved(response: object, driver: Driver) -> None:
    assert isinstance(response, LoginResponsePdu)
    assert response.status == LoginStatus.TARGET_MOVED_TEMPORARILY and not response.transit
    # §13.8: the portal group tag appears only in SendTargets responses.
    assert parse_text(response.data) == {"TargetAddress": ELSEWHERE}
    assert driver.connection.phase is Phase.ENDED
    (ended,) = [event for event in driver.events if isinstance(event, ConnectionEnded)]
    assert ended.is_expected and ELSEWHERE in ended.reason


@pytest.mark.parametrize("stage", [Stage.SECURITY_NEGOTIATION, Stage.LOGIN_OPERATIONAL_NEGOTIATION])
@pytest.mark.parametrize("transit", [True, False])
def test_redirect_is_in_the_first_response_without_authentication(stage: Stage, transit: bool) -> None:
    driver = Driver(target=MOVED)
    (response,) = driver.send(driver.login_request(csg=stage, transit=transit, nsg=3 if transit else 0))
    assert_moved(response, driver)


def test_redirect_waits_for_the_complete_login_text() -> None:
    """A request with the C bit gets an empty response."""
    driver = Driver(target=MOVED)
    text = format_text(NAMES)
    (response,) = driver.send(driver.login_request(transit=False, nsg=0, cont=True, data=text[:20]))
    assert isinstance(response, LoginResponsePdu) and response.status == 0 and response.data == b""
    (response,) = driver.send(driver.login_request(data=text[20:]))
    assert_moved(response, driver)


def test_redirect_follows_authentication() -> None:
    """Accepting a redirect is a MUST for the initiator after security negotiation, but only a SHOULD before it."""
    login = ChapLogin(driver=Driver(target=MOVED, access=control()))
    keys = login.begin()
    login.authenticate(keys)
    assert login.status == LoginStatus.SUCCESS and login.response.transit
    login.finish()
    assert_moved(login.response, login.driver)


def test_redirect_follows_the_target_response_in_mutual_chap() -> None:
    login = ChapLogin(driver=Driver(target=MOVED, access=control(MUTUAL)))
    proof = login.authenticate(login.begin(), CHAP_I="1", CHAP_C="0x" + OWN_CHALLENGE.hex())
    assert proof["CHAP_N"] == TARGET_USER
    login.finish()
    assert_moved(login.response, login.driver)


def test_redirect_follows_authentication_if_operational_stage_is_skipped() -> None:
    login = ChapLogin(driver=Driver(target=MOVED, access=control()))
    pairs = {"CHAP_N": CHAP_USER, "CHAP_R": response_to(login.begin())}
    login.send(login.driver.login_request(pairs, csg=SECURITY, nsg=Stage.FULL_FEATURE_PHASE))
    assert_moved(login.response, login.driver)


def test_failed_authentication_does_not_reveal_the_address() -> None:
    login = ChapLogin(driver=Driver(target=MOVED, access=control()))
    keys = login.begin()
    answers = login.authenticate(keys, secret=b"another secret")
    assert login.status == LoginStatus.AUTHENTICATION_FAILURE and answers == {}


def test_wrong_target_name_does_not_reveal_the_address() -> None:
    driver = Driver(target=MOVED)
    (response,) = driver.send(driver.login_request({**NAMES, "TargetName": "iqn.2026-11.org.pairvol:other"}))
    assert isinstance(response, LoginResponsePdu)
    assert (response.status, response.data) == (LoginStatus.NOT_FOUND, b"")


def test_discovery_session_is_not_redirected() -> None:
    driver = Driver(target=MOVED)
    driver.send(driver.login_request({"InitiatorName": INITIATOR, "SessionType": "Discovery"}))
    driver.connection.accept_login(1)
    (response,) = driver.received()
    assert isinstance(response, LoginResponsePdu) and response.status == 0
