"""Blocks of output on a terminal, drawn by rich. [IO]

Left to itself, rich fits a table by cutting or splitting words, which spoils an IQN or a WWID. This module therefore
chooses the widths: long cells wrap between words, and the columns that still do not fit move below each row.
"""

import os
import re
import shutil
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import TextIO

import rich.table
from rich.cells import cell_len
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.text import Text

from target.runtime.output.blocks import (
    COLUMN_GAP,
    GOOD,
    TITLE,
    Advice,
    Bar,
    Block,
    Cell,
    Paragraph,
    Styled,
    Table,
    escape_block,
)

_COMMAND_STYLE = "cyan"
_DETAIL_STYLE = "dim"
_INDENT = "    "
_MIN_WRAPPED_WIDTH = 22
"""A cell up to this width, such as a state or a date, stays on one line."""
_MIN_BAR_WIDTH = 10
_MAX_BAR_WIDTH = 40
_FIGURES_WIDTH = len("99%, 100.0 MiB of 100.0 MiB, 100.0 MiB/s, about 100 min")
"""The space beside a bar. It is constant, so that the bar keeps its length while the figures change."""
_COMMAND_END = r"[,;] | \(|\)| (and|at|has|here|if|is|or|there|to|was|with)[ ,;]|$"
"""The punctuation or the word with which a sentence continues after a command."""
_PHRASE = re.compile(rf"(?<![^ (])(pairvol|iscsiadm|systemctl) \D.*?(?={_COMMAND_END})|\d ([KMGT]iB|B|s|min|h)\b")
"""Words that stay on one line: a command that a sentence mentions, or a number and its unit."""
_NO_BREAK_SPACE = "\xa0"


class Terminal:
    """The layout of blocks for the current width of a terminal."""

    def __init__(self, stream: TextIO) -> None:
        # With NO_COLOR, rich itself would keep bold and dim, and its version 13 also obeys an empty value.
        is_plain = bool(os.environ.get("NO_COLOR"))
        self._console = Console(
            file=stream, force_terminal=True, no_color=is_plain, color_system=None if is_plain else "auto"
        )
        if self._console.is_dumb_terminal:  # rich would assume 80 columns
            self._console.size = shutil.get_terminal_size()

    def render(self, blocks: Iterable[Block]) -> str:
        """Return the text with its escape codes. A command that is wider than the terminal stays one line."""
        with self._console.capture() as capture:
            self._console.print(Group(*self._draw(blocks)), soft_wrap=True)
        return "\n".join(line.rstrip() for line in capture.get().splitlines())

    def _draw(self, blocks: Iterable[Block]) -> Iterator[RenderableType]:
        width = self._console.width
        for block in map(escape_block, blocks):
            match block:
                case str():
                    yield Text(block)
                case Paragraph():
                    yield _draw_paragraph(block, width)
                case Advice():
                    yield _draw_paragraph(Paragraph("  ", f"{block.condition}:"), width)
                    yield Text(_INDENT + block.command, _COMMAND_STYLE)
                    if block.remark:
                        yield Text(_INDENT + block.remark)
                case Bar():
                    yield from _draw_bar(block, width)
                case Table():
                    yield from _draw_table(block, width)


class LiveDisplay(Terminal):
    """Blocks that are redrawn in place. Unless the display is closed, the last ones stay on the terminal."""

    def __init__(self, stream: TextIO) -> None:
        super().__init__(stream)
        self._live = Live(
            console=self._console, auto_refresh=False, transient=True, redirect_stdout=False, redirect_stderr=False
        )
        self._live.start()
        self._console.show_cursor()  # otherwise Ctrl-Z or SIGTERM would leave the shell without a cursor

    def show(self, blocks: Iterable[Block]) -> None:
        # The empty line takes the cursor, so that an error or the shell's prompt starts on a line of its own.
        self._live.update(Group(*self._draw(map(self._limit, blocks)), Text()), refresh=True)

    def close(self) -> None:
        self._live.stop()

    def _limit(self, block: Block) -> Block:
        """Leave out the rows below the screen, and a command that a redrawn display would have to wrap."""
        if isinstance(block, Table):
            return replace(block, rows=block.rows[: self._console.height])
        if isinstance(block, Advice) and cell_len(_INDENT + block.command) > self._console.width:
            return replace(block, command="(pairvol health shows the command)")
        return block


def _get_style(cell: Cell) -> str:
    return cell.style if isinstance(cell, Styled) else ""


def _bind_phrases(text: str) -> str:
    return _PHRASE.sub(lambda phrase: phrase[0].replace(" ", _NO_BREAK_SPACE), text)


def _measure_longest_word(text: str) -> int:
    return max(map(cell_len, _bind_phrases(text).split(" ")))


def _wrap(text: str, width: int, indent: int = 0) -> str:
    if len(text) <= width:
        return text
    wrapper = textwrap.TextWrapper(width, "", " " * indent, break_long_words=False, break_on_hyphens=False)
    return wrapper.fill(_bind_phrases(text)).replace(_NO_BREAK_SPACE, " ")


