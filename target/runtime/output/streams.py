"""The choice between a terminal's output and plain text. Only a terminal pays for the import of rich. [IO]"""

import os
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, TextIO

from target.runtime.output.blocks import Block, Output, format_plain

if TYPE_CHECKING:
    from target.runtime.output.terminal import LiveDisplay


def _is_terminal(stream: TextIO | None) -> bool:
    return stream is not None and stream.isatty()  # None if the descriptor was closed at the start


def render(output: Output) -> str:
    """Return the text to print on standard output."""
    if isinstance(output, str):
        return format_plain([output])[0]
    if not _is_terminal(sys.stdout):
        return "\n".join(format_plain(output))
    from target.runtime.output.terminal import Terminal

    return Terminal(sys.stdout).render(output)


class LiveOutput:
    """Output that is redrawn in place on a terminal. A dumb terminal or any other stream gets only the new lines."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._display: LiveDisplay | None = None
        self._shown: set[str] = set()

    def show(self, blocks: Sequence[Block]) -> None:
        """Replace the previous output with ``blocks``."""
        if _is_terminal(self._stream) and os.environ.get("TERM") not in ("dumb", "unknown"):
            from target.runtime.output.terminal import LiveDisplay

            self._display = self._display or LiveDisplay(self._stream)
            self._display.show(blocks)
        else:
            lines = format_plain(blocks)
            self._stream.writelines(f"{line}\n" for line in lines if line not in self._shown)
            self._stream.flush()
            self._shown = set(lines)

    def erase(self) -> None:
        """Remove the output from a terminal."""
        if self._display is not None:
            self._display.close()
        self._display = None
        self._shown = set()
