"""Signals reach the event loop though a disk hangs. [IO]

The system gives a signal to a thread that may sleep in a disk, and leaves it there. So all of them refuse signals but
one, which does nothing else.
"""

import asyncio
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

FORCE_EXIT_AFTER_SECONDS = 3.0
"""Who sends an ending signal again after so long does not want to wait for what hangs."""
_EXIT_SIGNALS = (signal.SIGINT, signal.SIGTERM)
_STOP_THREAD_SIGNAL = signal.SIGURG
"""Nobody sends it; it ends the thread that takes the others."""


@contextmanager
def handle_signals(handlers: Mapping[signal.Signals, Callable[[], None]]) -> Iterator[None]:
    """Call them in the event loop that runs. To be entered by the process's first thread, before it makes others."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {*handlers, _STOP_THREAD_SIGNAL})
    loop = asyncio.get_running_loop()
    taker = threading.Thread(target=_wait_for_signals, args=(loop, handlers), name="signals", daemon=True)
    taker.start()
    try:
        yield
    finally:
        signal.pthread_kill(taker.ident or 0, _STOP_THREAD_SIGNAL)
        taker.join()
        signal.pthread_sigmask(signal.SIG_SETMASK, before)  # what this process starts would inherit it


def _wait_for_signals(loop: asyncio.AbstractEventLoop, handlers: Mapping[signal.Signals, Callable[[], None]]) -> None:
    ends_since = float("inf")
    while (number := signal.Signals(signal.sigwait({*handlers, _STOP_THREAD_SIGNAL}))) is not _STOP_THREAD_SIGNAL:
        if time.monotonic() - ends_since > FORCE_EXIT_AFTER_SECONDS and number in _EXIT_SIGNALS:
            os._exit(128 + number)
        if number in _EXIT_SIGNALS:
            ends_since = min(ends_since, time.monotonic())
        loop.call_soon_threadsafe(handlers[number])
