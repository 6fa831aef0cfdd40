"""Memoized transition table of a coroutine-based machine, with numbered states.

Coroutines cannot be copied, so a state is recreated by starting a new machine from its disk image and replaying its
inputs. This is cheap because machines share nothing: a step depends only on one machine's state and input, so it is
computed once for all system states in which it occurs.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Any, Protocol

type Step = tuple[Any, ...]

MAX_CACHED_MACHINES = 1500
"""Maximum number of live machines cached to avoid replays (about 50 MB).

A state has one cached machine per transition that led to it, and each machine can be used for one step.
"""


class Machine[Out, Seen](Protocol):
    """A deterministic machine that runs only during a step."""

    @property
    def loop(self) -> Any: ...

    def apply(self, step: Step) -> tuple[Out, ...]: ...

    def digest(self) -> bytes: ...

    def view(self) -> Seen: ...


class Automaton[Root, Out, Seen]:
    """The transition table of one machine. ``make`` starts a fresh machine from a root, such as a disk image."""

    def __init__(self, make: Callable[[Root], Machine[Out, Seen]]) -> None:
        self.make = make
        self._roots: dict[Root, int] = {}
        self._numbers: dict[bytes, int] = {}
        self._history: list[tuple[int, Any]] = []  # (state before, step), or (-1, root)
        self.views: list[Seen] = []
        self.digests: list[bytes] = []
        self._steps: dict[tuple[int, Step], tuple[int, tuple[Out, ...]]] = {}
        self._living: OrderedDict[int, list[Machine[Out, Seen]]] = OrderedDict()
        self._alive = 0

    def __len__(self) -> int:
        return len(self.views)

    def start(self, root: Root) -> int:
        """Return the state of a machine freshly started from ``root``."""
        number = self._roots.get(root)
        if number is None:
            number = self._roots[root] = self._enter(self.make(root), (-1, root))
        return number

    def step(self, state: int, step: Step) -> tuple[int, tuple[Out, ...]]:
        """Return the state after ``step`` and the machine's outputs."""
        key = state, step
        known = self._steps.get(key)
        if known is None:
            machine = self.machine(state)
            outputs = machine.apply(step)
            known = self._steps[key] = self._enter(machine, key), outputs
        return known

    def machine(self, state: int) -> Machine[Out, Seen]:
        """Return a live machine in this state. The caller owns it."""
        return self._take(state) if state in self._living else self._repeat(state)

    def close(self) -> None:
        """Discard all cached machines."""
        while self._living:
            self._take(next(iter(self._living))).loop.abandon()

    def _take(self, state: int) -> Machine[Out, Seen]:
        machines = self._living[state]
        machine = machines.pop()
        if not machines:
            del self._living[state]
        self._alive -= 1
        return machine

    def _repeat(self, state: int) -> Machine[Out, Seen]:
        steps = []
        before, step = self._history[state]
        while before >= 0:
            steps.append(step)
            before, step = self._history[before]
        machine = self.make(step)
        for step in reversed(steps):
            machine.apply(step)
        return machine

    def _enter(self, machine: Machine[Out, Seen], history: tuple[int, Any]) -> int:
        digest = machine.digest()
        number = self._numbers.get(digest)
        if number is None:
            number = self._numbers[digest] = len(self.views)
            self.views.append(machine.view())
            self.digests.append(digest)
            self._history.append(history)
        self._living.setdefault(number, []).append(machine)
        self._alive += 1
        if self._alive > MAX_CACHED_MACHINES:
            self._take(next(iter(self._living))).loop.abandon()
        return number
