"""The events for changes of the health level. [IO]"""

import logging
from collections.abc import Collection

from target.api.health_report import Health, Kind, Level
from target.events.history import EventHistory

TRANSIENT_SECONDS = 10.0
"""How long the findings that a normal ``volume add``, ``grow`` or ``remove`` causes must last to become an event."""
_TRANSIENT_KINDS = frozenset(
    {
        Kind.ONE_SITE_ONLY,
        Kind.NOT_CREATED,
        Kind.SIZES_DIFFER,
        Kind.COPYING,
        Kind.ONLY_REPLICA,
        Kind.NOT_PROTECTED,
        Kind.QUORUM_BLOCKED,
    }
)
_LOG_LEVELS = {Level.HEALTHY: logging.INFO, Level.AT_RISK: logging.WARNING, Level.NO_SERVICE: logging.ERROR}


class HealthEvents:
    """Adds an event to ``history`` whenever the health level changes. The log already has the causes."""

    def __init__(self, history: EventHistory) -> None:
        self._history = history
        self._title = Level.HEALTHY.label
        self._transient_since: float | None = None

    def record(self, health: Health, now: float, *, is_peer_new: bool = False) -> None:
        """Compare ``health`` with the last event. Call this periodically, with a monotonic time.

        ``is_peer_new`` means that the peer has never connected. That alone is no event, because it follows each join.
        """
        was_healthy = self._title == Level.HEALTHY.label
        if was_healthy and is_peer_new and _has_only_risks(health, {Kind.LINK_DOWN}):
            return

        if was_healthy and _has_only_risks(health, _TRANSIENT_KINDS):
            self._transient_since = self._transient_since or now
            if now - self._transient_since < TRANSIENT_SECONDS:
                return
        self._transient_since = None

        if health.title != self._title:
            text = f"health: {self._title} -> {health.format_headline()}"
            self._history.record(_LOG_LEVELS[health.level], "health", health.level, text)
            self._title = health.title


def _has_only_risks(health: Health, kinds: Collection[Kind]) -> bool:
    """Return True if the level is AT RISK, and only because of findings of these ``kinds``."""
    risks = (each for each in health.findings if each.level is not Level.HEALTHY)
    return health.level is Level.AT_RISK and all(each.kind in kinds for each in risks)
