"""The linearizability checker for a single block: it rejects exactly the impossible histories."""

from math import inf

import pytest

from tests.campaigns.chaos.active_active.history import Kind, Operation, first_impossible


def op(kind: Kind, value: int, began: float, ended: float, expected: int = -1) -> Operation:
    return Operation("host", kind, value, expected, began, ended)


READ = Kind.READ
WRITE = Kind.WRITE
SWAP = Kind.SWAP
MISCOMPARE = Kind.MISCOMPARE

POSSIBLE = {
    "read before any write": [op(READ, 0, 1, 2)],
    "a write, and a read of it": [op(WRITE, 1, 1, 2), op(READ, 1, 3, 4)],
    "concurrent reads see the old, then the new value": [op(WRITE, 1, 1, 5), op(READ, 0, 2, 3), op(READ, 1, 3, 4)],
    "two writes at once, in either order": [op(WRITE, 1, 1, 4), op(WRITE, 2, 1, 4), op(READ, 1, 5, 6)],
    "unanswered write is applied late": [op(WRITE, 1, 1, inf), op(READ, 0, 2, 3), op(READ, 1, 4, 5)],
    "unanswered write is never applied": [op(WRITE, 1, 1, inf), op(READ, 0, 9, 10)],
    "compared and written": [op(WRITE, 1, 1, 2), op(SWAP, 2, 3, 4, 1), op(READ, 2, 5, 6)],
    "miscompare caused by an unanswered write": [op(WRITE, 1, 1, inf), op(MISCOMPARE, 2, 2, 3, 0), op(READ, 0, 1, 9)],
    "one of two concurrent swaps wins": [op(SWAP, 1, 1, 4, 0), op(MISCOMPARE, 2, 1, 4, 0), op(READ, 1, 5, 6)],
}

IMPOSSIBLE = {
    "an acknowledged write is gone": [op(WRITE, 1, 1, 2), op(READ, 0, 3, 4)],
    "an old value comes back": [op(WRITE, 1, 1, 2), op(WRITE, 2, 3, 4), op(READ, 2, 5, 6), op(READ, 1, 7, 8)],
    "a value that was seen is gone": [op(WRITE, 1, 1, 9), op(READ, 1, 2, 3), op(READ, 0, 4, 5)],
    "read of a value that was never written": [op(READ, 7, 1, 2)],
    "two swaps of the same value both win": [op(SWAP, 1, 1, 4, 0), op(SWAP, 2, 1, 4, 0)],
    "miscompare without any write": [op(MISCOMPARE, 1, 1, 2, 0)],
    "miscompare before the first write": [op(MISCOMPARE, 2, 1, 2, 0), op(WRITE, 1, 3, inf)],
    "write is applied twice": [op(WRITE, 1, 1, inf), op(READ, 1, 2, 3), op(WRITE, 2, 4, 5), op(READ, 1, 6, 7)],
}


@pytest.mark.parametrize("name", POSSIBLE)
def test_linearizable_history_is_accepted(name: str) -> None:
    assert first_impossible(POSSIBLE[name]) is None


@pytest.mark.parametrize("name", IMPOSSIBLE)
def test_non_linearizable_history_is_rejected(name: str) -> None:
    assert first_impossible(IMPOSSIBLE[name]) is not None
