"""Linearizability checker for the history of one block.

Each command takes effect at one instant between its start and end. A command without a response may take effect later,
or never. The checker tracks all valid orders at once (Wing and Gong's algorithm, with equivalent states merged). Each
value must be written only once.
"""

import heapq
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from math import inf

EMPTY = 0
"""Initial value of a block."""
_UNSEEN = -1
"""Placeholder for any value that no host has observed."""


class Kind(Enum):
    """Type and result of an operation."""

    READ = "reads"
    """A read that returned ``value``."""
    WRITE = "writes"
    SWAP = "compares and writes"
    """A COMPARE AND WRITE that found ``expected`` and wrote ``value``."""
    MISCOMPARE = "finds another value"
    """A COMPARE AND WRITE that did not find ``expected``."""


@dataclass(frozen=True, slots=True, eq=False)
class Operation:
    """One command in a history. Times are seconds on one clock; ``ended`` is infinite if the outcome is unknown."""

    who: str
    kind: Kind
    value: int
    expected: int
    began: float
    ended: float

    def after(self, before: int) -> int | None:
        """Return the block's value after this operation, or None if it is impossible with the value ``before``."""
        match self.kind:
            case Kind.READ:
                return before if before == self.value else None
            case Kind.WRITE:
                return self.value
            case Kind.SWAP:
                return self.value if before == self.expected else None
            case Kind.MISCOMPARE:
                return before if before != self.expected else None

    def __str__(self) -> str:
        end = "never answered" if self.ended == inf else f"{self.ended:.4f}"
        what = f"{self.kind.value} {self.value}" if self.kind is not Kind.MISCOMPARE else self.kind.value
        expected = f" for {self.expected}" if self.kind in (Kind.SWAP, Kind.MISCOMPARE) else ""
        return f"{self.began:.4f} to {end}: {self.who} {what}{expected}"


def first_impossible(history: Iterable[Operation]) -> Operation | None:
    """Return the first operation whose result no order explains, or None if the history is linearizable."""
    operations, unseen_since = _worth_following(list(history))
    events = sorted(
        [(each.began, 0, number) for number, each in enumerate(operations)]
        + [(each.ended, 1, number) for number, each in enumerate(operations) if each.ended != inf]
    )
    in_flight: set[int] = set()
    # Each state is the block's value and the set of in-flight operations that have taken effect.
    possible: set[tuple[int, frozenset[int]]] = {(EMPTY, frozenset())}
    for _, ends, number in events:
        if not ends:
            in_flight.add(number)
            continue
        possible = _with(possible, number, in_flight, operations, unseen=operations[number].ended > unseen_since)
        if not possible:
            return operations[number]
        in_flight.discard(number)
    return None


def _worth_following(operations: Sequence[Operation]) -> tuple[list[Operation], float]:
    """Drop writes with an unknown outcome whose value was never observed, to limit the number of states.

    Their only possible effect is a miscompare. Returns the remaining operations and the earliest start time of a
    dropped one.
    """
    seen = {each.value for each in operations if each.kind is Kind.READ}
    seen |= {each.expected for each in operations if each.kind is Kind.SWAP}
    unseen = [each for each in operations if each.ended == inf and each.value not in seen]
    return [each for each in operations if each not in unseen], min((each.began for each in unseen), default=inf)


def _with(
    possible: set[tuple[int, frozenset[int]]],
    number: int,
    in_flight: set[int],
    operations: Sequence[Operation],
    *,
    unseen: bool,
) -> set[tuple[int, frozenset[int]]]:
    """Return the reachable states in which operation ``number`` has taken effect, with ``number`` removed from them.

    If ``unseen`` is true, a dropped write may store an unobserved value at any point.
    """
    todo = list(possible)
    known = set(possible)
    done = set()
    while todo:
        value, effective = todo.pop()
        if number in effective:
            done.add((value, effective - {number}))
            continue
        if unseen and (state := (_UNSEEN, effective)) not in known:
            known.add(state)
            todo.append(state)
        for other in in_flight - effective:
            after = operations[other].after(value)
            if after is not None and (state := (after, effective | {other})) not in known:
                known.add(state)
                todo.append(state)
    return done


def around(history: Iterable[Operation], wrong: Operation, count: int = 12) -> list[Operation]:
    """Return the last ``count`` operations that began before ``wrong`` ended, as context for a violation."""
    before = (each for each in history if each.began <= wrong.ended)
    return sorted(heapq.nlargest(count, before, key=lambda each: each.began), key=lambda each: each.began)
