"""The listening TCP sockets of an array, which wait for an address that is not available. [IO]

An adapter can fail, a name server can start late, and a machine can boot with another address. The array must run
nevertheless: hosts may have other paths, and the command that sets a new address needs a running array. A socket that
cannot be bound is therefore retried, and health reports it meanwhile. Only a reload refuses an address, and only one
that it would add.
"""

import asyncio
import errno
import logging
import os
import socket
from asyncio.trsock import TransportSocket
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from enum import StrEnum

from storage_model.errors import UserError, fix_for_listening
from storage_model.options.address import Address
from storage_model.process.tcp import bind, close_server, start_accepting

log = logging.getLogger("pairvol.network")

RETRY_SECONDS = 1.0


class Purpose(StrEnum):
    """The service behind a socket, as messages name it."""

    PORTAL = "portal"
    LINK = "link address"
    API = "API address"
    WEB = "web UI address"
    VAULT = "vault address"


class ListeningSocket:
    """The server for one configured address, which may be a name with several IP addresses."""

    def __init__(self, purpose: Purpose, address: Address, new_protocol: Callable[[], asyncio.BaseProtocol]) -> None:
        self.purpose = purpose
        self.address = address
        self.is_closed = False
        self._new_protocol = new_protocol
        self._server: asyncio.Server | None = None
        self._error: OSError | None = None
        self._should_accept = False
        self._retries: asyncio.Task[None] | None = None

    @property
    def bound(self) -> list[Address]:
        """The IP addresses and ports that are bound at present."""
        return [] if self._server is None else [Address(*each.getsockname()[:2]) for each in self._server.sockets]

    def find_error(self) -> OSError | None:
        """Return the reason why clients cannot connect, or None."""
        if self._server is not None and all(map(_has_lost_address, self._server.sockets)):
            return OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))
        return self._error

    async def try_bind(self) -> OSError | None:
        """Bind the address, or return the error."""
        try:
            self._server = await bind(self._new_protocol, *self.address)
            self._error = None
            if self._should_accept:
                await start_accepting(self._server)
        except OSError as error:
            self._close_server()
            self._error = error
        return self._error

    def keep_trying(self, on_bound: Callable[[], None]) -> None:
        """Retry in the background, and call ``on_bound`` after the success."""

        async def retry() -> None:
            while self._server is None:
                await asyncio.sleep(RETRY_SECONDS)
                await self.try_bind()
            log.info("%s %s: unavailable -> listening", self.purpose, self.address)
            on_bound()

        self._retries = asyncio.create_task(retry())

    async def accept(self) -> None:
        """Accept connections from now on, or once the address is bound."""
        self._should_accept = True
        if self._server is not None:
            await start_accepting(self._server)

    def close(self) -> None:
        """Stop listening or retrying. Established connections stay open."""
        self.is_closed = True
        if self._retries is not None:
            self._retries.cancel()
        self._close_server()

    def _close_server(self) -> None:
        if self._server is not None:
            close_server(self._server)
        self._server = None


class ListeningSockets:
    """The open sockets of one array. Unless they ``can_wait``, an address that is not available is an error."""

    def __init__(self, *, can_wait: bool = False) -> None:
        self._can_wait = can_wait
        self._sockets: list[ListeningSocket] = []
        self._reload: asyncio.Task[object] | None = None
        self._before_reload: set[tuple[Purpose, Address]] = set()
        self.has_address = asyncio.Event()
        """Cleared by an array that starts with neither a portal nor its link address, until one of them is bound."""
        self.has_address.set()

    def __iter__(self) -> Iterator[ListeningSocket]:
        return (each for each in self._sockets if not each.is_closed)

    def list_unavailable(self, purpose: Purpose) -> list[Address]:
        return [each.address for each in self if each.purpose is purpose and each.find_error()]

    def has_lost_all(self, purpose: Purpose) -> bool:
        """Return True if there are sockets for ``purpose``, and clients can connect to none of them."""
        errors = [each.find_error() for each in self if each.purpose is purpose]
        return bool(errors) and all(errors)

    @contextmanager
    def reloading(self) -> Iterator[None]:
        """Refuse new addresses that are not available. The present ones can still wait, so a reload can be undone."""
        self._reload = asyncio.current_task()  # a service that is starting meanwhile can wait too
        self._before_reload = {(each.purpose, each.address) for each in self}
        try:
            yield
        finally:
            self._reload = None

    async def open(
        self,
        purpose: Purpose,
        address: Address,
        new_protocol: Callable[[], asyncio.BaseProtocol],
        *,
        should_accept: bool = True,
        on_bound_late: Callable[[], None] = lambda: None,
    ) -> ListeningSocket:
        """Return a socket that is bound, or that is retried in the background and then calls ``on_bound_late``.

        An unavailable address raises UserError instead if a reload is adding it, or if these sockets cannot wait.
        Without ``should_accept``, the socket accepts no connection until the caller calls its ``accept``.
        """

        def on_retry_succeeded() -> None:
            self._note_bound(purpose)
            on_bound_late()

        is_added_by_reload = asyncio.current_task() is self._reload and (purpose, address) not in self._before_reload
        opened = ListeningSocket(purpose, address, new_protocol)
        if should_accept:
            await opened.accept()

        try:
            error = await opened.try_bind()
        except asyncio.CancelledError:
            opened.close()
            raise

        if error is None:
            self._note_bound(purpose)
        else:
            problem = f"{purpose} {address}: cannot listen: {describe_listen_error(error)}"
            if is_added_by_reload or not self._can_wait:
                raise UserError(problem, fix=fix_for_listening(error))
            log.error("%s; retrying, see pairvol health", problem)
            opened.keep_trying(on_retry_succeeded)

        self._sockets = [*self, opened]  # iteration omits the closed sockets
        return opened

    def _note_bound(self, purpose: Purpose) -> None:
        if purpose in (Purpose.PORTAL, Purpose.LINK):
            self.has_address.set()


async def probe_addresses(addresses: Sequence[Address]) -> bool:
    """Return False if each of ``addresses`` is unavailable. Raises UserError if other processes listen on all."""
    errors = set()
    for address in addresses:
        try:
            (await bind(asyncio.Protocol, *address)).close()
        except OSError as error:
            errors.add(error.errno)
        else:
            return True

    if errors == {errno.EADDRINUSE}:
        raise UserError(
            f"{', '.join(map(str, addresses))}: cannot listen: {os.strerror(errno.EADDRINUSE)}",
            fix="stop the program that ss -ltnp shows there, or choose another address or port",
        )
    return not errors


def describe_listen_error(error: OSError) -> str:
    """Return the cause without the address, which asyncio's message repeats."""
    if error.errno is None or error.errno == errno.EADDRNOTAVAIL:  # newer versions of asyncio drop that errno
        return "not an address of this machine"
    return str(error.strerror) if isinstance(error, socket.gaierror) else os.strerror(error.errno)


def _has_lost_address(bound: object) -> bool:
    """Return True if the address was removed from the machine. The socket stays bound, and works if that returns."""
    if not isinstance(bound, TransportSocket):
        return False

    host, _, *scope = bound.getsockname()
    try:
        with socket.socket(bound.family) as probe:
            probe.bind((host, 0, *scope))
    except OSError as error:
        return error.errno == errno.EADDRNOTAVAIL
    return False
