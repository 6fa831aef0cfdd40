"""The progress of long work. Every command and every job reports this type, and only the client formats it."""

from storage_model.formats import Message
from target.runtime.output.times import format_duration


class Progress(Message, frozen=True):
    """The state of running work, which replaces its previous state.

    ``text`` names the activity, and has no amounts: ``copying db``. ``total_bytes`` is 0 if the amount is unknown, and
    ``bytes_per_second`` is 0 unless the array measures the rate.
    """

    text: str
    done_bytes: int = 0
    total_bytes: int = 0
    bytes_per_second: int = 0
    is_note: bool = False
    """True for a warning or a remark. It is shown once, and no later progress replaces it."""


def format_time_left(seconds: int) -> str:
    """Return a suffix such as ``, about 25 s``, or "" for 0."""
    return f", about {format_duration(seconds)}" if seconds else ""
