"""The evidence that a host uses a logical unit through multipath software.

No SCSI command says so. But a path checker sends TEST UNIT READY on each path at regular intervals, and a host without
one sends it only when it scans the disk. Linux follows a scan's TEST UNIT READY with MODE SENSE, so those do not count.
"""

from collections import deque
from dataclasses import dataclass, field

from storage_model.nexus import ITNexus

MIN_INTERVAL_SECONDS = 2.0
"""The time within which a further TEST UNIT READY is a retry, and not a new check."""
MAX_INTERVAL_SECONDS = 130.0
"""The time after which a path no longer counts as checked. multipathd checks a healthy path every 20 s by default, but
less often on a busy host or with a longer ``polling_interval``."""


@dataclass(slots=True)
class _Path:
    check_times: deque[float] = field(default_factory=lambda: deque(maxlen=3))
    has_passed: bool = False


class PathChecks:
    """The latest path checks of each nexus at one LU. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._paths: dict[ITNexus, _Path] = {}

    def on_check(self, nexus: ITNexus, now: float) -> None:
        """Record the arrival of a TEST UNIT READY."""
        times = self._paths.setdefault(nexus, _Path()).check_times
        if not times or now - times[-1] >= MIN_INTERVAL_SECONDS:
            times.append(now)

    def on_scan(self, nexus: ITNexus, now: float) -> None:
        """Discard the TEST UNIT READY with which a scan has just begun."""
        path = self._paths.get(nexus)
        if path is not None and path.check_times and now - path.check_times[-1] < MIN_INTERVAL_SECONDS:
            path.check_times.pop()

    def on_passed(self, nexus: ITNexus) -> None:
        """Record that a TEST UNIT READY has succeeded."""
        if nexus in self._paths:
            self._paths[nexus].has_passed = True

    def on_failed(self, nexus: ITNexus) -> None:
        """Record that any command has failed with NOT READY, after which the host avoids the path."""
        if nexus in self._paths:
            self._paths[nexus].has_passed = False

    def remove_nexus(self, nexus: ITNexus) -> None:
        self._paths.pop(nexus, None)

    def is_checked(self, nexus: ITNexus, now: float) -> bool:
        """Return True if the path has had two recent checks, whatever their results."""
        path = self._paths.get(nexus)
        if path is None or len(path.check_times) < 2:
            return False
        *_, previous, latest = path.check_times
        return now - latest <= MAX_INTERVAL_SECONDS and now - previous <= 2 * MAX_INTERVAL_SECONDS

    def is_usable(self, nexus: ITNexus, now: float) -> bool:
        """Return True if a recent check has passed, and the host has had no reason to fail the path since."""
        path = self._paths.get(nexus)
        if path is None or not path.check_times:
            return False
        return path.has_passed and now - path.check_times[-1] <= MAX_INTERVAL_SECONDS
