"""The benchmark's rows and the tables and the chart that the documentation shows."""

from pathlib import Path

import pytest

from scripts.benchmark import chart, timeline
from scripts.benchmark.background import Background, Impact
from scripts.benchmark.chart import Contender
from scripts.benchmark.figures import Figure
from scripts.benchmark.programs import Trace
from scripts.benchmark.report import BAR_CHART, PUBLISHED, TIMELINE_CHART, Origin, Report
from scripts.benchmark.rows import GIB, MIB, ROWS, Load, Row, Run, Volume
from scripts.benchmark.servers import Result
from tests.support.pages import ROOT


def test_rows_have_distinct_names() -> None:
    names = [str(row.run) for row in ROWS]
    assert len(set(names)) == len(names)


def test_table_marks_a_faster_reference() -> None:
    loads = Load(), Load(write_percent=100, span=32 * GIB, is_flushed=True, is_reserved=True)
    rows = [Row(Run(Volume.P_VOL, load), Run(Volume.TGT, load)) for load in loads]
    results = Result(12345, 80, 1234, 12345, 1.0), Result(900, 80, 1234, 1000, 0.9, qemu_iops=1200, qemu_ratio=0.75)
    report = Report(Origin(), {str(row.run): result for row, result in zip(rows, results, strict=True)})
    assert report.load_table(rows).splitlines()[2:] == [
        "| primary | read | 12,300 | 1,230 | 1.00 |  |",
        "| primary | write + flush, over 32 GiB | 900 | 1,230 | **0.90** | **0.75** |",
    ]


def test_chart_shows_qemu_only_if_it_was_measured(tmp_path: Path) -> None:
    report = Report(Origin(), {str(row.run): Result(3000, 1, 1, 6000, 0.5) for row in ROWS})
    assert "QEMU" not in chart.describe(report.chart_groups())

    report.rows["cluster: write, reserved"] = Result(3000, 1, 1, 6000, 0.5, qemu_iops=4000, qemu_ratio=0.75)
    report.save(tmp_path / "results.json")
    alternative = chart.describe(Report.load(tmp_path / "results.json").chart_groups()).splitlines()
    assert "Cluster write: pairvol 3,000; QEMU, replicated 4,000; tgt, unreplicated 6,000." in alternative


def test_one_slow_round_does_not_change_a_figure() -> None:
    rounds = [
        Background({"resync": Impact(iops, 2000)}, {"latency": Figure(latency, "ms")})
        for iops, latency in ((1100, 9), (100, 2), (1000, 1))
    ]
    assert Background.select_medians(rounds) == Background({"resync": Impact(1000, 2000)}, {"latency": Figure(2, "ms")})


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


def test_trace_counts_the_time_without_completions() -> None:
    trace = Trace(started_at=100, ended_at=102, completions=(10,) * 50 + (30,) * 50)
    assert trace.get_iops_between(100.5, 101) == pytest.approx(3000)
    assert trace.iops == pytest.approx(1000)
