"""The resolution of host names, which neither blocks the event loop nor depends on the name server. [IO]

A name server may be lost together with a site, which is when the peer, the witness and the array are needed most. Each
name therefore keeps its last known addresses for as long as the process runs.

asyncio's own lookups use the default executor. They cannot be interrupted, so repeated attempts would occupy all of its
threads, and delay the exit of the process. Here, a name has at most one lookup in flight, in a daemon thread.
"""

import asyncio
import errno
import socket
import threading
from concurrent.futures import Future
from contextlib import suppress
from functools import lru_cache
from typing import Any, cast

from storage_model.options.address import peer_address

REFRESH_TIMEOUT_SECONDS = 1.0
"""The time that a caller waits for current addresses, before it uses the last known ones."""


class HostName:
    """A host name and its last known IP addresses. An IP address resolves to itself, without a lookup."""

    def __init__(self, host: str) -> None:
        self._host = host
        self.is_literal = _is_literal(host)
        self._addresses = [host] if self.is_literal else []
        self._error: tuple[int | None, str | None] = None, None
        self._lookup: Future[None] | None = None

    async def resolve(self) -> list[str]:
        """Return the addresses, in the order of preference. Waits without a limit if none is known. Raises OSError."""
        if self.is_literal:
            return self._addresses

        lookup = self._start_lookup()
        with suppress(TimeoutError):
            async with asyncio.timeout(REFRESH_TIMEOUT_SECONDS if self._addresses else None):
                await asyncio.wrap_future(lookup)

        if not self._addresses:
            raise socket.gaierror(*self._error)
        return self._addresses

    def poll(self) -> list[str]:
        """Return the last known addresses at once, and refresh them in the background."""
        if not self.is_literal:
            self._start_lookup()
        return self._addresses

    def _start_lookup(self) -> Future[None]:
        """Return the lookup in flight, which is started if there is none."""
        if self._lookup is not None and not self._lookup.done():
            return self._lookup

        lookup = self._lookup = Future()
        lookup.set_running_or_notify_cancel()  # so that a cancelled caller does not cancel it for the others
        try:
            threading.Thread(target=self._look_up, args=(lookup,), name="resolver", daemon=True).start()
        except RuntimeError as error:  # the process has reached its limit of threads
            self._error = errno.EAGAIN, str(error)
            lookup.set_result(None)
        return lookup

    def _look_up(self, lookup: Future[None]) -> None:
        try:
            found = socket.getaddrinfo(self._host, 0, type=socket.SOCK_STREAM)

            # Only getnameinfo appends the interface to a link-local address.
            flags = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV
            addresses = (socket.getnameinfo(cast(Any, each), flags)[0] for *_, each in found)
            self._addresses = list(dict.fromkeys(addresses))
        except OSError as error:
            self._error = error.errno, error.strerror
        except ValueError:
            self._error = socket.EAI_NONAME, "not a valid host name"
        finally:
            lookup.set_result(None)


@lru_cache(maxsize=256)
def get_host_name(host: str) -> HostName:
    """Return the HostName that all connections and listeners of this process share."""
    return HostName(host)


def get_family(address: str) -> socket.AddressFamily:
    """Return the family of an IP address."""
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def _is_literal(host: str) -> bool:
    return peer_address(host) is not None
