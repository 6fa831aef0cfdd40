"""The hexadecimal words in one line of pasted text, without its quoting, timestamp, comment and ASCII column."""

import re
from dataclasses import dataclass, replace
from itertools import pairwise, takewhile

_MIN_LABELLED_WORDS = 4
_MIN_LABELLED_DIGITS = 16
_MIN_ALIGNED_DIGITS = 5
MAX_LABEL_LENGTH = 200
_TERMINAL_CODE = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")
_BOLD = re.compile(r"\*\*(\w[\w ]{0,200}\w)\*\*")
_NUMBER_IN_LABEL = re.compile(r"(?<=[A-Za-z] )(?:0x)?[0-9A-Fa-f]{1,2}h?:(?=\s)")
"""The end of a label such as ``page 83:``, which is not an offset."""
_COMMENT = re.compile(r"/\*.{0,200}?\*/|(?:^|(?<=\s))(?:#|//).*")
_STRING_LITERAL = re.compile(r"""b?(['"])((?:\\x[0-9a-fA-F]{2}|\\[0tnr\\'"]|(?!\1)[ -\[\]-~])+)\1""")
_TOKEN = re.compile(r"""[^\s,;#()\[\]{}<>"'`|=]+""")
_WORD = re.compile(r"(?:0x|\$)?([0-9a-f]+|(?:[0-9a-f]{2})*(?:xx|\?\?|\*\*)[0-9a-fx?*]*)h?(:?)")
_INTERRUPTION = re.compile(r"(?i) (\S{2,5}) [0-9a-f]{2,4}\b|\W{0,80}(\S{1,80})(?: [0-9a-f]{2}\b){3}")
_JOINED_BYTES = re.compile(r"[0-9a-fx]{2}(?:[:-][0-9a-fx]{2})+:?")
_BYTE_COUNT = re.compile(r"(?:\[(\d{1,5})\]:|\b(\d{1,5}) =)\s*$")
_HASH_IN_BYTE = re.compile(r"(?i)(?:\b[0-9a-f]{2} {1,2}){2}(?:#[0-9a-f]|[0-9a-f]#)(?!\S)")
_DIGIT = re.compile("[0-9A-Fa-fXx]")
_CHARACTER = re.compile(r"\\[0abfnrtv]|[0-7]{3}|[a-z]{3}|dc[1-4]|[b-v][g-z]|ff|\S")
"""A byte as ``od -c`` or ``od -a`` prints it."""
_NUL_CHARACTERS = {"\\0", "nul"}


@dataclass(frozen=True, slots=True)
class Word:
    """The digits of a word, its place in the line, and whether a colon follows it."""

    digits: str
    start: int
    end: int
    has_colon: bool = False


