"""The recognition of a mistyped command or option.

A similar word is not enough, because it can mean the opposite: ``recover`` is similar to ``remove``, and ``--secure``
to ``--insecure``. So a word must be one keystroke away from its correction, or be the start of it.
"""

from collections.abc import Iterable

_MIN_TYPED_LETTERS = 3


def _squeeze(word: str) -> str:
    """Return ``word`` in lower case, without hyphens and underscores."""
    return word.lower().replace("-", "").replace("_", "")


def find_corrections(word: str, known: Iterable[str]) -> list[str]:
    """Return the ``known`` words of which ``word`` is a typing error or an abbreviation."""
    typed = _squeeze(word)
    if len(typed) < _MIN_TYPED_LETTERS:
        return []
    return [each for each in known if _is_one_keystroke_away(typed, _squeeze(each)) or _abbreviates(typed, each)]


def _abbreviates(typed: str, word: str) -> bool:
    """Return True if ``typed`` is the start of ``word``. A whole first part has its own meaning, as in --keep-wwid."""
    return _squeeze(word).startswith(typed) and typed != word.lstrip("-").partition("-")[0]


def _is_one_keystroke_away(typed: str, word: str) -> bool:
    """Return True if one letter after the first is added, missing, wrong, or swapped with the next."""
    same = next((index for index, (a, b) in enumerate(zip(typed, word, strict=False)) if a != b), None)
    if same is None:
        return abs(len(typed) - len(word)) <= 1

    rest = typed[same:]
    wanted = word[same:]
    is_swapped = rest[:2] == wanted[:2][::-1] and rest[2:] == wanted[2:]
    is_added = rest[1:] == wanted
    is_missing = rest == wanted[1:]
    is_wrong = rest[1:] == wanted[1:]
    return is_swapped or (same > 0 and (is_added or is_missing or is_wrong))
