"""Self-fencing of an array that cannot write to its state directory. [C]

The state directory holds the pair records, the reservations and the dirty bitmaps. An array that cannot write to it can
neither commit a change nor track writes, but it would still answer heartbeats and so block its peer. It therefore
*isolates* itself, which the peer cannot distinguish from a crash: it drops the replication link, stays out of
tiebreaks, and rejects host commands for failover-ready pairs.

A host command may need several writes in a row, so a directory that completes each write slowly blocks hosts as a
stalled one does. The array then isolates itself too, but only in favour of a peer that can take over.

Invariant: while the link is up, every change of a pair record is durable. The link closes before a failed save returns,
and reopens only after all state has been saved. No reply can therefore promise something that a restart would lose.
"""

import logging
from asyncio import gather
from collections.abc import Awaitable, Callable, Mapping
from itertools import count
from typing import Protocol

from storage_model.pair.protection import Protection
from storage_model.pair.timeouts import (
    HEARTBEAT_INTERVAL_SECONDS,
    ISOLATION_MAX_SECONDS,
    ISOLATION_MIN_SECONDS,
    SLOW_STATE_SAVE_TICKS,
    STATE_SAVE_TIMEOUT_TICKS,
)
from storage_model.site_names import SiteNames
from storage_model.volume import VolumeError
from target.replication.control.control import PairControl
from target.replication.replica import record_changes
from target.runtime.state_watchdog import StateWatchdog

log = logging.getLogger("pairvol.pair")


class DisableableLink(Protocol):
    """A replication link that can be taken offline."""

    def set_offline(self, reason: str) -> None:
        """Close the link and keep it down. An empty ``reason`` allows connections again."""
        ...


class SelfFencing:
    """Isolates the array while its state directory fails. ``controls`` is the live mapping of all pairs, by name.

    ``probe`` writes to the state directory without changing the state, and raises VolumeError if that fails.
    ``read_winner`` returns the serial number in a register at the witness, if it can be read.
    """

    def __init__(
        self,
        watchdog: StateWatchdog,
        probe: Callable[[], Awaitable[None]],
        link: DisableableLink,
        controls: Mapping[str, PairControl],
        sites: SiteNames,
        sleep: Callable[[float], Awaitable[None]],
        read_winner: Callable[[str], Awaitable[str | None]],
    ) -> None:
        self._watchdog = watchdog
        self._probe = probe
        self._link = link
        self._controls = controls
        self._sites = sites
        self._sleep = sleep
        self._read_winner = read_winner
        self._failures = 0
        self.reason = ""
        """The cause of the isolation, or "" if the array is not isolated."""

    @property
    def is_state_directory_usable(self) -> bool:
        """False while the array is isolated or a save is slow. It must not win a tiebreak that it could not record."""
        return not self.reason and self._watchdog.oldest_age_ticks < SLOW_STATE_SAVE_TICKS

    async def detect_faults(self) -> None:
        """Isolate the array when a write to the state directory fails or stalls, or all are slow, until cancelled."""
        self._watchdog.on_failure = self._isolate
        try:
            while True:
                await self._sleep(HEARTBEAT_INTERVAL_SECONDS)
                self._watchdog.tick()

                # If a volume is stalled too, hosts have already waited for it, so the shorter limit applies.
                age = self._watchdog.oldest_age_ticks
                if age >= STATE_SAVE_TIMEOUT_TICKS or (age >= SLOW_STATE_SAVE_TICKS and self._is_volume_stalled()):
                    self._watchdog.abandon_writes()
                elif self._watchdog.slow_ticks >= STATE_SAVE_TIMEOUT_TICKS and self._can_peer_take_over():
                    self._watchdog.abandon_writes("I/O to the state directory is too slow")
        finally:
            self._watchdog.on_failure = lambda reason: None

    def _can_peer_take_over(self) -> bool:
        groups = dict.fromkeys(control.group for control in self._controls.values())
        return any(group.replicas.get_protection() is Protection.PROTECTED for group in groups)

    async def _has_peer_taken_over(self) -> bool:
        """Return True if this array has failover-ready pairs, and the witness shows that the peer has won them all."""
        ready = [control.replica for control in self._controls.values() if control.replica.is_failover_ready]
        winners = await gather(*map(self._read_winner, dict.fromkeys(each.record.committed.arbiter for each in ready)))
        return bool(ready) and set(winners) == {ready[0].identity.peer_serial}

    def _is_volume_stalled(self) -> bool:
        return any(
            control.replica.watched_disk.is_stalled or control.pair.s_vol.is_stalled
            for control in self._controls.values()
        )

    def _isolate(self, reason: str) -> None:
        self._failures += 1
        if not self.reason:
            log.error(
                "state directory: %s; dropping the replication link so that %s can take over", reason, self._sites.peer
            )
            self._set_reason(reason)

    def _set_reason(self, reason: str) -> None:
        self.reason = reason
        for control in self._controls.values():
            control.group.replicas.set_isolated(bool(reason))
        self._link.set_offline(reason and f"self-fenced because {reason}")

    async def recover(self) -> None:
        """End each isolation once all state has been saved. Runs until cancelled.

        An array is isolated while it keeps the link down because it cannot write to its state directory.

        If the state directory fails again soon afterwards, the next isolation lasts twice as long, so that an
        intermittent fault does not interrupt the peer's hosts again and again. While the directory is
        slow, the array reconnects only if hosts may need it, because the peer would wait for each of its votes.
        """
        duration = ISOLATION_MIN_SECONDS
        while True:
            # Wait for the next isolation. A long time without one resets the backoff.
            for checks in count(1):
                await self._sleep(HEARTBEAT_INTERVAL_SECONDS)
                if self.reason:
                    break
                if checks * HEARTBEAT_INTERVAL_SECONDS >= ISOLATION_MAX_SECONDS:
                    duration = ISOLATION_MIN_SECONDS

            # The link must stay down until every change that applies only in memory is durable.
            await self._sleep(duration)
            while not await self._save_all() or (self._watchdog.is_slow and await self._has_peer_taken_over()):
                await self._sleep(ISOLATION_MIN_SECONDS)

            log.warning("state directory: I/O has recovered; reconnecting to %s", self._sites.peer)
            self._set_reason("")
            duration = min(2 * duration, ISOLATION_MAX_SECONDS)

    async def _save_all(self) -> bool:
        """Save every record and bitmap whose last save failed. Return True if no write at all failed meanwhile."""
        failures = self._failures
        try:
            await self._probe()
            for control in list(self._controls.values()):
                await record_changes.persist(control.replica)
                await control.replica.dirty.save()
        except VolumeError:
            return False
        return self._failures == failures
