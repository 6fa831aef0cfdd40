"""One field is enough for a key to be parsed, checked, printed and compared at a reload."""

from dataclasses import replace
from typing import Annotated

import pytest
from msgspec import Meta, field

from storage_model.errors import UserError
from target.configuration.options import list_settings
from target.configuration.schema import RELOADABLE, Origin, Table, list_fixed_changes, read_table, write_table
from target.configuration.volumes import SIZE


class CacheConfig(Table, frozen=True, kw_only=True):
    read_ahead: Annotated[int, Meta(ge=1, le=8)] = 2
    size_bytes: Annotated[int | None, SIZE, RELOADABLE] = field(name="size", default=None)


def read(**values: object) -> CacheConfig:
    return read_table(CacheConfig, values, Origin("f.toml", "cache"))


def test_keys_are_converted_in_both_directions_with_their_defaults() -> None:
    assert read(size="1M") == CacheConfig(size_bytes=1 << 20)
    assert write_table(read(size="1M")) == {"read_ahead": 2, "size": "1MiB"}
    assert list(list_settings(CacheConfig)) == ["read-ahead", "size"]


def test_constraint_is_named_in_the_error() -> None:
    with pytest.raises(UserError, match=r"^f\.toml: cache\.read_ahead = 9 must be 1 to 8$"):
        read(read_ahead=9)


def test_key_needs_a_restart_unless_it_is_reloadable() -> None:
    assert [key.name for key in list_fixed_changes(read(), read(size="1M", read_ahead=3))] == ["read_ahead"]


def test_section_is_copied_like_a_dataclass() -> None:
    changed = replace(read(read_ahead=3), size_bytes=512)
    assert changed == CacheConfig(read_ahead=3, size_bytes=512) and changed.origin.source == "f.toml"
