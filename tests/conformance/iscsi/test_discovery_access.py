"""SendTargets lists a target only to initiators that may log in to it (RFC 7143 appendix C).

As on other targets, discovery authentication is a separate setting and is off by default.
"""

import pytest

from storage_model.options.secret import Secret
from storage_model.standards.iscsi_pdu import LoginStatus, TextRequestPdu, TextResponsePdu
from storage_model.standards.iscsi_text import format_text, parse_pairs
from target.iscsi.access import AccessControl, AccessRule
from target.iscsi.chap import ChapAccount
from tests.support.chap_login import (
    MUTUAL,
    ONE_WAY,
    OWN_CHALLENGE,
    SECRET,
    TARGET_SECRET,
    TARGET_USER,
    ChapLogin,
    control,
    counting_bytes,
    response,
)
from tests.support.iscsi_driver import INITIATOR, IQN, Driver

DISCOVERY = {"InitiatorName": INITIATOR, "SessionType": "Discovery"}


def discovery(access: AccessControl, methods: str = "None", **proof: str) -> Driver:
    """Log in to a discovery session, with CHAP if the target selects it."""
    login = ChapLogin(access)
    if login.send_keys({**DISCOVERY, "AuthMethod": methods}, transit=methods == "None").get("AuthMethod") == "CHAP":
        keys = login.authenticate(login.send_keys({"CHAP_A": "5"}), SECRET, **proof)
        if proof:
            assert keys["CHAP_N"] == TARGET_USER
            assert keys["CHAP_R"] == response("5", int(proof["CHAP_I"]), TARGET_SECRET, OWN_CHALLENGE)
    elif methods != "None":
        login.send_keys({}, transit=True)
    login.finish()
    assert login.status == LoginStatus.SUCCESS
    return login.driver


def send_targets(driver: Driver, value: str = "All") -> list[tuple[str, str]]:
    request = TextRequestPdu(itt=5, cmd_sn=driver.cmd_sn, data=format_text({"SendTargets": value}))
    driver.cmd_sn += 1
    (response,) = driver.send(request)
    assert isinstance(response, TextResponsePdu)
    return parse_pairs(response.data)


FOUND = [("TargetName", IQN), ("TargetAddress", "127.0.0.1:3260,1")]


@pytest.mark.parametrize("access", [AccessControl(), AccessControl([AccessRule(INITIATOR)]), control()])
def test_authorized_initiator_discovers_the_target(access: AccessControl) -> None:
    """Discovery needs no authentication, even if a normal session does."""
    assert send_targets(discovery(access)) == FOUND


@pytest.mark.parametrize("rule", [ONE_WAY, AccessRule()], ids=["sessions with CHAP", "sessions without"])
def test_discovery_account_makes_chap_mandatory_for_discovery(rule: AccessRule) -> None:
    access = control(rule)
    access.discovery = MUTUAL
    assert send_targets(discovery(access, "CHAP,None")) == FOUND
    own = {"CHAP_I": "7", "CHAP_C": "0x" + OWN_CHALLENGE.hex()}
    assert send_targets(discovery(access, "CHAP", **own)) == FOUND
    login = ChapLogin(access)
    login.send_keys({**DISCOVERY, "AuthMethod": "None"}, transit=True)
    assert login.status == LoginStatus.AUTHENTICATION_FAILURE and login.is_closed


def test_discovery_account_is_rejected_for_a_normal_session() -> None:
    access = AccessControl([AccessRule(chap=ChapAccount("somebody", Secret(b"with another secret")))], counting_bytes())
    access.discovery = ONE_WAY
    login = ChapLogin(access)
    login.authenticate(login.begin())
    assert login.status == LoginStatus.AUTHENTICATION_FAILURE


@pytest.mark.parametrize("methods", ["CHAP", "CHAP,None"])
def test_optional_discovery_chap_uses_the_session_credentials(methods: str) -> None:
    """If libiscsi has a target secret, it offers both methods but fails unless the target selects CHAP."""
    own = {"CHAP_I": "7", "CHAP_C": "0x" + OWN_CHALLENGE.hex()}
    assert send_targets(discovery(control(MUTUAL), methods, **own)) == FOUND
    assert send_targets(discovery(AccessControl(), "CHAP,None")) == FOUND
    login = ChapLogin(control())
    login.send_keys({**DISCOVERY, "AuthMethod": "CHAP"})
    login.authenticate(login.send_keys({"CHAP_A": "5"}), b"some other secret")
    assert login.status == LoginStatus.AUTHENTICATION_FAILURE


@pytest.mark.parametrize("value", ["All", IQN])
def test_target_is_not_listed_after_access_is_revoked(value: str) -> None:
    """The current rules apply, not the rules at login time."""
    access = AccessControl([AccessRule(INITIATOR)])
    driver = discovery(access)
    assert send_targets(driver, value) == FOUND
    access.rules = (AccessRule("iqn.2026-11.org.example:other"),)
    assert send_targets(driver, value) == []


def test_unauthorized_initiator_gets_no_discovery_session() -> None:
    login = ChapLogin(AccessControl([AccessRule("iqn.2026-11.org.example:other")]))
    login.send_keys(DISCOVERY, transit=True)
    assert login.status == LoginStatus.AUTHORIZATION_FAILURE and login.is_closed
