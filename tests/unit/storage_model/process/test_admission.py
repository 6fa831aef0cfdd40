"""Limits on connections that have not logged in, and the choice of the connection to evict."""

import pytest

from storage_model.options.address import address_group
from storage_model.process.connection_limits import EvictingPool

A, B, C = "192.0.2.1", "192.0.2.2", "192.0.2.3"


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
