"""Analysis of the acknowledged records that two cluster nodes write to a shared disk."""

import pytest

from tests.support.clusters.records import (
    Acknowledged,
    active,
    measure,
    missing,
    parse,
    parse_errors,
    parse_starts,
    silence,
    twice,
)


def written(*records: tuple[int, float, int]) -> list[Acknowledged]:
    return [Acknowledged(*record) for record in records]


def test_truncated_last_line_of_a_killed_host_is_ignored() -> None:
    log = "0 10.000\n1 10.100\n# 10.200 Input/output error\n2 10.3"
    assert parse(log, 1) == written((0, 10.0, 1), (1, 10.1, 1))


def test_start_of_the_writer_is_no_error() -> None:
    assert parse_errors("# 1.000 started\n0 1.200\n# 1.400 Input/output error\n") == ["Input/output error"]


def test_a_host_is_active_while_it_writes() -> None:
    records = written((0, 10.0, 0), (1, 20.0, 1))
    assert active(records, 11.0) == {0}
    assert active(records, 15.0) == set()
    assert active(records, 20.0) == {1}


@pytest.mark.parametrize(("begin", "end", "longest"), [(10.0, 18.0, 6.0), (0.0, 18.0, 11.0), (10.0, 40.0, 23.0)])
def test_longest_silence_includes_the_start_and_end_of_the_interval(begin: float, end: float, longest: float) -> None:
    assert silence(written((0, 11.0, 0), (1, 17.0, 1)), begin, end) == longest


def test_outage_and_restart_during_the_repair_count_too() -> None:
    first = "# 1.000 started\n0 10.200\n# 10.400 Input/output error\n# 34.900 started\n3 35.400\n"
    second = "# 30.000 started\n1 30.200\n2 30.400\n"
    records = parse(first, 0) + parse(second, 1)

    disruption = measure(records, parse_starts(first + second), 10.0, 35.5)
    assert str(disruption) == "25.0 s without a committed record (20.0 + 5.0); restarts: 2"


def test_record_acknowledged_to_two_hosts_is_detected() -> None:
    assert twice(written((0, 1.0, 0), (1, 2.0, 0), (2, 3.0, 1))) == set()
    assert twice(written((0, 1.0, 0), (1, 2.0, 0), (1, 2.5, 1))) == {1}


def test_overwritten_or_absent_record_is_reported_missing() -> None:
    records = written((0, 1.0, 0), (1, 2.0, 0), (2, 3.0, 1))
    assert missing(records, "0 guest1  \n1 guest1  \n2 guest2  \n") == set()
    assert missing(records, "0 guest1  \n1 guest2  \n") == {1, 2}
