"""A parser for the repository's Markdown pages: headings, links, tables and code blocks.

An HTML comment on the line before a code block controls how ``test_documented_commands.py`` treats the block:

- ``<!-- not run by the tests: REASON -->`` excludes it.
- ``<!-- the tests stop: TEXT -->`` first stops the server whose command contains TEXT, as a reader does with Ctrl-C.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from textwrap import dedent

from target.testing.harness.processes import ROOT

__all__ = ["ROOT", "Block", "Page", "is_printed", "masked", "page", "pages"]
DIRECTORIES = ("target", "initiator_shim", "storage_model", "scripts", "tests", "findings")

_FENCE = re.compile(r"^ *```(\w*)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
_DIRECTIVE = re.compile(r"<!-- (not run by the tests|the tests stop): (.+) -->\s*\Z")
_LINK = re.compile(r"\[[^][]*\]\(([^)\s]+)\)")
_HEADING = re.compile(r"^#+ (.+)$", re.MULTILINE)
_CODE = re.compile(r"`([^`\n]*)`")


@dataclass(frozen=True)
class Block:
    """A fenced code block. ``not_run`` and ``stops`` hold the text of the comment before it, or ""."""

    line: int
    language: str
    text: str
    not_run: str
    stops: str


@dataclass(frozen=True)
class Page:
    """One Markdown file."""

    path: Path

    @cached_property
    def text(self) -> str:
        return self.path.read_text()

    @cached_property
    def prose(self) -> str:
        """The text without its code blocks."""
        return _FENCE.sub("", self.text)

    @property
    def name(self) -> str:
        return self.path.relative_to(ROOT).as_posix()

    @property
    def blocks(self) -> Iterator[Block]:
        for fence in _FENCE.finditer(self.text):
            before = self.text[: fence.start()]
            directives = dict(_DIRECTIVE.findall(before))
            not_run = directives.get("not run by the tests", "")
            stops = directives.get("the tests stop", "")
            yield Block(before.count("\n") + 1, fence[1], dedent(fence[2]), not_run, stops)

    @property
    def code_spans(self) -> list[str]:
        return _CODE.findall(self.prose)

    @property
    def links(self) -> list[str]:
        return _LINK.findall(_CODE.sub("", self.prose))

    @property
    def anchors(self) -> set[str]:
        """The anchors that GitHub generates from the headings."""
        headings = (re.sub(r"[^\w\- ]", "", heading.lower()) for heading in _HEADING.findall(self.prose))
        return {heading.replace(" ", "-") for heading in headings}

    def table(self, *columns: str, section: str = "") -> list[tuple[str, ...]]:
        """Return the rows of the only table with these columns, in the page or under the heading ``section``."""
        text = self.text.partition(f"\n## {section}\n")[2].partition("\n## ")[0] if section else self.text
        header = f"| {' | '.join(columns)} |\n"
        assert text.count(header) == 1, f"{self.name} {section}: expected one table with the header {header}"
        rows = []
        for line in text.partition(header)[2].splitlines()[1:]:
            if not line.startswith("|"):
                break
            cells = re.split(r"(?<!\\)\|", line)[1:-1]
            rows.append(tuple(cell.strip() for cell in cells))
        return rows


def masked(line: str) -> str:
    """Return ``line`` without the parts that vary between runs: numbers, spacing and the demo's winner."""
    line = re.sub(r"\b(berlin|paris)-host\b", "HOST", line)
    return " ".join(re.sub(r"\d+(\.\d+)?", "N", line).split())


def is_printed(shown: str, output: str) -> bool:
    """Return True if a line of ``output`` matches the line ``shown`` on a page, in which ``…`` matches any text."""
    pattern = ".*".join(map(re.escape, masked(shown).split("…")))
    return any(re.fullmatch(pattern, masked(line)) for line in output.splitlines())


def pages() -> list[Page]:
    """Return all pages of the repository."""
    nested = (path for directory in (*DIRECTORIES, ".github") for path in (ROOT / directory).rglob("*.md"))
    return [Page(path) for path in (*sorted(ROOT.glob("*.md")), *sorted(nested))]


def page(name: str) -> Page:
    """Return the page at ``name``, a path relative to the repository's root."""
    return Page(ROOT / name)
