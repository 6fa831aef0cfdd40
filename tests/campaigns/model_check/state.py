"""One state of the whole system: the machines' state numbers, the messages in flight, and ghost variables.

Ghost variables exist only for the invariants, for example which host got GOOD and which write was acknowledged last.
"""

from typing import Any, NamedTuple

from tests.campaigns.model_check.array_machine import Command

type Messages = tuple[bytes, ...]


class Host(NamedTuple):
    """One host and its shim.

    ``does`` is the host's pending command ("" if idle) and ``heard`` the result of its last RESERVE. ``commands`` and
    ``answers`` are in flight between the shim and the array; a string in ``commands`` marks the end of a session.
    """

    shim: int
    commands: tuple[Command | str, ...] = ()
    answers: Messages = ()
    does: str = ""
    heard: str = ""
    reserves: int = 0
    writing: int = 0
    earlier: tuple[int, ...] = ()
    """The values that were readable before the pending write began."""
    rival_epoch: int = 0
    """With automatic failover, the latest epoch for which another host had GOOD when the last command began."""
    is_preempted: bool = False
    """Whether the host's key was known to be preempted when the last command began."""

    def with_commands(self, commands: tuple[Command | str, ...]) -> Host:
        return Host(self[0], commands, *self[2:])

    def with_answers(self, answers: Messages) -> Host:
        return Host(self[0], self[1], answers, *self[3:])


class State(NamedTuple):
    """A system state. ``frames`` are in flight to A and to B; ``ends`` shows which arrays have the connection open."""

    arrays: tuple[int, int]
    frames: tuple[Messages, Messages]
    ends: tuple[bool, bool]
    hosts: tuple[Host, ...]
    budget: tuple[int, ...]
    good: tuple[tuple[int, int], ...] = ()
    """(epoch, host) for every RESERVE that completed with GOOD."""
    possible: tuple[int, ...] = (0,)
    """The values that a read may return: the last acknowledged write and any unacknowledged writes."""
    written: int = 0
    restored: int = -1
    """The site whose array was restored from a backup, or -1."""
    beyond: Any = None
    """The further state of a subclass of ``World``: ``ActiveActiveState`` or ``Challenge``."""

    # These methods are six times as fast as _replace, and are called millions of times.

    def with_arrays(self, arrays: tuple[int, int]) -> State:
        return State(arrays, self[1], self[2], self[3], self[4], self[5], self[6], self[7], self[8], self[9])

    def with_frames(self, site: int, frames: Messages) -> State:
        both = (self[1][0], frames) if site else (frames, self[1][1])
        return State(self[0], both, self[2], self[3], self[4], self[5], self[6], self[7], self[8], self[9])

    def with_host(self, number: int, host: Host) -> State:
        hosts = (*self[3][:number], host, *self[3][number + 1 :])
        return State(self[0], self[1], self[2], hosts, self[4], self[5], self[6], self[7], self[8], self[9])
