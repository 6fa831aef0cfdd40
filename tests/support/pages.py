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

__all__ = ["MANUAL", "ROOT", "Block", "Page", "Section", "find_section", "is_printed", "masked", "page", "pages"]
DIRECTORIES = ("target", "initiator_shim", "storage_model", "scripts", "tests")
MANUAL = ROOT / "target/docs"

_FENCE = re.compile(r"^ *```(\w*)\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
_DIRECTIVE = re.compile(r"<!-- (not run by the tests|the tests stop): (.+) -->\s*\Z")
_LINK = re.compile(r"\[[^][]*\]\(([^)\s]+)\)")
_HEADING = re.compile(r"^#+ (.+)$", re.MULTILINE)
_FENCE_OR_HEADING = re.compile(rf"{_FENCE.pattern}|^#+ (?P<heading>[^\n]+)$", _FENCE.flags)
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
class Section:
    """The text between a heading and the next heading of any level."""

    heading: str
    text: str

    @property
    def blocks(self) -> list[Block]:
        """The code blocks, whose line numbers count from the heading."""
        return list(_parse_blocks(self.text))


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
        return _parse_blocks(self.text)

    @property
    def sections(self) -> list[Section]:
        headings = [match for match in _FENCE_OR_HEADING.finditer(self.text) if match["heading"]]
        ends = [*(match.start() for match in headings), len(self.text)][1:]
        return [
            Section(match["heading"], self.text[match.end() : end]) for match, end in zip(headings, ends, strict=True)
        ]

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


def _parse_blocks(text: str) -> Iterator[Block]:
    for fence in _FENCE.finditer(text):
        before = text[: fence.start()]
        directives = dict(_DIRECTIVE.findall(before))
        not_run = directives.get("not run by the tests", "")
        stops = directives.get("the tests stop", "")
        yield Block(before.count("\n") + 1, fence[1], dedent(fence[2]), not_run, stops)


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


def find_section(heading: str, directory: Path = MANUAL) -> Section:
    """Return the section with this heading, from any page of the manual. Raises LookupError unless there is one."""
    found = [
        (path.name, section)
        for path in sorted(directory.glob("*.md"))
        for section in Page(path).sections
        if section.heading == heading
    ]
    if not found:
        raise LookupError(f"a test reads the section {heading!r}, but no page has it; restore the heading")
    if len(found) > 1:
        names = " and ".join(name for name, _ in found)
        raise LookupError(f"a test reads the section {heading!r}, which is in {names}; rename all but one")
    return found[0][1]
