"""This repository's pages (Markdown): headings, links, tables and commands, for the tests that keep them true.

A command that the tests cannot run stands behind a comment, which a reader of the page does not see:
``<!-- not run by the tests: needs root -->``.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from scripts.harness.processes import ROOT

__all__ = ["ROOT", "Block", "Page", "page", "pages"]
ROOMS = ("target", "initiator_shim", "storage_model", "scripts", "tests")

_FENCE = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_NOT_RUN = re.compile(r"<!-- not run by the tests: (.+) -->\s*\Z")
_LINK = re.compile(r"\[[^][]*\]\(([^)\s]+)\)")
_HEADING = re.compile(r"^#+ (.+)$", re.MULTILINE)
_CODE = re.compile(r"`[^`\n]*`")


@dataclass(frozen=True)
class Block:
    """Between two fences; ``not_run`` is why the tests leave it alone, "" if they do not."""

    line: int
    language: str
    text: str
    not_run: str


@dataclass(frozen=True)
class Page:
    path: Path

    @cached_property
    def text(self) -> str:
        return self.path.read_text()

    @cached_property
    def prose(self) -> str:
        """Without what is between fences."""
        return _FENCE.sub("", self.text)

    @property
    def name(self) -> str:
        return self.path.relative_to(ROOT).as_posix()

    @property
    def blocks(self) -> Iterator[Block]:
        for fence in _FENCE.finditer(self.text):
            before = self.text[: fence.start()]
            reason = _NOT_RUN.search(before)
            yield Block(before.count("\n") + 1, fence[1], fence[2], reason[1] if reason else "")

    @property
    def links(self) -> list[str]:
        return _LINK.findall(_CODE.sub("", self.prose))

    @property
    def anchors(self) -> set[str]:
        """What a link may name behind ``#``: each heading as GitHub makes an anchor of it."""
        headings = (re.sub(r"[^\w\- ]", "", heading.lower()) for heading in _HEADING.findall(self.prose))
        return {heading.replace(" ", "-") for heading in headings}

    def table(self, *columns: str) -> list[tuple[str, ...]]:
        """The cells of the one table with this head, row by row."""
        head = f"| {' | '.join(columns)} |\n"
        assert self.text.count(head) == 1, f"{self.name}: one table with the head {head}"
        rows = []
        for line in self.text.partition(head)[2].splitlines()[1:]:
            if not line.startswith("|"):
                break
            cells = re.split(r"(?<!\\)\|", line)[1:-1]
            rows.append(tuple(cell.strip() for cell in cells))
        return rows


def pages() -> list[Page]:
    """All of the repository."""
    inner = (path for room in ROOMS for path in (ROOT / room).rglob("*.md"))
    return [Page(path) for path in (*sorted(ROOT.glob("*.md")), *sorted(inner))]


def page(name: str) -> Page:
    """By its path in the repository."""
    return Page(ROOT / name)
