"""The benchmark's rows and the tables and the chart that the documentation shows."""

import re
from pathlib import Path

from scripts.benchmark import chart
from scripts.benchmark.chart import Contender
from scripts.benchmark.report import PUBLISHED, Report
from scripts.benchmark.rows import GIB, MAIN_ROWS, OTHER_ROWS, Load, Row, Run, Volume
from scripts.benchmark.scale import Figure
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
        "| primary | read | 12,300 | 80 | 1,230 | 12,300 | 1.00 | 1 |",
        "| primary | write + flush, over 32 GiB, reserved | 900 | 80 | 1,230 | 1,000 | **0.90** | 1 (missed) |",
    ]


def test_figures_of_qemu_and_scale_are_shown_only_if_measured(tmp_path: Path) -> None:
    report = Report("", {str(row.run): Result(3000, 1, 1, 6000, 0.5) for row in MAIN_ROWS})
    assert "|" not in report.qemu_table() + report.scale_table()
    assert "QEMU" not in chart.draw(report.chart_groups())

    report.rows["primary: write, reserved"] = Result(3000, 1, 1, 6000, 0.5, qemu_iops=4000, qemu_ratio=0.75)
    report.scale = {"verify": Figure(84_600, "s", "extrapolated from 15 s"), "threads": Figure(3024)}
    report.save(tmp_path / "results.json")
    report = Report.load(tmp_path / "results.json")
    assert report.qemu_table().splitlines()[2:] == ["| write, reserved | 3,000 | 4,000 | **0.75** |"]
    assert report.scale_table().splitlines()[2:] == [
        "| verify | 23.5 h (extrapolated from 15 s) |",
        "| threads | 3,024 |",
    ]
    alternative = chart.describe(report.chart_groups()).splitlines()
    assert "Replicated write: pairvol 3,000; QEMU, replicated 4,000; tgt, unreplicated 6,000." in alternative


def test_bars_are_proportional_within_each_group() -> None:
    groups = {
        "fast": {Contender.PAIRVOL: 1e5, Contender.TGT: 5e4},
        "slow": {Contender.PAIRVOL: 1.0, Contender.TGT: 5.0},
    }
    widths = [int(width) for width in re.findall(r'<rect [^>]*width="(\d+)"', chart.draw(groups))]
    assert [width / max(widths) for width in widths] == [1, 0.5, 0.2, 1]


def test_published_chart_has_at_most_six_loads_and_one_that_tgt_wins() -> None:
    groups = Report.load(PUBLISHED).chart_groups().values()
    assert len(groups) <= 6
    assert any(bars[Contender.TGT] > bars[Contender.PAIRVOL] for bars in groups)
