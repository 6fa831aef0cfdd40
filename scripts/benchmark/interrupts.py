"""Conversion of SIGINT and SIGTERM to KeyboardInterrupt, even if the signal arrives where exceptions are ignored."""

import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

_SIGNALS = signal.SIGINT, signal.SIGTERM
_received: list[int] = []
"""The signals received so far. Python discards an exception that is raised in a finalizer or in a fork hook."""


@contextmanager
def as_keyboard_interrupts() -> Iterator[None]:
    """Raise KeyboardInterrupt at either signal, even in a background job, which a shell starts with SIGINT ignored."""
    _received.clear()
    before = [(number, signal.signal(number, _interrupt)) for number in _SIGNALS]
    previous_hook, sys.unraisablehook = sys.unraisablehook, _report_unraisable
    try:
        yield
    finally:
        sys.unraisablehook = previous_hook
        for number, handler in before:
            signal.signal(number, handler)


def check() -> None:
    """Raise KeyboardInterrupt if a signal has arrived, in case the handler's own exception was discarded."""
    if _received:
        raise KeyboardInterrupt


def _interrupt(number: int, frame: FrameType | None) -> None:
    _received.append(number)
    raise KeyboardInterrupt


def _report_unraisable(unraisable: "sys.UnraisableHookArgs") -> None:
    if not isinstance(unraisable.exc_value, KeyboardInterrupt):
        sys.__unraisablehook__(unraisable)
