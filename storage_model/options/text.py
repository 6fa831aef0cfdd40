"""The decoding of users' text: bytes to characters, and characters to a TOML document."""

import re
import unicodedata
from typing import Any

from storage_model.errors import UserError


def decode_text(data: bytes, errors: str = "strict") -> str:
    """Decode UTF-8, or the encoding that a byte order mark names, and end each line with LF.

    ``errors`` is an error handler of ``bytes.decode``. Raises UnicodeDecodeError.
    """
    import webencodings  # most commands read no file, and would start 2 ms later

    text: str = webencodings.decode(data, webencodings.UTF8, errors)[0]
    return re.sub("\r\n?", "\n", text)


def parse_toml(text: str, where: str, example: str) -> dict[str, Any]:
    """Parse the file ``where``. ``example`` is the advice on how a valid file looks.

    Raises UserError with the position of the error. It never has the line, which may hold a secret.
    """
    import tomllib  # most commands read no TOML, and would start 4 ms later

    try:
        return tomllib.loads(text)
    except (ValueError, RecursionError) as error:  # RecursionError: deep nesting; ValueError: also a huge integer
        # The parser's own copy of the text has the line endings that its position refers to.
        character = error.doc[error.pos : error.pos + 1] if isinstance(error, tomllib.TOMLDecodeError) else ""
        if character != "\n" and not (character.isascii() and character.isprintable()):
            name = f"U+{ord(character):04X} {unicodedata.name(character, '')}".rstrip()
            raise UserError(f"{where}: not TOML: {error}, where it has {name}", fix="type that line again") from None
        fix = f'correct that line, and put text in quotes, as in "10G"; {example}'
        raise UserError(f"{where}: not TOML: {error}", fix=fix) from None
