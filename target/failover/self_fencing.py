"""Self-fencing of an array whose state directory is stalled. [C]

The state directory holds the prepared epochs and the dirty bitmaps, so an array that cannot write to it can neither
commit a pair change nor track writes. It would still answer heartbeats, which would keep the peer from taking over. The
array therefore drops the replication link until the stalled write completes, and the peer wins the tiebreak.
"""

import logging
from collections.abc import Mapping
from math import inf
from typing import Protocol

from storage_model.pair.generation import Generation
from storage_model.pair.timeouts import STALLED_STATE_SAVE_TIMEOUT_TICKS, STATE_SAVE_TIMEOUT_TICKS
from target.pairs.control import PairControl

log = logging.getLogger("pairvol.pair")


class GenerationSaver(Protocol):
    """The component that periodically saves the array's generation number to the state directory.

    A save that stays in ``pending_save`` for too long shows that the state directory is stalled.
    """

    pending_save: Generation | None


class DisableableLink(Protocol):
    """A replication link that can be taken offline."""

    def set_offline(self, reason: str) -> None:
        """Close the link and keep it down. An empty ``reason`` allows connections again."""
        ...


class SelfFencing:
    """Watchdog for the state directory. ``controls`` is the live mapping of all pairs of the array, by name."""

    def __init__(
        self, generations: GenerationSaver, link: DisableableLink, controls: Mapping[str, PairControl]
    ) -> None:
        self._generations = generations
        self._link = link
        self._controls = controls
        self._pending_save: Generation | None = None
        self._ticks = 0  # age of the pending save
        self.is_isolated = False
        """True while this array keeps the link down. It must not attempt a tiebreak in that state."""

    def tick(self) -> None:
        """Drop the replication link if a write to the state directory is stalled, and allow it again after recovery.

        Call this once per heartbeat interval.
        """
        saving = self._generations.pending_save
        self._ticks = self._ticks + 1 if saving is not None and saving is self._pending_save else 0
        self._pending_save = saving
        if self.is_isolated and saving is None:
            self.is_isolated = False
            log.warning("state directory: I/O has recovered; reconnecting to the peer")
            self._link.set_offline("")
        elif not self.is_isolated and any(
            self._ticks >= _timeout_ticks(control) for control in self._controls.values()
        ):
            self.is_isolated = True
            log.error("state directory: I/O is stalled; dropping the replication link so that the peer can take over")
            self._link.set_offline("self-fenced because I/O to the state directory is stalled")


def _timeout_ticks(control: PairControl) -> float:
    if not control.replica.is_failover_ready:
        return inf  # the peer could not take over, so self-fencing would not help
    is_stalled = control.replica.watched_disk.is_stalled or control.pair.s_vol.is_stalled
    return STALLED_STATE_SAVE_TIMEOUT_TICKS if is_stalled else STATE_SAVE_TIMEOUT_TICKS
