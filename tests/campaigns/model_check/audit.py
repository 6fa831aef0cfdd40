"""Audit of the memoized transition tables: replay whole paths on fresh machines.

Many histories can lead to one table state, but its transitions were computed from only one of them. If the fingerprint
omitted relevant state, another history would behave differently. An audit replays the path to a state and compares
every output and fingerprint with the table.
"""

from typing import Any, cast

from tests.campaigns.model_check.automaton import Automaton, Machine, Step
from tests.campaigns.model_check.world import World


class TableMismatch(AssertionError):
    """A machine's behaviour differs from its transition table."""


class AuditedAutomaton[Root, Out, Seen]:
    """An automaton that runs a live machine alongside its table for one path and compares the two."""

    def __init__(self, table: Automaton[Root, Out, Seen]) -> None:
        self._table = table
        self._machine: Machine[Out, Seen] | None = None
        self.views = table.views

    def start(self, root: Root) -> int:
        self.end()
        self._machine = self._table.make(root)
        return self._compare(self._table.start(root), (), ())

    def step(self, state: int, step: Step) -> tuple[int, tuple[Out, ...]]:
        assert self._machine is not None
        outputs = self._machine.apply(step)
        after, known = self._table.step(state, step)
        return self._compare(after, known, outputs), outputs

    def _compare(self, state: int, known: tuple[Out, ...], outputs: tuple[Out, ...]) -> int:
        assert self._machine is not None
        if known != outputs:
            raise TableMismatch(f"the machine output {outputs}, but the table has {known}")
        if self._machine.digest() != self._table.digests[state]:
            raise TableMismatch("the machine's fingerprint differs from the table's")
        return state

    def end(self) -> None:
        """Discard the live machine."""
        if self._machine is not None:
            self._machine.loop.abandon()


def audit(world: World, choices: list[int]) -> None:
    """Replay the choices from the initial state. Raise ``TableMismatch`` if a machine differs from its table."""
    tables = world.arrays, world.shims
    replays: list[AuditedAutomaton[Any, Any, Any]] = [
        AuditedAutomaton(cast(Any, table)) for table in (*world.arrays, *world.shims)
    ]
    try:
        world.arrays = cast(Any, tuple(replays[:2]))
        world.shims = cast(Any, tuple(replays[2:]))
        state = world.first()
        for choice in choices:
            state = world.step(state, list(world.events(state))[choice])
    finally:
        world.arrays, world.shims = tables
        for replay in replays:
            replay.end()
