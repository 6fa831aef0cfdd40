"""Delivery of signals to the event loop, and restoration of the signal mask."""

import asyncio
import signal
import threading

from target.runtime.signals import handle_signals


async def test_each_signal_calls_its_handler_in_the_event_loop() -> None:
    hang_up = asyncio.Event()
    with handle_signals({signal.SIGHUP: hang_up.set}):
        # Signal the thread, not the process: one of pytest's threads, which block no signals, could receive it.
        (signal_thread,) = (thread for thread in threading.enumerate() if thread.name == "signals")
        signal.pthread_kill(signal_thread.ident or 0, signal.SIGHUP)
        await asyncio.wait_for(hang_up.wait(), 5)


async def test_signal_mask_is_restored_on_exit() -> None:
    """A child process inherits the signal mask, so it could not be interrupted otherwise."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    with handle_signals({signal.SIGINT: lambda: None}):
        assert signal.SIGINT in signal.pthread_sigmask(signal.SIG_BLOCK, ())
    assert signal.pthread_sigmask(signal.SIG_BLOCK, ()) == before
    assert "signals" not in {thread.name for thread in threading.enumerate()}
