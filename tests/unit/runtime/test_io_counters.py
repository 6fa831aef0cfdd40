"""The totals and the recent latency of operations."""

from target.runtime.io_counters import RECENT_SECONDS, OperationCounters
from target.scsi.unit.io_statistics import MAX_COUNTED_HOSTS, OTHER_HOSTS, IoStatistics


def test_operation_is_recent_for_a_limited_time_and_stays_in_the_totals():
    now = 101.0
    counters = OperationCounters(lambda: now)
    counters.add(4, 4096, since=100.5)
    now += RECENT_SECONDS / 2
    counters.add(1, 512, since=now - 3)
    assert counters.measure_recent() == (5, 5.0)

    now += RECENT_SECONDS / 2
    assert counters.measure_recent() == (1, 3.0)
    now += RECENT_SECONDS
    assert counters.measure_recent() == (0, 0.0)
    assert (counters.count, counters.total_bytes, counters.total_seconds) == (5, 4608, 5.0)


def test_operation_after_an_idle_time_is_the_only_recent_one():
    now = 1.0
    counters = OperationCounters(lambda: now)
    counters.add(1000, 0, since=0.0)
    now += RECENT_SECONDS
    counters.add(1, 0, since=now - 2)
    assert counters.measure_recent() == (1, 2.0)


def test_hosts_beyond_the_limit_share_their_counters():
    statistics = IoStatistics()
    for number in range(MAX_COUNTED_HOSTS + 10):
        statistics.add_host(f"host{number}", lambda: 0.0).writes.add(1, 512, 0.0)
    assert len(statistics.hosts) == MAX_COUNTED_HOSTS + 1
    assert statistics.hosts[OTHER_HOSTS].writes.count == 10
    assert statistics.sum_hosts().writes.count == MAX_COUNTED_HOSTS + 10
