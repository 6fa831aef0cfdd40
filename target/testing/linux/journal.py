"""The commands and kernel messages of all Linux hosts of this process, for the report of a failed test. [IO]

There is one journal, so that a report also has the hosts that a module shares.
"""

import math
import time
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from storage_model.quoting import shorten
from target.api.commands.events import make_printable
from target.testing.report_lines import Line, Weight

_MAX_ENTRIES = 20_000
_MAX_TEXT_LENGTH = 160


@dataclass(slots=True)
class Entry:
    """A command or an event of a host, whose software is ``versions``. The times are Unix times."""

    time: float
    host: str
    versions: str
    text: str
    weight: Weight
    end_time: float = 0.0
    result: str = ""


HOST_JOURNAL: deque[Entry] = deque(maxlen=_MAX_ENTRIES)
SYSTEM_JOURNAL: deque[Entry] = deque(maxlen=_MAX_ENTRIES)
"""The lines of the hosts' own journals. They are kept apart, so that a flood cannot displace the commands."""


def list_host_lines(entries: Sequence[Entry]) -> Iterator[Line]:
    """Yield a line for each entry, and at the end the versions of the hosts' software."""
    for entry in entries:
        text = make_printable(": ".join(filter(None, (entry.text, entry.result))))
        yield Line(entry.time, entry.host, text, end_time=entry.end_time, weight=entry.weight)
    for versions in sorted({entry.versions for entry in entries}):
        yield Line(time.time(), "", f"Linux hosts: {versions}")


def abbreviate(text: str) -> str:
    """Return a script or its output as one short line."""
    return shorten("; ".join(filter(None, map(str.strip, text.splitlines()))), _MAX_TEXT_LENGTH)


@dataclass(frozen=True)
class Recorder:
    """The writer of one host's entries."""

    host: str
    versions: str

    def add(self, text: str, weight: Weight = Weight.NOTABLE) -> Entry:
        entry = Entry(time.time(), self.host, self.versions, text, weight)
        HOST_JOURNAL.append(entry)
        return entry

    def add_system_line(self, seconds: float, text: str) -> None:
        SYSTEM_JOURNAL.append(Entry(seconds, self.host, self.versions, text, Weight.DETAIL))

    @contextmanager
    def timing(self, text: str, weight: Weight) -> Iterator[Entry]:
        """Record the block as a command. The block sets its result. After an exception, it is notable."""
        entry = self.add(text)
        entry.end_time, entry.result = math.inf, "in progress"
        try:
            yield entry
            entry.weight = weight
        except BaseException as error:
            if entry.result == "in progress":
                entry.result = type(error).__name__
            raise
        finally:
            entry.end_time = time.time()
