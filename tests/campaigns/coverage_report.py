"""The summary of a JSON report of coverage.py: ``python -m tests.campaigns.coverage_report REPORT``.

coverage.py reports by file. This adds the totals of each top-level package, and the largest unreached blocks.
"""

import itertools
import json
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

LISTED_BLOCKS = 30
type Files = Mapping[str, Mapping[str, Any]]
"""The key ``files`` of the report: the measurements of each file, by its relative path."""


@dataclass(frozen=True)
class Block:
    """Consecutive statements of one function that no test has run."""

    path: str
    function: str
    lines: tuple[int, ...]
    """The first line of each statement."""


def find_unreached_blocks(files: Files) -> Iterator[Block]:
    for path, file in files.items():
        for function, measured in file["functions"].items():
            missing = set(measured["missing_lines"])
            statements = sorted([*measured["executed_lines"], *missing])
            for is_missing, lines in itertools.groupby(statements, missing.__contains__):
                if is_missing:
                    yield Block(path, function or "(module)", tuple(lines))


def format_packages(files: Files) -> Iterator[str]:
    totals: dict[str, Counter[str]] = defaultdict(Counter)
    for path, file in files.items():
        package = Path(path).parts[0]
        for key in ("num_statements", "covered_lines", "num_branches", "covered_branches"):
            totals[package][key] += file["summary"][key]

    yield f"{'package':16} {'statements':>10} {'reached':>8} {'branches':>10} {'taken':>8}"
    for package, total in sorted(totals.items()):
        statements, branches = total["num_statements"], total["num_branches"]
        reached = total["covered_lines"] / statements
        taken = total["covered_branches"] / branches
        yield f"{package:16} {statements:10,} {reached:8.1%} {branches:10,} {taken:8.1%}"


def format_largest_blocks(files: Files) -> Iterator[str]:
    blocks = sorted(find_unreached_blocks(files), key=lambda block: len(block.lines), reverse=True)

    yield "statements  largest unreached blocks"
    for block in blocks[:LISTED_BLOCKS]:
        yield f"{len(block.lines):10}  {block.path}:{block.lines[0]}-{block.lines[-1]} in {block.function}"


def main() -> None:
    files = json.loads(Path(sys.argv[1]).read_text())["files"]
    print("", *format_packages(files), "", *format_largest_blocks(files), sep="\n")


if __name__ == "__main__":
    main()
