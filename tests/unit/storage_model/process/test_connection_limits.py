"""Limits on connections before the login, with the choice of the one to evict, and limits on logged-in sessions."""

from itertools import count

import pytest

from storage_model.options.address import address_group
from storage_model.process.connection_limits import EvictingPool, SessionLimits

A = "192.0.2.1"
B = "192.0.2.2"
C = "192.0.2.3"
LIMIT = 1024
LIMIT_PER_NAME = LIMIT // 4


def admission(silent: str = "abcdefghijklm") -> EvictingPool[str]:
    return EvictingPool(6, 3, lambda connection: connection in silent)


def add_all(admission: EvictingPool[str], host: str, connections: str) -> list[str | None]:
    return [admission.add(host, connection) for connection in connections]


def test_oldest_connection_is_evicted_at_the_per_address_limit() -> None:
    assert add_all(admission(), A, "abcde") == [None, None, None, "a", "b"]


def test_silent_connection_is_evicted_before_one_that_has_sent_data() -> None:
    assert add_all(admission(silent="cde"), A, "abcde") == [None, None, None, "c", "d"]


def test_oldest_connection_is_evicted_if_none_is_silent() -> None:
    assert add_all(admission(silent=""), A, "abcde") == [None, None, None, "a", "b"]


def test_per_address_limits_are_independent() -> None:
    pool = admission()
    add_all(pool, A, "abcd")
    assert add_all(pool, B, "ef") == [None, None]


def test_total_limit_evicts_from_the_address_with_most_connections() -> None:
    pool = admission()
    add_all(pool, A, "abc")
    add_all(pool, B, "de")
    add_all(pool, C, "f")
    assert (len(pool), add_all(pool, C, "g"), len(pool)) == (6, ["a"], 6)


def test_discarded_connection_frees_its_slot() -> None:
    pool = admission()
    add_all(pool, A, "abc")
    pool.discard(A, "b")
    pool.discard(A, "b")
    pool.discard(B, "c")
    assert (len(pool), add_all(pool, A, "de")) == (2, [None, "a"])


def test_address_without_connections_uses_no_memory() -> None:
    pool = admission()
    for number in range(1000):
        pool.add(f"192.0.{number >> 8}.{number & 255}", "x")
        pool.discard(f"192.0.{number >> 8}.{number & 255}", "x")
    assert not pool._by_address and len(pool) == 0


@pytest.mark.parametrize(
    ("one", "other", "same"),
    [
        ("192.0.2.1", "192.0.2.1", True),
        ("192.0.2.1", "192.0.2.2", False),
        ("192.0.2.1", "::ffff:192.0.2.1", True),
        ("2001:db8::1", "2001:db8::ffff:1", True),  # one host can use a whole /64 (RFC 4291 §2.5.4)
        ("2001:db8::1", "2001:db8:0:1::1", False),
        ("fe80::1%eth0", "fe80::2%eth1", True),
        ("", "192.0.2.1", False),
    ],
)
def test_addresses_are_grouped_by_ipv4_address_or_ipv6_prefix(one: str, other: str, same: bool) -> None:
    assert (address_group(one) == address_group(other)) is same


def fill(limits: SessionLimits[object], host: str, account: str = "", name: str | None = None) -> int:
    """Admit sessions until one is rejected, and return their number. Without ``name``, each gets a new name."""
    for number in count():
        if limits.admit(object(), host, account, name or f"iqn.2026-11.org.example:{number}"):
            return number
    raise AssertionError


def test_one_initiator_name_gets_a_quarter_of_the_sessions_per_address() -> None:
    limits = SessionLimits[object](LIMIT)
    assert fill(limits, A, name="guest") == LIMIT_PER_NAME
    assert fill(limits, A, name="host") == LIMIT_PER_NAME
    assert fill(limits, B, name="guest") == LIMIT_PER_NAME, "the same name at another address has its own limit"


def test_client_with_invented_names_gets_half_of_the_free_sessions() -> None:
    limits = SessionLimits[object](LIMIT)
    assert [fill(limits, host) for host in (A, B, C)] == [LIMIT // 2, LIMIT // 4, LIMIT // 8]


def test_chap_accounts_at_one_address_are_separate_clients() -> None:
    limits = SessionLimits[object](LIMIT)
    fill(limits, A, "guest")
    assert fill(limits, A, "host", "host") == LIMIT_PER_NAME


def test_distinct_clients_can_fill_the_whole_limit() -> None:
    limits = SessionLimits[object](8)
    assert [limits.admit(number, f"192.0.2.{number}", "", "host") for number in range(8)] == [""] * 8
    assert limits.admit(8, "192.0.2.8", "", "host") == "the limit of 8 sessions is reached"


def test_released_session_frees_its_slot_and_its_counters() -> None:
    limits = SessionLimits[int](2)
    for number in range(100):
        assert limits.admit(number, A, "", f"host{number}") == ""
        assert "192.0.2.1 has 1 sessions" in limits.admit(-1, A, "", "host")
        limits.release(number)
        limits.release(number)
    assert len(limits) == 0 and not limits._count_by_client and not limits._count_by_name
