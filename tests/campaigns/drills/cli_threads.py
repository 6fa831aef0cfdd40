"""Runs ``pairvol`` in threads. A drill runs it 25 times, and processes would cost more than both arrays together."""

import asyncio
import contextlib
import io
import sys
import threading
import traceback
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TextIO
from unittest.mock import patch

from target.cli.main import main
from target.testing.harness.processes import ProcessResult

_threads = ThreadPoolExecutor(max_workers=256)
_captured = threading.local()


class _ThreadStream:
    """A stream that writes to the current thread's buffer ``name``, or else to ``default``."""

    def __init__(self, name: str, default: TextIO) -> None:
        self._name = name
        self._default = default

    def __getattr__(self, attribute: str) -> Any:
        return getattr(getattr(_captured, self._name, self._default), attribute)


@contextlib.contextmanager
def cli_in_threads() -> Iterator[None]:
    """Replace the standard streams, as :func:`run_cli` requires."""
    with (
        patch.object(sys, "stdin", io.StringIO()),
        patch.object(sys, "stdout", _ThreadStream("output", sys.stdout)),
        patch.object(sys, "stderr", _ThreadStream("error", sys.stderr)),
    ):
        yield


def _run(arguments: list[str]) -> ProcessResult:
    _captured.output = io.StringIO()
    _captured.error = io.StringIO()
    try:
        status = main(arguments)
    except SystemExit as usage_error:
        status = int(usage_error.code or 0)
    except Exception:
        traceback.print_exc()
        status = 1
    return ProcessResult(status, _captured.output.getvalue(), _captured.error.getvalue())


async def run_cli(*arguments: str) -> ProcessResult:
    """Run a command line. If the caller is cancelled, the command continues until its array exits."""
    return await asyncio.get_running_loop().run_in_executor(_threads, _run, list(arguments))
