"""The decoding of users' text: bytes to characters, and characters to a TOML document."""

import re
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
        fix = f'correct that line, and put text in quotes, as in "10G"; {example}'
        raise UserError(f"{where}: not TOML: {error}", fix=fix) from None
