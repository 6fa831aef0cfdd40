"""The unit in which formats are described and compared."""

from typing import NamedTuple


class Fact(NamedTuple):
    """One line. It is a compatible change to add an optional fact, or all facts of an owner that is not strict."""

    owner: str
    text: str
    is_optional: bool = False
    is_strict: bool = True
