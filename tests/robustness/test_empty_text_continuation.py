"""Empty and endlessly continued text PDUs (SPDK CVE-2021-28361) get responses and are limited in number."""

from dataclasses import replace

import pytest

from storage_model.standards.iscsi_pdu import (
    RESERVED_TAG,
    LoginResponsePdu,
    LoginStatus,
    RejectPdu,
    RejectReason,
    TextRequestPdu,
    TextResponsePdu,
)
from storage_model.standards.iscsi_text import format_text
from target.iscsi.connection import Phase
from target.iscsi.events import Limits
from tests.support.chap_login import SECURITY, ChapLogin, control
from tests.support.iscsi_driver import IQN, Driver

pytestmark = pytest.mark.sample("one case")

LIMITS = Limits()


def text(driver: Driver, **fields: object) -> TextResponsePdu | RejectPdu:
    request = replace(TextRequestPdu(immediate=True, itt=5, cmd_sn=driver.cmd_sn), **fields)  # type: ignore[arg-type]
    (pdu,) = driver.send(request)
    assert isinstance(pdu, TextResponsePdu | RejectPdu)
    return pdu


@pytest.fixture
def driver() -> Driver:
    driver = Driver()
    driver.login()
    return driver


# Login phase


def test_empty_login_text_with_the_c_bit_gets_an_empty_response() -> None:
    login = ChapLogin(control())
    assert login.send(login.driver.login_request(csg=SECURITY, nsg=0, transit=False, cont=True, data=b"")) == {}
    assert (login.status, login.response.transit, login.response.cont) == (LoginStatus.SUCCESS, False, False)


def test_empty_final_login_text_fails_with_missing_parameter() -> None:
    login = ChapLogin(control())
    login.send(login.driver.login_request(csg=SECURITY, nsg=0, transit=False, data=b""))
    assert login.status == LoginStatus.MISSING_PARAMETER


@pytest.mark.parametrize("stage", [0, 1])
def test_endless_empty_login_text_fails_the_login(stage: int) -> None:
    driver = Driver(access=control())
    request = driver.login_request(csg=stage, nsg=0, transit=False, cont=True, data=b"")
    answers = [pdu for _ in range(LIMITS.login_requests + 5) for pdu in driver.send(request)]
    assert len(answers) == LIMITS.login_requests + 1 and driver.connection.phase is Phase.ENDED
    assert isinstance(answers[-1], LoginResponsePdu) and answers[-1].status == LoginStatus.INITIATOR_ERROR


def test_endless_empty_login_text_during_chap_fails_the_login() -> None:
    login = ChapLogin(control())
    login.begin()
    request = login.driver.login_request(csg=SECURITY, nsg=0, transit=False, data=b"")
    for _ in range(LIMITS.login_requests):
        if login.is_closed:
            break
        login.send(request)
    assert login.status == LoginStatus.INITIATOR_ERROR and login.is_closed


# Full feature phase


def test_empty_text_request_gets_an_empty_response(driver: Driver) -> None:
    response = text(driver, final=True, data=b"")
    assert isinstance(response, TextResponsePdu)
    assert (response.final, response.data, response.ttt) == (True, b"", RESERVED_TAG)


def test_empty_text_with_the_c_bit_can_be_continued(driver: Driver) -> None:
    first = text(driver, final=False, cont=True, data=b"")
    assert isinstance(first, TextResponsePdu) and (first.final, first.data) == (False, b"")
    last = text(driver, final=True, ttt=first.ttt, data=format_text({"SendTargets": IQN}))
    assert isinstance(last, TextResponsePdu) and last.final and IQN.encode() in bytes(last.data)


def test_endless_empty_text_is_rejected(driver: Driver) -> None:
    response = text(driver, final=False, cont=True, data=b"")
    answers = 1
    while isinstance(response, TextResponsePdu):
        response = text(driver, final=False, cont=True, ttt=response.ttt, data=b"")
        answers += 1
        assert answers <= LIMITS.text_requests + 1
    assert response.reason == RejectReason.PROTOCOL_ERROR
    assert isinstance(text(driver, final=True, itt=6, data=b""), TextResponsePdu)  # the session survives


def test_text_continuation_with_an_unknown_ttt_is_rejected(driver: Driver) -> None:
    response = text(driver, final=True, ttt=77, data=b"")
    assert isinstance(response, RejectPdu) and response.reason == RejectReason.PROTOCOL_ERROR


def test_text_of_only_nul_bytes_gets_an_empty_response(driver: Driver) -> None:
    response = text(driver, final=True, data=bytes(100))
    assert isinstance(response, TextResponsePdu) and response.data == b""
