"""A connection to an NBD server: libnbd's state machine, driven by the event loop. [IO]"""

import asyncio
import errno
import os
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from target.volumes.network_volume import DoneCallback, ServerLost, error_from_errno

CONNECT_TIMEOUT_SECONDS = 10.0
_KEEPALIVE = {socket.TCP_KEEPIDLE: 10, socket.TCP_KEEPINTVL: 5, socket.TCP_KEEPCNT: 120}
"""TCP keepalive settings.

A rebooted server resets the connection at the first probe. An unresponsive one gets ten minutes, because it may still
be executing writes.
"""


class NbdConnection:
    """One NBD connection. ``nbd`` is the libnbd module. ``on_disconnect`` is called when the connection is lost."""

    def __init__(self, nbd: Any, uri: str) -> None:
        self.nbd = nbd
        self.uri = uri
        self.handle = nbd.NBD()
        self.on_disconnect: Callable[[], None] = lambda: None
        self._loop = asyncio.get_running_loop()
        self._socket: socket.socket | None = None  # a duplicate, because libnbd closes its descriptor without notice
        self._is_sending = False

    @property
    def is_connected(self) -> bool:
        return self._socket is not None

    async def connect(self) -> None:
        """Connect and complete the NBD handshake. Raises ServerLost."""
        await asyncio.to_thread(self._handshake)
        self._socket = socket.socket(fileno=os.dup(self.handle.aio_get_fd()))
        if self._socket.family in (socket.AF_INET, socket.AF_INET6):
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in _KEEPALIVE.items():
                self._socket.setsockopt(socket.IPPROTO_TCP, option, value)
        self._loop.add_reader(self._socket, self._on_socket_ready, self.handle.aio_notify_read)

    def _handshake(self) -> None:
        handle = self.handle
        try:
            handle.add_meta_context(self.nbd.CONTEXT_BASE_ALLOCATION)
            handle.set_uri_allow_local_file(True)  # for TLS keys; the URI comes from the operator and is trusted
            handle.aio_connect_uri(self.uri)
            while handle.aio_is_connecting() and handle.poll(int(CONNECT_TIMEOUT_SECONDS * 1000)):
                pass
        except self.nbd.Error as error:
            raise ServerLost(f"{self.uri}: {error.string.partition(': ')[2]}") from None
        if not handle.aio_is_ready():
            raise ServerLost(f"{self.uri}: the NBD handshake timed out; some servers accept only one client at a time")

    def submit(self, command: str, *arguments: object, done: DoneCallback) -> None:
        """Send one of libnbd's ``aio_`` commands. Raises VolumeError."""

        def ended(error: Any) -> int:
            done(error_from_errno(self.uri, error.value) if error.value else None)
            return 1  # retire it

        if not self.is_connected:
            raise error_from_errno(self.uri, errno.ENOTCONN)
        try:
            getattr(self.handle, command)(*arguments, ended)
        except self.nbd.Error as error:
            raise error_from_errno(self.uri, error.errnum or errno.EIO) from None
        finally:
            self._update_polling()

    def _on_socket_ready(self, notify: Callable[[], None]) -> None:
        with suppress(self.nbd.Error):  # on error, libnbd has already failed all commands
            notify()
        self._update_polling()

    def _update_polling(self) -> None:
        assert self._socket is not None
        direction = self.handle.aio_get_direction()
        if not direction:
            self.close()
            self.on_disconnect()
        elif bool(direction & self.nbd.AIO_DIRECTION_WRITE) is not self._is_sending:
            self._is_sending = not self._is_sending
            if self._is_sending:
                self._loop.add_writer(self._socket, self._on_socket_ready, self.handle.aio_notify_write)
            else:
                self._loop.remove_writer(self._socket)

    def close(self) -> None:
        """Disconnect. Idempotent."""
        if self._socket is not None:
            self._loop.remove_reader(self._socket)
            self._loop.remove_writer(self._socket)
            with suppress(self.nbd.Error):
                self.handle.aio_disconnect()
            with self._socket, suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)
            self._socket = None
