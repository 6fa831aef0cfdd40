"""The events for changes of the health level. [IO]"""

import logging
from collections.abc import Collection

from storage_model.pair.timeouts import RECONNECT_GRACE_SECONDS
from target.api.health_report import Health, Kind, Level
from target.events.history import EventHistory

TRANSIENT_SECONDS = 10.0
"""How long the findings that a normal resync or volume command causes must last to become an event."""
_TRANSIENT_KINDS = frozenset(
    {
        Kind.ONE_SITE_ONLY,
        Kind.NOT_CREATED,
        Kind.SIZES_DIFFER,
        Kind.COPYING,
        Kind.ONLY_REPLICA,
        Kind.NOT_PROTECTED,
        Kind.QUORUM_BLOCKED,
        Kind.RESYNC_IMAGE,
    }
)
_START_KINDS = _TRANSIENT_KINDS | {Kind.NOT_SERVED, Kind.SUSPENDED}
"""The findings of a normal start, once the link is up."""
_STARTING = "starting"
_CATEGORY = "health"
_LOG_LEVELS = {Level.HEALTHY: logging.INFO, Level.AT_RISK: logging.WARNING, Level.NO_SERVICE: logging.ERROR}


class HealthEvents:
    """Adds an event to ``history`` whenever the health level changes. The log already has the causes."""

    def __init__(self, history: EventHistory) -> None:
        self._history = history
        self._title = _STARTING
        self._grace_seconds = 0.0
        self._grace_began_at = 0.0

    def record(self, health: Health, now: float, *, is_peer_new: bool) -> None:
        """Compare ``health`` with the last event. Call this periodically, with a monotonic time.

        ``is_peer_new`` means that the peer has never connected.
        """
        if self._title == _STARTING and health.level is Level.HEALTHY and not self._was_last_unhealthy():
            self._title = health.title  # a normal start needs no event

        grace_seconds = self._choose_grace_seconds(health, is_peer_new=is_peer_new)
        if grace_seconds != self._grace_seconds:
            self._grace_seconds = grace_seconds
            self._grace_began_at = now
        if now < self._grace_began_at + grace_seconds:
            return

        if health.title != self._title:
            text = f"health: {self._title} -> {health.format_headline()}"
            # A healthy summary starts with the reporting site, so it would keep both sites' events from merging.
            brief = f"health: {self._title} -> {health.title}" if health.level is Level.HEALTHY else ""
            self._history.record(_LOG_LEVELS[health.level], _CATEGORY, health.level, text, brief=brief)
            self._title = health.title

    def _was_last_unhealthy(self) -> bool:
        """Return True if this site's latest health event, which may be from an earlier run, reports a problem."""
        levels = [event.level for event in self._history.local.events if event.category == _CATEGORY]
        return bool(levels) and levels[-1] != "info"

    def _choose_grace_seconds(self, health: Health, *, is_peer_new: bool) -> float:
        """Return how long ``health`` must last to become an event: 0 unless a start or a command can explain it."""
        if self._title not in (_STARTING, Level.HEALTHY.label):
            return 0.0
        if is_peer_new and _has_only_risks(health, {Kind.LINK_DOWN}):  # the new site starts after its join
            return RECONNECT_GRACE_SECONDS

        # A restarted array delays its link. Until then, it also misses its peer's facts, and perhaps its hosts.
        is_link_down = any(each.kind is Kind.LINK_DOWN for each in health.findings)
        if self._title == _STARTING and (is_link_down or _has_only_problems(health, _START_KINDS)):
            return TRANSIENT_SECONDS
        return TRANSIENT_SECONDS if _has_only_risks(health, _TRANSIENT_KINDS) else 0.0


def _has_only_risks(health: Health, kinds: Collection[Kind]) -> bool:
    """Return True if the level is AT RISK, and only because of findings of these ``kinds``."""
    return health.level is Level.AT_RISK and _has_only_problems(health, kinds)


def _has_only_problems(health: Health, kinds: Collection[Kind]) -> bool:
    """Return True if the level is not HEALTHY, and only because of findings of these ``kinds``."""
    problems = (each for each in health.findings if each.level is not Level.HEALTHY)
    return health.level is not Level.HEALTHY and all(each.kind in kinds for each in problems)
