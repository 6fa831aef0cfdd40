"""The output of the demo, and its checks. Lines that are marked as detail appear only with ``-v``. [IO]"""

import asyncio
import time

from storage_model.errors import PairvolError
from target.runtime.output.blocks import BAD, GOOD, TITLE, Block, Paragraph, Styled
from target.runtime.output.streams import render

_SUBJECT_WIDTH = 13


class CheckFailed(PairvolError):
    """A check has failed, and the transcript has shown it."""


class Transcript:
    """A printer of sections, their steps, and the events and checks of each step."""

    def __init__(self, *, is_verbose: bool, pause_seconds: float = 0.0) -> None:
        self._is_verbose = is_verbose
        self._pause_seconds = pause_seconds
        self._started_at = time.monotonic()
        self._passed_checks = 0

    def print(self, *blocks: Block) -> None:
        """Print ``blocks``. A terminal gets a string wrapped, like a paragraph."""
        print(render(Paragraph("", each) if isinstance(each, str) else each for each in blocks))

    def print_commands(self, *commands: str) -> None:
        """Print commands to paste, which are never wrapped."""
        print(*(f"  {command}" for command in commands), sep="\n")

    def begin_section(self, title: str, *introduction: str) -> None:
        self.print("", Paragraph("", Styled(title, TITLE)), *introduction)

    async def begin_step(self, title: str, *, figure: int | None = None, is_detail: bool = False) -> None:
        """Pause, and print the title of the next step. ``figure`` is its number in the patent."""
        if is_detail and not self._is_verbose:
            return
        await asyncio.sleep(self._pause_seconds)
        if self._is_verbose:
            self.print("")
            title = title if figure is None else f"Figure {figure}: {title}"
        self.print(Paragraph("  ", Styled(title, TITLE)))

    def report(self, subject: str, event: str, *, is_detail: bool = False, style: str = "") -> None:
        if self._is_verbose or not is_detail:
            self.print(Paragraph(Styled(f"    {subject:{_SUBJECT_WIDTH}} ", style), event))

    def report_command(self, machine: str, command: str) -> None:
        self.report(f"{machine}$", f"pairvol {command}")

    def check(self, claim: str, is_true: bool, otherwise: str, *, is_detail: bool = False) -> None:
        """Print ``claim``. Unless it ``is_true``, also print the observation ``otherwise``, and raise CheckFailed."""
        if not is_true:
            self.report("FAILED", f"{claim}: {otherwise}", style=BAD)
            raise CheckFailed(f"a check failed: {otherwise}")
        self._passed_checks += 1
        self.report("ok", claim, is_detail=is_detail, style=GOOD)

    def summarize(self) -> None:
        seconds = time.monotonic() - self._started_at
        self.print("", Paragraph("", Styled(f"all {self._passed_checks} checks passed, {seconds:.1f} s", GOOD)))
