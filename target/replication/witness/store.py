"""The interface of the witness's key-value store, and the clients that need no I/O of their own. [C]"""

from asyncio import create_task
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import NamedTuple, Protocol

from storage_model.options.address import format_address
from target.runtime.background_tasks import BackgroundTasks


class StoreUnreachable(Exception):
    """A witness request failed or timed out. It may still take effect later."""


class GuardedResult(NamedTuple):
    """The result of a conditional create at the witness: the values of two keys afterwards, each None if absent.

    ``guard`` is the value of the key that the condition tested, and ``value`` that of the key to be created.
    ``value`` is meaningful only if the condition held.
    """

    guard: str | None
    value: str | None


class KeyValueStore(Protocol):
    """The store behind the witness. Requests may be executed twice or late. All methods raise StoreUnreachable."""

    async def read(self, key: str) -> str | None:
        """Return the key's value, or None. The read must be linearizable, not from one member's stale copy."""
        ...

    async def compare_and_swap(self, key: str, old: str | None, new: str) -> str | None:
        """Set the key to ``new`` if its value is ``old`` (None: absent). Return the resulting value."""
        ...

    async def create_guarded(self, key: str, value: str, guard: str, expected: str) -> GuardedResult:
        """Set ``key`` to ``value`` if it is absent and the key ``guard`` has the value ``expected``, atomically.

        Calls with the same guard that start in the same event-loop iteration take effect in one transaction.
        """
        ...


class WitnessClient(KeyValueStore, Protocol):
    """A ``KeyValueStore`` together with the state of its connections."""

    @property
    def refusing_endpoints(self) -> tuple[str, ...]:
        """The URLs of the endpoints that have refused the connection for the last request."""
        ...

    @property
    def endpoint_errors(self) -> dict[str, str | None]:
        """The error of the last request, by the URL of each endpoint: "" after a success, None before any request."""
        ...

    @property
    def certificates(self) -> Mapping[str, Sequence[bytes]]:
        """The certificates on which the connections depend, in DER format, by label."""
        ...

    async def read_at_each_endpoint(self, key: str) -> dict[str, str | None]:
        """Return the key's value, or None, by the URL of each endpoint that responds."""
        ...

    async def close(self) -> None:
        """Cancel the requests in flight, and close the connections."""
        ...


class NoWitness:
    """A ``WitnessClient`` that always fails, for an array without a usable witness configuration."""

    def __init__(self, reason: str = "the configuration has no [witness]") -> None:
        self._reason = reason
        self.refusing_endpoints: tuple[str, ...] = ()
        self.endpoint_errors: dict[str, str | None] = {}
        self.certificates: Mapping[str, Sequence[bytes]] = {}

    async def read_at_each_endpoint(self, key: str) -> dict[str, str | None]:
        return {}

    async def close(self) -> None:
        pass

    async def read(self, key: str) -> str | None:
        """Raise StoreUnreachable, because no usable witness is configured."""
        raise StoreUnreachable(self._reason)

    async def compare_and_swap(self, key: str, old: str | None, new: str) -> str | None:
        """Raise StoreUnreachable, because no usable witness is configured."""
        return await self.read(key)

    async def create_guarded(self, key: str, value: str, guard: str, expected: str) -> GuardedResult:
        """Raise StoreUnreachable, because no usable witness is configured."""
        return GuardedResult(None, await self.read(key))


class ReplaceableWitness:
    """A ``WitnessClient`` that forwards to the current client. ``endpoints`` has the URLs of that client.

    Requests fail unless the array ``has_address``, because it may be a copy of one that is running elsewhere.
    """

    def __init__(self, has_address: Callable[[], bool] = lambda: True) -> None:
        self._has_address = has_address
        self._client: WitnessClient = NoWitness()
        self.endpoints = frozenset[str]()
        self._requests = Counter[WitnessClient]()  # in flight
        self._closing = BackgroundTasks("witness")

    def replace(self, client: WitnessClient, endpoints: frozenset[str]) -> None:
        """Send all further requests to ``client``. The old client is closed once its requests have ended."""
        old = self._client
        self._client = client
        self.endpoints = endpoints
        self._close_if_unused(old)

    @property
    def refusing_endpoints(self) -> tuple[str, ...]:
        """The URLs of the endpoints that have refused the connection for the last request."""
        return self._client.refusing_endpoints

    @property
    def endpoint_errors(self) -> dict[str, str | None]:
        """The error of the last request, by the URL of each endpoint: "" after a success, None before any request."""
        return self._client.endpoint_errors

    @property
    def certificates(self) -> Mapping[str, Sequence[bytes]]:
        """The certificates on which the connections depend, in DER format, by label."""
        return self._client.certificates

    async def close(self) -> None:
        """Cancel the requests in flight, and close the connections."""
        for client in dict.fromkeys((self._client, *self._requests)):
            await client.close()
        await self._closing.stop()

    async def read(self, key: str) -> str | None:
        """Return the key's value, or None."""
        return await self._request(lambda client: client.read(key))

    async def read_at_each_endpoint(self, key: str) -> dict[str, str | None]:
        """Return the key's value, or None, by the URL of each endpoint that responds."""
        return await self._request(lambda client: client.read_at_each_endpoint(key))

    async def compare_and_swap(self, key: str, old: str | None, new: str) -> str | None:
        """Set the key to ``new`` if its value is ``old`` (None: absent). Return the resulting value."""
        return await self._request(lambda client: client.compare_and_swap(key, old, new))

    async def create_guarded(self, key: str, value: str, guard: str, expected: str) -> GuardedResult:
        """Set ``key`` to ``value`` if it is absent and the key ``guard`` has the value ``expected``, atomically."""
        return await self._request(lambda client: client.create_guarded(key, value, guard, expected))

    async def _request[T](self, send: Callable[[WitnessClient], Awaitable[T]]) -> T:
        if not self._has_address():
            raise StoreUnreachable("not contacted until this site has one of its addresses")

        client = self._client
        endpoints = self.endpoints
        self._requests[client] += 1
        try:
            result = await send(client)
        finally:
            self._requests[client] -= 1
            self._close_if_unused(client)

        if endpoints != self.endpoints:  # the caller would take the response for that of the new witness
            raise StoreUnreachable("the endpoints have just changed")
        return result

    def _close_if_unused(self, client: WitnessClient) -> None:
        if client is not self._client and not self._requests[client]:
            del self._requests[client]
            self._closing.add(create_task(client.close()))


class WitnessEndpoint(NamedTuple):
    """The host and port of an etcd member. ``tls`` selects HTTPS."""

    host: str
    port: int
    tls: bool = False

    @property
    def url(self) -> str:
        return f"{'https' if self.tls else 'http'}://{format_address((self.host, self.port))}"
