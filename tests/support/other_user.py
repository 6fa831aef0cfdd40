"""Connections of the test process that belong to another user. They need root."""

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

OTHER_USER = 54321


@contextmanager
def connecting_as(user=OTHER_USER) -> Iterator[None]:
    """Give each socket that connects during the block to ``user``, as if a process of that user had created it."""
    connect = socket.socket.connect

    def give_away(sock, address):
        os.fchown(sock.fileno(), user, user)
        connect(sock, address)

    with patch.object(socket.socket, "connect", give_away):
        yield
