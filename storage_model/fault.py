"""Faults on demand, for those who test initiators: which commands meet one, and what they hear then.

In words, separated by commas, as ``fail,on=read,lba=100``. A file has one fault a line.
"""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from enum import Enum

from storage_model.errors import UserError

MAX_FAULTS = 1024
MAX_DELAY_SECONDS = 3600.0


class FaultKind(Enum):
    """What a command meets."""

    FAIL = "fail"
    """MEDIUM ERROR, with the first block that it is about."""
    FULL = "full"
    """No space is left for what it writes: DATA PROTECT, 27h/07h."""
    BUSY = "busy"
    """It ends with BUSY, and nothing was done."""
    DELAY = "delay"
    """It begins later. Task management ends the wait."""


class Access(Enum):
    """What a command does with the medium."""

    READ = "read"
    WRITE = "write"
    """UNMAP and its like, too."""
    FLUSH = "flush"


@dataclass(frozen=True, slots=True)
class Fault:
    """One fault of a logical unit.

    ``on`` None: reads and writes. ``lba`` None: all blocks. ``times`` None: until it is taken away. ``sense``: key and
    additional sense code (ASC << 8 | ASCQ) instead of the usual ones of FAIL.
    """

    kind: FaultKind
    on: Access | None = None
    lba: int | None = None
    blocks: int = 1
    times: int | None = None
    seconds: float = 0.0
    sense: tuple[int, int] | None = None

    def __post_init__(self) -> None:
        if self.kind is not FaultKind.FAIL and (self.lba is not None or self.sense is not None):
            raise UserError(f"fault {self.kind.value}: lba and sense are for fail")
        if self.kind is FaultKind.FULL and self.on not in (None, Access.WRITE):
            raise UserError("fault full: it is for writes")
        if self.on is Access.FLUSH and self.lba is not None:
            raise UserError("fault fail: a flush is about no block")
        if not 0 <= self.seconds <= MAX_DELAY_SECONDS:  # which not-a-number is not, either
            raise UserError(f"fault delay: {self.seconds} is not 0 to {MAX_DELAY_SECONDS:.0f} seconds")
        if self.blocks < 1 or (self.times is not None and self.times < 1) or (self.lba is not None and self.lba < 0):
            raise UserError(f"fault {self.kind.value}: lba begins with 0, blocks and times with 1")

    def applies_to(self, access: Access) -> bool:
        """Whether such a command meets it, wherever it reads or writes."""
        if self.kind is FaultKind.FULL:
            return access is Access.WRITE
        return access is self.on or (self.on is None and access is not Access.FLUSH)

    def first_block(self, lba: int, blocks: int) -> int | None:
        """The first of ``blocks`` from ``lba`` on that it is about; None: it is about none of them."""
        if self.lba is None:
            return lba
        first = max(lba, self.lba)
        return first if first < min(lba + blocks, self.lba + self.blocks) else None

    def consume_one(self) -> "Fault | None":
        """What is left of it when one command has met it."""
        if self.times is None:
            return self
        return replace(self, times=self.times - 1) if self.times > 1 else None

    def __str__(self) -> str:
        words = [self.kind.value if self.kind is not FaultKind.DELAY else f"delay={self.seconds:g}"]
        if self.on is not None:
            words.append(f"on={self.on.value}")
        if self.lba is not None:
            words.append(f"lba={self.lba}")
        if self.blocks != 1:
            words.append(f"blocks={self.blocks}")
        if self.sense is not None:
            words.append("sense={:x}/{:02x}/{:02x}".format(self.sense[0], *divmod(self.sense[1], 256)))
        if self.times is not None:
            words.append(f"times={self.times}")
        return ",".join(words)


_SENSE = re.compile(r"([0-9a-f])h?/([0-9a-f]{1,2})h?/([0-9a-f]{1,2})h?", re.IGNORECASE)
_KEYS = ("on", "lba", "blocks", "times", "sense")


def parse_fault(text: str, where: str) -> Fault:
    """``KIND[,on=read|write|flush][,lba=N][,blocks=N][,times=N][,sense=KEY/ASC/ASCQ]``; raises UserError."""
    kind_word, *words = (word.strip() for word in text.split(","))
    name, equals, seconds = kind_word.partition("=")
    kind = next((kind for kind in FaultKind if kind.value == name), None)
    if kind is None or bool(equals) != (kind is FaultKind.DELAY):
        raise UserError(f"{where}: {kind_word!r} is none of fail, full, busy, delay=SECONDS")
    options: dict[str, str] = {}
    for word in words:
        key, _, value = word.partition("=")
        if key not in _KEYS or not value or key in options:
            raise UserError(
                f"{where}: {word!r} is not one of on=read|write|flush, lba=N, blocks=N, times=N, sense=K/A/Q"
            )
        options[key] = value
    try:
        return Fault(
            kind,
            Access(options["on"]) if "on" in options else None,
            int(options["lba"], 0) if "lba" in options else None,
            int(options.get("blocks", "1"), 0),
            int(options["times"], 0) if "times" in options else None,
            float(seconds or 0),
            _parse_sense(options["sense"]) if "sense" in options else None,
        )
    except ValueError as error:
        raise UserError(f"{where}: {text!r}: {error}") from None
    except UserError as error:
        raise UserError(f"{where}: {error}") from None


def _parse_sense(text: str) -> tuple[int, int]:
    match = _SENSE.fullmatch(text)
    if match is None:
        raise ValueError(f"sense={text} is not KEY/ASC/ASCQ in hexadecimal, as 3/11/00")
    key, asc, ascq = (int(part, 16) for part in match.groups())
    return key, asc << 8 | ascq


def parse_faults(text: str, where: str) -> tuple[Fault, ...]:
    """One fault a line; ``#`` begins a comment. Raises UserError."""
    faults = tuple(parse_fault(line, f"{where}:{number}") for number, line in _strip_comments(text.splitlines()))
    if len(faults) > MAX_FAULTS:
        raise UserError(f"{where}: {len(faults)} faults, at most {MAX_FAULTS} are possible")
    return faults


def _strip_comments(lines: Iterable[str]) -> Iterator[tuple[int, str]]:
    for number, line in enumerate(lines, 1):
        if words := line.partition("#")[0].strip():
            yield number, words
