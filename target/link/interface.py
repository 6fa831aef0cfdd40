"""The CopyLink port: how one half of a pair speaks to the other array."""

from collections.abc import Awaitable, Callable
from typing import Protocol

from storage_model.protocol.link_frames import Frame


class LinkDown(Exception):
    """The link is down, or went down before the answer came: whether the peer acted on the request is unknown."""


class ReplicationLink(Protocol):
    """Frames to the other array. While the link is up a request is answered, or the link goes down, in bounded time."""

    @property
    def is_up(self) -> bool:
        """True between the peer's accepted HELLO and the link's failure."""
        ...

    def request(self, frame: Frame) -> Awaitable[Frame]:
        """Send at once, in the order of calls; awaiting gives the ANSWER or raises LinkDown.

        A READ or FORWARD may have to wait for others before it is sent.
        """
        ...

    def send_request(self, frame: Frame, heard: Callable[[Frame | LinkDown], None]) -> None:
        """Send a request like :meth:`request`, for writes that have been collected and wait for no others.

        ``heard`` is told what comes of it, once, in a callback of the event loop.
        """
        ...

    def call_soon(self, call: Callable[[], None]) -> None:
        """Call it when this turn of the event loop is over: what it brings to be sent has been collected then."""
        ...

    def send(self, frame: Frame) -> None:
        """Send an answer or a notice; lost without a word if the link is down."""
        ...
