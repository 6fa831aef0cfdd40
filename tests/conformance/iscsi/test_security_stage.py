"""The security stage cannot be bypassed if CHAP is required (RFC 7143 §6.3, §12.1)."""

import pytest

from storage_model.standards.iscsi_pdu import LoginStatus, Stage
from target.iscsi.connection import Phase
from tests.support.chap_login import ONE_WAY, OPERATIONAL, SECURITY, USER, ChapLogin, control, response_to
from tests.support.iscsi_driver import INITIATOR, NAMES, Driver

DISCOVERY = {"InitiatorName": INITIATOR, "SessionType": "Discovery"}
BOTH_SESSION_TYPES = pytest.mark.parametrize("names", [NAMES, DISCOVERY], ids=["normal", "discovery"])


def login_requiring_chap() -> ChapLogin:
    access = control()
    access.discovery = ONE_WAY
    return ChapLogin(access)


@BOTH_SESSION_TYPES
def test_offering_only_auth_method_none_fails(names: dict[str, str]) -> None:
    login = login_requiring_chap()
    login.send_keys({**names, "AuthMethod": "None"}, transit=True)
    assert login.status == LoginStatus.AUTHENTICATION_FAILURE and login.is_closed


@BOTH_SESSION_TYPES
def test_offering_no_auth_method_fails(names: dict[str, str]) -> None:
    login = login_requiring_chap()
    login.send_keys(names, transit=True)
    assert login.status == LoginStatus.AUTHENTICATION_FAILURE and login.is_closed


@BOTH_SESSION_TYPES
def test_skipping_the_security_stage_fails(names: dict[str, str]) -> None:
    login = login_requiring_chap()
    login.send_keys(names, transit=True, stage=OPERATIONAL)
    assert login.status == LoginStatus.AUTHENTICATION_FAILURE and login.is_closed


def test_offering_chap_in_the_operational_stage_fails() -> None:
    login = ChapLogin()
    login.send_keys({**NAMES, "AuthMethod": "CHAP"}, stage=OPERATIONAL)
    assert login.status == LoginStatus.AUTHENTICATION_FAILURE


def test_transit_to_full_feature_is_withheld_before_authentication() -> None:
    login = ChapLogin()
    request = login.driver.login_request({**NAMES, "AuthMethod": "CHAP"}, csg=SECURITY, nsg=Stage.FULL_FEATURE_PHASE)
    login.send(request)
    assert (login.status, login.response.transit) == (LoginStatus.SUCCESS, False)
    assert login.driver.connection.phase is Phase.LOGIN


def test_entering_the_operational_stage_during_chap_fails() -> None:
    login = ChapLogin()
    login.begin()
    login.send_keys({}, transit=True, stage=OPERATIONAL)
    assert login.status == LoginStatus.INITIATOR_ERROR and login.is_closed


def test_auth_method_may_follow_the_names_in_a_later_request() -> None:
    login = ChapLogin()
    login.send_keys(NAMES)
    assert login.status == LoginStatus.SUCCESS
    assert login.send_keys({"AuthMethod": "CHAP"}) == {"AuthMethod": "CHAP"}
    login.authenticate(login.send_keys({"CHAP_A": "5"}))
    assert login.response.transit


def test_authenticated_login_may_skip_the_operational_stage() -> None:
    """§6.3."""
    login = ChapLogin()
    challenge = login.begin()
    proof = {"CHAP_N": USER, "CHAP_R": response_to(challenge)}
    login.send(login.driver.login_request(proof, csg=SECURITY, nsg=Stage.FULL_FEATURE_PHASE))
    assert login.driver.connection.phase is Phase.FULL_FEATURE


def test_discovery_login_with_chap_succeeds() -> None:
    login = ChapLogin(control())
    assert login.send_keys({**DISCOVERY, "AuthMethod": "CHAP"})["AuthMethod"] == "CHAP"
    login.authenticate(login.send_keys({"CHAP_A": "5"}))
    login.finish()
    assert login.driver.connection.phase is Phase.FULL_FEATURE


def test_offering_only_unsupported_methods_fails() -> None:
    login = ChapLogin()
    login.send_keys({**NAMES, "AuthMethod": "SRP,KRB5"}, transit=True)
    assert login.status == LoginStatus.AUTHENTICATION_FAILURE


def test_renegotiating_auth_method_fails() -> None:
    login = ChapLogin()
    login.begin()
    login.send_keys({"AuthMethod": "CHAP"})
    assert login.status == LoginStatus.INITIATOR_ERROR


@BOTH_SESSION_TYPES
@pytest.mark.parametrize("key", ["InitiatorName", "SessionType", "TargetName"])
def test_names_may_be_repeated_but_not_changed_in_the_next_stage(names: dict[str, str], key: str) -> None:
    """libiscsi repeats the names after a security stage with AuthMethod=None (§6.3.1)."""
    keys = {"SessionType": "Normal", "TargetName": NAMES["TargetName"], **names}
    login = ChapLogin(driver=Driver())
    login.send_keys({**keys, "AuthMethod": "CHAP,None"}, transit=True)
    login.send_keys({**keys, "HeaderDigest": "None"}, transit=True, stage=OPERATIONAL)
    assert login.is_complete and login.status == LoginStatus.SUCCESS
    login = ChapLogin(driver=Driver())
    login.send_keys({**keys, "AuthMethod": "CHAP,None"}, transit=True)
    login.send_keys({**keys, key: keys[key] + "x"}, transit=True, stage=OPERATIONAL)
    assert login.status == LoginStatus.INITIATOR_ERROR and login.is_closed
