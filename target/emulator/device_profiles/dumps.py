"""The dumps in pasted text: tables with an offset column, and runs of lines that have only bytes.

If the text allows several readings, such as both byte orders of 16-bit words, a dump has all
of them, and ``replies.py`` decides by their contents.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import accumulate, pairwise

from storage_model.standards.scsi_cdb import cdb_length
from target.emulator.device_profiles.dump_lines import MAX_LABEL_LENGTH, Line, find_character_rows, parse_line

MAX_DUMP_BYTES = 1 << 17
_MAX_REPEATED_BYTES = 1 << 17
"""The most bytes that all ``*`` lines of a text stand for."""
PLAIN_FORMS = ("hexadecimal bytes", "hexadecimal big-endian words")
_MASK_FILL = "30"
_ROW_BYTES = (8, 16, 32)
_MIN_ADDRESS = 0x100
"""A table that starts at or above this offset shows addresses in memory. Below it, its first lines are missing."""
_OD_OFFSET_DIGITS = 7
_OCTAL_BYTES = {3: 1, 6: 2}
"""The bytes in a word of od's octal formats, by its digits."""
COMMAND_LINE = re.compile(r"[#$] (sudo )?[\w./]*\b(sg_[a-z]+|hexdump|xxd|od|cat) ")
"""A command after a prompt. After root's, it would otherwise pass for a comment."""
_CDB_LABEL = re.compile(r"(?i)\b(cdb|cmd|command)\b[^a-z]*(hex\W*)?$|\[[a-z][^\]]*:\s*$|\bsg_raw ")


@dataclass(frozen=True, slots=True)
class Reading:
    """One interpretation of a dump. ``headings`` has the text above each row, by the position of its first byte."""

    form: str
    data: bytes
    headings: dict[int, str]

    def cut(self, start: int, end: int) -> "Reading":
        """Return the rows from byte ``start`` to byte ``end``."""
        headings = {at - start: heading for at, heading in self.headings.items() if start <= at < end}
        return Reading(self.form, self.data[start:end], headings)


@dataclass(frozen=True, slots=True)
class Dump:
    """Consecutive lines of data. ``problem`` says why their bytes are unreliable, or is ""."""

    place: str
    heading: str
    readings: tuple[Reading, ...]
    problem: str
    is_cdb: bool
    has_masked_bytes: bool


@dataclass(slots=True)
class _Row:
    line: Line
    cells: list[str]
    heading: str


