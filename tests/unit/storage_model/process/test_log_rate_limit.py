"""Token-bucket limits on log lines about unauthenticated clients, with a count of the suppressed lines."""

from storage_model.process.log_rate_limit import MAX_TRACKED_CLIENTS, ClientLogRateLimit, LogRateLimit


def test_burst_is_followed_by_the_steady_rate() -> None:
    budget = LogRateLimit(burst=5, per_second=2)
    assert [budget.try_acquire(100.0) for _ in range(8)] == [0, 0, 0, 0, 0, None, None, None]
    assert budget.try_acquire(100.4) is None
    assert [budget.try_acquire(100.6), budget.try_acquire(100.6)] == [4, None]
    assert [budget.try_acquire(101.6), budget.try_acquire(101.6), budget.try_acquire(101.6)] == [1, 0, None]


def test_idle_time_accumulates_at_most_one_burst() -> None:
    budget = LogRateLimit(burst=3, per_second=2)
    budget.try_acquire(0.0)
    assert [budget.try_acquire(1e6) for _ in range(5)] == [0, 0, 0, None, None]


def test_flood_is_limited_to_20_lines_per_second() -> None:
    budget = LogRateLimit()
    written = sum(budget.try_acquire(1000.0 + number / 1000) is not None for number in range(60_000))
    assert 1300 < written < 1500  # 200, and 20 for each of 60 seconds


def test_client_that_retries_every_second_is_logged_twice_a_minute() -> None:
    budget = ClientLogRateLimit(10, 1000)
    results = [budget.try_acquire(1000.0 + second, "192.0.2.1") for second in range(3610)]
    written = [suppressed for suppressed in results if suppressed is not None]
    assert 125 <= len(written) <= 135  # 10, and 2 for each of 60 minutes
    assert sum(written) + results[-30:].count(None) >= 3610 - len(written), "suppressed lines are counted"


def test_each_address_has_its_own_limit() -> None:
    budget = ClientLogRateLimit(3, 1000)
    assert [budget.try_acquire(0.0, "192.0.2.1") for _ in range(5)] == [0, 0, 0, None, None]
    assert [budget.try_acquire(0.0, "192.0.2.2"), budget.try_acquire(0.0, "192.0.2.2")] == [2, 0]


def test_many_addresses_share_one_budget_and_bounded_memory() -> None:
    budget = ClientLogRateLimit(3, 100)
    written = [budget.try_acquire(0.0, f"10.0.{number >> 8}.{number & 255}") for number in range(5000)]
    assert sum(suppressed is not None for suppressed in written) == 100
    assert len(budget._clients) == MAX_TRACKED_CLIENTS
