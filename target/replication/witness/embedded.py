"""A witness for tests and the demo: a small server for the etcd v3 JSON gateway calls that the array uses. [IO]

It has one member, no TLS and no authentication. Use etcd in production.

    python -m target.replication.witness.embedded --listen 127.0.0.1:2379 --data-dir /tmp/witness

Supported: range of one key, put, nested transactions, and the comparisons "value equals" and "key is absent". Anything
else is rejected as unimplemented instead of ignored, so that a client that needs more fails visibly. Responses have no
revisions or versions.
"""

import argparse
import asyncio
import base64
import os
import re
import signal
import sqlite3
from collections import ChainMap
from collections.abc import Mapping
from contextlib import ExitStack, closing
from dataclasses import dataclass
from enum import IntEnum
from http import HTTPStatus
from pathlib import Path
from typing import Any, TypeAlias

from storage_model.errors import UserError
from storage_model.formats import decode_json, encode_json
from storage_model.options.address import Address, split_address
from storage_model.process.standard_streams import print_checked
from storage_model.process.tcp import listen_http

MAX_KEYS = 100_000
MAX_DATABASE_BYTES = 128 << 20
"""The limit for all keys and values together."""
MAX_OPERATIONS = 128
"""The maximum number of comparisons or operations in each list of a transaction, as in etcd by default.

A nested transaction may use only the part of this limit that its parent has not used.
"""

Document: TypeAlias = dict[str, Any]

MAX_HEADER_BYTES = 64 << 10
MAX_BODY_BYTES = 1536 << 10
"""The default limit of etcd."""
CONNECTION_TIMEOUT_SECONDS = 10.0
"""The time limit for receiving one HTTP request, and for sending its response."""

_CALLS = {"/v3/kv/range": "range", "/v3/kv/put": "put", "/v3/kv/txn": "txn"}
_REQUEST_LINE = re.compile(r"(\S+) (\S+) HTTP/1\.[01]\r\n")
_CONTENT_LENGTH = re.compile(r"\r\ncontent-length:[ \t]*(.*?)\r\n", re.IGNORECASE)


class Code(IntEnum):
    """A gRPC status code."""

    INVALID_ARGUMENT = 3
    NOT_FOUND = 5
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    UNIMPLEMENTED = 12
    UNAVAILABLE = 14


class RequestError(Exception):
    """A rejected request. It has changed no key."""

    def __init__(self, message: str, code: Code = Code.INVALID_ARGUMENT) -> None:
        super().__init__(message)
        self.code = code


@dataclass(frozen=True)
class _Range:
    key: bytes


@dataclass(frozen=True)
class _Put:
    key: bytes
    value: bytes


@dataclass(frozen=True)
class _Transaction:
    expected: list[tuple[bytes, bytes | None]]
    """Keys and the values they must have; None means that the key must be absent."""
    success: list["_Operation"]
    failure: list["_Operation"]


_Operation: TypeAlias = _Range | _Put | _Transaction


def execute(call: str, request: object, keys: dict[bytes, bytes]) -> tuple[Document, dict[bytes, bytes]]:
    """Evaluate a ``range``, ``put`` or ``txn`` call without modifying ``keys``.

    Returns the response, and the entries that the caller must persist before it sends that response. Raises
    RequestError.
    """
    changes: dict[bytes, bytes] = {}
    _, response = _apply(_parse(call, request, MAX_OPERATIONS), keys, changes)
    after = keys | changes if changes else {}
    if len(after) > MAX_KEYS or sum(map(len, after)) + sum(map(len, after.values())) > MAX_DATABASE_BYTES:
        limits = f"{MAX_KEYS} keys and {MAX_DATABASE_BYTES} bytes"
        raise RequestError(f"database space exceeded: the limits are {limits}", Code.RESOURCE_EXHAUSTED)
    return response, changes


