"""Fuzzed login and text requests against one connection: each is answered or rejected, with bounded memory."""

import random
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from storage_model.options.secret import Secret
from storage_model.standards.iscsi_pdu import (
    RESERVED_TAG,
    LoginRequestPdu,
    LoginResponsePdu,
    LoginStatus,
    Pdu,
    RejectPdu,
    TextResponsePdu,
)
from storage_model.standards.iscsi_text import format_text, parse_pairs
from target.iscsi.access import AccessControl, AccessRule
from target.iscsi.chap import ChapAccount
from target.iscsi.connection import Phase
from target.iscsi.events import Limits
from tests.campaigns.fuzz.login_texts import login_request, text_request
from tests.support.campaigns import examples
from tests.support.iscsi_driver import ISID, NAMES, Driver

pytestmark = pytest.mark.sample("none")

SEEDS = st.integers(0, (1 << 32) - 1)
SECRET = b"correct horse battery"
LIMITS = Limits()


def control(with_chap: bool) -> AccessControl | None:
    if not with_chap:
        return None
    rng = random.Random(1)
    return AccessControl([AccessRule(chap=ChapAccount("fuzz", Secret(SECRET)))], rng.randbytes)


def check_login_answers(driver: Driver, answers: list[Pdu]) -> None:
    """Assert that each PDU is a Login Response with a known status and at most 8192 bytes of valid text."""
    for pdu in answers:
        assert isinstance(pdu, LoginResponsePdu)
        assert pdu.status in set(LoginStatus)
        assert len(pdu.data) <= 8192
        parse_pairs(pdu.data)
        if pdu.status:
            assert driver.connection.phase is Phase.ENDED and not pdu.data
    assert len(driver.connection._login._text) <= LIMITS.login_bytes


@examples(150)
@given(seed=SEEDS, requests=st.integers(1, 8), with_chap=st.booleans())
def test_fuzzed_login_requests_get_valid_responses(seed: int, requests: int, with_chap: bool) -> None:
    rng = random.Random(seed)
    driver = Driver(access=control(with_chap))
    names = {**NAMES, "AuthMethod": "CHAP"} if with_chap and rng.random() < 0.8 else NAMES
    for number in range(requests):
        request = login_request(rng, driver.cmd_sn, names if number == 0 else {}, ISID)
        if with_chap and number == 0 and rng.random() < 0.8:
            request = replace(request, csg=0, nsg=1, data=format_text(names))
        check_login_answers(driver, driver.send(request))
        if driver.connection.phase is not Phase.LOGIN:
            break
    if with_chap:  # without the secret, the login must never succeed
        assert driver.connection.phase in (Phase.LOGIN, Phase.ENDED)


@examples(100)
@given(texts=st.lists(st.binary(max_size=400), min_size=1, max_size=5), csg=st.sampled_from((0, 1)), cont=st.booleans())
def test_arbitrary_login_text_gets_valid_responses(texts: list[bytes], csg: int, cont: bool) -> None:
    driver = Driver()
    for number, text in enumerate(texts):
        data = format_text(NAMES) + text if number == 0 else text
        request = LoginRequestPdu(cont=cont, csg=csg, isid=ISID, itt=1, cmd_sn=driver.cmd_sn, data=data)
        check_login_answers(driver, driver.send(request))


@examples(80)
@given(seed=SEEDS, discovery=st.booleans(), segment_length=st.sampled_from(("512", "8192")))
def test_fuzzed_text_requests_get_bounded_responses(seed: int, discovery: bool, segment_length: str) -> None:
    """Each response must fit the initiator's segment length, and the buffered text must stay within its limit."""
    rng = random.Random(seed)
    driver = Driver()
    names = {name: value for name, value in NAMES.items() if name != "TargetName"} | {"SessionType": "Discovery"}
    driver.send(driver.login_request({**(names if discovery else NAMES), "MaxRecvDataSegmentLength": segment_length}))
    driver.connection.accept_login(1)
    driver.received()
    ttt = RESERVED_TAG
    for _ in range(12):
        request = text_request(rng, driver.cmd_sn, ttt)
        driver.cmd_sn += not request.immediate
        answers = driver.send(request)
        assert len(answers) == 1
        (answer,) = answers
        assert isinstance(answer, TextResponsePdu | RejectPdu)
        text = driver.connection._text
        assert text is not None
        assert len(text._text) <= LIMITS.text_bytes
        assert len(text._response) <= 2 * LIMITS.text_bytes
        if isinstance(answer, TextResponsePdu):
            # This request may itself have changed MaxRecvDataSegmentLength.
            assert len(answer.data) <= max(
                int(segment_length), driver.connection.parameters.initiator_max_recv_data_segment_length
            )
            assert answer.final is (answer.ttt == RESERVED_TAG) and not (answer.final and answer.cont)
            ttt = answer.ttt
