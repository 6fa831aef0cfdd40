"""The portal addresses that SendTargets reports."""

import pytest

from target.iscsi.portal_groups import PortalGroup, target_addresses

pytestmark = pytest.mark.sample("one case")

ONE = PortalGroup(1, ["192.0.2.1:3260", "192.0.2.2:3260"])
TWO = PortalGroup(2, ["192.0.2.1:3270"])


def test_contacted_address_is_listed_first_then_its_group() -> None:
    assert target_addresses([ONE, TWO], 2, "192.0.2.1:3270") == (
        ("192.0.2.1:3270", 2), ("192.0.2.1:3260", 1), ("192.0.2.2:3260", 1),
    )  # fmt: skip
    assert target_addresses([TWO, ONE], 1, "192.0.2.2:3260")[:2] == (("192.0.2.2:3260", 1), ("192.0.2.1:3260", 1))


@pytest.mark.parametrize(
    ("listening", "reached", "reported"),
    [
        ("0.0.0.0:3270", "192.0.2.1:3260", "192.0.2.1:3270"),
        ("[::]:3270", "[2001:db8::1]:3260", "[2001:db8::1]:3270"),
        ("[::]:3270", "192.0.2.1:3260", None),  # the address in the other IP family is unknown
        ("0.0.0.0:3270", "[2001:db8::1]:3260", None),
        ("[2001:db8::1]:3270", "192.0.2.1:3260", "[2001:db8::1]:3270"),
        ("array.example:3270", "192.0.2.1:3260", "array.example:3270"),
    ],
)
def test_wildcard_portal_is_reported_with_the_contacted_host(
    listening: str, reached: str, reported: str | None
) -> None:
    found = target_addresses([PortalGroup(1, [reached]), PortalGroup(2, [listening])], 1, reached)
    assert found == ((reached, 1), *([(reported, 2)] if reported else []))


def test_contacted_wildcard_portal_is_listed_once() -> None:
    assert target_addresses([PortalGroup(1, ["0.0.0.0:3260"])], 1, "192.0.2.9:3260") == (("192.0.2.9:3260", 1),)


def test_redirected_group_is_reported_at_its_redirect_address() -> None:
    moved = PortalGroup(2, ["192.0.2.1:3270"], redirect="198.51.100.7:3260")
    assert target_addresses([ONE, moved], 1, "192.0.2.1:3260")[-1] == ("198.51.100.7:3260", 2)
    assert target_addresses([ONE, moved], 2, "192.0.2.1:3270")[0] == ("198.51.100.7:3260", 2)
    assert "192.0.2.1:3270" not in dict(target_addresses([ONE, moved], 2, "192.0.2.1:3270"))


def test_group_behind_nat_is_reported_at_its_advertised_addresses() -> None:
    """Neither the listen address nor the connection's local address inside a container may be reported."""
    inside = PortalGroup(1, ["0.0.0.0:3260"], advertised=("203.0.113.5:3260", "[2001:db8::5]:3260"))
    assert target_addresses([inside, TWO], 1, "172.17.0.2:3260") == (
        ("203.0.113.5:3260", 1), ("[2001:db8::5]:3260", 1), ("192.0.2.1:3270", 2),
    )  # fmt: skip
    assert target_addresses([inside, TWO], 2, "192.0.2.1:3270")[1] == ("203.0.113.5:3260", 1)
    inside.redirect = "198.51.100.7:3260"
    assert target_addresses([inside], 1, "172.17.0.2:3260") == (("198.51.100.7:3260", 1),)


def test_no_address_has_two_tags() -> None:
    """Group 2 is redirected to a portal of group 1."""
    moved = PortalGroup(2, ["192.0.2.1:3270"], redirect="192.0.2.1:3260")
    assert target_addresses([ONE, moved], 1, "192.0.2.1:3260") == (("192.0.2.1:3260", 1), ("192.0.2.2:3260", 1))
