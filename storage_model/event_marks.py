"""The marks that a logging call gives to its line, as ``extra=``, for the short view of events.

They change neither the log nor what the history stores. A line without marks is shown as it is.
"""

from typing import TypedDict


class EventMarks(TypedDict, total=False):
    """The marks of one log line. Each becomes the field of the same name of an ``Event``, which describes it."""

    subject: str
    is_step: bool
    job: str
    object_type: str
    object_name: str
    brief: str
    is_local: bool
    is_attempt: bool
    count: int


STEP = EventMarks(is_step=True)
"""The marks of a line that is only a part of something that has a line of its own."""
