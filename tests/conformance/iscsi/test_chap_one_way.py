"""One-way CHAP: the initiator authenticates itself (RFC 7143 §12.1.3, RFC 1994)."""

from base64 import b64encode
from collections.abc import Callable

import pytest

from storage_model.standards.iscsi_pdu import LoginStatus
from target.iscsi.connection import Phase
from tests.support.chap_login import OPERATIONAL, SECURITY, USER, ChapLogin, control, response_to
from tests.support.iscsi_driver import NAMES, Driver


@pytest.mark.parametrize(("algorithm", "length"), [("5", 16), ("6", 20), ("7", 32), ("8", 32)])
def test_login_succeeds_with_each_algorithm(algorithm: str, length: int) -> None:
    login = ChapLogin()
    challenge = login.begin(algorithms=algorithm)
    assert set(challenge) == {"CHAP_A", "CHAP_I", "CHAP_C"} and challenge["CHAP_A"] == algorithm
    assert len(bytes.fromhex(challenge["CHAP_C"].removeprefix("0x"))) == length
    assert 0 <= int(challenge["CHAP_I"]) <= 255
    assert login.authenticate(challenge) == {}
    assert (login.status, login.response.transit, login.response.nsg) == (LoginStatus.SUCCESS, True, OPERATIONAL)
    login.finish()
    assert login.driver.connection.phase is Phase.FULL_FEATURE


@pytest.mark.parametrize(("offered", "chosen"), [("7,5", "7"), ("5,7", "5"), ("1,9,6,5", "6")])
def test_first_supported_algorithm_in_the_offer_is_chosen(offered: str, chosen: str) -> None:
    """§6.2.1."""
    assert ChapLogin().begin(algorithms=offered)["CHAP_A"] == chosen


@pytest.mark.parametrize("method", ["CHAP", "CHAP,None", "None,CHAP", "SRP,CHAP"])
def test_chap_is_chosen_from_any_position_in_the_method_list(method: str) -> None:
    login = ChapLogin()
    login.authenticate(login.begin(method))
    assert login.status == LoginStatus.SUCCESS and login.response.transit


def test_each_login_gets_a_new_challenge() -> None:
    access = control()
    challenges = {ChapLogin(access).begin()["CHAP_C"] for _ in range(20)}
    assert len(challenges) == 20


FORMS: dict[str, Callable[[bytes], str]] = {
    "0x, lower case": lambda value: "0x" + value.hex(),
    "0X, lower case": lambda value: "0X" + value.hex(),
    "0x, upper case": lambda value: "0x" + value.hex().upper(),
    "0b": lambda value: "0b" + b64encode(value).decode(),
    "0B": lambda value: "0B" + b64encode(value).decode(),
}


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS.keys())
def test_response_is_accepted_in_each_binary_encoding(form: Callable[[bytes], str]) -> None:
    """§6.1: hexadecimal or base64, in upper or lower case."""
    login = ChapLogin()
    response = bytes.fromhex(response_to(login.begin())[2:])
    login.send_keys({"CHAP_N": USER, "CHAP_R": form(response)}, transit=True)
    assert login.status == LoginStatus.SUCCESS and login.response.transit


def test_chap_a_is_accepted_in_the_same_request_as_auth_method() -> None:
    """An initiator that offers only one method knows the result in advance."""
    login = ChapLogin()
    answer = login.send_keys({**NAMES, "AuthMethod": "CHAP", "CHAP_A": "5"})
    assert answer["AuthMethod"] == "CHAP" and "CHAP_C" in answer


def test_response_without_t_bit_stays_in_the_security_stage() -> None:
    login = ChapLogin()
    challenge = login.begin()
    login.send_keys({"CHAP_N": USER, "CHAP_R": response_to(challenge)})
    assert login.status == LoginStatus.SUCCESS and not login.response.transit
    login.send_keys({}, transit=True)
    assert login.response.transit


def test_t_bit_is_honored_only_after_authentication() -> None:
    """§6.3: the T bit only offers to leave the stage; the target decides."""
    login = ChapLogin()
    login.send_keys({**NAMES, "AuthMethod": "CHAP"}, transit=True)
    assert (login.status, login.response.transit, login.response.csg) == (LoginStatus.SUCCESS, False, SECURITY)
    challenge = login.send_keys({"CHAP_A": "5"}, transit=True)
    assert (login.status, login.response.transit) == (LoginStatus.SUCCESS, False)
    login.authenticate(challenge)
    assert login.response.transit


def test_response_to_challenge_of_another_connection_is_rejected() -> None:
    access = control()
    first = ChapLogin(access)
    second = ChapLogin(access)
    challenge = first.begin()
    other = second.begin()
    second.send_keys({"CHAP_N": USER, "CHAP_R": response_to(challenge)}, transit=True)
    assert challenge["CHAP_C"] != other["CHAP_C"]
    assert second.status == LoginStatus.AUTHENTICATION_FAILURE and second.is_closed


def test_response_split_across_pdus_is_accepted() -> None:
    """§6.2: if the C bit is set, the text continues in the next request."""
    login = ChapLogin()
    challenge = login.begin()
    text = f"CHAP_N={USER}\0CHAP_R={response_to(challenge)}\0".encode()
    request = login.driver.login_request(csg=SECURITY, nsg=0, transit=False, cont=True, data=text[:17])
    assert login.send(request) == {} and not login.response.transit
    login.send(login.driver.login_request(csg=SECURITY, nsg=OPERATIONAL, data=text[17:]))
    assert login.status == LoginStatus.SUCCESS and login.response.transit


def test_auth_method_none_is_chosen_if_no_rule_requires_chap() -> None:
    driver = Driver()
    answer = ChapLogin(driver=driver).send_keys({**NAMES, "AuthMethod": "CHAP,None"}, transit=True)
    assert answer["AuthMethod"] == "None"
