"""A name server for one host name, in place of the system's resolver."""

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from storage_model.process.host_name import get_host_name

NAME = "berlin.example.org"


class NameServer:
    """The ``addresses`` of ``NAME``. A lookup fails if there are none, and blocks unless ``is_responding`` is set."""

    def __init__(self) -> None:
        self.addresses: list[str] = []
        self.lookups = 0
        self.is_responding = threading.Event()
        self.is_responding.set()
        self._look_up = socket.getaddrinfo

    def getaddrinfo(self, host: str, *more: Any, **options: Any) -> Any:
        if host != NAME:
            return self._look_up(host, *more, **options)

        self.lookups += 1
        self.is_responding.wait()
        if not (addresses := self.addresses):
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return [found for each in addresses for found in self._look_up(each, *more, **options)]


@contextmanager
def serve_name() -> Iterator[NameServer]:
    """Let a new NameServer resolve ``NAME`` in this process, which starts without known addresses."""
    server = NameServer()
    get_host_name.cache_clear()
    try:
        with patch.object(socket, "getaddrinfo", server.getaddrinfo):
            yield server
    finally:
        server.is_responding.set()
