"""Invalid CHAP exchanges: the login fails with status 0201h and the connection ends (RFC 7143 §12.1.3, §11.13.5)."""

import pytest

from storage_model.standards.iscsi_pdu import LoginStatus
from target.iscsi.events import ConnectionEnded
from tests.support.chap_login import MUTUAL, SECRET, USER, ChapLogin, control, response_to
from tests.support.iscsi_driver import NAMES

DIGEST = "0x" + "00" * 16


def refused(login: ChapLogin) -> bool:
    return (
        login.status == LoginStatus.AUTHENTICATION_FAILURE
        and not login.response.transit
        and login.response.data == b""
        and login.is_closed
    )


def test_wrong_secret_is_rejected() -> None:
    login = ChapLogin()
    login.authenticate(login.begin(), secret=SECRET + b".")
    assert refused(login)


def test_unknown_user_is_indistinguishable_from_wrong_secret() -> None:
    """Neither the response nor the log reveals which credential was wrong."""
    wrong_secret = ChapLogin()
    wrong_user = ChapLogin()
    wrong_secret.authenticate(wrong_secret.begin(), secret=b"some other secret")
    challenge = wrong_user.begin()
    wrong_user.send_keys({"CHAP_N": "jim", "CHAP_R": response_to(challenge)}, transit=True)
    assert refused(wrong_secret) and refused(wrong_user)
    assert wrong_user.response == wrong_secret.response
    reasons = [
        [event.reason for event in login.driver.events if isinstance(event, ConnectionEnded)]
        for login in (wrong_user, wrong_secret)
    ]
    assert reasons[0] == reasons[1] != []


@pytest.mark.parametrize("name", ["JOE", "joe ", "jo", "joeX", "", "j" * 300])
def test_user_name_must_match_exactly(name: str) -> None:
    login = ChapLogin()
    challenge = login.begin()
    login.send_keys({"CHAP_N": name, "CHAP_R": response_to(challenge)}, transit=True)
    assert refused(login)


@pytest.mark.parametrize("length", [1, 15, 17, 20, 32, 1024])
def test_response_of_wrong_length_is_rejected(length: int) -> None:
    login = ChapLogin()
    right = bytes.fromhex(response_to(login.begin())[2:])
    login.send_keys({"CHAP_N": USER, "CHAP_R": "0x" + (right * 64)[:length].hex()}, transit=True)
    assert refused(login)


def test_response_with_wrong_identifier_is_rejected() -> None:
    login = ChapLogin()
    challenge = login.begin()
    other = {**challenge, "CHAP_I": str((int(challenge["CHAP_I"]) + 1) % 256)}
    login.authenticate(other)
    assert refused(login)


def test_response_with_wrong_algorithm_is_rejected() -> None:
    login = ChapLogin()
    challenge = login.begin(algorithms="7,5")
    login.authenticate({**challenge, "CHAP_A": "8"})
    assert refused(login)


@pytest.mark.parametrize("offered", ["", "0", "4", "9,10", "MD5", "5;6", ",", "None", "5" * 4000])
def test_offer_without_a_supported_algorithm_is_rejected(offered: str) -> None:
    login = ChapLogin()
    login.begin(algorithms=offered)
    assert refused(login)


@pytest.mark.parametrize(
    "keys",
    [
        {"CHAP_N": USER},
        {"CHAP_R": DIGEST},
        {"CHAP_N": USER, "CHAP_R": DIGEST, "CHAP_A": "5"},
        {"CHAP_A": "5"},
        {"CHAP_I": "1", "CHAP_C": DIGEST},
        {"CHAP_N": USER, "CHAP_R": DIGEST, "CHAP_C": DIGEST},
    ],
)
def test_missing_or_unexpected_keys_are_rejected(keys: dict[str, str]) -> None:
    login = ChapLogin()
    login.begin()
    login.send_keys(keys, transit=True)
    assert refused(login)


@pytest.mark.parametrize("keys", [{"CHAP_N": USER, "CHAP_R": DIGEST}, {"CHAP_A": "5", "CHAP_N": USER}])
def test_response_before_the_challenge_is_rejected(keys: dict[str, str]) -> None:
    login = ChapLogin()
    login.send_keys({**NAMES, "AuthMethod": "CHAP"})
    login.send_keys(keys)
    assert refused(login)


def test_second_response_is_rejected() -> None:
    login = ChapLogin()
    challenge = login.begin()
    login.send_keys({"CHAP_N": USER, "CHAP_R": response_to(challenge)})
    assert login.status == LoginStatus.SUCCESS
    login.send_keys({"CHAP_N": USER, "CHAP_R": response_to(challenge)})
    assert refused(login)


def test_request_for_a_second_challenge_is_rejected() -> None:
    """Otherwise an initiator could choose among several challenges."""
    login = ChapLogin(control(MUTUAL))
    login.begin()
    login.send_keys({"CHAP_A": "5"})
    assert refused(login)


def test_chap_keys_before_chap_is_negotiated_are_an_initiator_error() -> None:
    login = ChapLogin(control())
    login.send_keys({**NAMES, "CHAP_A": "5"})
    assert login.status == LoginStatus.INITIATOR_ERROR
