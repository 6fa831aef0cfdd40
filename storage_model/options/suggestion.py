"""Spelling suggestions for error messages."""

import difflib
from collections.abc import Iterable


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Return the suffix ``: did you mean X?`` with the closest match for ``word``, or "" if none is close."""
    found = difflib.get_close_matches(word, list(known), 1, 0.7)
    return f": did you mean {found[0]}?" if found else ""
