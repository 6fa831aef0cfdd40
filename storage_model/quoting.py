"""The form in which a value from a user, a host or the peer is shown: as one line, without terminal escapes.

Errors, log lines, the blocks of a command's output and metrics escape their whole text, so no caller can forget it.
"""

MAX_VALUE_LENGTH = 80


def escape_controls(text: str) -> str:
    r"""Return ``text`` with Python's escapes for all that is not printable. A newline, for example, becomes ``\n``.

    The result can be encoded as UTF-8, even if ``text`` is a file name that cannot.
    """
    if text.isprintable():
        return text
    return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)


def shorten(text: str, max_length: int = MAX_VALUE_LENGTH) -> str:
    """Escape ``text``, and end it with "..." at ``max_length`` characters."""
    shown = escape_controls(text[: max_length + 1])
    return shown if len(shown) <= max_length else f"{shown[: max_length - 3]}..."


def quote(text: str) -> str:
    """Return ``text`` shortened and in quotes, for a message that rejects it."""
    return f"'{shorten(text)}'"
