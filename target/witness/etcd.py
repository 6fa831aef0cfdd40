"""A client for etcd 3.4 or 3.5 as the witness's store, using the JSON gateway. [IO]

Each request is sent to all members in parallel and the first success wins, so a hung member adds no delay. Duplicates
are harmless: every write is conditional, and reads the resulting value in the same transaction.
"""

import asyncio
import base64
import json
import os
import ssl
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from storage_model.options.address import format_address
from storage_model.options.secret import Secret
from storage_model.pair.timeouts import WITNESS_REQUEST_TIMEOUT_SECONDS
from target.witness.endpoint import Endpoint
from target.witness.registers import GuardedResult, StoreUnreachable

_MAX_RESPONSE_BYTES = 64 << 10
"""The response size limit, far above any expected response."""
_NOT_ETCD_MESSAGE = "the response is not from etcd 3.4 or later"
_Document = dict[str, Any]


class Etcd:
    """A ``KeyValueStore`` on an etcd cluster."""

    def __init__(
        self,
        endpoints: Sequence[Endpoint],
        tls: ssl.SSLContext | None = None,
        user: str = "",
        password: Secret | None = None,
    ) -> None:
        self._endpoints = endpoints
        self._tls = tls
        self._user = user
        self._password = password
        self._token = ""

    async def read(self, key: str) -> str | None:
        """Return the key's value, or None. The read is linearizable, which is etcd's default."""
        return _parse_value(await self.request("kv/range", _range_op(key)["request_range"]))

    async def compare_and_swap(self, key: str, old: str | None, new: str) -> str | None:
        """Set the key to ``new`` if its value is ``old`` (None: absent). Return the resulting value."""
        compare = _compare_missing(key) if old is None else _compare_value(key, old)
        (*_, found) = await self._transact(compare, [_put_op(key, new)], [_range_op(key)])
        return _parse_value(found)

    async def create_guarded(self, key: str, value: str, guard: str, expected: str) -> GuardedResult:
        """Set ``key`` to ``value`` if it is absent and the key ``guard`` has the value ``expected``, atomically.

        Return the values that both keys have afterwards.
        """
        create_if_absent = {"request_txn": {"compare": [_compare_missing(key)], "success": [_put_op(key, value)]}}
        *_, guard_result, found = await self._transact(
            _compare_value(guard, expected), [create_if_absent], [_range_op(guard), _range_op(key)]
        )
        return GuardedResult(_parse_value(guard_result), _parse_value(found))

    async def _transact(
        self, compare: _Document, changes: Sequence[_Document], reads: Sequence[_Document]
    ) -> list[_Document]:
        """Apply ``changes`` if ``compare`` holds. Return the results of ``reads`` in either case."""
        request = {"compare": [compare], "success": [*changes, *reads], "failure": reads}
        response = await self.request("kv/txn", request)
        try:
            return [each["response_range"] for each in response["responses"][-len(reads) :]]
        except (KeyError, TypeError):
            raise StoreUnreachable(_NOT_ETCD_MESSAGE) from None

    async def request(self, path: str, request: _Document) -> _Document:
        """Send a JSON gateway request such as ``kv/range``, authenticating first if needed. Raises StoreUnreachable."""
        try:
            async with asyncio.timeout(WITNESS_REQUEST_TIMEOUT_SECONDS):
                if self._password is not None and not self._token:
                    login = {"name": self._user, "password": self._password.value.decode()}
                    self._token = str((await self._first_response("auth/authenticate", login))["token"])
                return await self._first_response(path, request)
        except TimeoutError:
            self._token = ""
            raise StoreUnreachable(f"no response within {WITNESS_REQUEST_TIMEOUT_SECONDS:g} s") from None
        except (OSError, ValueError, KeyError, EOFError) as error:
            self._token = ""  # the token may have expired, so authenticate again next time
            raise StoreUnreachable(str(error) or type(error).__name__) from None

    async def _first_response(self, path: str, request: _Document) -> _Document:
        body = json.dumps(request).encode()
        tasks = {asyncio.create_task(self._post(endpoint, path, body)) for endpoint in self._endpoints}
        reason: BaseException | None = None
        try:
            waiting = tasks
            while waiting:
                done, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    reason = task.exception()
                    if reason is None:
                        return task.result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        assert reason is not None
        raise reason

    async def _post(self, endpoint: Endpoint, path: str, body: bytes) -> _Document:
        address = format_address((endpoint.host, endpoint.port))
        try:
            return _parse_response(await self._exchange(endpoint, address, path, body))
        except ssl.SSLCertVerificationError as error:
            reason = f"certificate verification failed: {error.verify_message} (check ca_file in [witness])"
        except (ssl.SSLError, ConnectionResetError):
            reason = (
                "TLS failed; check the URL and certificate_file" if endpoint.tls else "connection closed by the server"
            )
        except OSError as error:
            reason = os.strerror(error.errno) if error.errno and error.errno > 0 else str(error)
        raise OSError(f"{address}: {reason}")

    async def _exchange(self, endpoint: Endpoint, address: str, path: str, body: bytes) -> bytes:
        tls = self._tls if endpoint.tls else None
        reader, writer = await asyncio.open_connection(endpoint.host, endpoint.port, ssl=tls, limit=_MAX_RESPONSE_BYTES)
        try:
            token = f"Authorization: {self._token}\r\n" if self._token else ""
            head = f"POST /v3/{path} HTTP/1.0\r\nHost: {address}\r\n{token}Content-Length: {len(body)}\r\n\r\n"
            writer.write(head.encode() + body)
            response = await reader.read(_MAX_RESPONSE_BYTES)
            while len(response) < _MAX_RESPONSE_BYTES and (more := await reader.read(_MAX_RESPONSE_BYTES)):
                response += more
        finally:
            writer.close()
        return response


def _parse_response(response: bytes) -> _Document:
    """Return the JSON body of an HTTP 200 response. Otherwise raise OSError, with etcd's message if there is one."""
    head, _, text = response.partition(b"\r\n\r\n")
    status = head.partition(b"\r\n")[0][:80].decode(errors="replace")
    with suppress(ValueError):
        document = json.loads(text)
        if isinstance(document, dict) and status.split(" ")[1:2] == ["200"]:
            return document
        if isinstance(document, dict) and (reason := document.get("error") or document.get("message")):
            raise OSError(str(reason)[:300])
    raise OSError(f"{_NOT_ETCD_MESSAGE}: {status!r}" if response else "connection closed by the server")


def _to_base64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def _range_op(key: str) -> _Document:
    return {"request_range": {"key": _to_base64(key)}}


def _put_op(key: str, value: str) -> _Document:
    return {"request_put": {"key": _to_base64(key), "value": _to_base64(value)}}


def _compare_value(key: str, value: str) -> _Document:
    """Build a comparison that holds if the key exists and has this value."""
    return {"key": _to_base64(key), "target": "VALUE", "result": "EQUAL", "value": _to_base64(value)}


def _compare_missing(key: str) -> _Document:
    return {"key": _to_base64(key), "target": "VERSION", "result": "EQUAL", "version": "0"}


def _parse_value(found: Mapping[str, Any]) -> str | None:
    try:
        keys = found.get("kvs") or []
        return base64.b64decode(keys[0]["value"]).decode() if keys else None
    except (KeyError, TypeError, ValueError, AttributeError):
        raise StoreUnreachable(_NOT_ETCD_MESSAGE) from None
