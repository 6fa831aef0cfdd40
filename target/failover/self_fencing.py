"""An array that cannot save its own state can agree to nothing, and so must not keep the other one from going on. [C]

Its votes are in its state directory, and so are the marks of regions that hosts write. Where the disk with those hangs,
often the same as that of the volumes, the array keeps away from the other one of its stretched pairs: that finds it
lost, and asks the witness.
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
    """What an array at work saves again and again."""

    pending_save: Generation | None


class DisableableLink(Protocol):
    """The way to the other array."""

    def set_offline(self, reason: str) -> None:
        """There is no link any more, until this is called with an empty reason."""
        ...


class SelfFencing:
    """``controls`` are all pairs of this array."""

    def __init__(self, counts: GenerationSaver, link: DisableableLink, controls: Mapping[str, PairControl]) -> None:
        self._generations = counts
        self._link = link
        self._controls = controls
        self._pending_save: Generation | None = None
        self._ticks = 0  # that this has taken
        self.is_isolated = False
        """True while this array keeps away from the other one, and so must not ask who goes on."""

    def tick(self) -> None:
        """Half a second has passed."""
        saving = self._generations.pending_save
        self._ticks = self._ticks + 1 if saving is not None and saving is self._pending_save else 0
        self._pending_save = saving
        if self.is_isolated and saving is None:
            self.is_isolated = False
            log.warning("the state directory answers again: this array meets the other one")
            self._link.set_offline("")
        elif not self.is_isolated and any(
            self._ticks >= _timeout_ticks(control) for control in self._controls.values()
        ):
            self.is_isolated = True
            log.error("the disk of the state directory does not answer: this array leaves the other one alone")
            self._link.set_offline("its disk does not answer")


def _timeout_ticks(control: PairControl) -> float:
    if not control.replica.is_failover_ready:
        return inf  # the other array could not go on
    hangs = control.replica.watched_disk.is_stalled or control.pair.s_vol.is_stalled
    return STALLED_STATE_SAVE_TIMEOUT_TICKS if hangs else STATE_SAVE_TIMEOUT_TICKS
