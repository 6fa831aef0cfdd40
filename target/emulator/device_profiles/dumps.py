"""A strict reader of hexadecimal dumps, as sg3_utils, ``hexdump -C``, ``xxd`` and ``pairvol capture`` print them.

A dump has either rows with offsets, or only digits. The spacing of a row separates its offset and its ASCII column from
its bytes, so a row whose spacing has changed is rejected.
"""

import re

from storage_model.errors import UserError
from storage_model.quoting import quote

_MAX_BYTES = 1 << 20
_FIX = (
    "paste only the output of sg3_utils with -HHH, of hexdump -C or of xxd; keep its spaces, and delete shell prompts"
    " and e-mail quoting"
)

_BYTE = "[0-9a-f]{2}"
_HALF_ROW = rf"{_BYTE}( {_BYTE}){{0,7}}"
_PAIRS = rf"(?P<bytes>{_HALF_ROW}(  ?{_HALF_ROW})?)"
_WORD = f"{_BYTE}({_BYTE})?"  # longer words may be the little-endian ones of xxd -e
_ROWS = (
    re.compile(rf"(?P<offset>[0-9a-f]{{2,4}}) {{3,}}{_PAIRS}(   .*)?", re.IGNORECASE),  # sg3_utils
    re.compile(rf"(?P<offset>[0-9a-f]{{8}})  {_PAIRS}( +\|.*)?", re.IGNORECASE),  # hexdump -C
    re.compile(rf"(?P<offset>[0-9a-f]{{7,8}}): (?P<bytes>{_WORD}( {_WORD})*)(  .*)?", re.IGNORECASE),  # xxd
)
_FINAL_OFFSET = re.compile(r"(?P<offset>[0-9a-f]{8})(?P<bytes>)")
_REPETITION = "*"

_HEADING = re.compile(r"\bVPD (page|INQUIRY)|peripheral_type: |^Peripheral device type: ")
"""The lines that sg3_utils prints above the bytes."""
_ATA_WORDS = re.compile(rf"(?<= {_BYTE}\n\n)([0-9a-f]{{4}}( [0-9a-f]{{4}}){{7}}(\n|$)){{32}}")
"""The input for hdparm that ``sg_vpd --all -HHH`` prints after other pages, in place of the ATA Information page."""


def read_dump(text: str, where: str) -> bytes:
    """Return the bytes of the dump in ``text``. Raises UserError, which names the first line that is not understood."""
    lines = _list_lines(re.sub(r"[^\S\x00-\x7f]", " ", text))  # web pages and HTML mail have no-break spaces
    if not lines:
        raise UserError(f"{where} has no hexadecimal dump", fix="paste one, or omit the key")
    if any(map(_match_row, lines.values())):
        return _read_rows(lines, where)
    return _read_digits(lines, where)


def _list_lines(text: str) -> dict[int, str]:
    """Return the lines by their number, without comments, empty lines and headings."""
    lines: dict[int, str] = {}
    text = _ATA_WORDS.sub("\n" * 32, "\n".join(map(str.strip, text.splitlines())))
    for number, full_line in enumerate(text.splitlines(), 1):
        line = full_line.partition("#")[0].strip()
        if line.startswith("Peripheral device type: "):
            lines.pop(number - 1, None)  # sg_opcodes prints the disk's names above it
        if _match_row(line) or (line and not _HEADING.search(line)):
            lines[number] = line
    return lines


def _match_row(line: str) -> re.Match[str] | None:
    return next((match for row in _ROWS if (match := row.fullmatch(line))), None)


def _read_rows(lines: dict[int, str], where: str) -> bytes:
    """Read rows with offsets. These start again at 0 for each page of ``sg_vpd --all``."""
    data = bytearray()
    page_start = 0
    row = b""
    is_repeated = False
    for number, line in lines.items():
        if line == _REPETITION and row:
            is_repeated = True
            continue
        match = _match_row(line) or _FINAL_OFFSET.fullmatch(line)
        if match is None:
            raise _reject(where, number, line, "is not a row with an offset")

        offset = int(match["offset"], 16)
        if is_repeated and page_start + offset <= _MAX_BYTES:
            data += row * ((page_start + offset - len(data)) // len(row))
        elif offset == 0 and match["bytes"]:
            page_start = len(data)
        if page_start + offset != len(data):
            raise _reject(where, number, line, f"does not have the offset {len(data) - page_start:02x}")

        row = bytes.fromhex(match["bytes"])
        data += row
        is_repeated = False

    if is_repeated:
        raise _reject(where, max(lines), _REPETITION, "lacks the offset after it")
    return bytes(data)


def _read_digits(lines: dict[int, str], where: str) -> bytes:
    data = bytearray()
    for number, line in lines.items():
        try:
            data += bytes.fromhex(line)
        except ValueError:
            raise _reject(where, number, line, "is not hexadecimal") from None

    first, *later = lines
    if later and _have_offsets(lines[first], lines[later[0]]):
        raise _reject(where, first, lines[first], "seems to start with an offset")
    return bytes(data)


def _have_offsets(line: str, next_line: str) -> bool:
    """Return True if two lines of digits could be the first rows of another program, or rows with collapsed spaces."""
    offset, *groups = line.split()
    row_bytes = len("".join(groups)) // 2
    next_offset = next_line.split()[0].lstrip("0")
    is_first_row = int(offset, 16) == 0 and row_bytes in (8, 16, 32)
    return is_first_row and next_offset in (f"{row_bytes:x}", f"{row_bytes:d}", f"{row_bytes:o}")


def _reject(where: str, number: int, line: str, problem: str) -> UserError:
    return UserError(f"{where}: line {number}: {quote(line)} {problem}", fix=_FIX)
