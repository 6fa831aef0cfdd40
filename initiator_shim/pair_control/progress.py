"""The progress and speed of each pair's copy or verify.

Only the array that drives a copy reports its speed. On the other array it is estimated from the remaining bytes.
"""

from collections.abc import Sequence

from initiator_shim.pair_control.display import PairUnit
from storage_model.options.sizes import format_bytes
from storage_model.pair.states import PairState
from storage_model.protocol.pair_json import seconds_left
from storage_model.protocol.pair_status import PairStatus, VerifyState

_BAR_WIDTH = 20


class CopyProgress:
    """A formatter of progress lines that keeps the previous sample of each pair to estimate its copy rate."""

    def __init__(self) -> None:
        self._last_samples: dict[str, tuple[float, int]] = {}
        self._rates: dict[str, float] = {}

    def format_lines(self, units: Sequence[PairUnit], now: float) -> list[str]:
        """Return one progress line for each pair. ``now`` is a monotonic time in seconds."""
        return [
            self._format_line(unit, unit.status.bytes_per_second or self._estimate_rate(unit, now)) for unit in units
        ]

    def _estimate_rate(self, unit: PairUnit, now: float) -> float:
        """Return the copy rate in bytes per second, as an exponential moving average; 0 before the second sample."""
        name, left = unit.status.pair_name, unit.status.differing_bytes
        then, left_then = self._last_samples.get(name, (now, left))
        if now > then:
            latest = max(0.0, (left_then - left) / (now - then))
            known = self._rates.get(name)
            self._rates[name] = latest if known is None else 0.7 * known + 0.3 * latest
        self._last_samples[name] = now, left
        return self._rates.get(name, 0.0)

    def _format_line(self, unit: PairUnit, rate: float) -> str:
        status = unit.status
        text = f"{status.volume_name}: {status.state_name}"
        if status.state is PairState.COPY and status.is_progress_known and status.differing_bytes:
            done = status.copy_percent * _BAR_WIDTH // 100
            text += f" [{'#' * done}{'.' * (_BAR_WIDTH - done)}] {format_bytes(status.differing_bytes)} left"
            if rate > 0:
                text += f", {format_bytes(rate)}/s, {status.differing_bytes / rate:.0f} s remaining"
        if status.verify is VerifyState.RUNNING:
            text += f", {_format_verify(status)}{_format_rate_and_eta(status)}"
        return text


def _format_verify(status: PairStatus) -> str:
    percent = 100 * status.verified_bytes // max(1, status.size_bytes)
    text = f"verify {status.verify.name.lower().replace('_', ' ')}: {percent} % compared"
    text += f", {format_bytes(status.verify_differing_bytes)} in regions that differ"
    return text + (f", {format_bytes(status.verify_busy_bytes)} busy" if status.verify_busy_bytes else "")


def _format_rate_and_eta(status: PairStatus) -> str:
    left = seconds_left(status)
    return "" if left is None else f", {format_bytes(status.bytes_per_second)}/s, {left} s remaining"


def format_copy_details(units: Sequence[PairUnit]) -> str:
    """Return the lines of ``status -v`` with each pair's rate limit, running copy, and running or last verify."""
    lines = []
    for unit in units:
        status = unit.status
        limit = f"copy_rate {format_bytes(status.copy_rate)}/s" if status.copy_rate else "copy_rate unlimited"
        parts = [limit]
        if not status.is_progress_known:
            parts.append(f"amount to copy unknown here; see the status at {status.peer_name}")
        elif status.state is PairState.COPY:
            parts.append(f"{format_bytes(status.differing_bytes)} to copy{_format_rate_and_eta(status)}")
        if status.verify is not VerifyState.NONE:
            parts.append(
                _format_verify(status) + (_format_rate_and_eta(status) if status.verify is VerifyState.RUNNING else "")
            )
        lines.append(f"{status.pair_name}: {'; '.join(parts)}\n")
    return "".join(lines)


def is_copying_or_verifying(units: Sequence[PairUnit]) -> bool:
    """Return True if any of the pairs is being copied or verified."""
    return any(unit.status.state is PairState.COPY or unit.status.verify is VerifyState.RUNNING for unit in units)
