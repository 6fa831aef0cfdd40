"""The memory of the health monitor: when each observed state began, and how often a disk was found blocked."""

from collections.abc import Hashable

from storage_model.health.facts import DiskState

DISK_WINDOW_SAMPLES = 10
SLOW_DISK_SAMPLES = 5
"""A disk is slow if it was blocked in this many samples of the window."""
STALLED_DISK_SAMPLES = 5
"""A disk is stalled if it was blocked in this many consecutive samples, up to the latest."""


class History:
    """States and disk samples, by key. :meth:`expire` removes the keys that are no longer observed."""

    def __init__(self) -> None:
        self._states: dict[Hashable, tuple[object, float]] = {}
        self._observed: set[Hashable] = set()
        self._blocked: dict[Hashable, int] = {}  # one bit per sample; the latest is bit 0

    def since(self, key: Hashable, state: object, now: float) -> float:
        """Record the state of ``key``, and return the time at which that state was first observed."""
        self._observed.add(key)
        known = self._states.get(key)
        if known is None or known[0] != state:
            known = self._states[key] = state, now
        return known[1]

    def expire(self) -> None:
        """Remove the states that were not recorded since the previous call."""
        for key in self._states.keys() - self._observed:
            del self._states[key]
        self._observed = set()

    def add_disk_sample(self, blocked: set[str]) -> None:
        """Record which volumes' disks are blocking a request now."""
        window = (1 << DISK_WINDOW_SAMPLES) - 1
        samples = {
            name: (self._blocked.get(name, 0) << 1 | (name in blocked)) & window for name in {*blocked, *self._blocked}
        }
        self._blocked = {name: bits for name, bits in samples.items() if bits}

    def assess_disk(self, name: str) -> DiskState:
        """Return OK, SLOW or STALLED for the volume ``name``."""
        bits, latest = self._blocked.get(name, 0), (1 << STALLED_DISK_SAMPLES) - 1
        if bits & latest == latest:
            return DiskState.STALLED
        return DiskState.SLOW if bits.bit_count() >= SLOW_DISK_SAMPLES else DiskState.OK
