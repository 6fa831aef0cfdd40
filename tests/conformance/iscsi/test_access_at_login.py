"""Login authorization: the first rule that matches name and address applies; no match is 0202h (RFC 7143 §11.13.5)."""

from ipaddress import ip_network

import pytest

from storage_model.standards.iscsi_pdu import LoginStatus
from target.iscsi.access import AccessControl, AccessRule
from target.iscsi.events import LoginCompleted
from target.scsi.unit.lun_mask import LunMask
from tests.support.chap_login import ONE_WAY, ChapLogin, counting_bytes
from tests.support.iscsi_driver import INITIATOR, IQN, NAMES, Driver

DISCOVERY = {"InitiatorName": INITIATOR, "SessionType": "Discovery"}
LOOPBACK = (ip_network("127.0.0.0/8"),)
ELSEWHERE = (ip_network("192.0.2.0/24"),)
MASK = LunMask(frozenset({1}))


def status_of(*rules: AccessRule, names: dict[str, str] = NAMES, peer_host: str = "127.0.0.1") -> LoginStatus:
    """Send the first Login Request in the operational stage, without authentication, and return the status."""
    login = ChapLogin(driver=Driver(access=AccessControl(rules, counting_bytes()), peer_host=peer_host))
    login.send_keys(names, transit=True, stage=login.driver.login_request().csg)  # type: ignore[arg-type]
    return login.status


@pytest.mark.parametrize("names", [NAMES, DISCOVERY], ids=["normal", "discovery"])
@pytest.mark.parametrize(
    ("rule", "status"),
    [
        (AccessRule(), LoginStatus.SUCCESS),
        (AccessRule(INITIATOR), LoginStatus.SUCCESS),
        (AccessRule("iqn.2026-11.org.example:*"), LoginStatus.SUCCESS),
        (AccessRule("iqn.2026-11.org.example:hos"), LoginStatus.AUTHORIZATION_FAILURE),
        (AccessRule("iqn.2026-11.org.example:host?"), LoginStatus.AUTHORIZATION_FAILURE),
        (AccessRule(INITIATOR, LOOPBACK), LoginStatus.SUCCESS),
        (AccessRule(INITIATOR, ELSEWHERE), LoginStatus.AUTHORIZATION_FAILURE),
        (AccessRule(INITIATOR, ELSEWHERE + LOOPBACK), LoginStatus.SUCCESS),
        (AccessRule("iqn.2026-11.org.example:other", LOOPBACK), LoginStatus.AUTHORIZATION_FAILURE),
    ],
)
def test_name_and_address_must_both_match(rule: AccessRule, status: LoginStatus, names: dict[str, str]) -> None:
    assert status_of(rule, names=names) == status


def test_login_succeeds_without_any_rule() -> None:
    assert status_of() == LoginStatus.SUCCESS


def test_names_match_case_insensitively() -> None:
    """§4.2.7.1: iSCSI names are compared in their normalised, lower-case form."""
    rule = AccessRule("IQN.2026-11.org.Example:Host")
    assert status_of(rule, names={**NAMES, "InitiatorName": INITIATOR.upper()}) == LoginStatus.SUCCESS


def test_first_matching_rule_applies() -> None:
    open_to_all = AccessRule()
    with_chap = ONE_WAY
    assert status_of(open_to_all, with_chap) == LoginStatus.SUCCESS
    assert status_of(with_chap, open_to_all) == LoginStatus.AUTHENTICATION_FAILURE


def test_rule_with_non_matching_address_is_skipped() -> None:
    assert status_of(AccessRule(INITIATOR, ELSEWHERE), AccessRule(INITIATOR, LOOPBACK)) == LoginStatus.SUCCESS


@pytest.mark.parametrize(
    ("network", "peer_host", "status"),
    [
        ("::1/128", "::1", LoginStatus.SUCCESS),
        ("2001:db8::/32", "2001:db8:1::7", LoginStatus.SUCCESS),
        ("2001:db8::/32", "2001:db9::7", LoginStatus.AUTHORIZATION_FAILURE),
        ("fe80::/10", "fe80::1%eth0", LoginStatus.SUCCESS),
        ("192.0.2.0/24", "::ffff:192.0.2.9", LoginStatus.SUCCESS),
        ("192.0.2.0/24", "::ffff:192.0.3.9", LoginStatus.AUTHORIZATION_FAILURE),
        ("::/0", "192.0.2.9", LoginStatus.AUTHORIZATION_FAILURE),
        ("0.0.0.0/0", "2001:db8::1", LoginStatus.AUTHORIZATION_FAILURE),
        ("0.0.0.0/0", "", LoginStatus.AUTHORIZATION_FAILURE),
    ],
)
def test_peer_address_is_matched_against_ipv4_and_ipv6_networks(
    network: str, peer_host: str, status: LoginStatus
) -> None:
    assert status_of(AccessRule("*", (ip_network(network),)), peer_host=peer_host) == status


def test_unknown_target_name_returns_not_found_even_to_unauthorized_initiator() -> None:
    rule = AccessRule("iqn.2026-11.org.example:other")
    assert status_of(rule, names={**NAMES, "TargetName": IQN + "-not"}) == LoginStatus.NOT_FOUND


def test_matching_name_without_chap_fails_if_rule_requires_chap() -> None:
    assert status_of(ONE_WAY, names={**NAMES, "AuthMethod": "None"}) == LoginStatus.AUTHENTICATION_FAILURE


def test_completed_login_carries_the_matched_rule() -> None:
    rule = AccessRule(mask=MASK)
    login = ChapLogin(AccessControl([rule]))
    login.send_keys(NAMES, transit=True)
    login.finish()
    (completed,) = [event for event in login.driver.events if isinstance(event, LoginCompleted)]
    assert completed.rule == rule