@dataclass(frozen=True, slots=True)
class Line:
    """A line of text, with the run of hexadecimal words that is most likely its data."""

    number: int
    original: str
    text: str
    words: tuple[Word, ...]
    has_ascii: bool = False

    @property
    def label(self) -> str:
        """The letters before the words. They are the same in consecutive lines of one dump in a log."""
        return _keep_letters(self.text[: min(self.words[0].start, MAX_LABEL_LENGTH)])

    @property
    def rest(self) -> str:
        return self.text[self.words[-1].end :]

    @property
    def is_repeat_mark(self) -> bool:
        """True for the ``*`` with which od, hexdump and xxd replace repetitions of the line before."""
        return self.text.strip("> \t\\") == "*"

    @property
    def is_whole_packet(self) -> bool:
        """True if the words follow their own length, as in ``81[8]:`` or ``8 =`` in a trace with a packet per line."""
        count = _BYTE_COUNT.search(self.text[: self.words[0].start][-MAX_LABEL_LENGTH:])
        return count is not None and 2 * int(count[1] or count[2]) == sum(len(each.digits) for each in self.words)

    @property
    def has_hash_in_byte(self) -> bool:
        """True for a mistyped byte that looks like the start of a comment."""
        return not self.has_ascii and _HASH_IN_BYTE.search(self.original) is not None

    @property
    def has_offset(self) -> bool:
        """True if a colon, its width or a gap sets the first word apart from the others."""
        if len(self.words) < 2 or "x" in self.words[0].digits:
            return False
        first, second, *others = self.words
        widths = {len(each.digits) for each in self.words[1:5]}
        is_wider = len(first.digits) > max(3, *widths) and len(widths) == 1 and not int(first.digits, 16) % 8
        is_set_off = self._measure_gap(first, second) > max(2, self._measure_gap(second, others[0]) if others else 0)
        return first.has_colon or is_wider or (is_set_off and not int(first.digits, 16) % 8)

    @property
    def is_damaged(self) -> bool:
        """True if the line consists mostly of bytes, but has another word of about that length among them."""
        if self.rest.startswith(("`", '"', "'", "]", ")")):
            return False
        tokens = _TOKEN.findall(self.text[self.words[0].start :] if len(self.label) > 2 else self.text)
        byte_count = sum(len(each) == 2 and bool(_WORD.fullmatch(each.lower())) for each in tokens)
        others = [each for each in tokens if not _WORD.fullmatch(each.lower()) and any(map(str.isalnum, each))]
        is_mixed = byte_count > len(self.words) or len(self.label) <= 2
        return byte_count >= max(3, len(others) + 1) and is_mixed and any(len(each) <= 5 for each in others)

    def is_mistyped_row(self, neighbour: "Line") -> bool:
        """Return True if the line has the layout of ``neighbour``'s words, except for one character in a digit's place.

        Without this comparison, that character would end the line's data, or turn the whole line into text.
        """
        # Every digit becomes 0, so that only the layouts are compared.
        span = slice(neighbour.words[0].start, neighbour.words[-1].end)
        layout = _DIGIT.sub("0", neighbour.text[span])
        has_only_ascii_left = self.has_ascii and len(self.original[len(self.text) :].strip()) <= len(self.words)
        own = _DIGIT.sub("0", (self.text if has_only_ascii_left else self.original)[span])

        pairs = list(takewhile(lambda pair: pair != ("0", " "), zip(layout, own, strict=False)))  # a row may be shorter
        wrong = [at for at, (expected, found) in enumerate(pairs) if expected != found]
        if len(wrong) != 1 or pairs.count(("0", "0")) < _MIN_ALIGNED_DIGITS:
            return False
        at = wrong[0]
        return layout[at] == "0" and own[at] not in "`'\")]}\t…" and "0" in own[max(at - 1, 0) : at + 2]

    def continues(self, previous: "Line") -> bool:
        """Return True if the line can be the next one of a dump without offsets."""
        if self.is_whole_packet or previous.is_whole_packet:
            return False
        starts_log_entry = re.match(r" \w", self.rest)  # the words are an address or a time
        return self.label == previous.label or self.is_damaged or not (self.label or starts_log_entry)

    def is_data(self, previous: "Line | None") -> bool:
        """Return True unless the words look like part of a sentence. ``previous`` is the last line with data."""
        if not self.words or (len(self.words) == 1 and (self.words[0].has_colon or "x" in self.words[0].digits[0])):
            return False
        is_aligned = not self.label or (previous is not None and self.label == previous.label)
        widths = [len(each.digits) for each in self.words]
        if is_aligned and (not _has_text(self.rest) or self.has_offset):
            return True
        if is_aligned and set(widths) == {2} and self.rest.startswith(("  ", "\t", ";")):  # an annotation follows
            return True
        return len(widths) >= _MIN_LABELLED_WORDS or sum(widths) >= _MIN_LABELLED_DIGITS

    def without_ascii(self, *, is_expected: bool) -> "Line":
        """Return the line without its ASCII column, which may look like more words.

        The column is recognized by its agreement with the bytes. Without ``is_expected``, a byte is never mistaken for
        it, although ``33 30 30`` could be the bytes of "30" and their column.
        """
        for count in range(len(self.words), max(0, len(self.words) - 9), -1):
            words = self.words[:count]
            column = self.text[words[-1].end :]
            is_like_data = not self.rest.strip() and len(self.words[-1].digits) <= len(words[-1].digits)
            if not column.strip() or (is_like_data and not is_expected and not column.startswith("   ")):
                continue

            shown = sorted(re.sub("[^0-9A-Za-z]", "", column))
            if any(sorted(_render(words[skipped:])) == shown for skipped in (0, 1) if words[skipped:]):
                return replace(self, text=self.text[: words[-1].end], words=words, has_ascii=True)
        return self

    def list_cells(self) -> list[str]:
        """Return the words after the offset, up to a wide gap, which precedes an ASCII column that was edited."""
        cells = list(self.words[1:2])
        for before, word in pairwise(self.words[1:]):
            is_between_groups = len(cells) in (4, 8, 12)
            widest_gap = min(self._measure_gap(self.words[1], self.words[2]), 4) + (5 if is_between_groups else 1)
            if len(word.digits) > len(before.digits) or self._measure_gap(before, word) > widest_gap:
                break
            if len(word.digits) % 2 and word is self.words[-1] and all(not len(each.digits) % 2 for each in cells):
                break  # the line is cut inside a byte
            cells.append(word)
        return [each.digits for each in cells]

    def find_lost_word(self) -> str:
        """Return the word at which :meth:`list_cells` stops although more bytes follow, or ""."""
        lost = _INTERRUPTION.match(self.text, self.words[len(self.list_cells())].end)
        return "" if self.has_ascii or lost is None else lost[1] or lost[2]

    def _measure_gap(self, before: Word, after: Word) -> int:
        return len(self.text[before.end : after.start].replace("\t", "   "))


