"""The estimate of a link's least round trip."""

from target.replication.link.round_trip import PERIOD_SECONDS, LeastRoundTrip


def sample_each_second(estimate: LeastRoundTrip, seconds: float, start: float, end: float) -> None:
    for now in range(int(start), int(end)):
        estimate.add_sample(seconds, now)


def test_estimate_follows_a_longer_route_within_two_periods_and_a_shorter_one_at_once() -> None:
    estimate = LeastRoundTrip()
    assert estimate.seconds == 0

    sample_each_second(estimate, 0.002, 0, 100)
    sample_each_second(estimate, 0.030, 100, 101 + 2 * PERIOD_SECONDS)
    assert estimate.seconds == 0.030

    estimate.add_sample(0.001, 102 + 2 * PERIOD_SECONDS)
    assert estimate.seconds == 0.001


def test_queue_does_not_raise_the_estimate_even_after_an_idle_hour() -> None:
    estimate = LeastRoundTrip()
    estimate.add_sample(0.002, 0)
    sample_each_second(estimate, 0.028, 3600, 3600 + PERIOD_SECONDS)
    assert estimate.seconds == 0.002
