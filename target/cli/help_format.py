"""The layout of ``--help``, which fits the terminal. [IO]"""

import argparse
import re
import textwrap
from typing import Any

_LINE_BREAK = re.compile(r"\n(?: {3,}|(?=\S))")
"""The start of a continuation line. Only the rows of a table are indented by two spaces."""
_COLOUR = re.compile(r"\x1b\[[\d;]*m")
"""The escape sequences that argparse adds on a terminal. They take no columns."""
_FIRST_COLUMN = re.compile(r"  (?:\S.{0,26}? {2,})?")


class HelpFormatter(argparse.HelpFormatter):
    """A formatter that keeps the paragraphs and the tables of an epilog, and never breaks an example or an option."""

    def _format_usage(self, *arguments: Any, **named: Any) -> str:
        """Also wrap a choice between options, which argparse may keep on one line."""
        lines = []
        for line in super()._format_usage(*arguments, **named).split("\n"):
            indent = " " * (len(line) - len(line.lstrip()))
            is_long = len(_COLOUR.sub("", line)) > self._width
            lines.append(line.replace(" | ", f" |\n{indent} ") if is_long else line)
        return "\n".join(lines)

    def _split_lines(self, text: str, width: int) -> list[str]:
        return _wrap(" ".join(text.split()), width)

    def _fill_text(self, text: str, width: int, indent: str) -> str:
        paragraphs = (_fill_paragraph(each, width - len(indent)) for each in text.strip().split("\n\n"))
        return textwrap.indent("\n\n".join(paragraphs), indent)


def _fill_paragraph(paragraph: str, width: int) -> str:
    if paragraph.startswith("example"):
        return paragraph

    lines = []
    for row in _LINE_BREAK.sub(" ", paragraph).splitlines():
        column = _FIRST_COLUMN.match(row)
        lines += _wrap(row, width, column.end() if column else 0)
    return "\n".join(lines)


def _wrap(text: str, width: int, hanging: int = 0) -> list[str]:
    return textwrap.wrap(text, width, subsequent_indent=" " * hanging, break_long_words=False, break_on_hyphens=False)
