"""The benchmark's rows and the tables and the chart that the documentation shows."""

import re
from dataclasses import replace
from pathlib import Path

import pytest

from scripts.benchmark import chart, timeline
from scripts.benchmark.background import Background, Impact
from scripts.benchmark.chart import Contender
from scripts.benchmark.figures import Figure
from scripts.benchmark.programs import Trace
from scripts.benchmark.report import BAR_CHART, PAGE_PARTS, PUBLISHED, TIMELINE_CHART, Origin, Report
from scripts.benchmark.rows import GIB, MAIN_ROWS, MIB, OTHER_ROWS, Load, Row, Run, Volume
from scripts.benchmark.servers import Result
from tests.support.pages import ROOT


def test_rows_have_distinct_names() -> None:
    names = [str(row.run) for row in MAIN_ROWS + OTHER_ROWS]
    assert len(set(names)) == len(names)


def test_table_marks_a_faster_tgt() -> None:
    loads = Load(), Load(write_percent=100, span=32 * GIB, is_flushed=True, is_reserved=True)
    rows = [Row(Run(Volume.P_VOL, load), Run(Volume.TGT, load)) for load in loads]
    results = Result(12345, 80, 1234, 12345, 1.0), Result(900, 80, 1234, 1000, 0.9)
    report = Report(Origin(), {str(row.run): result for row, result in zip(rows, results, strict=True)})
    assert report.table(rows).splitlines()[2:] == [
        "| primary | read | 12,300 | 80 | 1,230 | 12,300 | 1.00 |",
        "| primary | write + flush, over 32 GiB, reserved | 900 | 80 | 1,230 | 1,000 | **0.90** |",
    ]


def test_figures_of_qemu_and_scale_are_shown_only_if_measured(tmp_path: Path) -> None:
    report = Report(Origin(), {str(row.run): Result(3000, 1, 1, 6000, 0.5) for row in MAIN_ROWS})
    assert "|" not in report.qemu_table() + report.scale_table()
    assert "QEMU" not in chart.describe(report.chart_groups())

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


def test_charts_are_drawn_from_the_published_results() -> None:
    report = Report.load(PUBLISHED)
    titles = {
        BAR_CHART: chart.describe(report.chart_groups()),
        TIMELINE_CHART: timeline.describe(report.get_timeline()),
    }
    for path, title in titles.items():
        assert f"<title>{title}</title>" in (ROOT / path).read_text(), "run scripts/bench --redraw"


def test_published_chart_has_at_most_six_loads_and_one_that_tgt_wins() -> None:
    groups = Report.load(PUBLISHED).chart_groups().values()
    assert len(groups) <= 6
    assert any(bars[Contender.TGT] > bars[Contender.PAIRVOL] for bars in groups)


def test_impact_table_has_a_duration_and_a_speed_only_if_they_are_known() -> None:
    impacts = {"split": Impact(3000, 2000), "crash": Impact(200, 2000, 4), "move": Impact(500, 2000, 4, 512 * MIB)}
    assert Report(Origin(), background=Background(impacts)).impact_table().splitlines()[2:] == [
        "| split | 3,000 | 2,000 | 1.50 |  |  |",
        "| crash | 200 | 2,000 | 0.10 | 4.0 |  |",
        "| move | 500 | 2,000 | 0.25 | 4.0 | 128 |",
    ]


def test_each_table_names_the_commit_of_its_own_run() -> None:
    report = replace(Report.load(PUBLISHED), origin=Origin("older"), background_origin=Origin("newer"))
    report.workloads_origin = Origin("newest")
    commits = {name: re.findall(r"Measured at commit (\w+)", part(report)) for name, part in PAGE_PARTS.items()}
    newer = [name for name, found in commits.items() if found == ["newer"]]
    assert newer == ["bench-timeline", "bench-background-work", "bench-background-costs"]
    newest = [name for name, found in commits.items() if found == ["newest"]]
    assert newest == [
        "bench-postgresql",
        "bench-commits",
        "bench-snapshots",
        "bench-quorum-disk",
        "bench-read-modes",
        "bench-installation",
    ]
    assert [name for name, found in commits.items() if not found] == ["bench-environment"]


def test_trace_counts_the_time_without_completions() -> None:
    trace = Trace(started_at=100, ended_at=102, completions=(10,) * 50 + (30,) * 50)
    assert trace.get_iops_between(100.5, 101) == pytest.approx(3000)
    assert trace.iops == pytest.approx(1000)
