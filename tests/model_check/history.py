"""What hosts have seen of one block: is there an order in which one disk could have answered so? (Linearizability)

Decided as it happens, by keeping every explanation that is left. An *explanation* is the value that the block has, and
of each command that is not over whether it has been carried out, and with which result.
"""

from collections.abc import Iterable
from typing import NamedTuple

READ, WRITE, COMPARE = "READ", "WRITE", "COMPARE AND WRITE"
GOOD, MISCOMPARE = 1, 0


class Operation(NamedTuple):
    """``number`` is what it writes. COMPARE AND WRITE expects the value ``expected``.

    ``given_up``: its host has heard nothing, or that it may be tried again. So it may yet be carried out, once.
    """

    number: int
    kind: str
    expected: int = 0
    result: int | None = None
    """None: it was not carried out."""
    given_up: bool = False


Explanation = tuple[int, tuple[Operation, ...]]


class Histories:
    """Each set of explanations has a number; 0 is that of an untouched block, and there is none for the empty set."""

    def __init__(self) -> None:
        self._numbers: dict[frozenset[Explanation], int] = {}
        self._sets: list[frozenset[Explanation]] = []
        self._number([(0, ())])

    def begin(self, history: int, operation: Operation) -> int:
        """A host sends a command."""
        return self._number((value, (*others, operation)) for value, others in self._sets[history])

    def end(self, history: int, number: int, result: int) -> int | None:
        """Its host was answered: with the value read, or GOOD, or MISCOMPARE. None: no disk could answer so."""
        left = []
        for value, operations in self._sets[history]:
            mine = next(each for each in operations if each.number == number)
            if mine.result == result:
                left.append((value, tuple(each for each in operations if each is not mine)))
        return self._number(left) if left else None

    def give_up(self, history: int, number: int) -> int:
        """Its host does not know what became of it."""
        return self._number(
            (value, tuple(_given_up(each) if each.number == number else each for each in operations))
            for value, operations in self._sets[history]
        )

    def forget(self, history: int, number: int) -> int:
        """Its host has tried again, and that is done: it must not be carried out any more."""
        return self._number(
            (value, tuple(each for each in operations if each.number != number))
            for value, operations in self._sets[history]
        )

    def values(self, history: int) -> set[int]:
        """What a read could find now."""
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
    """Nobody asks any more for the result of what was given up, and a read changes nothing."""
    over = [each for each in operations if each.given_up and (each.result is not None or each.kind == READ)]
    return tuple(each for each in operations if each not in over) if over else operations


def _carried_out(value: int, operation: Operation) -> tuple[int, Operation]:
    if operation.kind == READ:
        return value, operation._replace(result=value)
    if operation.kind == COMPARE and value != operation.expected:
        return value, operation._replace(result=MISCOMPARE)
    return operation.number, operation._replace(result=GOOD)
