"""Output that changes while a command waits. [IO]"""

import os
import shutil
from collections.abc import Sequence
from typing import TextIO


class LiveOutput:
    """Lines that are redrawn in place on a terminal. A dumb terminal or any other stream gets only the new lines."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._shown: Sequence[str] = ()

    def show(self, lines: Sequence[str]) -> None:
        """Replace the previous lines with ``lines``."""
        if not (lines or self._shown):
            return
        if self._stream.isatty() and os.environ.get("TERM") != "dumb":
            lines = fit_to_terminal(lines, *shutil.get_terminal_size())
            self._stream.write(redraw(lines, len(self._shown)))
        else:
            old = set(self._shown)
            self._stream.writelines(f"{line}\n" for line in lines if line not in old)
        self._stream.flush()
        self._shown = lines


def fit_to_terminal(lines: Sequence[str], columns: int, rows: int) -> list[str]:
    """Truncate ``lines`` to the terminal size, because wrapped or scrolled lines cannot be redrawn in place."""
    shown = list(lines) if len(lines) < rows else [*lines[: max(0, rows - 2)], f"({len(lines)} lines)"]
    return [line[: max(1, columns - 1)] for line in shown]


def redraw(lines: Sequence[str], lines_before: int) -> str:
    """Return the terminal output that replaces the last ``lines_before`` lines with ``lines``."""
    up = f"\x1b[{lines_before}A" if lines_before else ""
    return up + "\r\x1b[J" + "".join(f"{line}\n" for line in lines)