def _apply(operation: _Operation, keys: dict[bytes, bytes], changes: dict[bytes, bytes]) -> tuple[str, Document]:
    """Evaluate one etcd operation, and return its name and response. Default-valued fields are omitted, as in etcd."""
    match operation:
        case _Range(key):
            value = ChainMap(changes, keys).get(key)
            if value is None:
                return "range", {"header": {}}
            entry = _without_defaults(key=_encode(key), value=_encode(value))
            return "range", {"header": {}, "kvs": [entry], "count": "1"}
        case _Put(key, value):
            changes[key] = value
            return "put", {"header": {}}
        case _Transaction(expected, success, failure):
            # etcd evaluates all comparisons, including nested ones, before it applies any put.
            has_succeeded = all(keys.get(key) == value for key, value in expected)
            results = [_apply(each, keys, changes) for each in (success if has_succeeded else failure)]
            responses = [{f"response_{call}": response} for call, response in results]
            return "txn", {"header": {}, **_without_defaults(succeeded=has_succeeded, responses=responses)}


def _without_defaults(**fields: object) -> Document:
    return {name: value for name, value in fields.items() if value}


def _encode(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _parse(call: str, request: object, max_operations: int) -> _Operation:
    if call == "range":
        return _Range(_key(_fields(request, "key")))
    if call == "put":
        fields = _fields(request, "key", "value")
        return _Put(_key(fields), _decode(fields, "value"))
    return _parse_transaction(_fields(request, "compare", "success", "failure"), max_operations)


def _parse_transaction(fields: Mapping[str, object], max_operations: int) -> _Transaction:
    comparisons, success, failure = lists = [_list(fields, name) for name in ("compare", "success", "failure")]
    remaining = max_operations - max(map(len, lists))
    if remaining < 0:
        raise RequestError("too many operations in txn request")
    expected = [_parse_comparison(each) for each in comparisons]
    return _Transaction(expected, _parse_branch(success, remaining), _parse_branch(failure, remaining))


def _parse_branch(requests: list[object], max_operations: int) -> list[_Operation]:
    operations = []
    for request in requests:
        fields = _fields(request, "request_range", "request_put", "request_txn")
        if len(fields) != 1:
            raise RequestError("each operation of a txn request must contain exactly one request")
        ((name, inner),) = fields.items()
        operations.append(_parse(name.removeprefix("request_"), inner, max_operations))
    written = [key for operation in operations for key in _written_keys(operation)]
    if len(written) != len(set(written)):
        raise RequestError("duplicate key given in txn request")
    return operations


def _written_keys(operation: _Operation) -> set[bytes]:
    if isinstance(operation, _Transaction):
        return {key for each in (*operation.success, *operation.failure) for key in _written_keys(each)}
    return {operation.key} if isinstance(operation, _Put) else set()


def _parse_comparison(request: object) -> tuple[bytes, bytes | None]:
    fields = _fields(request, "key", "target", "result", "value", "version")
    key, target = _key(fields), fields.get("target", "VERSION")
    if fields.get("result", "EQUAL") == "EQUAL":
        if target == "VALUE":
            return key, _decode(fields, "value")
        if target == "VERSION" and fields.get("version", 0) in (0, "0"):
            return key, None
    raise RequestError("only the comparisons VALUE EQUAL and VERSION EQUAL 0 are implemented", Code.UNIMPLEMENTED)


def _fields(request: object, *implemented: str) -> Mapping[str, object]:
    if not isinstance(request, dict):
        raise RequestError("expected a JSON object")
    for name in request:
        if name not in implemented:
            raise RequestError(f"field {name[:40]!r} is not implemented", Code.UNIMPLEMENTED)
    return request


def _list(fields: Mapping[str, object], name: str) -> list[object]:
    items = fields.get(name, [])
    if not isinstance(items, list):
        raise RequestError(f"{name}: expected a JSON array")
    return items


def _key(fields: Mapping[str, object]) -> bytes:
    key = _decode(fields, "key")
    if not key:
        raise RequestError("key is not provided: the request needs a non-empty, base64-encoded 'key' field")
    return key


def _decode(fields: Mapping[str, Any], name: str) -> bytes:
    try:
        return base64.b64decode(fields.get(name, ""), validate=True)
    except (TypeError, ValueError):
        raise RequestError(f"{name}: illegal base64 data") from None


_HTTP_STATUS = {
    Code.INVALID_ARGUMENT: HTTPStatus.BAD_REQUEST,
    Code.NOT_FOUND: HTTPStatus.NOT_FOUND,
    Code.RESOURCE_EXHAUSTED: HTTPStatus.TOO_MANY_REQUESTS,
    Code.FAILED_PRECONDITION: HTTPStatus.PRECONDITION_FAILED,
    Code.UNIMPLEMENTED: HTTPStatus.NOT_IMPLEMENTED,
    Code.UNAVAILABLE: HTTPStatus.SERVICE_UNAVAILABLE,
}


class _KeyFile:
    """The keys, in memory and in an SQLite database that stays locked until :meth:`close`. All methods block."""

    def __init__(self, directory: Path) -> None:
        """Open or create the database. Raises UserError."""
        try:
            directory.mkdir(parents=True, exist_ok=True)
            with ExitStack() as on_error:
                database = sqlite3.connect(directory / "keys.sqlite", timeout=0, check_same_thread=False)
                on_error.enter_context(closing(database))
                database.executescript(
                    "PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL;"
                    "CREATE TABLE IF NOT EXISTS keys (key BLOB PRIMARY KEY, value BLOB NOT NULL)"
                )
                self.keys: dict[bytes, bytes] = dict(database.execute("SELECT key, value FROM keys"))
                on_error.pop_all()
        except (OSError, sqlite3.Error) as error:
            reason = error.strerror if isinstance(error, OSError) else error
            raise UserError(
                f"data directory {directory}: {reason}", fix="use a writable directory of its own"
            ) from None
        self._database = database

    def save(self, changes: dict[bytes, bytes]) -> None:
        """Persist the entries atomically, then update :attr:`keys`. Raises RequestError."""
        try:
            with self._database:
                self._database.executemany("REPLACE INTO keys VALUES (?, ?)", changes.items())
        except sqlite3.Error as error:
            raise RequestError(
                f"cannot persist the keys of the witness's key-value store: {error}", Code.UNAVAILABLE
            ) from None
        self.keys.update(changes)

    def close(self) -> None:
        self._database.close()


class EmbeddedWitness:
    """The server, in the running event loop. It executes one request at a time, and persists before it responds."""

    def __init__(self, directory: Path, address: tuple[str, int] = ("127.0.0.1", 0)) -> None:
        self.address = Address(*address)
        """The address to listen on. After :meth:`start` it contains the port that was bound, which a restart reuses."""
        self._directory = directory
        self._file: _KeyFile
        self._server: asyncio.Server | None = None
        self._lock = asyncio.Lock()
        self._connections: dict[asyncio.Task[None], asyncio.StreamWriter] = {}

    @property
    def url(self) -> str:
        """The value for ``endpoints`` in an array's ``[witness]`` section."""
        return f"http://{self.address}"

    async def start(self) -> None:
        """Load the keys and listen. Raises UserError."""
        self._file = await asyncio.to_thread(_KeyFile, self._directory)
        try:
            self._server = await listen_http(self._new_protocol, *self.address)
        except OSError as error:
            await asyncio.to_thread(self._file.close)
            reason = os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror
            raise UserError(f"cannot listen on {self.address}: {reason}", fix="use another address") from None
        self.address = Address(self.address.host, self._server.sockets[0].getsockname()[1])

    async def stop(self) -> None:
        """Drop all connections, wait for writes in flight, and unlock the directory. Does nothing if stopped."""
        server, self._server = self._server, None
        if server is None:
            return
        server.close()
        for writer in self._connections.values():
            writer.transport.abort()
        await asyncio.gather(*self._connections)
        await asyncio.to_thread(self._file.close)

    def _new_protocol(self) -> asyncio.Protocol:
        return asyncio.StreamReaderProtocol(asyncio.StreamReader(MAX_HEADER_BYTES), self._accept)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._server is None:
            writer.transport.abort()
            return
        task = asyncio.create_task(self._serve(reader, writer))
        self._connections[task] = writer
        task.add_done_callback(self._connections.pop)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Handle requests until one fails, or the client disconnects or times out."""
        try:
            status = HTTPStatus.OK
            while status is HTTPStatus.OK:
                status, document = await self._respond(reader)
                writer.write(_http_response(status, document))
                async with asyncio.timeout(CONNECTION_TIMEOUT_SECONDS):
                    await writer.drain()
            writer.write_eof()
            async with asyncio.timeout(CONNECTION_TIMEOUT_SECONDS):
                # Closing with unread input would reset the connection, and the client could lose the response.
                while await reader.read(MAX_HEADER_BYTES):
                    pass
                writer.close()
                await writer.wait_closed()
        except (OSError, EOFError):  # the client disconnected or timed out
            writer.transport.abort()

    async def _respond(self, reader: asyncio.StreamReader) -> tuple[HTTPStatus, Document]:
        try:
            async with asyncio.timeout(CONNECTION_TIMEOUT_SECONDS):
                call, request = await _read_request(reader)
            async with self._lock:
                response, changes = execute(call, request, self._file.keys)
                if changes:
                    await asyncio.to_thread(self._file.save, changes)
        except RequestError as error:
            message = f"embedded witness: {error}"
            return _HTTP_STATUS[error.code], {"error": message, "message": message, "code": error.code}
        return HTTPStatus.OK, response


async def _read_request(reader: asyncio.StreamReader) -> tuple[str, object]:
    """Read one HTTP request, and return the name of the etcd call and its decoded JSON body.

    Raises RequestError, OSError or EOFError.
    """
    try:
        header = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
    except asyncio.LimitOverrunError:
        raise RequestError(f"request is too large: the header limit is {MAX_HEADER_BYTES} bytes") from None
    request_line, length = _REQUEST_LINE.match(header), _CONTENT_LENGTH.search(header)
    if request_line is None:
        raise RequestError("not an HTTP/1 request")
    method, path = request_line.groups()
    if path == "/v3/auth/authenticate":
        raise RequestError("authentication is not enabled", Code.FAILED_PRECONDITION)
    if method != "POST" or path not in _CALLS:
        raise RequestError(f"not found: only POST to {', '.join(_CALLS)} is implemented", Code.NOT_FOUND)
    if length is None or not re.fullmatch("[0-9]{1,9}", length[1]):
        raise RequestError("Content-Length is missing or invalid")
    if int(length[1]) > MAX_BODY_BYTES:
        raise RequestError(f"request is too large: the limit is {MAX_BODY_BYTES} bytes")
    body = await reader.readexactly(int(length[1]))
    try:
        return _CALLS[path], decode_json(Any, body or b"{}")
    except ValueError:
        raise RequestError("the body is not valid JSON") from None


def _http_response(status: HTTPStatus, document: Document) -> bytes:
    body = encode_json(document)
    header = f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
    connection = "keep-alive" if status is HTTPStatus.OK else "close"
    return f"{header}\r\nConnection: {connection}\r\n\r\n".encode() + body


async def _serve_until_signal(witness: EmbeddedWitness) -> None:
    stopping = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, stopping.set)
    await witness.start()
    try:
        print_checked(witness.url, "ready")
        await stopping.wait()
    finally:
        await witness.stop()


def main() -> None:
    """Run the witness as a process."""
    parser = argparse.ArgumentParser(
        prog="python -m target.replication.witness.embedded",
        description="A witness for tests and demos, without TLS, authentication or redundancy. Use etcd in production. "
        'Prints its URL and a line "ready", then serves until SIGINT or SIGTERM.',
    )
    parser.add_argument("--listen", metavar="HOST:PORT", default="127.0.0.1:2379", help="default: %(default)s")
    parser.add_argument("--data-dir", metavar="DIR", type=Path, required=True, help="directory for the keys")
    arguments = parser.parse_args()
    try:
        address = split_address(arguments.listen)
    except ValueError as error:
        parser.exit(2, f"embedded witness: --listen {arguments.listen}: {error}\n")
    try:
        asyncio.run(_serve_until_signal(EmbeddedWitness(arguments.data_dir, address)))
    except UserError as error:
        parser.exit(2, f"embedded witness: {error}\n")


if __name__ == "__main__":
    main()
