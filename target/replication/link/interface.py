"""The interface through which a replica sends frames to the peer array."""

from collections.abc import Awaitable, Callable
from typing import Protocol

from storage_model.protocol.link_frames import Frame
from target.replication.link.scheduler import LinkScheduler


class LinkDown(Exception):
    """The link is down, or failed before the answer arrived. The peer may or may not have executed the request."""


class ReplicationLink(Protocol):
    """The channel to the peer array. Each request is eventually answered, or fails because the link goes down."""

    scheduler: LinkScheduler
    """The queue that volume data must pass before it is sent. Other frames bypass it."""

    @property
    def is_up(self) -> bool:
        """Whether a connection has completed the handshake and has not failed since."""
        ...

    @property
    def version(self) -> int:
        """The protocol version of the established connection, or 0 without one."""
        ...

    def request(self, frame: Frame) -> Awaitable[Frame]:
        """Send a request immediately, in call order. Awaiting the result returns the ANSWER or raises LinkDown.

        READ and forwarded requests may first wait for an in-flight limit.
        """
        ...

    def send_request(self, frame: Frame, on_reply: Callable[[Frame | LinkDown], None]) -> None:
        """Send a request to the peer at once, and report the result by callback. Used for write batches.

        ``on_reply`` is called exactly once, from an event-loop callback, with the ANSWER or with LinkDown.
        """
        ...

    def call_soon(self, call: Callable[[], None]) -> None:
        """Run ``call`` after the current event-loop iteration, so that it can send that iteration's writes together."""
        ...

    def on_answer_ready(self, request: int) -> None:
        """Stop the disk timeout of the peer's ``request``, because its answer now waits only for the link."""
        ...

    def send(self, frame: Frame) -> None:
        """Send an answer or notification. It is silently dropped if the link is down."""
        ...
