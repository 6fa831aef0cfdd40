"""Traces of SCSI commands, which ``replay.c`` sends to a volume.

A trace file has one :class:`Command` per line, in the order in which the host sent them, and comments that start with
``#``. It has no times, so a replay measures only the storage, and not the processor of the recorded host.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum, auto
from pathlib import Path

from scripts.benchmark.rows import MIB

RECORDINGS = Path(__file__).with_name("traces")
BLOCK_BYTES = 512
_FILL_BLOCKS = MIB // BLOCK_BYTES


class Operation(StrEnum):
    """The kind of a command. ``FUA`` is a write with Force Unit Access, and ``FLUSH`` is SYNCHRONIZE CACHE."""

    READ = auto()
    WRITE = auto()
    FUA = auto()
    FLUSH = auto()


@dataclass(slots=True)
class Command:
    """A command of a trace.

    ``overlap`` is the number of commands that the host sent while this one was in flight. In a replay, all commands
    after those wait until this one has completed.
    """

    operation: Operation
    lba: int = 0
    blocks: int = 0
    overlap: int = 0


def format_trace(commands: Sequence[Command]) -> str:
    return "".join(f"{each.operation} {each.lba} {each.blocks} {each.overlap}\n" for each in commands)


def read_recording(name: str) -> list[Command]:
    lines = (RECORDINGS / f"{name}.txt").read_text().splitlines()
    records = (line.split() for line in lines if not line.startswith("#"))
    return [Command(Operation(operation), *map(int, numbers)) for operation, *numbers in records]


def build_fill(commands: Sequence[Command]) -> list[Command]:
    """Return a trace that writes every MiB that ``commands`` address, and flushes."""
    pieces: set[int] = set()
    for command in commands:
        last_lba = command.lba + command.blocks - 1
        pieces.update(range(command.lba // _FILL_BLOCKS, last_lba // _FILL_BLOCKS + 1))
    writes = (Command(Operation.WRITE, piece * _FILL_BLOCKS, _FILL_BLOCKS) for piece in sorted(pieces))
    return [*writes, Command(Operation.FLUSH)]
