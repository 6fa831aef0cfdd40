"""The rates that the web UI plots, and the limit of their memory."""

import gc
import tracemalloc

from target.management.services.web.load_history import MAX_SAMPLES, LoadHistory
from target.replication.link.traffic import LinkTraffic
from target.runtime.io_counters import OperationCounters
from target.scsi.unit.io_statistics import IoStatistics


def new_statistics() -> IoStatistics:
    statistics = IoStatistics()
    statistics.add_host("a", lambda: 1.0)
    return statistics


def new_traffic() -> LinkTraffic:
    traffic = LinkTraffic(OperationCounters(lambda: 1.0), 5000, 100, 20, 10, 0.5)
    traffic.round_trips.add(10, 0, 0.99)
    return traffic


def test_rates_follow_the_counters_of_each_volume_and_of_the_link() -> None:
    history = LoadHistory(0.0)
    db = new_statistics()
    log = new_statistics()
    link = new_traffic()
    db.hosts["a"].reads.add(100, 409_600, 0.998)
    log.hosts["a"].reads.add(300, 1000, 0.994)
    history.sample(10.0, 1010.0, {"db": db, "log": log}, link)
    history.sample(20.0, 1020.0, {"db": db, "log": log}, link)
    db.hosts["a"].writes.add(40, 2000, 0.5)
    db.hosts["a"].flushes.add(20, 0, 0.75)
    history.sample(40.0, 1040.0, {"db": db, "log": log}, link)  # late

    plots = history.as_json("db")
    assert plots["times"] == [1010, 1020, 1040]
    assert [list(rates.values()) for rates in (*plots["volume"].values(), *plots["link"].values())] == [
        [[10, 0, 0], [40_960, 0, 0], [0.002, None, None]],
        [[0, 0, 2], [0, 0, 100], [None, None, 0.5]],
        [[0, 0, 1], [0, 0, 0], [None, None, 0.25]],
        [[1, 0, 0], [500, 0, 0], [0.05, None, None]],
        [[2, 0, 0], [10, 0, 0], [None, None, None]],
        [[1, 0, 0], [0, 0, 0], [0.01, None, None]],
    ]
    total = history.as_json(None)["volume"]["read"]
    assert (total["operations_per_second"][0], total["latency_seconds"][0]) == (40, 0.005)


def test_reopened_volume_counts_from_zero_and_removed_one_is_forgotten() -> None:
    history = LoadHistory(0.0)
    for second, commands in ((1, 50), (2, 7)):
        (statistics := new_statistics()).hosts["a"].writes.add(commands, 512, 0.0)
        history.sample(second, second, {"db": statistics}, None)
    assert history.as_json("db")["volume"]["write"]["operations_per_second"] == [50, 7]
    history.sample(3, 3, {}, None)
    assert history.as_json("db")["volume"]["write"]["operations_per_second"] == [0, 0, 0]


def test_io_before_a_discarded_sample_is_not_plotted() -> None:
    history = LoadHistory(0.0)
    db = new_statistics()
    db.hosts["a"].writes.add(5000, 512, 0.0)
    history.sample(1, 1, {"db": db}, new_traffic())
    history.discard_samples()
    db.hosts["a"].writes.add(70, 512, 0.0)
    history.sample(11, 11, {"db": db}, None)
    plots = history.as_json(None)
    assert plots["volume"]["write"]["operations_per_second"] == [7]
    assert plots["link"]["sent"]["bytes_per_second"] == [0]


def test_memory_is_limited_to_one_hour() -> None:
    history = LoadHistory(0.0)
    volumes = {f"v{number}": new_statistics() for number in range(10)}
    tracemalloc.start()
    try:
        for second in range(1, 3 * MAX_SAMPLES + 1):
            for statistics in volumes.values():
                statistics.hosts["a"].reads.add(second, 512, 0.0)
            history.sample(second, second, volumes, None)
        gc.collect()  # empties the free lists
        traced = tracemalloc.take_snapshot().filter_traces([tracemalloc.Filter(True, "*/load_history.py")])
    finally:
        tracemalloc.stop()
    assert sum(each.size for each in traced.traces) < len(volumes) * 20_000
    rates = history.as_json("v0")["volume"]["read"]["operations_per_second"]
    assert rates == list(range(2 * MAX_SAMPLES + 1, 3 * MAX_SAMPLES + 1))
