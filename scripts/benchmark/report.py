"""The results of a benchmark run, their JSON file, and the Markdown tables of the documentation."""

import json
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from scripts.benchmark.rows import MAIN_ROWS, OTHER_ROWS, Row, Volume
from scripts.benchmark.servers import Result

PUBLISHED = Path(__file__).with_name("results.json")
"""The results that the documentation shows."""
_VERSUS_TGT = [row for row in MAIN_ROWS if row.reference is not None]
_VERSUS_LINK = [row for row in MAIN_ROWS if row.reference is None]


@dataclass
class Report:
    """The results of one run: ``rows`` by the name of their run, and ``operations`` by description."""

    environment: str
    rows: dict[str, Result] = field(default_factory=dict)
    operations: dict[str, str] = field(default_factory=dict)

    def save(self, path: Path) -> None:
        rows = {name: result._asdict() for name, result in self.rows.items()}
        path.write_text(json.dumps(vars(self) | {"rows": rows}, indent=1) + "\n")

    @classmethod
    def load(cls, path: Path) -> "Report":
        saved = json.loads(path.read_text())
        rows = {name: Result(**result) for name, result in saved["rows"].items()}
        return cls(saved["environment"], rows, saved["operations"])

    def table(self, rows: Sequence[Row]) -> str:
        """Return a table of ``rows``, which must have the same kind of reference."""
        reference = "link limit" if rows[0].reference is None else "tgt IOPS"
        columns = ["volume", "load", "IOPS", "median µs", "p99 µs", reference, "ratio"]
        lines = []
        for row in rows:
            result = self.rows[str(row.run)]
            figures = (f"{float(f'{figure:.3g}'):,.0f}" for figure in result[:4])
            lines.append([row.run.volume, str(row.run.load), *figures, _ratio(row, result), *_goal(row, result)])
        return _table([*columns, "goal"] if rows[0].goal else columns, lines)

    def summary(self) -> str:
        """Return the ratios of the main rows to tgt, with one line per load and one column per volume."""
        volumes = Volume.UNREPLICATED, Volume.P_VOL, Volume.S_VOL
        lines: dict[str, list[str]] = {}
        for row in _VERSUS_TGT:
            ratios = lines.setdefault(str(row.run.load), [""] * len(volumes))
            ratios[volumes.index(row.run.volume)] = _ratio(row, self.rows[str(row.run)])
        return _table(["load", *volumes], ([load, *ratios] for load, ratios in lines.items()))


PAGE_PARTS: dict[str, Callable[[Report], str]] = {
    "bench-summary": Report.summary,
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
    """Format the ratio, in bold if tgt is faster."""
    return f"**{result.ratio:.2f}**" if row.reference and result.ratio < 1 else f"{result.ratio:.2f}"


def _goal(row: Row, result: Result) -> list[str]:
    return [] if row.goal is None else [f"{row.goal:g}{' (missed)' * is_missed(row, result)}"]


def _table(columns: Sequence[str], lines: Iterable[Sequence[str]]) -> str:
    header, *body = (f"| {' | '.join(cells)} |\n" for cells in (columns, *lines))
    return "".join([header, "|---" * len(columns) + "|\n", *body])
