"""Specifications of injected faults, for testing initiators.

The text form is a comma-separated list such as ``fail,on=read,lba=100``. A fault file has one fault per line.
"""

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from enum import Enum

from storage_model.errors import UserError

MAX_FAULTS = 1024
MAX_DELAY_SECONDS = 3600.0


class FaultKind(Enum):
    """The effect of a fault on a matching command."""

    FAIL = "fail"
    """The command fails with MEDIUM ERROR. The sense data gives the first affected LBA."""
    FULL = "full"
    """The write fails with DATA PROTECT, space allocation failed (7/27/07)."""
    BUSY = "busy"
    """The command ends with BUSY status without being executed."""
    DELAY = "delay"
    """The command starts after a delay. An abort or reset ends the delay."""


class Access(Enum):
    """The kind of medium access that a fault applies to."""

    READ = "read"
    WRITE = "write"
    """Includes UNMAP and other commands that change blocks."""
    FLUSH = "flush"


@dataclass(frozen=True, slots=True)
class Fault:
    """One injected fault of a logical unit. Invalid combinations raise ``UserError``.

    ``on`` None matches reads and writes. ``lba`` and ``blocks`` limit a FAIL to a range; ``lba`` None matches all
    blocks. ``times`` is the number of remaining hits, or None for no limit. ``seconds`` is the length of a DELAY.
    ``sense`` is a sense key and an additional sense code (ASC << 8 | ASCQ) that replace the default error of FAIL.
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
            raise UserError(f"fault {self.kind.value}: lba and sense apply only to the fault kind fail")
        if self.kind is FaultKind.FULL and self.on not in (None, Access.WRITE):
            raise UserError("fault full: applies only to writes; use on=write or omit on")
        if self.on is Access.FLUSH and self.lba is not None:
            raise UserError("fault fail: lba cannot be combined with on=flush; omit one of them")
        if not 0 <= self.seconds <= MAX_DELAY_SECONDS:  # also rejects NaN
            raise UserError(f"fault delay: {self.seconds} is out of range; use 0 to {MAX_DELAY_SECONDS:.0f} seconds")
        if self.blocks < 1 or (self.times is not None and self.times < 1) or (self.lba is not None and self.lba < 0):
            raise UserError(f"fault {self}: lba must be at least 0; blocks and times must be at least 1")

    def applies_to(self, access: Access) -> bool:
        """Return True if the fault applies to this kind of access, regardless of the LBA."""
        if self.kind is FaultKind.FULL:
            return access is Access.WRITE
        return access is self.on or (self.on is None and access is not Access.FLUSH)

    def first_block(self, lba: int, blocks: int) -> int | None:
        """Return the first LBA of the given range that the fault covers, or None if they do not overlap."""
        if self.lba is None:
            return lba
        first = max(lba, self.lba)
        return first if first < min(lba + blocks, self.lba + self.blocks) else None

    def consume_one(self) -> "Fault | None":
        """Return this fault with ``times`` reduced by one after it has fired, or None if it is now used up.

        A fault without a ``times`` limit is returned unchanged.
        """
        if self.times is None:
            return self
        return replace(self, times=self.times - 1) if self.times > 1 else None

    def __str__(self) -> str:
        fields = [self.kind.value if self.kind is not FaultKind.DELAY else f"delay={self.seconds:g}"]
        if self.on is not None:
            fields.append(f"on={self.on.value}")
        if self.lba is not None:
            fields.append(f"lba={self.lba}")
        if self.blocks != 1:
            fields.append(f"blocks={self.blocks}")
        if self.sense is not None:
            fields.append("sense={:x}/{:02x}/{:02x}".format(self.sense[0], *divmod(self.sense[1], 256)))
        if self.times is not None:
            fields.append(f"times={self.times}")
        return ",".join(fields)


_SENSE = re.compile(r"([0-9a-f])h?/([0-9a-f]{1,2})h?/([0-9a-f]{1,2})h?", re.IGNORECASE)
_KEYS = ("on", "lba", "blocks", "times", "sense")


def parse_fault(text: str, where: str) -> Fault:
    """Parse ``KIND[,on=read|write|flush][,lba=N][,blocks=N][,times=N][,sense=KEY/ASC/ASCQ]``.

    Raises ``UserError``, with ``where`` as the prefix of the message.
    """
    kind_field, *fields = (field.strip() for field in text.split(","))
    name, equals, seconds = kind_field.partition("=")
    kind = next((kind for kind in FaultKind if kind.value == name), None)
    if kind is None or bool(equals) != (kind is FaultKind.DELAY):
        raise UserError(f"{where}: invalid fault kind {kind_field!r}; use fail, full, busy or delay=SECONDS")
    options: dict[str, str] = {}
    for field in fields:
        key, _, value = field.partition("=")
        if key not in _KEYS or not value or key in options:
            raise UserError(
                f"{where}: invalid or repeated option {field!r};"
                " use on=read|write|flush, lba=N, blocks=N, times=N or sense=KEY/ASC/ASCQ"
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
        raise ValueError(f"sense={text} is not KEY/ASC/ASCQ in hexadecimal, such as 3/11/00")
    key, asc, ascq = (int(part, 16) for part in match.groups())
    return key, asc << 8 | ascq


def parse_faults(text: str, where: str) -> tuple[Fault, ...]:
    """Parse one fault per line; ``#`` starts a comment. Raises ``UserError``, prefixed with ``where``."""
    faults = tuple(parse_fault(line, f"{where}:{number}") for number, line in _strip_comments(text.splitlines()))
    if len(faults) > MAX_FAULTS:
        raise UserError(f"{where}: {len(faults)} faults exceed the limit of {MAX_FAULTS}")
    return faults


def _strip_comments(lines: Iterable[str]) -> Iterator[tuple[int, str]]:
    for number, line in enumerate(lines, 1):
        if fields := line.partition("#")[0].strip():
            yield number, fields
