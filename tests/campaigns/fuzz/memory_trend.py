"""Memory leak detection from samples of a process's size after a warm-up."""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

WARM_UP_SHARE = 0.25
ALLOWED_GROWTH_SHARE = 0.05
# glibc keeps freed memory for reuse, up to the peak that concurrent large commands needed, so the size rises in steps
# of a few MiB and then levels off. A leak of 30 bytes per command exceeds this allowance within an hour.
ALLOWED_GROWTH_BYTES = 20 << 20
_MEBIBYTE = 1 << 20


@dataclass(frozen=True, slots=True)
class Trend:
    """Median sizes in bytes of the first and the last quarter of the samples after the warm-up."""

    before: float
    after: float

    @property
    def flat(self) -> bool:
        """True if the growth is within the allowance for allocators and caches."""
        return self.after - self.before <= max(ALLOWED_GROWTH_BYTES, self.before * ALLOWED_GROWTH_SHARE)

    def __str__(self) -> str:
        before = self.before / _MEBIBYTE
        after = self.after / _MEBIBYTE
        return f"{before:.1f} MiB after the warm-up, {after:.1f} MiB at the end ({after - before:+.1f})"


def trend(samples: Sequence[int]) -> Trend | None:
    """Return the trend of ``samples``, or None if there are too few."""
    warm = samples[int(len(samples) * WARM_UP_SHARE) :]
    quarter = len(warm) // 4
    if quarter < 3:
        return None
    return Trend(median(warm[:quarter]), median(warm[-quarter:]))
