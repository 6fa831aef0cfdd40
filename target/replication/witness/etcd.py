"""A client for etcd 3.4 or later as the witness's store, using the JSON gateway. [IO]

Concurrent reads share one request, and concurrent creates one transaction, so the load on the witness does not grow
with the number of pairs. A repeated request is harmless, because every write is conditional.
"""

import asyncio
import base64
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple, Self

from target.replication.witness.cluster import Cluster
from target.replication.witness.member import NOT_ETCD_MESSAGE, Credentials, Document, EtcdMember
from target.replication.witness.store import GuardedResult, StoreUnreachable, WitnessEndpoint
from target.runtime.batching import Batcher

_MAX_READS = 128
"""etcd's default limit for the operations of one transaction (``--max-txn-ops``)."""
_CREATES_PER_CHUNK = 64
_MAX_CREATES = 32 * _CREATES_PER_CHUNK
"""The limit of 128 applies to the sum of the list lengths along each path through nested transactions, not to the total
number of operations. Creates are therefore nested in chunks. This many stay below etcd's request size limit."""
_READ_INTERVAL_SECONDS = 0.05
"""The minimum time between two read requests, in which further reads accumulate."""


class _Create(NamedTuple):
    key: str
    value: str
    guard: tuple[str, str]
    """A key, and the value that it must have."""


class Etcd:
    """A ``KeyValueStore`` on an etcd cluster. It connects on first use; ``async with`` closes it."""

    def __init__(self, endpoints: Sequence[WitnessEndpoint], credentials: Credentials | None = None) -> None:
        self._credentials = credentials or Credentials()
        members = [EtcdMember(endpoint, self._credentials) for endpoint in dict.fromkeys(endpoints)]
        self._cluster = Cluster(members, _read_at_member)
        self._reads = Batcher(self._read_all, _MAX_READS)
        self._creates = Batcher(self._create_all, _MAX_CREATES)
        self._next_read_at = 0.0

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Cancel the requests in flight, and close the connections."""
        await self._reads.stop()
        await self._creates.stop()
        await self._cluster.close()

    @property
    def refusing_endpoints(self) -> tuple[str, ...]:
        """The URLs of the endpoints that have refused the connection for the last request."""
        return tuple(member.endpoint.url for member in self._cluster.members if member.is_refusing)

    @property
    def endpoint_errors(self) -> dict[str, str | None]:
        """The error of the last request, by the URL of each endpoint: "" after a success, None before any request."""
        return {member.endpoint.url: member.error for member in self._cluster.members}

    @property
    def certificates(self) -> Mapping[str, Sequence[bytes]]:
        """The certificates on which the connections depend, in DER format, by label."""
        members = (member for member in self._cluster.members if member.certificate)
        presented = {f"certificate of witness {member.endpoint.url}": [member.certificate] for member in members}
        return {**self._credentials.certificates, **presented}

    async def request(self, path: str, request: Document) -> Document:
        """Send a JSON gateway request such as ``kv/range``. Raises StoreUnreachable."""
        return await self._cluster.request(path, request)

    async def read(self, key: str) -> str | None:
        """Return the key's value, or None. The read is linearizable, which is etcd's default."""
        return await self._reads.submit(key)

    async def read_at_each_endpoint(self, key: str) -> dict[str, str | None]:
        """Return the key's value, or None, by the URL of each endpoint that responds."""
        return await self._cluster.read_at_each_member(key)

    async def compare_and_swap(self, key: str, old: str | None, new: str) -> str | None:
        """Set the key to ``new`` if its value is ``old`` (None: absent). Return the resulting value."""
        response = await self.request("kv/txn", _swap(key, old, new))
        self._cluster.check_replication(key)
        with _parsing():
            return _swap_result(response, new)

    async def create_guarded(self, key: str, value: str, guard: str, expected: str) -> GuardedResult:
        """Set ``key`` to ``value`` if it is absent and the key ``guard`` has the value ``expected``, atomically.

        Calls with the same guard that start in the same event-loop iteration are one transaction.
        """
        return await self._creates.submit(_Create(key, value, (guard, expected)))

    async def _read_all(self, keys: Sequence[str]) -> list[str | None]:
        clock = asyncio.get_running_loop().time
        await asyncio.sleep(self._next_read_at - clock())
        self._next_read_at = clock() + _READ_INTERVAL_SECONDS
        response = await self.request("kv/txn", {"success": [_range(key) for key in keys]})
        with _parsing():
            return [_value(each["response_range"]) for _, each in zip(keys, response["responses"], strict=True)]

    async def _create_all(self, creates: Sequence[_Create]) -> list[GuardedResult]:
        by_guard: dict[tuple[str, str], dict[str, str]] = {}
        for create in creates:  # etcd rejects a transaction that writes a key twice
            by_guard.setdefault(create.guard, {}).setdefault(create.key, create.value)
        results = {guard: await self._create_under_guard(values, *guard) for guard, values in by_guard.items()}
        return [results[create.guard][create.key] for create in creates]

    async def _create_under_guard(self, values: dict[str, str], guard: str, expected: str) -> dict[str, GuardedResult]:
        """Create the absent keys of ``values`` in one transaction, if the key ``guard`` has the value ``expected``."""
        swaps = [{"request_txn": _swap(key, None, value)} for key, value in values.items()]
        # etcd limits the length of each list of operations, so the creates are nested in chunks.
        chunks = [
            {"request_txn": {"success": swaps[start : start + _CREATES_PER_CHUNK]}}
            for start in range(0, len(swaps), _CREATES_PER_CHUNK)
        ]
        request = {"compare": [_compare(guard, expected)], "success": chunks, "failure": [_range(guard)]}
        response = await self.request("kv/txn", request)

        with _parsing():
            if not response.get("succeeded"):
                guard_value = _value(response["responses"][0]["response_range"])
                return dict.fromkeys(values, GuardedResult(guard_value, None))

            swapped = [each for chunk in response["responses"] for each in chunk["response_txn"]["responses"]]
            return {
                key: GuardedResult(expected, _swap_result(each["response_txn"], value))
                for (key, value), each in zip(values.items(), swapped, strict=True)
            }


async def _read_at_member(member: EtcdMember, key: str) -> str | None:
    response = await member.request("kv/range", {"key": _to_base64(key)})
    with _parsing():
        return _value(response)


@contextmanager
def _parsing() -> Iterator[None]:
    """Turn the errors that a malformed response causes into StoreUnreachable."""
    try:
        yield
    except LookupError, TypeError, ValueError, AttributeError:
        raise StoreUnreachable(NOT_ETCD_MESSAGE) from None


def _to_base64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def _range(key: str) -> Document:
    return {"request_range": {"key": _to_base64(key)}}


def _compare(key: str, value: str | None) -> Document:
    """Build a comparison that holds if the key has this value or, for None, is absent."""
    if value is None:
        return {"key": _to_base64(key), "target": "VERSION", "version": "0"}
    return {"key": _to_base64(key), "target": "VALUE", "value": _to_base64(value)}


def _swap(key: str, old: str | None, new: str) -> Document:
    """Build a transaction that sets the key to ``new`` if its value is ``old``, and otherwise reads it."""
    put = {"request_put": {"key": _to_base64(key), "value": _to_base64(new)}}
    return {"compare": [_compare(key, old)], "success": [put], "failure": [_range(key)]}


def _swap_result(response: Document, new: str) -> str | None:
    return new if response.get("succeeded") else _value(response["responses"][0]["response_range"])


def _value(found: Document) -> str | None:
    keys = found.get("kvs") or []
    return base64.b64decode(keys[0].get("value", "")).decode() if keys else None
