"""Name resolution for a witness endpoint that survives the loss of the name servers. [IO]"""

import asyncio
import socket
import threading
from concurrent.futures import Future

from aiohttp.abc import AbstractResolver, ResolveResult

from storage_model.pair.timeouts import WITNESS_RESOLVE_TIMEOUT_SECONDS

_NUMERIC = socket.AI_NUMERICHOST | socket.AI_NUMERICSERV


class CachingResolver(AbstractResolver):
    """Resolves the name of one endpoint, and keeps its last known addresses for as long as the array runs.

    A name server may be lost together with a site, which is when the witness is needed. Only the first connection
    therefore waits for a lookup. Each later one uses the known addresses, and refreshes them in the background.
    """

    def __init__(self) -> None:
        self._addresses: list[ResolveResult] = []
        self._lookup: asyncio.Task[None] | None = None
        self._error = ""

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_UNSPEC
    ) -> list[ResolveResult]:
        """Return the last known addresses of ``host``. Raises OSError if there are none."""
        if self._lookup is None or self._lookup.done():
            self._lookup = asyncio.create_task(self._look_up(host, port))
        if not self._addresses:
            await asyncio.wait([self._lookup], timeout=WITNESS_RESOLVE_TIMEOUT_SECONDS)
        if not self._addresses:
            late = f"no response within {WITNESS_RESOLVE_TIMEOUT_SECONDS:g} s"
            raise OSError(f"cannot resolve the host name: {self._error if self._lookup.done() else late}")
        return self._addresses

    async def _look_up(self, host: str, port: int) -> None:
        found: Future[list[ResolveResult]] = Future()
        found.set_running_or_notify_cancel()
        # A daemon thread, because a lookup cannot be interrupted and must not delay the array's exit.
        threading.Thread(target=_get_addresses, args=(host, port, found), name="resolver", daemon=True).start()
        try:
            self._addresses = await asyncio.wrap_future(found)
        except (OSError, UnicodeError) as error:
            self._error = getattr(error, "strerror", None) or str(error)

    async def close(self) -> None:
        """Abandon the lookup in flight."""
        if self._lookup is not None:
            self._lookup.cancel()
            await asyncio.wait([self._lookup])


def _get_addresses(host: str, port: int, result: Future[list[ResolveResult]]) -> None:
    try:
        found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        result.set_exception(error)
        return
    result.set_result(
        [
            ResolveResult(hostname=host, host=str(address[0]), port=port, family=family, proto=proto, flags=_NUMERIC)
            for family, _, proto, _, address in found
        ]
    )
