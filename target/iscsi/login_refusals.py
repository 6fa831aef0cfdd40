"""The known hosts whose logins fail their authentication. Times are monotonic.

Anyone can claim a host's name. Only names that an access rule spells out are recorded, so a stranger cannot make the
record grow, and a series ends by itself.
"""

from typing import NamedTuple

REPORTED_REFUSALS = 3
"""The number from which a series is a finding. An administrator may mistype a secret once or twice."""
EXPIRY_SECONDS = 120.0
REFUSAL_CAUSE = "its CHAP user or secret is wrong or missing"


class _Series(NamedTuple):
    length: int
    refused_at: float


class LoginRefusals:
    """The refusals of each host since its last login at one array."""

    def __init__(self) -> None:
        self._series: dict[str, _Series] = {}

    def record_refusal(self, host: str, now: float) -> bool:
        """Record a refusal, and return True if it is the first of a series."""
        known = self._series.get(host)
        length = 1 if known is None or now - known.refused_at > EXPIRY_SECONDS else known.length + 1
        self._series[host] = _Series(length, now)
        return length == 1

    def record_login(self, host: str) -> None:
        self._series.pop(host, None)

    def list_refused_hosts(self, now: float) -> list[str]:
        """Return the sorted names of the hosts to report."""
        self._series = {host: each for host, each in self._series.items() if now - each.refused_at <= EXPIRY_SECONDS}
        return sorted(host for host, each in self._series.items() if each.length >= REPORTED_REFUSALS)
