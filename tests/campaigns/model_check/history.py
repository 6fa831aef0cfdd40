"""Online linearizability checker for one block.

It tracks every *explanation* that is consistent with the results so far. An explanation consists of the block's value
and, for each unfinished command, whether it has taken effect and with which result.
"""

from collections.abc import Iterable
from typing import NamedTuple

READ = "READ"
WRITE = "WRITE"
COMPARE = "COMPARE AND WRITE"
GOOD = 1
MISCOMPARE = 0


class Operation(NamedTuple):
    """One command. ``number`` identifies it and is the value written; COMPARE AND WRITE expects ``expected``.

    ``given_up`` means that the host got no response or a retryable error, so the command may still take effect once.
    """

    number: int
    kind: str
    expected: int = 0
    result: int | None = None
    """None until the command has taken effect."""
    given_up: bool = False


type Explanation = tuple[int, tuple[Operation, ...]]


class Histories:
    """Numbered, non-empty sets of explanations. History 0 is that of an untouched block."""

    def __init__(self) -> None:
        self._numbers: dict[frozenset[Explanation], int] = {}
        self._sets: list[frozenset[Explanation]] = []
        self._number([(0, ())])

    def begin(self, history: int, operation: Operation) -> int:
        """Return the history after a host sends a command."""
        return self._number((value, (*others, operation)) for value, others in self._sets[history])

    def end(self, history: int, number: int, result: int | None) -> int | None:
        """Return the history after a command completes, or None if its result is not linearizable.

        ``result`` is the value read, GOOD or MISCOMPARE, or None for a command that must not have taken effect.
        """
        left = []
        for value, operations in self._sets[history]:
            mine = next(each for each in operations if each.number == number)
            if mine.result == result:
                left.append((value, tuple(each for each in operations if each is not mine)))
        return self._number(left) if left else None

    def give_up(self, history: int, number: int) -> int:
        """Return the history after a host abandons a command without learning its result."""
        return self._number(
            (value, tuple(_given_up(each) if each.number == number else each for each in operations))
            for value, operations in self._sets[history]
        )

    def forget(self, history: int, number: int) -> int:
        """Return the history in which an abandoned command can no longer take effect, because its retry completed."""
        return self._number(
            (value, tuple(each for each in operations if each.number != number))
            for value, operations in self._sets[history]
        )

    def values(self, history: int) -> set[int]:
        """Return the values that a read could return now."""
        return {value for value, _ in self._sets[history]}

    def _number(self, explanations: Iterable[Explanation]) -> int:
        todo = [(value, _without_past(operations)) for value, operations in explanations]
        found = set(todo)
        while todo:
            value, operations = todo.pop()
            for place, each in enumerate(operations):
                if each.result is None:
                    after, done = _carried_out(value, each)
                    later = after, _without_past((*operations[:place], done, *operations[place + 1 :]))
                    if later not in found:
                        found.add(later)
                        todo.append(later)
        key = frozenset(found)
        number = self._numbers.get(key)
        if number is None:
            number = self._numbers[key] = len(self._sets)
            self._sets.append(key)
        return number


def _given_up(operation: Operation) -> Operation:
    return operation._replace(given_up=True)


def _without_past(operations: tuple[Operation, ...]) -> tuple[Operation, ...]:
    """Drop abandoned operations that no longer matter: reads, and those that have already taken effect."""
    over = [each for each in operations if each.given_up and (each.result is not None or each.kind == READ)]
    return tuple(each for each in operations if each not in over) if over else operations


def _carried_out(value: int, operation: Operation) -> tuple[int, Operation]:
    if operation.kind == READ:
        return value, operation._replace(result=value)
    if operation.kind == COMPARE and value != operation.expected:
        return value, operation._replace(result=MISCOMPARE)
    return operation.number, operation._replace(result=GOOD)
