"""What two arrays know of each other in time, without a clock that both share."""

import pytest

from target.link.beats import FRESH_SECONDS, LEASE_SECONDS, PROMISE_SECONDS, Beats


class Clock:
    now = 100.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
def beats(clock: Clock) -> Beats:
    return Beats(clock)


def test_what_names_an_old_beat_is_old(beats: Beats, clock: Clock) -> None:
    first = beats.next()
    clock.now += FRESH_SECONDS - 0.1
    second = beats.next()
    assert beats.is_fresh(first) and beats.is_fresh(second) and not beats.is_fresh(second + 1)
    clock.now += 0.2
    assert not beats.is_fresh(first) and beats.is_fresh(second)
    beats.forget()
    assert not beats.is_fresh(second), "it belongs to another connection"


def test_a_lease_counts_from_when_the_beat_was_sent(beats: Beats, clock: Clock) -> None:
    assert not beats.leased
    beat = beats.next()
    clock.now += LEASE_SECONDS - 0.1
    assert not beats.leased
    beats.answered(beat)
    assert beats.leased
    clock.now += 0.2
    assert not beats.leased
    beats.answered(beat)
    assert not beats.leased


def test_a_later_answer_to_an_earlier_beat_takes_nothing_away(beats: Beats, clock: Clock) -> None:
    first = beats.next()
    clock.now += 1.5
    beats.answered(beats.next())
    beats.answered(first)
    clock.now += 1.0
    assert beats.leased


def test_a_lost_connection_ends_the_lease_and_no_promise(beats: Beats) -> None:
    beats.heard = 7
    beats.answered(beats.next())
    beats.forget()
    assert not beats.leased and beats.promises


def test_a_promise_outlasts_every_lease_that_comes_of_it(beats: Beats, clock: Clock) -> None:
    """The other array counts from when it sent its beat; this one from when it told that it had heard it."""
    clock.now += PROMISE_SECONDS
    assert not beats.promises
    beats.next()
    assert not beats.promises, "nobody can take it for a promise: nothing was heard"
    beats.heard = 1
    beats.next()
    clock.now += LEASE_SECONDS * 1.1
    assert beats.promises
    clock.now += PROMISE_SECONDS - LEASE_SECONDS
    assert not beats.promises


@pytest.mark.parametrize("new_connection", [False, True])
def test_beats_to_a_silent_array_promise_nothing_more(beats: Beats, clock: Clock, new_connection: bool) -> None:
    """Over a new connection the same number is another beat: that array may have been restarted."""
    beats.heard = 1
    beats.next()
    clock.now += PROMISE_SECONDS
    if new_connection:
        beats.forget()
        beats.heard = 1
    beats.next()
    assert beats.promises is new_connection


def test_an_array_that_starts_may_have_promised_before(clock: Clock) -> None:
    assert Beats(clock).promises


def test_who_stops_needs_no_promise(beats: Beats) -> None:
    beats.heard = 1
    beats.next()
    beats.release()
    beats.next()
    assert not beats.promises
