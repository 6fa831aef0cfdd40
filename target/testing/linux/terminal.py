"""A command in a Linux host on this process's terminal. [IO]"""

import fcntl
import os
import select
import termios
import tty
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial

from target.testing.linux import agent
from target.testing.linux.machine import Command, Machine, Request

_WINDOW_BYTES = 8  # struct winsize
_POLL_SECONDS = 0.1


def run_on_terminal(machine: Machine, request: Request, terminal: int) -> Command:
    """Run a command whose streams are all on ``terminal``, and return it after its end."""
    window = read_window(terminal)
    write = partial(write_all, terminal)

    with passing_keys(terminal):
        command = machine.start(replace(request, on_terminal=(0, 1, 2), window=window), write, write)
        # A thread that still waited for a key would take it from the debugger.
        while not command.ended.is_set():
            if select.select([terminal], [], [], _POLL_SECONDS)[0] and not command.ended.is_set():
                keys = os.read(terminal, agent.CHUNK_BYTES)
                command.send(agent.INPUT if keys else agent.KILL, keys)
            if window != (window := read_window(terminal)):
                command.send(agent.RESIZE, window)
    return command


def write_all(descriptor: int, data: bytes, on_error: Callable[[], None] = lambda: None) -> None:
    try:
        while data:
            select.select([], [descriptor], [])  # another process may have made it non-blocking
            data = data[os.write(descriptor, data) :]
    except OSError:
        on_error()


def read_window(terminal: int) -> bytes:
    return fcntl.ioctl(terminal, termios.TIOCGWINSZ, bytes(_WINDOW_BYTES))


@contextmanager
def passing_keys(terminal: int) -> Iterator[None]:
    """Leave echo, line editing and Ctrl-C to the host's terminal. Our own messages still start at the margin."""
    saved = termios.tcgetattr(terminal)
    try:
        tty.setraw(terminal, termios.TCSADRAIN)
        raw = termios.tcgetattr(terminal)
        raw[tty.OFLAG] = saved[tty.OFLAG]
        termios.tcsetattr(terminal, termios.TCSADRAIN, raw)
        yield
    finally:
        with suppress(termios.error):  # the terminal has been closed
            termios.tcsetattr(terminal, termios.TCSADRAIN, saved)
