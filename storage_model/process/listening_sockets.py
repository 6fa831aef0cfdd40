"""Listening TCP sockets, which follow a name and wait for an address that is not available. [IO]

An adapter can fail, a name server can start late, and a machine can boot with another address. The array must run
nevertheless: hosts may have other paths, and the command that sets a new address needs a running array. A socket that
cannot be bound is therefore retried, and health reports it meanwhile. Only a reload refuses an address, and only one
that it would add.

A socket that is configured by name follows the name to its new addresses. It adds them before it gives up any, and
keeps an old address for as long as the machine has it, because hosts log in at IP addresses. A wrong or missing reply
of the name server thus never closes a socket that works.
"""

import asyncio
import errno
import logging
import os
import socket
from asyncio.trsock import TransportSocket
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import closing, contextmanager
from enum import StrEnum

from storage_model.errors import UserError, fix_for_listening
from storage_model.options.address import Address, is_loopback
from storage_model.process.host_name import get_host_name
from storage_model.process.tcp import bind, close_server, start_accepting

log = logging.getLogger("pairvol.network")

RETRY_SECONDS = 1.0
FOLLOW_SECONDS = 10.0
"""The interval at which the name of a socket that works is resolved again."""


class Purpose(StrEnum):
    """The service behind a socket, as messages name it."""

    PORTAL = "portal"
    LINK = "link address"
    API = "API address"
    WEB = "web UI address"
    VAULT = "vault address"
    WITNESS = "witness address"
    SHIM = "shim address"


class ListeningSocket:
    """The servers for one configured address, which may be a name with several IP addresses.

    If ``is_shared``, other sockets of this user may be bound to the address too.
    """

    def __init__(
        self,
        purpose: Purpose,
        address: Address,
        new_protocol: Callable[[], asyncio.BaseProtocol],
        *,
        is_shared: bool = False,
    ) -> None:
        self._is_shared = is_shared
        self.purpose = purpose
        self.address = address
        self.is_closed = False
        self._name = get_host_name(address.host)
        self._new_protocol = new_protocol
        self._servers: dict[str, asyncio.Server] = {}  # by IP address
        self._error: OSError | None = None
        self._should_accept = False
        self._follower: asyncio.Task[None] | None = None

    @property
    def bound(self) -> list[Address]:
        """The IP addresses and ports that are bound at present."""
        return [Address(*each.getsockname()[:2]) for server in self._servers.values() for each in server.sockets]

    def find_error(self) -> OSError | None:
        """Return the reason why clients cannot connect, or None."""
        if not all(map(_has_lost_address, self._servers.values())):
            return None
        return self._error or OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))

    async def try_bind(self) -> OSError | None:
        """Bind the present addresses of the name, or return the error. After an error, the earlier ones stay bound."""
        earlier = set(self._servers)
        try:
            hosts = await self._name.resolve()
            await self._bind_missing(hosts)
        except OSError as error:
            self._close_servers(self._servers.keys() - earlier)
            self._error = error
            return error

        self._error = None
        former = self._servers.keys() - hosts
        self._close_servers([each for each in former if is_loopback(each) or _has_lost_address(self._servers[each])])
        return None

    async def _bind_missing(self, hosts: Sequence[str]) -> None:
        """Bind each of ``hosts`` that this machine has. Raises OSError if that leaves none for the clients."""
        for host in hosts:
            if host in self._servers:
                continue
            try:
                server = await bind(self._new_protocol, host, self.address.port, is_shared=self._is_shared)
            except OSError as error:
                if not _is_missing_address(error):
                    raise
                continue
            self._servers[host] = server
            if self._should_accept:
                await start_accepting(server)

        # Loopback does not replace another address. A machine without a network may resolve its own name to loopback.
        usable = [each for each in hosts if each in self._servers and not _has_lost_address(self._servers[each])]
        is_for_network = not all(map(is_loopback, (*hosts, *self._servers)))
        if not usable or (is_for_network and all(map(is_loopback, usable))):
            raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))

    def follow(self, on_bound: Callable[[], None] = lambda: None) -> None:
        """Retry an unavailable address and follow a name, in the background. Call ``on_bound`` after each change."""

        async def keep_bound() -> None:
            while not (self._name.is_literal and self._servers):
                await asyncio.sleep(RETRY_SECONDS if self.find_error() else FOLLOW_SECONDS)
                earlier = list(self._servers)
                await self.try_bind()

                if list(self._servers) != earlier:
                    old = ", ".join(earlier) or "unavailable"
                    new = "listening" if self._name.is_literal else f"listening at {', '.join(self._servers)}"
                    log.info("%s %s: %s -> %s", self.purpose, self.address, old, new)
                    on_bound()

        if not (self._name.is_literal and self._servers):
            self._follower = asyncio.create_task(keep_bound())

    async def accept(self) -> None:
        """Accept connections from now on, or once the address is bound."""
        self._should_accept = True
        for host in list(self._servers):
            if host in self._servers:  # it may have been closed meanwhile
                await start_accepting(self._servers[host])

    def close(self) -> None:
        """Stop listening or retrying. Established connections stay open."""
        self.is_closed = True
        if self._follower is not None:
            self._follower.cancel()
        self._close_servers(list(self._servers))

    def _close_servers(self, hosts: Collection[str]) -> None:
        for host in hosts:
            close_server(self._servers.pop(host))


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
        """Return a socket that is bound, or that is retried in the background. Later binds call ``on_bound_late``.

        An unavailable address raises UserError instead if a reload is adding it, or if these sockets cannot wait.
        Without ``should_accept``, the socket accepts no connection until the caller calls its ``accept``.
        """

        def on_bound() -> None:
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

        opened.follow(on_bound)
        self._sockets = [*self, opened]  # iteration omits the closed sockets
        return opened

    def _note_bound(self, purpose: Purpose) -> None:
        if purpose in (Purpose.PORTAL, Purpose.LINK):
            self.has_address.set()