@dataclass(slots=True)
class _Block:
    """A dump that is being read. ``radixes`` are the bases that fit all offsets so far; a plain run has none."""

    rows: list[_Row]
    radixes: list[int] = field(default_factory=list)
    problem: str = ""
    is_repeating: bool = False
    padding_bytes: int = 0
    repeated_bytes: int = 0
    """The bytes that a ``*`` before the latest line stands for."""

    @property
    def is_cdb(self) -> bool:
        first = self.rows[0]
        length = _count_bytes(first.cells)
        if len(self.rows) > 1 or not 6 <= length <= 16 or not re.fullmatch("[0-9a-f]{2}", first.cells[0]):
            return False
        above = first.heading.strip().rpartition("\n")[2]
        before = first.line.text[: first.line.words[0].start] if first.line.label else above
        label = _CDB_LABEL.search(before[-MAX_LABEL_LENGTH:])
        return label is not None and ("cdb" in label[0].lower() or length == cdb_length(int(first.cells[0], 16)))

    def extend_table(self, line: Line, heading: str, max_repeated_bytes: int) -> bool:
        """Add ``line`` to this table and return True, if its offset follows that of the last row.

        A table is a dump with an offset column, as from od or hexdump. These programs print * in place of repeated
        rows, which may stand for ``max_repeated_bytes`` at most. They end with a line that has no cells, only the total
        length as its offset. ``heading`` is the text above ``line``.
        """
        last = self.rows[-1]
        row_bytes = _count_bytes(last.cells)
        cells = line.list_cells()
        if not cells and len(line.words[0].digits) < len(last.line.words[0].digits):
            return False  # a lone number with too few digits for the final offset

        # A step is the distance in bytes from the last row's offset to this line's. The radix of the offsets is
        # unknown, so keep each radix that gives a possible step.
        possible = self._list_possible_steps(max_repeated_bytes, is_final=not cells)
        steps = {radix: step for radix in self.radixes if (step := _subtract(line, last.line, radix)) in possible}
        if not steps:
            return False

        step, *others = set(steps.values())
        if others and self.is_repeating:
            self.problem = f"line {line.number}: the offset after * may be octal, decimal or hexadecimal"
        if len(self.rows) * row_bytes + step > MAX_DUMP_BYTES:
            return False

        # Append the rows that a * stands for, and then the line itself.
        self.rows += [_Row(last.line, last.cells, "")] * ((step - 1) // row_bytes)
        if cells:
            self.rows.append(_Row(line, cells, heading))
        self.radixes = list(steps)
        self.repeated_bytes = max(step - row_bytes, 0)
        self.padding_bytes = 0 if cells else -step % row_bytes
        self.is_repeating = False
        return True

    def _list_possible_steps(self, max_repeated_bytes: int, *, is_final: bool) -> range:
        """Return the numbers of bytes by which the next offset may exceed that of the last row."""
        cells = self.rows[-1].cells
        row_bytes = _count_bytes(cells)
        if self.is_repeating:  # only the final offset may end inside a copy of the row
            return range(row_bytes, row_bytes + max_repeated_bytes + 1, 1 if is_final else row_bytes)
        max_padding = _count_bytes(cells[-1:]) - 1 if is_final else 0  # the program pads an incomplete last word
        return range(row_bytes - max_padding, row_bytes + 1)

    def is_ahead(self, line: Line) -> bool:
        """Return True if ``line`` looks like a later row of this table, so that rows or bytes are missing before it."""
        last = self.rows[-1].line
        if len(line.words) < 2 or line.label != last.label or len(line.words[0].digits) < len(last.words[0].digits):
            return False
        step = _subtract(line, last, 16)
        is_similar = line.has_offset or len(line.words) == len(last.words) or step in _ROW_BYTES
        return is_similar and 0 < step <= MAX_DUMP_BYTES and not step % 8

    def finish(self, typos: Mapping[int, str]) -> Dump:
        first = self.rows[0].line.number
        last = self.rows[-1].line.number
        readings = tuple(self._list_readings())
        typo = next((typos[row.line.number] for row in self.rows if row.line.number in typos), "")
        problem = typo or self.problem or self._find_lost_word()
        if not readings:
            problem = problem or f"line {first}: a word has an odd number of digits"
        is_masked = any("x" in cell for row in self.rows for cell in row.cells)
        place = f"line {first}" if first == last else f"lines {first}-{last}"
        return Dump(place, self.rows[0].heading, readings, problem, self.is_cdb, is_masked)

    def _find_lost_word(self) -> str:
        lines = {row.line.number: row.line for row in self.rows if self.radixes}
        for number, line in lines.items():
            if word := line.find_lost_word():
                return f"line {number}: the bytes from {word!r} on are not understood"
        return ""

    def _list_readings(self) -> Iterator[Reading]:
        """Yield each way to read the words of this dump as bytes: octal, or else hexadecimal and decimal.

        A cell is the digits of one word. ``_read_words`` replaces the {} in each description with the unit and byte
        order.
        """
        rows = [row.cells for row in self.rows]
        cells = [cell for row in rows for cell in row]
        width = len(cells[0])
        is_uniform = len(cells) > 1 and all(len(cell) == width for cell in cells[:-1]) and len(cells[-1]) <= width
        suffix = " with offsets" if self.radixes else ""

        # Words of 3 or 6 octal digits are od's formats, and get no other reading.
        if is_uniform and width in _OCTAL_BYTES and re.fullmatch("[0-7]+", "".join(cells)):
            word_bytes = _OCTAL_BYTES[width]
            if all(int(cell, 8) < 256**word_bytes for cell in cells):
                rows = [[f"{int(cell, 8):0{2 * word_bytes}x}" for cell in row] for row in rows]
                yield from self._read_words(rows, f"octal {{}}{suffix}", word_bytes)
                return

        if all(len(cell) == 1 or not len(cell) % 2 for cell in cells):
            # xxd groups the bytes in pairs, but never swaps them.
            is_xxd = width == 4 and self.rows[0].line.words[0].has_colon
            word_bytes = width // 2 if is_uniform and width in (4, 8, 16) and not is_xxd else 1
            yield from self._read_words(rows, f"hexadecimal {{}}{suffix}", word_bytes)
            # In a single row, a leading 00 may also be the offset of up to 16 bytes.
            if not self.radixes and len(rows) == 1 and cells[0] == "00" and 1 < len(cells) <= 17:
                yield from self._read_words([cells[1:]], "hexadecimal {} with an offset", 1)

        # Programs do not pad decimal bytes, and every reply has a zero in its header.
        is_decimal = all(re.fullmatch("0|[1-9][0-9]{0,2}", cell) and int(cell) < 256 for cell in cells)
        if is_decimal and "0" in cells and "0x" not in self.rows[0].line.text:
            rows = [[f"{int(cell):02x}" for cell in row] for row in rows]
            yield from self._read_words(rows, f"decimal {{}}{suffix}", 1)

    def _read_words(self, rows: Sequence[list[str]], form: str, word_bytes: int) -> Iterator[Reading]:
        """Yield the reading in the written order and, for words of several bytes, the little-endian one."""
        words = [[bytes.fromhex(_unmask(cell).zfill(2)) for cell in row] for row in rows]
        orders = {"bytes": 1} if word_bytes == 1 else {"big-endian words": 1, "little-endian words": -1}
        for name, direction in orders.items():
            pieces = [b"".join(word[::direction] for word in row) for row in words]
            starts = accumulate(map(len, pieces), initial=0)
            data = b"".join(pieces)
            headings = dict(zip(starts, (row.heading for row in self.rows), strict=False))
            yield Reading(form.format(name), data[: min(len(data) - self.padding_bytes, MAX_DUMP_BYTES)], headings)


class _Scanner:
    """The grouping of lines into blocks. Text ends a plain run. A table goes on for as long as its offsets do."""

    def __init__(self) -> None:
        self.blocks: list[_Block] = []
        self._table: _Block | None = None
        self._run: _Block | None = None
        self._heading: list[str] = []
        self._repeated_bytes = 0

    def add_text(self, line: Line) -> None:
        self._heading.append(line.original)
        if line.is_repeat_mark and self._run:
            self._run.problem = f"line {line.number}: without offsets, the number of lines that * stands for is unknown"
        elif line.is_repeat_mark and self._table:
            self._table.is_repeating = True
        elif line.text.strip("> \t\xa0") or COMMAND_LINE.search(line.original):
            self._run = None

    def add_data(self, line: Line, following: Line | None) -> None:
        """Add a line of data to the open table if its offset fits, or else to a new table or to a plain run."""
        heading = "\n".join(self._heading)
        if self._table and self._table.extend_table(line, heading, _MAX_REPEATED_BYTES - self._repeated_bytes):
            self._repeated_bytes += self._table.repeated_bytes
            self._run = None
        elif self._table and not self._run and self._table.is_ahead(line):
            gap = f"line {line.number}: the offset {line.words[0].digits} does not follow the line before"
            self._table.problem = self._table.problem or gap
        elif _is_ruler(line, following):
            return
        elif _starts_table(line, following, is_in_run=self._run is not None):
            self._start_table(line, heading)
        else:
            self._add_plain(line, heading)
        self._heading = []

    def _start_table(self, line: Line, heading: str) -> None:
        radixes = [16, 8, 10] if len(line.words[0].digits) == _OD_OFFSET_DIGITS else [16, 10]
        self._table = _Block([_Row(line, line.list_cells(), heading)], radixes)
        self._run = None
        self.blocks.append(self._table)
        if 0 < int(line.words[0].digits, 16) < _MIN_ADDRESS:
            self._table.problem = f"line {line.number}: the dump starts at offset {line.words[0].digits} instead of 0"

    def _add_plain(self, line: Line, heading: str) -> None:
        row = _Row(line, [each.digits for each in line.words], heading)
        run = self._run
        if run is None or run.is_cdb or not line.continues(run.rows[-1].line):
            run = _Block([])
            self.blocks.append(run)
        run.rows.append(row)
        if line.is_damaged:
            run.problem = _describe_typo(line)
        self._run = None if line.rest.strip().startswith(("...", "…")) else run
        if len(line.words) > 8:  # a shorter line may be the wrapped ASCII column of a table
            self._table = None


def find_dumps(text: str) -> list[Dump]:
    """Return the dumps in ``text``, in their order."""
    # Separate the lines of data from prose. Each is compared with the previous line of data, because a log repeats its
    # label in each line.
    lines: list[Line] = []
    data: dict[int, Line] = {}
    previous = None
    originals = re.split(r"\r*\n|\r", text)
    character_rows = find_character_rows(originals)
    for number, original in enumerate(originals, start=1):
        is_text = number in character_rows
        line = Line(number, original, original, ()) if is_text else parse_line(number, original, previous)
        lines.append(line)
        if line.is_data(previous) or (line.words and line.is_damaged):
            data[number] = previous = line

    # Group the lines into blocks. The following line of data shows whether a first word is an offset.
    following = dict(zip(data, list(data.values())[1:], strict=False))
    scanner = _Scanner()
    for line in lines:
        if line.number in data:
            scanner.add_data(line, following.get(line.number))
        else:
            scanner.add_text(line)

    # A typing error can make a row pass for prose, which would shorten a dump silently. So its neighbour is marked too.
    typos = {number: _describe_typo(line) for number, line in data.items() if line.has_hash_in_byte}
    for pair in pairwise(lines):
        for line, neighbour in (pair, pair[::-1]):
            if neighbour.number in data and line.is_mistyped_row(neighbour):
                typos[line.number] = typos[neighbour.number] = _describe_typo(line)

    return [block.finish(typos) for block in scanner.blocks]


def _describe_typo(line: Line) -> str:
    return f"line {line.number}: {line.original.strip()[:60]!r} is not hexadecimal"


def _starts_table(line: Line, following: Line | None, *, is_in_run: bool) -> bool:
    """Return True if the first word is an offset, because of its form or because the next line's continues it."""
    first = line.words[0].digits
    if len(line.words) < 2 or "x" in first:
        return False

    if line.has_offset and (not is_in_run or line.words[0].has_colon or line.rest or not int(first, 16)):
        return not is_in_run or len(first) > 2 or len(line.words) > 4

    if following is None or int(first, 16) % 8:
        return False
    length = _count_bytes(line.list_cells())
    if length in _ROW_BYTES and any(_subtract(following, line, radix) == length for radix in (16, 8, 10)):
        return True
    return len(following.words) == 17 and following.words[0].digits.endswith("0") and 16 <= len(line.words) <= 17


def _is_ruler(line: Line, following: Line | None) -> bool:
    """Return True for the column numbers above a table."""
    numbers = [each.digits.lstrip("0") for each in line.words]
    is_counting = len(numbers) >= 6 and numbers == [f"{each:x}".lstrip("0") for each in range(len(numbers))]
    return is_counting and following is not None and following.has_offset


def _subtract(line: Line, earlier: Line, radix: int) -> int:
    """Return the difference between the offsets of two lines, or -1 if they are not numbers in that base."""
    try:
        return int(line.words[0].digits, radix) - int(earlier.words[0].digits, radix)
    except ValueError:
        return -1


def _count_bytes(cells: list[str]) -> int:
    is_octal = len(cells[0]) in _OCTAL_BYTES and len(cells[0]) == len(cells[-1])
    return sum(_OCTAL_BYTES[len(cells[0])] if is_octal else (len(cell) + 1) // 2 for cell in cells)


def _unmask(cell: str) -> str:
    """Replace the bytes that the author of a report has hidden, such as ``XX`` and ``??``."""
    return re.sub("..", lambda pair: _MASK_FILL if "x" in pair[0] else pair[0], cell)
