"""The benchmark's rows and the tables that the documentation shows."""

from scripts.benchmark.report import Report
from scripts.benchmark.rows import GIB, MAIN_ROWS, OTHER_ROWS, Load, Row, Run, Volume
from scripts.benchmark.servers import Result


def test_rows_have_distinct_names() -> None:
    names = [str(row.run) for row in MAIN_ROWS + OTHER_ROWS]
    assert len(set(names)) == len(names)


def test_table_marks_a_faster_tgt_and_a_missed_goal() -> None:
    loads = Load(), Load(write_percent=100, span=32 * GIB, is_flushed=True, is_reserved=True)
    rows = [Row(Run(Volume.P_VOL, load), Run(Volume.TGT, load), goal=1) for load in loads]
    results = Result(12345, 80, 1234, 12345, 1.0), Result(900, 80, 1234, 1000, 0.9)
    report = Report("", {str(row.run): result for row, result in zip(rows, results, strict=True)})
    assert report.table(rows).splitlines()[2:] == [
        "| P-VOL | read | 12,300 | 80 | 1,230 | 12,300 | 1.00 | 1 |",
        "| P-VOL | write + flush, over 32 GiB, reserved | 900 | 80 | 1,230 | 1,000 | **0.90** | 1 (missed) |",
    ]
