"""The checker refuses what cannot have happened to one block, and nothing else."""

from math import inf

import pytest

from tests.chaos.stretched.history import Kind, Operation, first_impossible


def did(kind: Kind, value: int, began: float, ended: float, expected: int = -1) -> Operation:
    return Operation("host", kind, value, expected, began, ended)


READ, WRITE, SWAP, MISCOMPARE = Kind.READ, Kind.WRITE, Kind.SWAP, Kind.MISCOMPARE

POSSIBLE = {
    "nothing yet": [did(READ, 0, 1, 2)],
    "a write, and a read of it": [did(WRITE, 1, 1, 2), did(READ, 1, 3, 4)],
    "a read beside a write sees either": [did(WRITE, 1, 1, 5), did(READ, 0, 2, 3), did(READ, 1, 3, 4)],
    "two writes at once, in either order": [did(WRITE, 1, 1, 4), did(WRITE, 2, 1, 4), did(READ, 1, 5, 6)],
    "without an answer, and done late": [did(WRITE, 1, 1, inf), did(READ, 0, 2, 3), did(READ, 1, 4, 5)],
    "without an answer, and never done": [did(WRITE, 1, 1, inf), did(READ, 0, 9, 10)],
    "compared and written": [did(WRITE, 1, 1, 2), did(SWAP, 2, 3, 4, 1), did(READ, 2, 5, 6)],
    "another value, of which nobody was told": [did(WRITE, 1, 1, inf), did(MISCOMPARE, 2, 2, 3, 0), did(READ, 0, 1, 9)],
    "one of two that compare with the same": [did(SWAP, 1, 1, 4, 0), did(MISCOMPARE, 2, 1, 4, 0), did(READ, 1, 5, 6)],
}

IMPOSSIBLE = {
    "an acknowledged write is gone": [did(WRITE, 1, 1, 2), did(READ, 0, 3, 4)],
    "an old value comes back": [did(WRITE, 1, 1, 2), did(WRITE, 2, 3, 4), did(READ, 2, 5, 6), did(READ, 1, 7, 8)],
    "a value that was seen is gone": [did(WRITE, 1, 1, 9), did(READ, 1, 2, 3), did(READ, 0, 4, 5)],
    "nobody has written it": [did(READ, 7, 1, 2)],
    "two have compared with the same": [did(SWAP, 1, 1, 4, 0), did(SWAP, 2, 1, 4, 0)],
    "found another value where nobody else was": [did(MISCOMPARE, 1, 1, 2, 0)],
    "another value, before anybody wrote": [did(MISCOMPARE, 2, 1, 2, 0), did(WRITE, 1, 3, inf)],
    "done twice": [did(WRITE, 1, 1, inf), did(READ, 1, 2, 3), did(WRITE, 2, 4, 5), did(READ, 1, 6, 7)],
}


@pytest.mark.parametrize("name", POSSIBLE)
def test_possible(name: str) -> None:
    assert first_impossible(POSSIBLE[name]) is None


@pytest.mark.parametrize("name", IMPOSSIBLE)
def test_impossible(name: str) -> None:
    assert first_impossible(IMPOSSIBLE[name]) is not None
