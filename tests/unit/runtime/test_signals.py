"""Signals that are taken for the event loop, and given back."""

import asyncio
import signal
import threading

from target.runtime.signals import handle_signals


async def test_each_signal_calls_its_handler_in_the_event_loop() -> None:
    hang_up = asyncio.Event()
    with handle_signals({signal.SIGHUP: hang_up.set}):
        # Not to the process: a thread of pytest's may take it, which refuses none.
        (taker,) = (thread for thread in threading.enumerate() if thread.name == "signals")
        signal.pthread_kill(taker.ident or 0, signal.SIGHUP)
        await asyncio.wait_for(hang_up.wait(), 5)


async def test_what_is_started_later_hears_signals_again() -> None:
    """A process inherits what its parent refuses: nobody could interrupt it."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    with handle_signals({signal.SIGINT: lambda: None}):
        assert signal.SIGINT in signal.pthread_sigmask(signal.SIG_BLOCK, ())
    assert signal.pthread_sigmask(signal.SIG_BLOCK, ()) == before
    assert "signals" not in {thread.name for thread in threading.enumerate()}
