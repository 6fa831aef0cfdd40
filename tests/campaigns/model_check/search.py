"""Breadth-first search that visits each state once and finds the shortest trace to a violation."""

import contextlib
import struct
import time
from array import array
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

from tests.campaigns.model_check.active_active_array import timeless
from tests.campaigns.model_check.active_active_invariants import ActiveActiveChecker
from tests.campaigns.model_check.active_active_world import ActiveActiveWorld
from tests.campaigns.model_check.arming_world import ArmingWorld
from tests.campaigns.model_check.audit import audit
from tests.campaigns.model_check.failover_invariants import FailoverChecker
from tests.campaigns.model_check.failover_world import FailoverWorld
from tests.campaigns.model_check.invariants import Checker
from tests.campaigns.model_check.operated_world import OperatedChecker, OperatedWorld
from tests.campaigns.model_check.reconfigured_world import ReconfiguredWorld
from tests.campaigns.model_check.scope import Scope
from tests.campaigns.model_check.staleness_world import StalenessWorld
from tests.campaigns.model_check.state import State
from tests.campaigns.model_check.wording import describe_event, describe_outputs
from tests.campaigns.model_check.world import Event, InvariantViolated, World

_KEY = struct.Struct("=6I")
_CLOCK_EVERY = 1024
type Progress = Callable[[Search], None]


@dataclass(slots=True)
class Limits:
    """Limits that end a search early."""

    depth: int | None = None
    """Maximum number of steps. None selects the scope's bound; 0 means no bound."""
    states: int = 0
    """Maximum number of states. 0 means no limit, as for ``seconds``."""
    seconds: float = 0.0
    audits: int = 100
    """Number of paths to replay on fresh machines after the search."""


@dataclass(slots=True)
class Violation:
    """A violated invariant and the shortest trace that violates it."""

    invariant: str
    trace: list[str]
    length: int


@dataclass(slots=True)
class Outcome:
    """The result of a search.

    ``complete`` is true if all states within the bound were visited. ``frontier`` counts states found but not expanded,
    and ``ends`` counts states with a decided RESERVE race (``Scope.is_end``).
    """

    scope: Scope
    states: int
    configurations: int
    transitions: int
    depth: int
    frontier: int
    seconds: float
    array_states: int
    ends: int
    complete: bool
    audited: int
    violation: Violation | None = None


class _Parts:
    """Interning table for parts of states. A state is stored as six numbers, compactly and without hash collisions."""

    def __init__(self) -> None:
        self._numbers: dict[Any, int] = {}
        self._parts: list[Any] = []

    def number(self, part: Any) -> int:
        number = self._numbers.get(part)
        if number is None:
            number = self._numbers[part] = len(self._parts)
            self._parts.append(part)
        return number

    def part(self, number: int) -> Any:
        return self._parts[number]