async def probe_addresses(addresses: Sequence[Address]) -> bool:
    """Return False if each of ``addresses`` is unavailable. Raises UserError if other processes listen on all."""
    errors = set()
    for address in addresses:
        probe = ListeningSocket(Purpose.PORTAL, address, asyncio.Protocol)
        with closing(probe):
            error = await probe.try_bind()
        if error is None:
            return True
        errors.add(error.errno)

    if errors == {errno.EADDRINUSE}:
        raise UserError(
            f"{', '.join(map(str, addresses))}: cannot listen: {os.strerror(errno.EADDRINUSE)}",
            fix="stop the program that ss -ltnp shows there, or choose another address or port",
        )
    return not errors


def open_probe(address: Address) -> socket.socket:
    """Listen at the first address of a name that this machine has, as a check. Blocks. Raises OSError or UnicodeError.

    Like a ListeningSocket, it skips a missing address, and accepts no loopback address in place of another.
    """
    found = socket.getaddrinfo(*address, type=socket.SOCK_STREAM)
    for_network = [each for each in found if not is_loopback(str(each[-1][0]))]
    for family, *_, resolved in for_network or found:
        try:
            return socket.create_server(resolved, family=family)
        except OSError as error:
            if error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                raise
    raise OSError(errno.EADDRNOTAVAIL, os.strerror(errno.EADDRNOTAVAIL))


def describe_listen_error(error: OSError) -> str:
    """Return the cause without the address, which asyncio's message repeats."""
    if _is_missing_address(error):
        return "not an address of this machine"
    return str(error.strerror) if isinstance(error, socket.gaierror) else os.strerror(error.errno or 0)


def _is_missing_address(error: OSError) -> bool:
    return error.errno in (None, errno.EADDRNOTAVAIL)  # newer versions of asyncio drop that errno


def _has_lost_address(server: asyncio.Server) -> bool:
    """Return True if the address was removed from the machine. The socket stays bound, and works if that returns."""
    if not server.sockets:  # the kernel lacks the address family
        return True
    bound: object = server.sockets[0]
    if not isinstance(bound, TransportSocket):
        return False

    host, _, *scope = bound.getsockname()
    try:
        with socket.socket(bound.family) as probe:
            probe.bind((host, 0, *scope))
    except OSError as error:
        return error.errno == errno.EADDRNOTAVAIL
    return False
