"""An event of the history, its JSON form, and the retention policy."""

import re
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Sequence
from typing import Any, NamedTuple

MAX_TEXT_LENGTH = 1000
_MAX_TIME = 1 << 35  # in the year 3058; later times cannot be formatted everywhere
_WITHOUT_DIGITS = str.maketrans("", "", "0123456789")


class Event(NamedTuple):
    """One event. The fields are the keys of ``pairctl events --json``."""

    id: str
    time: float
    """Unix seconds, by the clock of ``site``."""
    site: str
    level: str
    """The log level: info, warning or error."""
    category: str
    """The last part of the logger's name, such as link, pair or management."""
    kind: str
    """An opaque key that is equal for all events with the same message template."""
    text: str

    def as_json(self) -> dict[str, Any]:
        return self._asdict()

    @classmethod
    def from_json(cls, values: Any) -> "Event":
        """Parse an event from a file or from the peer, ignoring unknown keys. Raises ValueError."""
        try:
            time = float(values["time"])
            texts = {key: make_printable(values[key]) for key in cls._fields if key != "time"}
        except (KeyError, TypeError, AttributeError, OverflowError) as error:
            raise ValueError(f"malformed event: {error!r}") from None
        if not 0 <= time < _MAX_TIME:
            raise ValueError(f"malformed event: time {time}")
        return cls(time=time, **texts)


def make_printable(text: str) -> str:
    """Limit the length of ``text`` and escape its control characters, because hosts choose parts of it."""
    if not text.isprintable():
        text = "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text[:MAX_TEXT_LENGTH])
    return text if len(text) <= MAX_TEXT_LENGTH else f"{text[: MAX_TEXT_LENGTH - 3]}..."


def select_events(events: Sequence[Event], since: float = 0.0, names: Collection[str] = ()) -> list[Event]:
    """Return the events from the Unix time ``since`` on, oldest first.

    If ``names`` is not empty, an event must have one of them as its site, its category or a word of its text.
    """
    selected = [event for event in events if event.time >= since]
    if names:
        word = re.compile(rf"(?<![\w.-])(?:{'|'.join(map(re.escape, names))})(?![\w-]|\.\w)")
        selected = [each for each in selected if each.site in names or each.category in names or word.search(each.text)]
    return sorted(selected, key=lambda event: event.time)


def thin_out(events: Sequence[Event], count: int) -> list[Event]:
    """Return ``count`` of the ``events``, in their order. The oldest repetitions of frequent events are dropped first.

    Each kind gets a fair share, so a client that provokes one message with varying text displaces no other message.
    Within a kind, each text gets a fair share, so a flapping link does not displace the state changes of a failover.
    """
    newest_first = range(len(events) - 1, -1, -1)
    by_text = _interleave(newest_first, lambda index: events[index].text.translate(_WITHOUT_DIGITS))
    by_kind = _interleave(by_text, lambda index: events[index].kind)
    return [events[index] for index in sorted(by_kind[:count])]


def _interleave(items: Sequence[int], key: Callable[[int], Hashable]) -> list[int]:
    """Reorder ``items`` round-robin: the first item of each key, then the second of each key, and so on."""
    seen: Counter[Hashable] = Counter()

    def count_occurrence(item: int) -> int:
        seen[group := key(item)] += 1
        return seen[group]

    return sorted(items, key=count_occurrence)
