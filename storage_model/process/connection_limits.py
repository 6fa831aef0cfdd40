"""The places of a portal: for connections that have yet to log in, for discovery sessions, and for sessions.

Places for sessions that are logged in: how many there may be, and that no client takes them all.

A session that works is never ended for the sake of another, so that what a client may have is limited when it comes.
It may invent names where an access rule has a pattern for them. What it cannot invent is the address that it comes
from, and the CHAP account that it has proved itself with: these two are the client.

Connections that prove nothing: how many there may be, and which one makes room for the next.

These are the ones that have not logged in, and in a pool of their own the discovery sessions, which need no secret.
Silent connections cost an attacker nothing. So they are counted apart from those that have logged in, by the address
they come from, and a newer one takes the place of an older one: whoever has the secret can always get in. Users of one
machine share its address, and no socket tells them apart: there it is the order alone that is fair. An initiator says
its name as soon as it is connected, and is then the last to go.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Generic, TypeVar

from storage_model.options.address import address_group

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class PortalLimits:
    """``sessions`` are those with commands; how many of them a client may have, ``SessionLimits`` knows.

    ``logins`` are connections that have yet to log in. These and discovery sessions have two limits, for all addresses
    and for one, and the oldest makes room for the next.
    """

    sessions: int
    logins: tuple[int, int]
    discovery_sessions: tuple[int, int]


class ConnectionLimits(Generic[T]):
    """``T`` is a connection. ``is_silent`` says whether it has yet to tell its name: then it is the first to go.

    ``evict`` ends a connection for the sake of another; it gets the reason.
    """

    def __init__(
        self, limits: PortalLimits, is_silent: Callable[[T], bool], make_room: Callable[[T, str], None]
    ) -> None:
        self.pending_logins: EvictingPool[T] = EvictingPool(*limits.logins, is_silent)
        self._discovery_sessions: EvictingPool[T] = EvictingPool(*limits.discovery_sessions)
        self._sessions: SessionLimits[T] = SessionLimits(limits.sessions)
        self._evict = make_room

    def admit(self, host: str, connection: T) -> None:
        """It has connected. Of too many that have not logged in one goes; a session never does."""
        leaving = self.pending_logins.add(host, connection)
        if leaving is not None:
            self._evict(leaving, "more connections that have not logged in than we allow")

    def admit_session(self, host: str, connection: T, account: str, name: str | None) -> str:
        """Takes the session in and answers "", or says why there is no place for it.

        ``account`` is the CHAP user that the initiator has proved to be, "" without CHAP; ``name`` is a normalised one,
        and None for discovery.
        """
        if name is None:
            leaving = self._discovery_sessions.add(host, connection)
            if leaving is not None:
                self._evict(leaving, "more discovery sessions than we allow, and this was the oldest")
        elif refusal := self._sessions.admit(connection, host, account, name):
            return refusal
        self.pending_logins.discard(host, connection)
        return ""

    def release(self, host: str, connection: T) -> None:
        """It has ended; a second time does no harm."""
        self._sessions.release(connection)
        self._discovery_sessions.discard(host, connection)
        self.pending_logins.discard(host, connection)


_Client = tuple[str, str]


class SessionLimits(Generic[T]):
    """``T`` is a session; there are at most ``limit``.

    A client may have as many as it leaves free: one alone gets half of them, a second one half of the rest. So neither
    one client nor a few can take all, and one machine with many initiators is not held to a small number. One initiator
    name gets a quarter: hosts behind one address leave each other room. Multipath takes a session for each path, a load
    generator one for each job.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._limit_per_name = max(1, limit // 4)
        self._owners: dict[T, tuple[_Client, str]] = {}
        self._count_by_client: Counter[_Client] = Counter()
        self._count_by_name: Counter[tuple[_Client, str]] = Counter()

    def __len__(self) -> int:
        return len(self._owners)

    def admit(self, session: T, host: str, account: str, name: str) -> str:
        """Takes the session in and answers "", or says why there is no place for it.

        ``account`` is the CHAP user that the initiator has proved to be, "" without CHAP; ``name`` is a normalised one.
        """
        client = (address_group(host), account)
        free, taken = self._limit - len(self._owners), self._count_by_client[client]
        if not free:
            return f"all {self._limit} sessions are taken"
        if self._count_by_name[client, name] >= self._limit_per_name:
            return f"the initiator has {self._limit_per_name} sessions, the most that one may have: end some of them"
        if taken >= free:
            whose = f"{client[0]} with the CHAP user {account}" if account else client[0]
            return f"{whose} has {taken} sessions, and {free} are left for all others: end some of them"
        self._owners[session] = (client, name)
        self._count_by_client[client] += 1
        self._count_by_name[client, name] += 1
        return ""

    def release(self, session: T) -> None:
        """It has ended; of one that has no place this does no harm."""
        owner = self._owners.pop(session, None)
        if owner is None:
            return
        self._count_by_name[owner] -= 1
        self._count_by_client[owner[0]] -= 1
        if not self._count_by_name[owner]:
            del self._count_by_name[owner]
        if not self._count_by_client[owner[0]]:
            del self._count_by_client[owner[0]]


class EvictingPool(Generic[T]):
    """``T`` is a connection; at most ``limit`` wait, and ``limit_per_address`` of one address.

    ``silent`` says whether a connection has told its name yet: those that have not go first. By default all count as
    such, and the oldest goes.
    """

    def __init__(self, limit: int, limit_per_address: int, silent: Callable[[T], bool] = lambda _: True) -> None:
        self._limit = limit
        self._limit_per_address = limit_per_address
        self._is_anonymous = silent
        self._by_address: dict[str, dict[T, None]] = {}  # by address, oldest first
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def add(self, host: str, connection: T) -> T | None:
        """Takes it in; the connection that must go for it, if one must. That one has left already."""
        group = address_group(host)
        leaving: T | None = None
        if len(self._by_address.get(group, ())) >= self._limit_per_address:
            leaving = self._pick_victim(group)
            self._remove(group, leaving)
        elif self._count >= self._limit:
            crowded = max(self._by_address, key=lambda group: len(self._by_address[group]))
            leaving = self._pick_victim(crowded)
            self._remove(crowded, leaving)
        self._by_address.setdefault(group, {})[connection] = None
        self._count += 1
        return leaving

    def discard(self, host: str, connection: T) -> None:
        """It is no longer one of these, or gone; a second time does no harm."""
        group = address_group(host)
        if connection in self._by_address.get(group, ()):
            self._remove(group, connection)

    def _pick_victim(self, group: str) -> T:
        waiting = self._by_address[group]
        return next((connection for connection in waiting if self._is_anonymous(connection)), next(iter(waiting)))

    def _remove(self, group: str, connection: T) -> None:
        waiting = self._by_address[group]
        del waiting[connection]
        self._count -= 1
        if not waiting:
            del self._by_address[group]
