"""``pairvol serve`` with a simulated VM pause: the process and its clock stop from :data:`PAUSE` until SIGCONT."""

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
        self._stands_at: float | None = None  # other threads may resume before the signal handler does

    def now(self) -> float:
        while True:  # retry if a pause occurred between these lines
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
