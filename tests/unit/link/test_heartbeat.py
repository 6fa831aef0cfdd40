"""What two arrays know of each other in time, without a clock that both share."""

import pytest

from storage_model.pair.timeouts import LEASE_GRANT_SECONDS, LEASE_SECONDS, MAX_FORWARD_AGE_SECONDS
from target.link.heartbeat import Heartbeat


class Clock:
    now = 100.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def beats(clock: Clock) -> Heartbeat:
    return Heartbeat(clock)


def test_what_names_an_old_beat_is_old(beats: Heartbeat, clock: Clock) -> None:
    first = beats.next_sequence()
    clock.now += MAX_FORWARD_AGE_SECONDS - 0.1
    second = beats.next_sequence()
    assert beats.is_fresh(first) and beats.is_fresh(second) and not beats.is_fresh(second + 1)
    clock.now += 0.2
    assert not beats.is_fresh(first) and beats.is_fresh(second)
    beats.on_disconnected()
    assert not beats.is_fresh(second), "it belongs to another connection"


def test_a_lease_counts_from_when_the_beat_was_sent(beats: Heartbeat, clock: Clock) -> None:
    assert not beats.has_lease
    beat = beats.next_sequence()
    clock.now += LEASE_SECONDS - 0.1
    assert not beats.has_lease
    beats.on_ack(beat)
    assert beats.has_lease
    clock.now += 0.2
    assert not beats.has_lease
    beats.on_ack(beat)
    assert not beats.has_lease


def test_a_later_answer_to_an_earlier_beat_takes_nothing_away(beats: Heartbeat, clock: Clock) -> None:
    first = beats.next_sequence()
    clock.now += 1.5
    beats.on_ack(beats.next_sequence())
    beats.on_ack(first)
    clock.now += 1.0
    assert beats.has_lease


def test_a_lost_connection_ends_the_lease_and_no_promise(beats: Heartbeat) -> None:
    beats.last_received = 7
    beats.on_ack(beats.next_sequence())
    beats.on_disconnected()
    assert not beats.has_lease and beats.has_granted_lease


def test_a_promise_outlasts_every_lease_that_comes_of_it(beats: Heartbeat, clock: Clock) -> None:
    """The other array counts from when it sent its beat; this one from when it told that it had heard it."""
    clock.now += LEASE_GRANT_SECONDS
    assert not beats.has_granted_lease
    beats.next_sequence()
    assert not beats.has_granted_lease, "nobody can take it for a promise: nothing was heard"
    beats.last_received = 1
    beats.next_sequence()
    clock.now += LEASE_SECONDS * 1.1
    assert beats.has_granted_lease
    clock.now += LEASE_GRANT_SECONDS - LEASE_SECONDS
    assert not beats.has_granted_lease


@pytest.mark.parametrize("new_connection", [False, True])
def test_beats_to_a_silent_array_promise_nothing_more(beats: Heartbeat, clock: Clock, new_connection: bool) -> None:
    """Over a new connection the same number is another beat: that array may have been restarted."""
    beats.last_received = 1
    beats.next_sequence()
    clock.now += LEASE_GRANT_SECONDS
    if new_connection:
        beats.on_disconnected()
        beats.last_received = 1
    beats.next_sequence()
    assert beats.has_granted_lease is new_connection


def test_an_array_that_starts_may_have_promised_before(clock: Clock) -> None:
    assert Heartbeat(clock).has_granted_lease


def test_who_stops_needs_no_promise(beats: Heartbeat) -> None:
    beats.last_received = 1
    beats.next_sequence()
    beats.release_grant()
    beats.next_sequence()
    assert not beats.has_granted_lease
