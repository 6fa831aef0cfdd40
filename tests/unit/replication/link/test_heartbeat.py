"""Heartbeat freshness, leases and lease grants between two arrays that share no clock."""

import pytest

from storage_model.pair.timeouts import LEASE_GRANT_SECONDS, LEASE_SECONDS, MAX_FORWARD_AGE_SECONDS
from target.replication.link.heartbeat import Heartbeat

pytestmark = pytest.mark.sample("one case")


class Clock:
    now = 100.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def heartbeat(clock: Clock) -> Heartbeat:
    return Heartbeat(clock)


def test_heartbeat_sequence_expires_with_age_or_disconnect(heartbeat: Heartbeat, clock: Clock) -> None:
    first = heartbeat.next_sequence()
    clock.now += MAX_FORWARD_AGE_SECONDS - 0.1
    second = heartbeat.next_sequence()
    assert heartbeat.is_fresh(first) and heartbeat.is_fresh(second) and not heartbeat.is_fresh(second + 1)
    clock.now += 0.2
    assert not heartbeat.is_fresh(first) and heartbeat.is_fresh(second)
    heartbeat.on_disconnected()
    assert not heartbeat.is_fresh(second), "it belongs to another connection"


def test_lease_starts_when_the_heartbeat_was_sent(heartbeat: Heartbeat, clock: Clock) -> None:
    assert not heartbeat.has_lease
    sequence = heartbeat.next_sequence()
    clock.now += LEASE_SECONDS - 0.1
    assert not heartbeat.has_lease
    heartbeat.on_ack(sequence)
    assert heartbeat.has_lease
    clock.now += 0.2
    assert not heartbeat.has_lease
    heartbeat.on_ack(sequence)
    assert not heartbeat.has_lease


def test_late_ack_of_an_older_heartbeat_does_not_shorten_the_lease(heartbeat: Heartbeat, clock: Clock) -> None:
    first = heartbeat.next_sequence()
    clock.now += 1.5
    heartbeat.on_ack(heartbeat.next_sequence())
    heartbeat.on_ack(first)
    clock.now += 1.0
    assert heartbeat.has_lease


def test_disconnect_ends_the_lease_but_not_the_grant(heartbeat: Heartbeat) -> None:
    heartbeat.last_received = 7
    heartbeat.on_ack(heartbeat.next_sequence())
    heartbeat.on_disconnected()
    assert not heartbeat.has_lease and heartbeat.has_granted_lease


def test_grant_outlasts_the_lease_it_gives(heartbeat: Heartbeat, clock: Clock) -> None:
    """The peer's lease starts when it sends a heartbeat; the grant starts when this array acknowledges it."""
    clock.now += LEASE_GRANT_SECONDS
    assert not heartbeat.has_granted_lease
    heartbeat.next_sequence()
    assert not heartbeat.has_granted_lease, "no heartbeat was received, so none is acknowledged"
    heartbeat.last_received = 1
    heartbeat.next_sequence()
    clock.now += LEASE_SECONDS * 1.1
    assert heartbeat.has_granted_lease
    clock.now += LEASE_GRANT_SECONDS - LEASE_SECONDS
    assert not heartbeat.has_granted_lease


@pytest.mark.parametrize("new_connection", [False, True])
def test_repeated_ack_renews_the_grant_only_on_a_new_connection(
    heartbeat: Heartbeat, clock: Clock, new_connection: bool
) -> None:
    """On a new connection the same sequence number is a different heartbeat, because the peer may have restarted."""
    heartbeat.last_received = 1
    heartbeat.next_sequence()
    clock.now += LEASE_GRANT_SECONDS
    if new_connection:
        heartbeat.on_disconnected()
        heartbeat.last_received = 1
    heartbeat.next_sequence()
    assert heartbeat.has_granted_lease is new_connection


def test_starting_array_assumes_an_outstanding_grant(clock: Clock) -> None:
    assert Heartbeat(clock).has_granted_lease
