"""The lingering close of a link connection, which delivers its last frames. [IO]

Linux resets a connection that is closed with unread input, or that receives input afterwards, and discards its unsent
data. The peer sends keepalives and answers until it has read our last frame, which may announce a stop or a refusal.
This array therefore shuts down only its sending side, and discards the input until the peer has closed too.
"""

import asyncio

from storage_model.pair.timeouts import PEER_TIMEOUT_SECONDS


class LingeringClose(asyncio.Protocol):
    """The last protocol of ``transport``, whose write buffer limit must be 0. It ends within the peer timeout."""

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(PEER_TIMEOUT_SECONDS, self.abort)
        self.ended = asyncio.Event()
        """Set when the socket is closed."""

        transport.set_protocol(self)
        transport.resume_reading()
        if not transport.get_write_buffer_size():
            self._loop.call_soon(self._shut_down_sending)  # deferred, so that the owner logs the reason first

    def abort(self) -> None:
        """Close the socket without waiting for the peer."""
        if not self.ended.is_set():
            self._transport.abort()

    def resume_writing(self) -> None:
        self._loop.call_soon(self._shut_down_sending)  # deferred: an error here would close the transport twice

    def _shut_down_sending(self) -> None:
        try:
            self._transport.write_eof()
        except OSError:  # the peer has reset the connection
            self.abort()

    def connection_lost(self, error: Exception | None) -> None:
        self._timer.cancel()
        self.ended.set()


class LingeringConnections:
    """The connections that a link is closing. Beyond ``max_unestablished``, the oldest failed handshake is aborted.

    The limit keeps unauthenticated clients from using up the file descriptors.
    """

    def __init__(self, max_unestablished: int) -> None:
        self._max_unestablished = max_unestablished
        self._established: list[LingeringClose] = []
        self._unestablished: list[LingeringClose] = []

    def add(self, transport: asyncio.Transport, *, is_established: bool) -> LingeringClose:
        """Begin to close ``transport``."""
        closing = LingeringClose(transport)
        group = self._established if is_established else self._unestablished
        group[:] = [each for each in (*group, closing) if not each.ended.is_set()]
        if len(self._unestablished) > self._max_unestablished:
            self._unestablished.pop(0).abort()
        return closing

    def abort(self) -> None:
        """Close all sockets without waiting for their peers."""
        for closing in (*self._established, *self._unestablished):
            closing.abort()
