"""SendTargets: every portal with its group's tag (RFC 7143 appendix C, §13.8)."""

from dataclasses import replace

import pytest

from storage_model.standards.iscsi_pdu import TextRequestPdu, TextResponsePdu
from storage_model.standards.iscsi_text import format_text, parse_pairs
from tests.support.iscsi_driver import INITIATOR, IQN, TARGET, Driver

PORTALS = (("127.0.0.1:3260", 1), ("[::1]:3260", 1), ("127.0.0.1:3270", 2))
TWO_GROUPS = replace(TARGET, portals=PORTALS)
ALL_PORTALS = [("TargetName", IQN), *(("TargetAddress", f"{address},{tag}") for address, tag in PORTALS)]


def send_targets(driver: Driver, value: str) -> list[tuple[str, str]]:
    (response,) = driver.send(TextRequestPdu(itt=4, cmd_sn=100, data=format_text({"SendTargets": value})))
    assert isinstance(response, TextResponsePdu) and response.final
    return parse_pairs(response.data)


def discovery() -> Driver:
    driver = Driver(target=TWO_GROUPS)
    driver.send(driver.login_request({"InitiatorName": INITIATOR, "SessionType": "Discovery"}))
    driver.connection.accept_login(1)
    driver.received()
    return driver


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("All", ALL_PORTALS),
        (IQN, ALL_PORTALS),
        ("iqn.2026-11.org.example:other", []),
        ("", [("SendTargets", "Reject")]),  # means the session's target, but a discovery session has none
    ],
)
def test_discovery_session_accepts_all_or_a_target_name(value: str, expected: list[tuple[str, str]]) -> None:
    assert send_targets(discovery(), value) == expected


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ("", ALL_PORTALS),
        (IQN, ALL_PORTALS),
        ("iqn.2026-11.org.example:other", []),
        ("All", [("SendTargets", "Reject")]),  # MUST NOT be supported here
    ],
)
def test_normal_session_accepts_an_empty_value_or_a_target_name(value: str, expected: list[tuple[str, str]]) -> None:
    driver = Driver(target=TWO_GROUPS)
    driver.login()
    assert send_targets(driver, value) == expected


def test_login_returns_the_tag_of_the_connected_portal_group() -> None:
    """§13.9."""
    driver = Driver(target=replace(TWO_GROUPS, tpgt=2))
    assert driver.login()["TargetPortalGroupTag"] == "2"
    driver.send(driver.command(5))
    assert driver.tasks[0].nexus.target_port == 2
