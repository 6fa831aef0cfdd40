"""The blocks that a command's output consists of, and their plain text for pipes and files.

A block that is a ``str`` is not wrapped, so use one for lines that the user pastes. No text is parsed as markup, and
control characters are escaped. Only a ``str`` keeps its newlines, so build one that has a value with ``join_lines``.
"""

from collections.abc import Iterable, Sequence
from dataclasses import KW_ONLY, dataclass, replace

from storage_model.quoting import escape_controls
from storage_model.shell import join_lines

# Styles, in rich's syntax. The terminal's own palette suits its background.
GOOD = "green"
WARNING = "yellow"
BAD = "red"
TITLE = "bold"

COLUMN_GAP = "  "


@dataclass(frozen=True, slots=True)
class Styled:
    """Text that has a style on a terminal."""

    text: str
    style: str

    def __str__(self) -> str:
        return self.text


type Cell = str | Styled


@dataclass(frozen=True, slots=True)
class Paragraph:
    """A line that a terminal gets wrapped between words. ``label`` starts it, and its width indents further lines."""

    label: Cell
    text: Cell

    def format_plain(self) -> list[str]:
        return [f"{self.label}{self.text}"]


@dataclass(frozen=True, slots=True)
class Advice:
    """A command to paste, and the condition for running it. On a terminal, the command has a line of its own."""

    condition: str
    command: str
    remark: str = ""

    def format_plain(self) -> list[str]:
        return [f"  {self.condition}: {self.command} {self.remark}".rstrip()]


@dataclass(frozen=True, slots=True)
class Bar:
    """The progress of an activity. A terminal gets a bar before the ``figures``."""

    activity: str
    fraction: float
    figures: str

    def format_plain(self) -> list[str]:
        return [f"{self.activity}: {self.figures}"]


@dataclass(frozen=True, slots=True)
class Table:
    """A table whose first column names the row."""

    heading: Sequence[str]
    rows: Sequence[Sequence[Cell]]
    _: KW_ONLY
    details: Sequence[str] = ()
    """The columns that are the first to move below each row, if the terminal is too narrow."""
    notes: Sequence[Sequence[str]] = ()
    """For each row, the lines to print below it as they are."""

    def format_plain(self) -> list[str]:
        """Return one line for each row, however long. For 1,000 rows, rich would take about a second."""
        rows = [list(map(str, row)) for row in (self.heading, *self.rows)]
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        heading, *lines = (COLUMN_GAP.join(map(str.ljust, row, widths, strict=True)).rstrip() for row in rows)
        if self.notes:
            lines = [each for line, notes in zip(lines, self.notes, strict=True) for each in (line, *notes)]
        return [heading, *lines]


type Block = str | Paragraph | Advice | Bar | Table
type Output = str | Iterable[Block]


def escape_block(block: Block) -> Block:
    """Return ``block`` with its control characters escaped."""
    match block:
        case str():
            return join_lines(block.split("\n"))
        case Paragraph():
            return Paragraph(_escape_cell(block.label), _escape_cell(block.text))
        case Advice():
            return Advice(*map(escape_controls, (block.condition, block.command, block.remark)))
        case Bar():
            return Bar(escape_controls(block.activity), block.fraction, escape_controls(block.figures))
        case Table():
            rows = [list(map(_escape_cell, row)) for row in block.rows]
            return replace(block, rows=rows, notes=[list(map(escape_controls, notes)) for notes in block.notes])


def _escape_cell(cell: Cell) -> Cell:
    return escape_controls(cell) if isinstance(cell, str) else Styled(escape_controls(cell.text), cell.style)


def format_plain(blocks: Iterable[Block]) -> list[str]:
    """Return the lines of ``blocks``, without styles and without wrapping."""
    lines = []
    for block in map(escape_block, blocks):
        if isinstance(block, str):
            lines.append(block)
        else:
            lines += block.format_plain()
    return lines
