"""JSON encoding of nested dataclasses, and decoding with a check of each value against the field's type."""

import json
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import cache
from types import NoneType, UnionType
from typing import Any, TypeVar, cast, get_args, get_origin, get_type_hints

T = TypeVar("T")


def encode_dataclass(value: object) -> bytes:
    """Return a dataclass as a UTF-8 JSON object. Its enums must derive from ``str`` or ``int``."""
    return json.dumps(value, default=_as_dict, separators=(",", ":")).encode()


def decode_dataclass(kind: type[T], document: object) -> T:
    """Build the dataclass ``kind`` from parsed JSON. Raises ValueError.

    Unknown keys are ignored, and missing keys get their defaults, so that the sender may have another version.
    """
    try:
        return cast(T, _decode(kind, document))
    except TypeError as error:
        raise ValueError(f"malformed {kind.__name__}: {error}") from None


def _as_dict(value: Any) -> dict[str, object]:
    return {name: getattr(value, name) for name in _field_types(value.__class__)}


@cache
def _field_types(kind: Any) -> dict[str, Any]:
    hints = get_type_hints(kind)
    return {field.name: hints[field.name] for field in fields(kind)}


def _decode(kind: Any, value: object) -> object:
    if type(value) is kind or (kind is float and type(value) is int):
        return value
    if isinstance(kind, UnionType):
        (other,) = set(get_args(kind)) - {NoneType}
        return None if value is None else _decode(other, value)
    if get_origin(kind) is tuple and isinstance(value, list):
        return tuple(_decode(get_args(kind)[0], item) for item in value)
    if isinstance(kind, type) and issubclass(kind, Enum):
        return kind(value)
    if isinstance(kind, type) and is_dataclass(kind) and isinstance(value, dict):
        return kind(**{name: _decode(each, value[name]) for name, each in _field_types(kind).items() if name in value})
    raise TypeError(f"expected {kind}, not {type(value).__name__}")
