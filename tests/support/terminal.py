"""Output as a terminal of a given width gets it."""

import io
import os
import subprocess
import sys
import termios
from collections.abc import Iterable
from contextlib import redirect_stdout, suppress
from unittest.mock import patch

from target.runtime.output.blocks import Block
from target.runtime.output.streams import render


class FakeTerminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def draw(blocks: Iterable[Block], columns: int, *, has_colour: bool = False) -> list[str]:
    """Return the lines that a command prints for ``blocks``."""
    variables = {"TERM": "xterm", "COLUMNS": str(columns), "NO_COLOR": "" if has_colour else "1"}
    with patch.dict(os.environ, variables), redirect_stdout(FakeTerminal()):
        return render(blocks).splitlines()


def run_on_terminal(columns: int, *arguments: str) -> str:
    """Run ``pairvol`` on a pseudoterminal with colours, and return its output."""
    descriptor, device = os.openpty()
    termios.tcsetwinsize(device, (50, columns))
    words = sys.executable, "-m", "target", *arguments
    output = bytearray()
    with subprocess.Popen(words, stdin=device, stdout=device, stderr=device, env={"TERM": "xterm-256color"}):
        os.close(device)
        with suppress(OSError):  # EIO, when the command has ended
            while data := os.read(descriptor, 4096):
                output += data
    os.close(descriptor)
    return output.decode().replace("\r\n", "\n")
