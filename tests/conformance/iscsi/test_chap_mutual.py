"""Mutual CHAP: the target authenticates itself to an authenticated initiator (RFC 7143 §12.1.3, §9.2.1)."""

import pytest

from storage_model.standards.iscsi_pdu import LoginStatus
from target.iscsi.connection import Phase
from tests.support.chap_login import (
    MUTUAL,
    ONE_WAY,
    OWN_CHALLENGE,
    SECRET,
    TARGET_SECRET,
    TARGET_USER,
    USER,
    ChapLogin,
    control,
    response,
    response_to,
)

HEX = "0x" + OWN_CHALLENGE.hex()


@pytest.mark.parametrize("algorithm", ["5", "6", "7", "8"])
def test_target_responds_with_its_own_secret(algorithm: str) -> None:
    login = ChapLogin(control(MUTUAL))
    proof = login.authenticate(login.begin(algorithms=algorithm), CHAP_I="77", CHAP_C=HEX)
    assert proof == {"CHAP_N": TARGET_USER, "CHAP_R": response(algorithm, 77, TARGET_SECRET, OWN_CHALLENGE)}
    assert login.response.transit
    login.finish()
    assert login.driver.connection.phase is Phase.FULL_FEATURE


@pytest.mark.parametrize(("identifier", "value"), [("0", 0), ("255", 255), ("0x1f", 31)])
def test_decimal_and_hex_identifiers_are_accepted(identifier: str, value: int) -> None:
    login = ChapLogin(control(MUTUAL))
    proof = login.authenticate(login.begin(), CHAP_I=identifier, CHAP_C=HEX)
    assert proof["CHAP_R"] == response("5", value, TARGET_SECRET, OWN_CHALLENGE)


@pytest.mark.parametrize("length", [1, 16, 1024])
def test_challenges_up_to_1024_bytes_are_accepted(length: int) -> None:
    login = ChapLogin(control(MUTUAL))
    challenge = b"\x5a" * length
    proof = login.authenticate(login.begin(), CHAP_I="1", CHAP_C="0x" + challenge.hex())
    assert proof["CHAP_R"] == response("5", 1, TARGET_SECRET, challenge)


def test_base64_challenge_is_accepted() -> None:
    login = ChapLogin(control(MUTUAL))
    proof = login.authenticate(login.begin(), CHAP_I="1", CHAP_C="0bQUJD")
    assert proof["CHAP_R"] == response("5", 1, TARGET_SECRET, b"ABC")


def test_login_succeeds_if_initiator_sends_no_challenge() -> None:
    login = ChapLogin(control(MUTUAL))
    assert login.authenticate(login.begin()) == {}
    assert login.status == LoginStatus.SUCCESS and login.response.transit


def test_unauthenticated_initiator_gets_no_chap_response() -> None:
    """A response would allow an offline attack on the target's secret."""
    login = ChapLogin(control(MUTUAL))
    assert login.authenticate(login.begin(), secret=b"some other secret", CHAP_I="1", CHAP_C=HEX) == {}
    assert login.status == LoginStatus.AUTHENTICATION_FAILURE


def test_challenge_fails_login_if_target_has_no_secret() -> None:
    """§12.1.3: a target that cannot authenticate itself must reject the login."""
    login = ChapLogin(control(ONE_WAY))
    assert login.authenticate(login.begin(), CHAP_I="1", CHAP_C=HEX) == {}
    assert login.status == LoginStatus.AUTHENTICATION_FAILURE


def test_reflected_challenge_is_rejected() -> None:
    """§9.2.1: the target must check that the initiator does not send the target's challenge back."""
    login = ChapLogin(control(MUTUAL))
    challenge = login.begin()
    assert login.authenticate(challenge, CHAP_I="1", CHAP_C=challenge["CHAP_C"]) == {}
    assert login.status == LoginStatus.AUTHENTICATION_FAILURE and login.is_closed


def test_reflected_challenge_in_upper_case_is_rejected() -> None:
    login = ChapLogin(control(MUTUAL))
    challenge = login.begin()
    login.authenticate(challenge, CHAP_I="1", CHAP_C="0X" + challenge["CHAP_C"][2:].upper())
    assert login.status == LoginStatus.AUTHENTICATION_FAILURE


@pytest.mark.parametrize("first_ends", [False, True])
def test_challenge_reflected_from_another_connection_is_rejected(first_ends: bool) -> None:
    access = control(MUTUAL)
    first = ChapLogin(access)
    second = ChapLogin(access)
    first_challenge = first.begin()
    if first_ends:
        first.driver.connection.end("gone")
    second.authenticate(second.begin(), CHAP_I="1", CHAP_C=first_challenge["CHAP_C"])
    assert second.status == LoginStatus.AUTHENTICATION_FAILURE


@pytest.mark.parametrize(
    "keys",
    [{"CHAP_I": "1"}, {"CHAP_C": HEX}],
    ids=["identifier without a challenge", "challenge without an identifier"],
)
def test_chap_i_or_chap_c_alone_is_rejected(keys: dict[str, str]) -> None:
    login = ChapLogin(control(MUTUAL))
    challenge = login.begin()
    login.send_keys({"CHAP_N": USER, "CHAP_R": response_to(challenge), **keys}, transit=True)
    assert login.status == LoginStatus.AUTHENTICATION_FAILURE


@pytest.mark.parametrize("identifier", ["256", "-1", "", "x", "0x", "1 ", "99999999999999999999999"])
def test_invalid_identifier_is_rejected(identifier: str) -> None:
    login = ChapLogin(control(MUTUAL))
    login.authenticate(login.begin(), CHAP_I=identifier, CHAP_C=HEX)
    assert login.status == LoginStatus.AUTHENTICATION_FAILURE


def test_target_response_does_not_use_the_initiator_credentials() -> None:
    login = ChapLogin(control(MUTUAL))
    proof = login.authenticate(login.begin(), CHAP_I="9", CHAP_C=HEX)
    assert proof["CHAP_R"] != response("5", 9, SECRET, OWN_CHALLENGE) and proof["CHAP_N"] != USER
