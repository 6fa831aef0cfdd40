"""An event of an array's history, and the declaration of ``events``."""

from typing import Annotated, Any

from msgspec import Meta
from msgspec.structs import asdict, force_setattr

from storage_model.formats import Message, Request
from storage_model.options.token import redact_tokens
from storage_model.quoting import shorten
from target.api.command import CommandSpec

MAX_TEXT_LENGTH = 1000
_MAX_TIME = 1 << 35  # in the year 3058; later times cannot be formatted everywhere


class Event(Message, frozen=True):
    """One event. The fields are the keys of ``pairvol events --json``."""

    id: str
    time: Annotated[float, Meta(ge=0, lt=_MAX_TIME)]
    """Unix seconds, by the clock of ``site``."""
    site: str
    level: str
    """The log level: info, warning or error."""
    category: str
    """The last part of the logger's name, such as link, pair or management."""
    kind: str
    """An opaque key that is equal for all events with the same message template."""
    text: str
    subject: str = ""
    """If the event is the completion of a command, the name of its volume, host or other object."""
    is_step: bool = False
    """True if the event is only a part of something that has an event of its own. The short view omits it."""
    job: str = ""
    """An opaque key that is equal for the start and the end of a command."""
    object_type: str = ""
    object_name: str = ""
    """The object, such as a pair, of a change that several objects can share. ``brief`` then does not name it.

    The pairs of a group are separated by ", ". Without a type, the short view does not name the object either.
    """
    brief: str = ""
    """The text for the short view, which merges the reports that have the same one. Without it, ``text`` is used."""
    is_local: bool = False
    """True if ``brief`` is about ``site`` alone, as in "the local disk", so that two reports are two changes."""
    is_attempt: bool = False
    """True for a request that hosts keep repeating. The short view has one line for it, until a pair has a failure."""
    count: int = 1
    """The number of occurrences: more than one if a rate limit has omitted some, or the short view has merged them."""
    last_time: Annotated[float, Meta(ge=0, lt=_MAX_TIME)] = 0.0
    """In the short view, the time of the last of several occurrences. Otherwise 0."""

    def as_json(self) -> dict[str, Any]:
        return asdict(self)  # faster than the general conversion, because a command can return thousands of events

    def validate(self) -> None:
        """Make the texts printable, because they come from a file or from the peer."""
        for name in self.__struct_fields__:
            if isinstance(value := getattr(self, name), str):
                force_setattr(self, name, make_printable(value))


def make_printable(text: str) -> str:
    """Limit the length of ``text`` and escape its control characters, because hosts choose parts of it.

    Tokens are redacted, because an operator can give one in place of any argument, and read-only clients see the text.
    """
    return shorten(redact_tokens(text), MAX_TEXT_LENGTH)


class Cursor(Message, frozen=True):
    """The IDs of the last events that a client has, of this array and of its peer."""

    local: str | None = None
    peer: str | None = None


class EventsRequest(Request, frozen=True):
    """The events about ``name`` from the Unix time ``since`` on. ``after`` is the cursor of an earlier result."""

    name: str = ""
    since: int = 0
    after: Cursor = Cursor()


class EventsResult(Message, frozen=True):
    """The events of both sites, oldest first. ``notes`` explain why some are missing."""

    events: tuple[Event, ...]
    notes: tuple[str, ...]
    cursor: Cursor


EVENTS = CommandSpec("events", EventsRequest, EventsResult, is_read_only=True)
