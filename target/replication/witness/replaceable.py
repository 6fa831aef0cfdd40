"""A witness client whose endpoints and credentials a reload can replace. [C]"""

from asyncio import create_task
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TypeVar

from target.replication.witness.registers import GuardedResult, NoWitness, StoreUnreachable, WitnessClient
from target.runtime.background_tasks import BackgroundTasks

T = TypeVar("T")


class ReplaceableWitness:
    """A ``WitnessClient`` that forwards to the current client. ``endpoints`` has the URLs of that client."""

    def __init__(self) -> None:
        self._client: WitnessClient = NoWitness()
        self.endpoints = frozenset[str]()
        self._requests = Counter[WitnessClient]()  # in flight
        self._closing = BackgroundTasks("witness")

    def replace(self, client: WitnessClient, endpoints: frozenset[str]) -> None:
        """Send all further requests to ``client``. The old client is closed once its requests have ended."""
        old, self._client, self.endpoints = self._client, client, endpoints
        self._close_if_unused(old)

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

    async def _request(self, send: Callable[[WitnessClient], Awaitable[T]]) -> T:
        client, endpoints = self._client, self.endpoints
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
