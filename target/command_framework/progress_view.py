"""The text of a :class:`Progress`, with its percentage, its rate and the remaining time. [IO]"""

import asyncio
import sys
from collections.abc import Sequence
from dataclasses import replace

from storage_model.options.sizes import format_bytes
from target.api.progress import Progress, format_time_left
from target.command_framework.command import print_error
from target.runtime.output.blocks import Bar, Block, format_plain
from target.runtime.output.streams import LiveOutput

_LATEST_SAMPLE_WEIGHT = 0.3


def format_progress(progress: Progress) -> str:
    """Return a line such as ``copying db: 50%, 8.0 MiB of 16.0 MiB, 2.0 MiB/s, about 4 s``."""
    (line,) = format_plain([present_progress(progress)])
    return line


def present_progress(progress: Progress) -> Block:
    """Return a bar, or only a line if the total is unknown."""
    total_bytes = progress.total_bytes
    if not total_bytes:
        return f"{progress.text}: {format_bytes(progress.done_bytes)}" if progress.done_bytes else progress.text

    done_bytes = min(progress.done_bytes, total_bytes)
    figures = f"{100 * done_bytes // total_bytes}%, {format_bytes(done_bytes)} of {format_bytes(total_bytes)}"
    if (rate := progress.bytes_per_second) and done_bytes < total_bytes:
        figures += f", {format_bytes(rate)}/s{format_time_left((total_bytes - done_bytes) // rate)}"
    return Bar(progress.text, done_bytes / total_bytes, figures)


class RateEstimator:
    """The rates that the array does not measure, as an exponential moving average over successive reports."""

    def __init__(self) -> None:
        self._previous: dict[str, Progress] = {}
        self._previous_at = 0.0

    def add_rates(self, reports: Sequence[Progress], now: float) -> list[Progress]:
        """Return ``reports`` with their rates, if those are known. ``now`` is a monotonic time in seconds."""
        estimated = [self._add_rate(each, now - self._previous_at) for each in reports]
        self._previous = {each.text: each for each in estimated}
        self._previous_at = now
        return estimated

    def _add_rate(self, progress: Progress, seconds: float) -> Progress:
        previous = self._previous.get(progress.text)
        if progress.bytes_per_second or previous is None or seconds <= 0:
            return progress
        rate = max(0, progress.done_bytes - previous.done_bytes) / seconds
        if previous.bytes_per_second:
            rate = _LATEST_SAMPLE_WEIGHT * rate + (1 - _LATEST_SAMPLE_WEIGHT) * previous.bytes_per_second
        return replace(progress, bytes_per_second=round(rate))


class ProgressView:
    """The progress of one command on standard error. A terminal shows only the latest, and every note."""

    def __init__(self) -> None:
        self._output = LiveOutput(sys.stderr)
        self._rates = RateEstimator()

    def show(self, progress: Progress) -> None:
        if progress.is_note:
            self.close()
            print_error(progress.text)
            return
        (progress,) = self._rates.add_rates([progress], asyncio.get_running_loop().time())
        self._output.show([present_progress(progress)])

    def close(self) -> None:
        """Erase the latest progress from a terminal, so that other output can follow."""
        self._output.erase()
