"""The results of a benchmark run, their JSON file, and the tables and the chart of the documentation."""

import json
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from scripts.benchmark import chart
from scripts.benchmark.chart import Contender, format_figure
from scripts.benchmark.rows import CHART_RUNS, MAIN_ROWS, OTHER_ROWS, Row
from scripts.benchmark.scale import Figure, Figures
from scripts.benchmark.servers import Result

PUBLISHED = Path(__file__).with_name("results.json")
"""The results that the documentation shows."""
CHART = "target/docs/performance.svg"
"""The path of the README's chart in the checkout."""
_NOT_MEASURED = "The published run does not include these figures.\n"
_VERSUS_TGT = [row for row in MAIN_ROWS if row.reference is not None]
_VERSUS_LINK = [row for row in MAIN_ROWS if row.reference is None]


@dataclass
class Report:
    """The results of one run: ``rows`` by the name of their run, and the other figures by description."""

    environment: str
    rows: dict[str, Result] = field(default_factory=dict)
    operations: dict[str, str] = field(default_factory=dict)
    scale: Figures = field(default_factory=dict)

    def save(self, path: Path) -> None:
        rows, scale = (
            {name: {key: value for key, value in each._asdict().items() if value is not None} for name, each in part}
            for part in (self.rows.items(), self.scale.items())
        )
        path.write_text(json.dumps(vars(self) | {"rows": rows, "scale": scale}, indent=1) + "\n")

    @classmethod
    def load(cls, path: Path) -> "Report":
        saved = json.loads(path.read_text())
        rows = {name: Result(**result) for name, result in saved["rows"].items()}
        scale = {name: Figure(**figure) for name, figure in saved.get("scale", {}).items()}
        return cls(saved["environment"], rows, saved["operations"], scale)

    def table(self, rows: Sequence[Row]) -> str:
        """Return a table of ``rows``, which must have the same kind of reference."""
        reference = "link limit" if rows[0].reference is None else "tgt IOPS"
        columns = ["volume", "load", "IOPS", "median µs", "p99 µs", reference, "ratio"]
        lines = []
        for row in rows:
            result = self.rows[str(row.run)]
            figures = map(format_figure, result[:4])
            lines.append([row.run.volume, str(row.run.load), *figures, _ratio(row, result), *_goal(row, result)])
        return _table([*columns, "goal"] if rows[0].goal else columns, lines)

    def qemu_table(self) -> str:
        """Return a table of the rows that QEMU has run too."""
        lines = []
        for row in MAIN_ROWS:
            result = self.rows.get(str(row.run))
            if result and result.qemu_iops is not None and result.qemu_ratio is not None:
                figures = map(format_figure, (result.iops, result.qemu_iops))
                lines.append([str(row.run.load), *figures, _bold_if_slower(result.qemu_ratio)])
        return _table(["load", "primary IOPS", "QEMU IOPS", "ratio"], lines) if lines else _NOT_MEASURED

    def scale_table(self) -> str:
        lines = [(name, str(figure)) for name, figure in self.scale.items()]
        return _table(["measurement", "result"], lines) if lines else _NOT_MEASURED

    def chart_groups(self) -> chart.Groups:
        groups = {}
        for run, title in CHART_RUNS.items():
            result = self.rows[str(run)]
            qemu = {} if result.qemu_iops is None else {Contender.QEMU: result.qemu_iops}
            groups[title] = {Contender.PAIRVOL: result.iops, **qemu, Contender.TGT: result.reference_iops}
        return groups


PAGE_PARTS: dict[str, Callable[[Report], str]] = {
    "bench-chart": lambda report: f"![{chart.describe(report.chart_groups())}\n]({CHART})\n",
    "bench-versus-qemu": Report.qemu_table,
    "bench-scale": Report.scale_table,
    "bench-versus-tgt": lambda report: report.table(_VERSUS_TGT),
    "bench-delayed-link": lambda report: report.table(_VERSUS_LINK),
    "bench-other-loads": lambda report: report.table(OTHER_ROWS),
    "bench-operations": lambda report: _table(["operation", "result"], report.operations.items()),
    "bench-environment": lambda report: "".join(f"- {fact}\n" for fact in report.environment.split("; ")),
}
"""The generated parts of the documentation, by name."""


def is_missed(row: Row, result: Result) -> bool:
    return row.goal is not None and result.ratio < row.goal


def _ratio(row: Row, result: Result) -> str:
    return _bold_if_slower(result.ratio) if row.reference else f"{result.ratio:.2f}"


def _bold_if_slower(ratio: float) -> str:
    return f"**{ratio:.2f}**" if ratio < 1 else f"{ratio:.2f}"


def _goal(row: Row, result: Result) -> list[str]:
    return [] if row.goal is None else [f"{row.goal:g}{' (missed)' * is_missed(row, result)}"]


def _table(columns: Sequence[str], lines: Iterable[Sequence[str]]) -> str:
    header, *body = (f"| {' | '.join(cells)} |\n" for cells in (columns, *lines))
    return "".join([header, "|---" * len(columns) + "|\n", *body])
