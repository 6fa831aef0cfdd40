"""The results of a benchmark run, their JSON file, and the generated parts of the documentation."""

import json
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

import msgspec

from scripts.benchmark import chart, commits, timeline
from scripts.benchmark.background import Background, Impact
from scripts.benchmark.chart import Contender, format_figure
from scripts.benchmark.figures import Figure, Figures
from scripts.benchmark.rows import CHART_RUNS, MIB, ROWS, Row
from scripts.benchmark.servers import Result
from scripts.benchmark.workloads import Workloads

PUBLISHED = Path(__file__).with_name("results.json")
"""The results that the documentation shows."""
BAR_CHART = "target/docs/performance.svg"
TIMELINE_CHART = "target/docs/performance-timeline.svg"
_NOT_MEASURED = "The published run does not include these figures.\n"
_RESULT_COLUMNS = "volume", "load", "IOPS", "p99 µs"
_VERSUS_TGT = [row for row in ROWS if row.reference is not None]
_VERSUS_LINK = [row for row in ROWS if row.reference is None]


@dataclass(frozen=True, slots=True)
class Origin:
    """The code and the machine of a run. The facts in ``environment`` are separated by semicolons."""

    commit: str = ""
    environment: str = ""


@dataclass
class Report:
    """The results of a run: ``rows`` by the name of their run, and the other figures by description.

    ``background`` and ``workloads`` have origins of their own, because each can be published without the other parts.
    """

    origin: Origin
    rows: dict[str, Result] = field(default_factory=dict)
    scale: Figures = field(default_factory=dict)
    background_origin: Origin = Origin()
    background: Background = field(default_factory=Background)
    workloads_origin: Origin = Origin()
    workloads: Workloads = field(default_factory=Workloads)

    def save(self, path: Path) -> None:
        rows, scale = (
            {name: {key: value for key, value in each._asdict().items() if value is not None} for name, each in part}
            for part in (self.rows.items(), self.scale.items())
        )
        saved = msgspec.to_builtins(self) | {"rows": rows, "scale": scale}
        path.write_text(json.dumps(saved, indent=1) + "\n")

    @classmethod
    def load(cls, path: Path) -> Report:
        saved = json.loads(path.read_text())
        rows = {name: Result(**result) for name, result in saved["rows"].items()}
        scale = {name: Figure(**figure) for name, figure in saved.get("scale", {}).items()}
        return msgspec.convert(saved | {"rows": rows, "scale": scale}, cls)

    def load_table(self, rows: Sequence[Row]) -> str:
        """Return a table of rows whose reference is tgt. The last cell is empty unless QEMU has run the load too."""
        lines = []
        for row in rows:
            result = self.rows[str(row.run)]
            qemu_ratio = "" if result.qemu_ratio is None else _bold_if_slower(result.qemu_ratio)
            lines.append([*_describe(row, result), _bold_if_slower(result.ratio), qemu_ratio])
        return _table([*_RESULT_COLUMNS, "ratio to tgt", "ratio to QEMU"], lines)

    def link_table(self, rows: Sequence[Row]) -> str:
        """Return a table of rows whose reference is the limit of the delayed link."""
        lines = []
        for row in rows:
            result = self.rows[str(row.run)]
            lines.append([*_describe(row, result), format_figure(result.reference_iops)])
        return _table([*_RESULT_COLUMNS, "link limit"], lines)

    def impact_table(self) -> str:
        columns = ["during", "host IOPS", "undisturbed IOPS", "ratio", "seconds", "MiB/s"]
        return _table(columns, ([name, *_format_impact(each)] for name, each in self.background.impacts.items()))

    def commit_table(self) -> str:
        lines = []
        for replay in commits.REPLAYS:
            result = self.workloads.commits.get(str(replay))
            if result is None:  # the row is newer than the published run
                continue
            times = (f"{each.milliseconds:.2f}" for each in (result, result.tgt))
            lines.append([replay.trace, replay.describe_conditions(), *times, _bold_if_slower(result.tgt.ratio)])
        return _table(["load", "conditions", "ms per commit", "tgt, ms per commit", "ratio"], lines)

    def environment_table(self) -> str:
        parts = {
            "background work": self.background_origin,
            "PostgreSQL, quorum disk, initial copy, large installation, memory": self.workloads_origin,
            "loads, distant sites": self.origin,
        }
        lines = ([name, origin.commit, origin.environment] for name, origin in parts.items())
        return _table(["tables", "commit", "machine and software"], lines)

    def get_timeline(self) -> timeline.Timeline:
        assert self.background.timeline is not None, "the report has no timeline"
        return self.background.timeline

    def chart_groups(self) -> chart.Groups:
        groups = {}
        for run, title in CHART_RUNS.items():
            result = self.rows[str(run)]
            qemu = {} if result.qemu_iops is None else {Contender.QEMU: result.qemu_iops}
            groups[title] = {Contender.PAIRVOL: result.iops, **qemu, Contender.TGT: result.reference_iops}
        return groups


def _show_experiment(name: str) -> Callable[[Report], str]:
    return lambda report: _figure_table(report.workloads.figures.get(name, {}))


def _link_timeline(report: Report) -> str:
    return f"![{timeline.describe(report.get_timeline())}\n]({Path(TIMELINE_CHART).name})\n"


PAGE_PARTS: dict[str, Callable[[Report], str]] = {
    "bench-chart": lambda report: f"![{chart.describe(report.chart_groups())}\n]({BAR_CHART})\n",
    "bench-loads": lambda report: report.load_table(_VERSUS_TGT),
    "bench-delayed-link": lambda report: report.link_table(_VERSUS_LINK),
    "bench-postgresql": Report.commit_table,
    "bench-quorum-disk": _show_experiment("quorum"),
    "bench-read-modes": _show_experiment("reads"),
    "bench-initial-copy": _show_experiment("initial_copy"),
    "bench-installation": _show_experiment("installation"),
    "bench-memory": _show_experiment("memory"),
    "bench-timeline": _link_timeline,
    "bench-background-work": Report.impact_table,
    "bench-background-costs": lambda report: _figure_table(report.background.figures),
    "bench-environment": Report.environment_table,
}
"""The generated parts of the documentation, by name."""


def is_missed(row: Row, result: Result) -> bool:
    return row.limit is not None and result.ratio < row.limit


def _describe(row: Row, result: Result) -> list[str]:
    """Return the cells of ``_RESULT_COLUMNS``. The page says once that all loads have a reservation."""
    load = replace(row.run.load, is_reserved=False)
    return [row.run.volume, str(load), format_figure(result.iops), format_figure(result.p99_us)]


def _bold_if_slower(ratio: float) -> str:
    return f"**{ratio:.2f}**" if ratio < 1 else f"{ratio:.2f}"


def _format_impact(impact: Impact) -> list[str]:
    """Return the cells of a row. Those that do not apply to its work are empty."""
    seconds = f"{impact.seconds:.1f}" if impact.seconds else ""
    speed = format_figure(impact.copied_bytes / MIB / impact.seconds) if impact.copied_bytes else ""
    return [format_figure(impact.iops), format_figure(impact.undisturbed_iops), f"{impact.ratio:.2f}", seconds, speed]


def _figure_table(figures: Figures) -> str:
    lines = [(name, str(figure)) for name, figure in figures.items()]
    return _table(["measurement", "result"], lines) if lines else _NOT_MEASURED


def _table(columns: Sequence[str], lines: Iterable[Sequence[str]]) -> str:
    header, *body = (f"| {' | '.join(cells)} |\n" for cells in (columns, *lines))
    return "".join([header, "|---" * len(columns) + "|\n", *body])
