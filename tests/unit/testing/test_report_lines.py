"""The choice of lines for the report of a failed test."""

import math

from target.testing.report_lines import MAX_LINES, Line, Weight, shorten


def check_path(time: float, path: str, result: str = "GOOD") -> Line:
    weight = Weight.ROUTINE if result == "GOOD" else Weight.NOTABLE
    return Line(time, path, f"TUR: {result}", end_time=time + 0.001, weight=weight, query=path)


def list_texts(lines: list[Line]) -> list[str]:
    return [line.lstrip().partition("  ")[2] for line in shorten(lines)]


def test_interleaved_path_checks_are_merged_until_something_happens() -> None:
    lines = [check_path(time, "ab"[time % 2]) for time in range(40)]
    assert list_texts([*lines, Line(19.5, "", "link cut")]) == [
        "[a] TUR: GOOD (10 times)",
        "[b] TUR: GOOD (10 times)",
        "link cut",
        "[a] TUR: GOOD (10 times)",
        "[b] TUR: GOOD (10 times)",
    ]


def test_path_that_fails_and_recovers_keeps_its_order() -> None:
    lines = [check_path(time, "a", result) for time, result in enumerate(["GOOD", "standby", "standby", "GOOD"])]
    assert list_texts(lines) == ["[a] TUR: GOOD", "[a] TUR: standby (2 times)", "[a] TUR: GOOD"]


def test_no_flood_pushes_out_another_kind_of_line() -> None:
    early = [
        Line(0, "", "victim's WRITE", weight=Weight.MINOR),
        Line(1, "", "PREEMPT", weight=Weight.FENCING),
        Line(2, "", "MODE SELECT", weight=Weight.CHANGE),
    ]
    floods = []
    for time in range(10, 3000, 10):
        floods += [check_path(time + path / 100, f"path {path}", "standby") for path in range(30)]
        floods += [Line(time + 1, "", "WRITE", f"LBA {time}", weight=Weight.MINOR), Line(time + 2, "", f"event {time}")]

    texts = [text for text in list_texts(early + floods) if not text.startswith("omitted")]
    assert texts[:3] == [line.text for line in early]
    assert texts[-1] == "event 2990" and len(texts) <= MAX_LINES


def test_slow_command_is_not_merged_with_quick_ones() -> None:
    lines = [Line(time, "", "WRITE", end_time=time + seconds) for time, seconds in ((0, 0.1), (1, 2.5), (4, 0.1))]
    assert list_texts(lines) == ["WRITE", "WRITE; took 2.500 s, until 3.500", "WRITE"]


def test_result_that_follows_an_event_shows_its_time() -> None:
    lines = [Line(0, "", "READ", end_time=math.inf), Line(1, "", "WRITE", end_time=1.02), Line(1.01, "", "failover")]
    assert list_texts(lines) == ["READ", "WRITE; took 0.020 s, until 1.020", "failover"]


def test_only_a_long_report_merges_writes_to_different_blocks() -> None:
    writes = [Line(time, "", "WRITE", f"LBA {time // 2}", weight=Weight.MINOR) for time in range(100)]
    assert list_texts(writes[:3]) == ["WRITE (2 times)  LBA 0", "WRITE  LBA 1"]
    assert list_texts(writes) == ["WRITE (100 times)  the last at LBA 49"]
