"""Signal delivery to the event loop that works even while a disk hangs. [IO]

The kernel may direct a signal at a thread in uninterruptible disk sleep, where it stays pending. All threads therefore
block the handled signals, and one dedicated thread receives them with sigwait(3).
"""

import asyncio
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

FORCE_EXIT_AFTER_SECONDS = 3.0
"""The minimum time between two signals that force the exit, which does not wait for hung I/O."""
_EXIT_SIGNALS = (signal.SIGINT, signal.SIGTERM)
_STOP_THREAD_SIGNAL = signal.SIGURG
"""An otherwise unused signal that stops the signal thread."""


@contextmanager
def handle_signals(
    handlers: Mapping[signal.Signals, Callable[[], None]],
    can_force_exit: Callable[[signal.Signals], bool] = lambda number: True,
) -> Iterator[None]:
    """Call each signal's function from ``handlers`` in the running event loop, for the duration of the ``with`` block.

    Enter the block in the main thread before any other thread is started. It blocks the signals so that one dedicated
    thread can receive them, and only threads that start later inherit that signal mask. That thread calls
    ``can_force_exit`` with each signal, which counts towards a forced exit only if the result is True.
    """
    old_mask = signal.pthread_sigmask(signal.SIG_BLOCK, {*handlers, _STOP_THREAD_SIGNAL})
    loop = asyncio.get_running_loop()
    arguments = loop, handlers, can_force_exit
    signal_thread = threading.Thread(target=_wait_for_signals, args=arguments, name="signals", daemon=True)
    signal_thread.start()

    try:
        yield
    finally:
        signal.pthread_kill(signal_thread.ident or 0, _STOP_THREAD_SIGNAL)
        signal_thread.join()
        signal.pthread_sigmask(signal.SIG_SETMASK, old_mask)  # child processes would inherit the mask


def _wait_for_signals(
    loop: asyncio.AbstractEventLoop,
    handlers: Mapping[signal.Signals, Callable[[], None]],
    can_force_exit: Callable[[signal.Signals], bool],
) -> None:
    first_exit_signal_at = float("inf")
    while (number := signal.Signals(signal.sigwait({*handlers, _STOP_THREAD_SIGNAL}))) is not _STOP_THREAD_SIGNAL:
        if number in _EXIT_SIGNALS and can_force_exit(number):
            if time.monotonic() - first_exit_signal_at > FORCE_EXIT_AFTER_SECONDS:
                os._exit(128 + number)
            first_exit_signal_at = min(first_exit_signal_at, time.monotonic())
        loop.call_soon_threadsafe(handlers[number])
