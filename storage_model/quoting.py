"""The form in which a value from a user, a host or the peer is shown: as one line, without terminal escapes.

Errors, log lines, the blocks of a command's output and metrics escape their whole text, so no caller can forget it.
"""

import re

MAX_VALUE_LENGTH = 80
_CONTROLS = re.compile("[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff\ufeff]")
"""Control codes, line separators, changes of the writing direction, surrogates and the byte order mark."""


def escape_controls(text: str) -> str:
    r"""Return ``text`` with an escape for each control character. A newline, for example, becomes ``\n``.

    The result can be encoded as UTF-8, even if ``text`` is a file name that cannot. Beyond ASCII, the escapes are valid
    in TOML, for ``config show``. The spaces and joiners of other scripts stay, so that a path can be pasted.
    """
    return _CONTROLS.sub(lambda found: ascii(found[0])[1:-1] if found[0].isascii() else f"\\u{ord(found[0]):04x}", text)


def shorten(text: str, max_length: int = MAX_VALUE_LENGTH) -> str:
    """Escape ``text``, and end it with "..." at ``max_length`` characters."""
    shown = escape_controls(text[: max_length + 1])
    return shown if len(shown) <= max_length else f"{shown[: max_length - 3]}..."


def quote(text: str) -> str:
    """Return ``text`` shortened and in quotes, for a message that rejects it."""
    return f"'{shorten(text)}'"
