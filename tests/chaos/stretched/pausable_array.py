"""``pairvol-array`` as in a virtual machine: from :data:`PAUSE` to SIGCONT nothing of it runs, not even its clock."""

import os
import runpy
import signal
import time
from time import monotonic
from types import FrameType

PAUSE = signal.SIGUSR1


class _Clock:
    def __init__(self) -> None:
        self._lag = 0.0
        self._stands_at: float | None = None  # other threads may wake before the one that has paused them

    def now(self) -> float:
        while True:  # the pause may come between any two of these lines
            lag = self._lag
            real = monotonic()
            if stands_at := self._stands_at:
                return stands_at
            if lag == self._lag:
                return real - lag

    def pause(self, number: int, frame: FrameType | None) -> None:
        self._stands_at = self.now()
        os.kill(os.getpid(), signal.SIGSTOP)
        self._lag = monotonic() - self._stands_at
        self._stands_at = None


if __name__ == "__main__":
    clock = _Clock()
    time.monotonic = clock.now
    signal.signal(PAUSE, clock.pause)
    runpy.run_module("target", run_name="__main__")
