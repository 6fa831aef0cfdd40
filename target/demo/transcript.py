"""The output of the demo, and its checks. Lines that are marked as detail appear only with ``-v``. [IO]"""

import asyncio
import os
import sys
import time

from storage_model.errors import PairvolError

_BOLD = "1"
_RED = "31"
_GREEN = "32"
_SUBJECT_WIDTH = 13


class CheckFailed(PairvolError):
    """A check has failed, and the transcript has shown it."""


class Transcript:
    """A printer of sections, their steps, and the events and checks of each step."""

    def __init__(self, *, is_verbose: bool, pause_seconds: float = 0.0) -> None:
        self._is_verbose = is_verbose
        self._pause_seconds = pause_seconds
        self._has_colour = sys.stdout.isatty() and not os.environ.get("NO_COLOR")
        self._started_at = time.monotonic()
        self._passed_checks = 0

    def print(self, *lines: str) -> None:
        print(*lines, sep="\n", flush=True)

    def begin_section(self, title: str, *introduction: str) -> None:
        self.print("", self._style(title, _BOLD), *introduction)

    async def begin_step(self, title: str, *, figure: int | None = None, is_detail: bool = False) -> None:
        """Pause, and print the title of the next step. ``figure`` is its number in the patent."""
        if is_detail and not self._is_verbose:
            return
        await asyncio.sleep(self._pause_seconds)
        if self._is_verbose:
            self.print("")
            title = title if figure is None else f"Figure {figure}: {title}"
        self.print(f"  {self._style(title, _BOLD)}")

    def report(self, subject: str, event: str, *, is_detail: bool = False, style: str = "") -> None:
        if self._is_verbose or not is_detail:
            self.print(f"    {self._style(subject.ljust(_SUBJECT_WIDTH), style)} {event}")

    def report_command(self, machine: str, command: str) -> None:
        self.report(f"{machine}$", f"pairvol {command}")

    def check(self, claim: str, is_true: bool, otherwise: str, *, is_detail: bool = False) -> None:
        """Print ``claim``. Unless it ``is_true``, also print the observation ``otherwise``, and raise CheckFailed."""
        if not is_true:
            self.report("FAILED", f"{claim}: {otherwise}", style=_RED)
            raise CheckFailed(f"a check failed: {otherwise}")
        self._passed_checks += 1
        self.report("ok", claim, is_detail=is_detail, style=_GREEN)

    def summarize(self) -> None:
        seconds = time.monotonic() - self._started_at
        self.print("", self._style(f"all {self._passed_checks} checks passed, {seconds:.1f} s", _GREEN))

    def _style(self, text: str, style: str) -> str:
        return f"\x1b[{style}m{text}\x1b[0m" if style and self._has_colour else text