def _draw_paragraph(paragraph: Paragraph, width: int) -> Text:
    label = str(paragraph.label)
    text = str(paragraph.text)

    # Further lines start below the text, unless they would look like new paragraphs, or have too little space.
    indent = len(label) if label.strip() else len(label) + len(COLUMN_GAP)
    if indent > width // 2:
        indent = len(_INDENT)
    indent = min(indent, width - _measure_longest_word(text))

    drawn = Text(_wrap(label + text, width, indent))
    label_end = len(label.rstrip())
    drawn.stylize(_get_style(paragraph.label), 0, label_end)
    drawn.stylize(_get_style(paragraph.text), label_end)
    return drawn


def _create_grid(widths: Iterable[int]) -> rich.table.Table:
    """Return a table without borders. Each column but the last includes the gap after it."""
    *inner, last = widths
    padded = [*(width + len(COLUMN_GAP) for width in inner), last]
    return rich.table.Table.grid(*(rich.table.Column(width=width, overflow="fold") for width in padded))


def _draw_bar(bar: Bar, width: int) -> Iterator[RenderableType]:
    """Draw the activity, the bar and the figures. If they do not fit in one line, the activity goes above."""
    free = width - _FIGURES_WIDTH - len(COLUMN_GAP)
    label = bar.activity + COLUMN_GAP
    if free - cell_len(label) < _MIN_BAR_WIDTH:
        yield Text(_wrap(bar.activity, width))
        label = COLUMN_GAP

    bar_width = max(_MIN_BAR_WIDTH, min(_MAX_BAR_WIDTH, free - cell_len(label)))
    drawn = ProgressBar(1, bar.fraction, bar_width, complete_style=GOOD, finished_style=GOOD)
    grid = rich.table.Table.grid("", rich.table.Column(width=bar_width + len(COLUMN_GAP)), "")
    grid.add_row(Text(label), drawn, Text(bar.figures))
    yield grid


def _fit_columns(table: Table, width: int) -> dict[int, int]:
    """Return the widths of the columns that stay in the rows, by their index."""
    columns = [set(map(str, column)) for column in zip(table.heading, *table.rows, strict=True)]
    full = [max(map(cell_len, column)) for column in columns]
    # Start with the least width at which neither a short cell wraps nor a word is split.
    widths = {
        index: max(min(full[index], _MIN_WRAPPED_WIDTH), *map(_measure_longest_word, column))
        for index, column in enumerate(columns)
    }

    def count_free() -> int:
        return width - sum(widths.values()) - len(COLUMN_GAP) * (len(widths) - 1)

    # If the table is too wide, take all detail columns out of the rows. Then take out one column at a time, the widest
    # first. Columns of states, which are coloured, go last, and the first column always stays.
    if count_free() < 0:
        widths = {index: each for index, each in widths.items() if table.heading[index] not in table.details}
    states = {index for row in table.rows for index, cell in enumerate(row) if isinstance(cell, Styled)}
    while count_free() < 0 and len(widths) > 1:
        del widths[max(list(widths)[1:], key=lambda index: (index not in states, widths[index]))]

    # Share out the remaining space, narrow columns first, so that few columns wrap.
    for index in sorted(widths, key=full.__getitem__):
        widths[index] = min(full[index], widths[index] + count_free())
    return widths


def _draw_table(table: Table, width: int) -> Iterator[RenderableType]:
    """Draw a table row by row. The cells of the columns that do not fit in ``width`` go below their row."""
    widths = _fit_columns(table, width)

    def draw_row(row: Sequence[Cell]) -> rich.table.Table:
        grid = _create_grid(widths.values())
        cells = ((_wrap(str(row[index]), each), _get_style(row[index])) for index, each in widths.items())
        grid.add_row(*map(Text.assemble, cells))
        return grid

    yield draw_row([Styled(title, TITLE) for title in table.heading])
    for number, row in enumerate(table.rows):
        yield draw_row(row)
        moved = [(title, row[index]) for index, title in enumerate(table.heading) if index not in widths]
        yield from _draw_details(moved, width)
        if table.notes:
            yield from map(Text, table.notes[number])


def _draw_details(cells: Iterable[tuple[str, Cell]], width: int) -> list[Text]:
    """Draw each cell that has a value after the title of its column, with as many in a line as fit."""
    lines: list[Text] = []
    for title, cell in cells:
        if cell in ("", "-"):
            continue
        label = Styled(f"{COLUMN_GAP}{title} ", _DETAIL_STYLE)
        drawn = _draw_paragraph(Paragraph(label, Styled(str(cell), _get_style(cell) or _DETAIL_STYLE)), width)
        if lines and lines[-1].cell_len + drawn.cell_len <= width:
            lines[-1].append_text(drawn)
        else:
            lines.append(drawn)
    return lines
