"""The key-value calls of the built-in witness: the part of etcd's v3 JSON gateway that arrays use.

Supported: range of one key, put, nested transactions, and the comparisons "value equals" and "key is absent". Anything
else is rejected as unimplemented instead of ignored, so that a client that needs more fails visibly. Responses have no
revisions or versions.
"""

import base64
from collections import ChainMap
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any

from storage_model.quoting import quote

MAX_OPERATIONS = 128
"""The maximum number of comparisons or operations in each list of a transaction, as in etcd by default.

A nested transaction may use only the part of this limit that its parent has not used.
"""
MAX_READ_BYTES = 4 << 20
"""The limit for the keys and values in one response."""

type Document = dict[str, Any]


class Code(IntEnum):
    """A gRPC status code."""

    INVALID_ARGUMENT = 3
    NOT_FOUND = 5
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    UNIMPLEMENTED = 12
    UNAVAILABLE = 14
    UNAUTHENTICATED = 16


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
    success: list[_Operation]
    failure: list[_Operation]


type _Operation = _Range | _Put | _Transaction


def execute(call: str, request: object, keys: dict[bytes, bytes]) -> tuple[Document, dict[bytes, bytes]]:
    """Evaluate a ``range``, ``put`` or ``txn`` call without modifying ``keys``.

    Returns the response, and the entries that the caller must persist before it sends that response. Raises
    RequestError.
    """
    evaluation = _Evaluation(keys)
    _, response = evaluation.apply(_parse(call, request, MAX_OPERATIONS))
    return response, evaluation.changes


@dataclass
class _Evaluation:
    keys: dict[bytes, bytes]
    changes: dict[bytes, bytes] = field(default_factory=dict)
    read_bytes: int = 0

    def apply(self, operation: _Operation) -> tuple[str, Document]:
        """Evaluate one etcd operation, and return its name and response. As in etcd, default values are omitted."""
        match operation:
            case _Range(key):
                value = ChainMap(self.changes, self.keys).get(key)
                if value is None:
                    return "range", {"header": {}}
                self.read_bytes += len(key) + len(value)
                if self.read_bytes > MAX_READ_BYTES:
                    raise RequestError(
                        f"response is too large: the limit is {MAX_READ_BYTES} bytes", Code.RESOURCE_EXHAUSTED
                    )
                entry = _without_defaults(key=_encode(key), value=_encode(value))
                return "range", {"header": {}, "kvs": [entry], "count": "1"}
            case _Put(key, value):
                self.changes[key] = value
                return "put", {"header": {}}
            case _Transaction(expected, success, failure):
                # etcd evaluates all comparisons, including nested ones, before it applies any put.
                has_succeeded = all(self.keys.get(key) == value for key, value in expected)
                results = [self.apply(each) for each in (success if has_succeeded else failure)]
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
    key = _key(fields)
    target = fields.get("target", "VERSION")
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
            raise RequestError(f"field {quote(name)} is not implemented", Code.UNIMPLEMENTED)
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
    except TypeError, ValueError:
        raise RequestError(f"{name}: illegal base64 data") from None