@dataclass(slots=True)
class Search:
    """The search of one scope. ``run`` may be called only once."""

    scope: Scope
    limits: Limits = field(default_factory=Limits)
    progress: Progress = lambda search: None
    world: World = field(init=False)
    depth: int = 0
    ends: int = 0
    transitions: int = 0
    frontier: int = 0
    seconds: float = 0.0
    _parts: _Parts = field(default_factory=_Parts)
    _seen: dict[bytes, int] = field(default_factory=dict)
    _configurations: set[bytes] = field(default_factory=set)
    _parents: array[int] = field(default_factory=lambda: array("I"))
    _choices: array[int] = field(default_factory=lambda: array("H"))
    _started: float = 0.0

    def __post_init__(self) -> None:
        self.world = _make_world(self.scope)

    @property
    def states(self) -> int:
        return len(self._seen)

    def run(self) -> Outcome:
        """Search until all states are visited, a limit is reached or an invariant is violated."""
        with timeless():
            try:
                return self._run()
            finally:
                self.world.close()

    def _run(self) -> Outcome:
        self._started = time.monotonic()
        checker = _make_checker(self.world)
        first = self.world.first()
        self._enter(self._first_key(first), 0, 0)
        layer = [0]
        keys = list(self._seen)
        while layer and not self._is_bound_reached() and not self._over():
            following: list[int] = []
            for index in layer:
                numbers = _KEY.unpack(keys[index])
                before = self._state(numbers)
                for choice, event in enumerate(self.world.events(before)):
                    self.transitions += 1
                    try:
                        after = self.world.step(before, event)
                        checker.check_step(before, after)
                        key = self._key(after, before, numbers)
                        if self._enter(key, index, choice):
                            following.append(len(keys))
                            keys.append(key)
                            self.ends += self.scope.is_end([host.heard for host in after.hosts])
                            checker.check_state(before, after)
                    except InvariantViolated as broken:
                        return self._outcome(self._violation(index, choice, str(broken)))
                if not index % _CLOCK_EVERY:
                    self.frontier = len(following)
                    self.progress(self)
                    if self._over():
                        return self._outcome(None)
            layer = following
            self.frontier = len(layer)
            self.depth += bool(layer)
        return self._outcome(None, complete=not layer or self._is_bound_reached())

    def _is_bound_reached(self) -> bool:
        bound = self.scope.depth if self.limits.depth is None else self.limits.depth
        return bool(bound) and self.depth >= bound

    def _over(self) -> bool:
        limits = self.limits
        self.seconds = time.monotonic() - self._started
        return bool(
            (limits.states and self.states >= limits.states) or (limits.seconds and self.seconds >= limits.seconds)
        )

    def _first_key(self, first: State) -> bytes:
        ghosts = first[5:]
        parts = (first.frames, first.ends), first.hosts, first.budget, ghosts
        return _KEY.pack(*first.arrays, *map(self._parts.number, parts))

    def _key(self, state: State, before: State, known: tuple[int, ...]) -> bytes:
        """Return the packed key of ``state``, reusing the numbers ``known`` of ``before`` for unchanged parts."""
        number = self._parts.number
        arrays, frames, ends, hosts, budget, *ghost = state
        _, _, wire, people, left, ghosts = known
        if frames is not before.frames or ends is not before.ends:
            wire = number((frames, ends))
        if hosts is not before.hosts:
            people = number(hosts)
        if budget is not before.budget:
            left = number(budget)
        if any(new is not old for new, old in zip(ghost, before[5:], strict=True)):
            ghosts = number(tuple(ghost))
        return _KEY.pack(*arrays, wire, people, left, ghosts)

    def _enter(self, key: bytes, parent: int, choice: int) -> bool:
        """Record a state and return True if it is new."""
        seen = self._seen
        if key in seen:
            return False
        seen[key] = len(seen)
        self._configurations.add(key[:16])
        self._parents.append(parent)
        self._choices.append(choice)
        return True

    def _state(self, numbers: tuple[int, ...]) -> State:
        a, b, wire, hosts, budget, ghosts = numbers
        part = self._parts.part
        frames, ends = part(wire)
        return State((a, b), frames, ends, part(hosts), part(budget), *part(ghosts))

    def _audit(self) -> int:
        """Audit the paths to evenly spaced states, including the deepest, and return the number of paths."""
        paths = min(self.limits.audits, self.states)
        for number in range(1, paths + 1):
            audit(self.world, self._path_to(self.states * number // paths - 1))
        return paths

    def _outcome(self, violation: Violation | None, *, complete: bool = False) -> Outcome:
        self.seconds = time.monotonic() - self._started
        arrays = self.world.arrays
        return Outcome(
            self.scope,
            self.states,
            len(self._configurations),
            self.transitions,
            self.depth,
            self.frontier,
            self.seconds,
            sum(len(automaton) for automaton in arrays),
            self.ends,
            complete and violation is None,
            0 if violation is not None else self._audit(),
            violation,
        )

    # -------------------------------------------------------------------------------------------------------- the trace

    def _path_to(self, index: int) -> list[int]:
        """Return the choices that lead to a state."""
        choices = []
        while index:
            choices.append(self._choices[index])
            index = self._parents[index]
        choices.reverse()
        return choices

    def _violation(self, index: int, choice: int, invariant: str) -> Violation:
        choices = [*self._path_to(index), choice]
        return Violation(invariant, list(self._tell(choices)), len(choices))

    def _tell(self, choices: list[int]) -> Iterator[str]:
        world = self.world
        state = world.first()
        for number, choice in enumerate(choices, 1):
            event = list(world.events(state))[choice]
            description = describe_event(event, _delivered(state, event), self.scope.sites)
            with contextlib.suppress(InvariantViolated):  # raised by the last step
                state = world.step(state, event)
            yield "; ".join([f"{number:3} {description}", *describe_outputs(world.outputs)])


def _make_world(scope: Scope) -> World:
    if scope.settings is not None:
        return FailoverWorld(scope)
    if scope.change is not None:
        return ReconfiguredWorld(scope)
    if scope.active_active:
        return OperatedWorld(scope) if scope.operated else ActiveActiveWorld(scope)
    if scope.budget.relays:
        return StalenessWorld(scope)
    return ArmingWorld(scope) if scope.has_challenges else World(scope)


def _make_checker(world: World) -> Checker:
    if isinstance(world, FailoverWorld):
        return FailoverChecker(world)
    if isinstance(world, OperatedWorld):
        return OperatedChecker(world)
    return ActiveActiveChecker(world) if isinstance(world, ActiveActiveWorld) else Checker(world)


def _delivered(state: State, event: Event) -> Any:
    name, *rest = event
    if name == "early":
        return _delivered(state, rest[1])
    if name == "deliver":
        return state.frames[rest[0]][0]
    if name == "command":
        return state.hosts[rest[0]].commands[0]
    return state.hosts[rest[0]].answers[0] if name == "answer" else None
