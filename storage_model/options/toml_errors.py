"""The message for a file that is not TOML."""

import re

from storage_model.errors import UserError

_MAX_QUOTED_CHARACTERS = 100
_UNQUOTED_VALUE = re.compile(r"([a-z_.]+)\s*=\s*([^\s\"'\[{#=][^\"'#\\]*?)\s*(#.*)?")
_STATEMENT = re.compile(r"[\[<].*|[a-z_.-]+\s*[=:]\s*[^\s=].*")
_SECRET = re.compile(r"secret|pass|token|key|chap|mutual|user|@|p[vw]1", re.IGNORECASE)
_LONG_WORD = re.compile(r"[=:]\s*[\"']?(?!/|iqn\.|iscsi:|[0-9]+\.[0-9]+\.)[^\s\"'\[].{11}")
"""A value that is long enough for a CHAP secret under a misspelled key, and is not a path, a name or an address."""


def explain_toml_error(error: Exception, text: str, source: str, fix: str) -> UserError:
    """Return the error for the file ``source``. It quotes the offending line of ``text``, unless that may be secret."""
    position = re.search(r"\(at line ([0-9]+),", str(error))
    lines = text.split("\n")
    line = lines[min(int(position[1]), len(lines)) - 1].strip() if position else ""

    is_statement = len(line) <= _MAX_QUOTED_CHARACTERS and line.isprintable() and _STATEMENT.fullmatch(line)
    is_quotable = is_statement and not (_SECRET.search(line) or _LONG_WORD.search(line))
    quotation = f": {line!r}" if is_quotable else ""

    is_bad_value = str(error).startswith(("Invalid value", "Expected newline"))
    if is_bad_value and (unquoted := _UNQUOTED_VALUE.fullmatch(line[:_MAX_QUOTED_CHARACTERS])):
        fix = "put the value in quotes" + (f': {unquoted[1]} = "{unquoted[2]}"' if is_quotable else "")
    return UserError(f"{source}: not TOML: {error}{quotation}", fix=fix)