def parse_line(number: int, original: str, previous: Line | None) -> Line:
    """Find the words of a line. ``previous`` is the last line with data, whose label this line may repeat."""
    text = _BOLD.sub(r"\1", _TERMINAL_CODE.sub("", original))
    if "\\x" in text:
        text = _STRING_LITERAL.sub(_expand_literal, text)
    text = _NUMBER_IN_LABEL.sub(":", _COMMENT.sub(" ", text))
    label = previous.label if previous else ""

    def rank(run: list[Word]) -> tuple[bool, int]:
        is_aligned = bool(label) and _keep_letters(text[: min(run[0].start, MAX_LABEL_LENGTH)]) == label
        return is_aligned, sum(len(each.digits) for each in run)

    line = Line(number, original, text, tuple(max(_find_runs(text), key=rank, default=())))
    if not line.words:
        return line
    return line.without_ascii(is_expected=previous is not None and previous.has_ascii)


def find_character_rows(lines: list[str]) -> set[int]:
    """Return the numbers of the lines that show bytes as characters, whose digits would pass for hexadecimal words.

    Every reply has a zero in its header. Without a row that shows one, no line counts.
    """
    rows = {number: cells for number, line in enumerate(lines, start=1) if (cells := _split_characters(line))}
    shows_a_zero = any(len(cells) >= 4 and _NUL_CHARACTERS & set(cells) for cells in rows.values())
    return set(rows) if shows_a_zero else set()


def _split_characters(line: str) -> list[str]:
    cells = line.lstrip("> \t").split()
    if cells and re.fullmatch("[0-9a-f]{6,8}", cells[0]):  # an offset
        cells = cells[1:]
        if all(re.fullmatch("[0-7]{3}|ff", each) for each in cells):  # the numbers of od -b or od -tx1
            return []
    return cells if all(map(_CHARACTER.fullmatch, cells)) else []


def _find_runs(text: str) -> list[list[Word]]:
    """Return the runs of words that only spaces and commas separate. A word with a colon starts a run."""
    runs: list[list[Word]] = []
    text = text.replace(" - ", "   ").rstrip()  # some programs mark the middle of a row
    for token in _TOKEN.finditer(text):
        run = runs[-1] if runs else []
        is_adjacent = bool(run) and not text[run[-1].end : token.start()].replace(",", "").strip(" \t\xa0|")
        follows_offset = is_adjacent and len(run[-1].digits) >= 4
        words = _parse_token(token, may_be_time=not follows_offset and token.end() < len(text))
        follows_bar = is_adjacent and "|" in text[max(run[0].end + 3, token.start() - 3) : token.start()]

        if words and is_adjacent and not words[0].has_colon and not follows_bar:
            run += words
        elif words:
            runs.append(words)
    return runs


def _parse_token(token: re.Match[str], *, may_be_time: bool) -> list[Word]:
    text = token[0].lower()
    if word := _WORD.fullmatch(text):
        return [Word(re.sub("[?*]", "x", word[1]), token.start(), token.end(), bool(word[2]))]
    if not _JOINED_BYTES.fullmatch(text) or (may_be_time and len(text.rstrip(":")) == len("12:00:00")):
        return []
    return [Word(text[at : at + 2], token.start() + at, token.start() + at + 2) for at in range(0, len(text), 3)]


def _expand_literal(literal: re.Match[str]) -> str:
    """Return the bytes of a Python or C string in hexadecimal."""
    if "\\x" not in literal[2]:
        return literal[0]
    return " " + literal[2].encode().decode("unicode_escape").encode("latin-1", "replace").hex(" ")


def _render(words: tuple[Word, ...]) -> str:
    """Return the letters and digits that the ASCII column of ``words`` has."""
    digits = "".join(each.digits for each in words)
    if len(digits) % 2 or "x" in digits:
        return "?"
    return re.sub(rb"[^0-9A-Za-z]", b"", bytes.fromhex(digits)).decode()


def _keep_letters(text: str) -> str:
    return re.sub("[^A-Za-z]", "", text)


def _has_text(text: str) -> bool:
    return any(map(str.isalnum, text))
