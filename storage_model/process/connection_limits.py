"""Connection limits of a portal, with separate pools for pending logins, discovery sessions and normal sessions.

Pending logins and discovery sessions are unauthenticated, so an attacker can open them at no cost. They are counted per
source address, and a new connection evicts an old one. An initiator with valid credentials can therefore always log in.
Users of one machine share its address, so among them only arrival order can be fair. A real initiator sends its name
immediately after connecting, and connections that have done so are evicted last.

Normal sessions are never evicted, so their limits are enforced at login. They apply per client, which is the
combination of source address and authenticated CHAP account. The initiator name is not part of that identity, because a
client can invent names that match a pattern in an access rule.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from storage_model.options.address import address_group

type _Client = tuple[str, str]


@dataclass(frozen=True, slots=True)
class PortalLimits:
    """The connection limits of a portal.

    ``sessions`` limits normal sessions; :class:`SessionLimits` divides them among clients. ``logins`` (connections that
    have not logged in yet) and ``discovery_sessions`` are each (total limit, limit per address).
    """

    sessions: int
    logins: tuple[int, int]
    discovery_sessions: tuple[int, int]


class ConnectionLimits[T]:
    """A portal's limits on pending logins, discovery sessions and normal sessions. ``T`` is the connection type.

    ``is_anonymous`` returns True for a connection that has not sent an initiator name; such connections are evicted
    first. ``evict`` closes an evicted connection, and receives the reason as text.
    """

    def __init__(
        self, limits: PortalLimits, is_anonymous: Callable[[T], bool], evict: Callable[[T, str], None]
    ) -> None:
        self.pending_logins: EvictingPool[T] = EvictingPool(*limits.logins, is_anonymous)
        self._discovery_sessions: EvictingPool[T] = EvictingPool(*limits.discovery_sessions)
        self._sessions: SessionLimits[T] = SessionLimits(limits.sessions)
        self._evict = evict

    def admit(self, host: str, connection: T) -> None:
        """Add a new connection to the pending logins, and evict another pending login if the pool is full."""
        victim = self.pending_logins.add(host, connection)
        if victim is not None:
            self._evict(victim, "evicted because too many connections have not logged in")

    def admit_session(self, host: str, connection: T, account: str, name: str | None) -> str:
        """Move a connection from the pending logins to a session pool. Return "", or the reason for rejecting it.

        ``account`` is the authenticated CHAP user, or "" without CHAP. ``name`` is the normalised initiator name, or
        None for a discovery session.
        """
        if name is None:
            victim = self._discovery_sessions.add(host, connection)
            if victim is not None:
                self._evict(victim, "evicted as the oldest of too many discovery sessions")
        elif rejection := self._sessions.admit(connection, host, account, name):
            return rejection
        self.pending_logins.discard(host, connection)
        return ""

    def release(self, host: str, connection: T) -> None:
        """Remove a closed connection from all pools. Idempotent."""
        self._sessions.release(connection)
        self._discovery_sessions.discard(host, connection)
        self.pending_logins.discard(host, connection)


class EvictingPool[T]:
    """A bounded pool of connections that evicts an old connection to make room for a new one.

    It holds at most ``limit`` connections, and at most ``limit_per_address`` from one source address. Among the
    connections of one address, the oldest that has not sent an initiator name is evicted, or else the oldest of all.
    ``is_anonymous`` identifies connections without a name; by default it is true for all.
    """

    def __init__(self, limit: int, limit_per_address: int, is_anonymous: Callable[[T], bool] = lambda _: True) -> None:
        self._limit = limit
        self._limit_per_address = limit_per_address
        self._is_anonymous = is_anonymous
        self._by_address: dict[str, dict[T, None]] = {}  # by address, oldest first
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def add(self, host: str, connection: T) -> T | None:
        """Add a connection. Return the connection that was evicted from the pool, if any; the caller must close it."""
        group = address_group(host)
        victim: T | None = None
        if len(self._by_address.get(group, ())) >= self._limit_per_address:
            victim = self._pick_victim(group)
            self._remove(group, victim)
        elif self._count >= self._limit:
            largest_group = max(self._by_address, key=lambda group: len(self._by_address[group]))
            victim = self._pick_victim(largest_group)
            self._remove(largest_group, victim)
        self._by_address.setdefault(group, {})[connection] = None
        self._count += 1
        return victim

    def discard(self, host: str, connection: T) -> None:
        """Remove a connection if it is in the pool."""
        group = address_group(host)
        if connection in self._by_address.get(group, ()):
            self._remove(group, connection)

    def _pick_victim(self, group: str) -> T:
        connections = self._by_address[group]
        return next(
            (connection for connection in connections if self._is_anonymous(connection)), next(iter(connections))
        )

    def _remove(self, group: str, connection: T) -> None:
        connections = self._by_address[group]
        del connections[connection]
        self._count -= 1
        if not connections:
            del self._by_address[group]


class SessionLimits[T]:
    """Fair sharing of at most ``limit`` normal sessions among clients. ``T`` is the session type.

    A client may hold as many sessions as remain free: the first client gets up to half, the second half of the rest. A
    few clients therefore cannot exhaust the pool, yet a machine with many initiators has no small fixed limit. Within a
    client, one initiator name gets a quarter of ``limit``, so that hosts behind one address cannot starve each other.
    Multipath needs one session per path, and a load generator one per job.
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
        """Count a new session. Return "" if it is admitted, or the reason for rejecting it.

        ``account`` is the authenticated CHAP user, or "" without CHAP. ``name`` is the normalised initiator name.
        """
        client = (address_group(host), account)
        free = self._limit - len(self._owners)
        taken = self._count_by_client[client]

        if not free:
            return f"the limit of {self._limit} sessions is reached"
        if self._count_by_name[client, name] >= self._limit_per_name:
            return f"the limit of {self._limit_per_name} sessions per initiator is reached; log out of some"
        # A client may hold only as many sessions as remain free, so that a few clients cannot exhaust the pool.
        if taken >= free:
            client_label = f"{client[0]} with the CHAP user {account}" if account else client[0]
            return f"{client_label} has {taken} sessions, and {free} are reserved for other clients; log out of some"

        self._owners[session] = (client, name)
        self._count_by_client[client] += 1
        self._count_by_name[client, name] += 1
        return ""

    def release(self, session: T) -> None:
        """Stop counting a session. Does nothing if the session was not admitted."""
        owner = self._owners.pop(session, None)
        if owner is None:
            return
        self._count_by_name[owner] -= 1
        self._count_by_client[owner[0]] -= 1
        if not self._count_by_name[owner]:
            del self._count_by_name[owner]
        if not self._count_by_client[owner[0]]:
            del self._count_by_client[owner[0]]
