"""The shell commands that pairvol prints, for POSIX sh.

Root pastes these commands, and hosts and the peer choose some of their values. So :func:`format_command` builds each
one that has a value, which the architecture rule ``commands_are_quoted`` checks.
"""

import shlex
import string
from collections.abc import Iterable
from typing import LiteralString

from storage_model.quoting import escape_controls


def format_command(template: LiteralString, /, *values: object, **named_values: object) -> str:
    """Fill in ``template`` like ``str.format``, but quote each value as one word, and a list or tuple as several.

    The template may have prose around the command, as in ``"first run multipath -a {}"``. Never put a field in quotes.

    A value that starts with "-" gets the prefix "./", because quotes would not stop it from acting as an option. A path
    then names the same file, and the command rejects any other name. ``{:option}`` omits that prefix. Use it for our
    own options, and for an option's argument that may start with "-", such as a secret.
    """
    return _QuotingFormatter().vformat(template, values, named_values)


def join_lines(lines: Iterable[str]) -> str:
    """Join commands, comments and prose for pasting, so that no value in one of the ``lines`` starts another."""
    return "\n".join(map(escape_controls, lines))


class _QuotingFormatter(string.Formatter):
    def format_field(self, value: object, format_spec: str) -> str:
        assert format_spec in ("", "option"), format_spec
        if type(value) is list or type(value) is tuple:  # a NamedTuple, such as Address, is one word
            return " ".join(self.format_field(each, format_spec) for each in value)

        word = str(value)
        if word.startswith("-") and format_spec != "option":
            word = f"./{word}"
        return _quote(word)


def _quote(word: str) -> str:
    """Return printable text that the shell expands to ``word``, without any NUL or final newline."""
    if word.isprintable():
        return shlex.quote(word)

    # A terminal acts on a control character even within quotes, and dash lacks $'...'.
    try:
        data = word.encode(errors="surrogateescape")  # a file name need not be UTF-8
    except UnicodeEncodeError:
        data = word.encode(errors="replace")
    escaped = "".join(chr(byte) if bytes([byte]).isalnum() else f"\\{byte:03o}" for byte in data)
    return f"\"$(printf '{escaped}')\""
