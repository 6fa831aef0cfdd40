"""Codes that a test can compare with their names."""

import re
from enum import IntEnum


class NamedCode(IntEnum):
    """A code that equals its number and its name, in which case and punctuation do not matter.

    The comparison with any other text raises UserError, because ``!=`` would always be true. ``==`` costs a Python
    call, so the data path uses ``is``.
    """

    __hash__ = int.__hash__

    def __eq__(self, other: object) -> bool:
        # A subclass of str, such as a sense code, has a comparison of its own.
        return self._has_name(other) if type(other) is str else int.__eq__(self, other)

    def __ne__(self, other: object) -> bool:
        is_equal = self.__eq__(other)
        return is_equal if is_equal is NotImplemented else not is_equal

    def _has_name(self, text: str) -> bool:
        from storage_model.errors import UserError  # that module imports the sense keys

        if text and not any(normalise_words(text) == normalise_words(each.name) for each in type(self)):
            names = ", ".join(each.name.replace("_", " ") for each in type(self))
            raise UserError(f"{text!r} is not a name of {type(self).__name__}", fix=f"use one of {names}")
        return normalise_words(text) == normalise_words(self.name)


def normalise_words(name: str) -> str:
    """Reduce a name to its upper-case letters and digits, so that ``read_10`` equals ``READ(10)``."""
    return re.sub("[^A-Z0-9]", "", name.upper())
