"""One state of the whole system, as data: machines as numbers of their tables, messages under way, and ghosts.

A ghost is what no machine knows and an invariant needs: who was told what, which write was acknowledged last.
"""

from typing import Any, NamedTuple

from tests.model_check.array_machine import Command

Messages = tuple[bytes, ...]


class Host(NamedTuple):
    """``does``: what it waits for, "" when it is idle. ``heard``: what it was told last of its RESERVE.

    ``commands`` and ``answers`` are under way between its shim and the array; a string stands for the end of a session.
    """

    shim: int
    commands: "tuple[Command | str, ...]" = ()
    answers: Messages = ()
    does: str = ""
    heard: str = ""
    reserves: int = 0
    writing: int = 0
    earlier: tuple[int, ...] = ()
    """What could be read before the write under way began."""

    def with_commands(self, commands: "tuple[Command | str, ...]") -> "Host":
        return Host(self[0], commands, *self[2:])

    def with_answers(self, answers: Messages) -> "Host":
        return Host(self[0], self[1], answers, *self[3:])


class State(NamedTuple):
    """``frames`` are under way to A and to B; ``ends`` says which arrays hold an end of the connection."""

    arrays: tuple[int, int]
    frames: tuple[Messages, Messages]
    ends: tuple[bool, bool]
    hosts: tuple[Host, ...]
    budget: tuple[int, ...]
    good: tuple[tuple[int, int], ...] = ()
    """(epoch, host) of every GOOD that a host was told."""
    possible: tuple[int, ...] = (0,)
    """What a read may return: the write acknowledged last, and those that were not."""
    written: int = 0
    restored: int = -1
    """The site whose array has come back with an earlier state."""
    beyond: Any = None
    """Of a stretched pair: what is at the witness, and what hosts have seen (``stretched_world.Beyond``)."""

    # As _replace does it, six times as fast: these are made a million times.

    def with_arrays(self, arrays: tuple[int, int]) -> "State":
        return State(arrays, self[1], self[2], self[3], self[4], self[5], self[6], self[7], self[8], self[9])

    def with_frames(self, site: int, frames: Messages) -> "State":
        both = (self[1][0], frames) if site else (frames, self[1][1])
        return State(self[0], both, self[2], self[3], self[4], self[5], self[6], self[7], self[8], self[9])

    def with_host(self, number: int, host: Host) -> "State":
        hosts = (*self[3][:number], host, *self[3][number + 1 :])
        return State(self[0], self[1], self[2], hosts, self[4], self[5], self[6], self[7], self[8], self[9])
