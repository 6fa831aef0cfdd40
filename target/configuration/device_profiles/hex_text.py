"""Hexadecimal text, as the programs of sg3_utils write it with ``-H`` to ``-HHHH``, and read it with ``--inhex``."""

import re

from storage_model.errors import UserError

_BYTE = "[0-9A-Fa-f]{2}"
_DUMP_LINE = re.compile(rf"\s*[0-9a-f]{{2,8}} {{3,}}({_BYTE}(?:  ?{_BYTE}){{0,15}})(?: {{3}}.*|\s*)")
"""An offset, up to 16 bytes, and possibly the same bytes as ASCII."""


def parse_hex(text: str, where: str) -> bytes:
    """Return the bytes of ``text``, in which ``#`` starts a comment. Raises UserError, prefixed with ``where``."""
    data = bytearray()
    for line in text.splitlines():
        try:
            data += bytes.fromhex(_strip(line))
        except ValueError:
            fix = "write each byte as two digits, and start a comment with #"
            if re.fullmatch(r"\S*[./]\S+", text):
                fix = "to name a hex file, append _file to the key"
            raise UserError(f"{where}: {line.strip()[:60]!r} is not hexadecimal", fix=fix) from None
    if not data:
        raise UserError(f"{where} has no hexadecimal data", fix="run the sg3_utils program with -HHHH, or omit the key")
    return bytes(data)


def remove_headings(output: str) -> str:
    """Return a program's ``output`` without the lines in which most words are not bytes."""

    def is_data(line: str) -> bool:
        words = _strip(line).split()
        return 2 * sum(bool(re.fullmatch(_BYTE, word)) for word in words) > len(words)

    return "\n".join(filter(is_data, output.splitlines()))


def _strip(line: str) -> str:
    dump = _DUMP_LINE.fullmatch(line)
    return dump[1] if dump else line.partition("#")[0].replace(",", " ")
