"""What somebody may have meant who misspelt a word."""

import difflib
from collections.abc import Iterable


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """The end of a sentence about ``word``: empty where nothing known is like it."""
    found = difflib.get_close_matches(word, list(known), 1, 0.7)
    return f": did you mean {found[0]}?" if found else ""
