"""Is what hosts saw of one block possible, if it was one block all the time? A checker of linearizability.

Each command takes effect at one moment between its beginning and its end; one without an answer may do so later, or
never. All histories that explain what has been seen are followed at once (Wing and Gong's algorithm, with the states
that cannot be told apart taken together). Every value is written once.
"""

import heapq
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from math import inf

EMPTY = 0
"""What a block has at first."""
_UNSEEN = -1
"""What nobody has read."""


class Kind(Enum):
    """What a host did, and what came of it."""

    READ = "reads"
    """``value`` was there."""
    WRITE = "writes"
    SWAP = "compares and writes"
    """``value``, as ``expected`` was there."""
    MISCOMPARE = "finds another value"
    """Than ``expected``."""


@dataclass(frozen=True, slots=True, eq=False)
class Operation:
    """``ended`` is infinite where nobody knows whether it was done; seconds of one clock."""

    who: str
    kind: Kind
    value: int
    expected: int
    began: float
    ended: float

    def after(self, before: int) -> int | None:
        """What the block has next; None: it cannot have been done when the block had ``before``."""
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
    """The first command whose answer no order explains; None: all is possible."""
    operations, unseen_since = _worth_following(list(history))
    events = sorted(
        [(each.began, 0, number) for number, each in enumerate(operations)]
        + [(each.ended, 1, number) for number, each in enumerate(operations) if each.ended != inf]
    )
    under_way: set[int] = set()
    # What the block has, and which of those under way have taken effect.
    possible: set[tuple[int, frozenset[int]]] = {(EMPTY, frozenset())}
    for _, ends, number in events:
        if not ends:
            under_way.add(number)
            continue
        possible = _with(possible, number, under_way, operations, unseen=operations[number].ended > unseen_since)
        if not possible:
            return operations[number]
        under_way.discard(number)
    return None


def _worth_following(operations: Sequence[Operation]) -> tuple[list[Operation], float]:
    """Without those that nobody answered, and whose value nobody saw; and when the first of them began.

    They would be too many. All that can come of them is that somebody finds another value than he expects.
    """
    seen = {each.value for each in operations if each.kind is Kind.READ}
    seen |= {each.expected for each in operations if each.kind is Kind.SWAP}
    unseen = [each for each in operations if each.ended == inf and each.value not in seen]
    return [each for each in operations if each not in unseen], min((each.began for each in unseen), default=inf)


def _with(
    possible: set[tuple[int, frozenset[int]]],
    number: int,
    under_way: set[int],
    operations: Sequence[Operation],
    *,
    unseen: bool,
) -> set[tuple[int, frozenset[int]]]:
    """The states in which ``number`` has been done; it is forgotten in them. ``passthrough_bytes``: any value may come between."""
    todo, known, done = list(possible), set(possible), set()
    while todo:
        value, effective = todo.pop()
        if number in effective:
            done.add((value, effective - {number}))
            continue
        if unseen and (state := (_UNSEEN, effective)) not in known:
            known.add(state)
            todo.append(state)
        for other in under_way - effective:
            after = operations[other].after(value)
            if after is not None and (state := (after, effective | {other})) not in known:
                known.add(state)
                todo.append(state)
    return done


def around(history: Iterable[Operation], wrong: Operation, count: int = 12) -> list[Operation]:
    """The last commands that began before the wrong one ended, for whoever has to find out why."""
    before = (each for each in history if each.began <= wrong.ended)
    return sorted(heapq.nlargest(count, before, key=lambda each: each.began), key=lambda each: each.began)
