"""The conversion between TOML tables and the msgspec Structs that declare the configuration keys.

A section is a subclass of :class:`Table`, and a key is one of its fields::

    tag: Annotated[int, Meta(ge=1, le=65535)]
    size_bytes: Annotated[int | None, SIZE, RELOADABLE] = field(name="size", default=None)

The parser, the command-line settings, ``pairvol config show`` and the reload checks all follow from the field. Its
docstring is its Markdown row in ``target/docs/configuration.md``, and may end with ``Default: TEXT.``

An alias for the annotation of a key must be a plain assignment. A ``type`` statement would hide its markers.

msgspec checks one key at a time, so that an error can name the key, the value and the valid values.
"""

import json
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import cache
from pathlib import PurePath
from types import UnionType
from typing import Annotated, Any, get_args, get_origin

from msgspec import NODEFAULT, Meta, ValidationError, convert, structs

from storage_model.errors import UserError, suggest_name
from storage_model.formats import FrozenStruct
from storage_model.options.address import parse_address
from storage_model.options.secret import SecretSource, is_env_var_name
from storage_model.options.sizes import format_copy_rate, parse_copy_rate

type Document = dict[str, Any]
"""A parsed TOML file, or one of its tables."""

COMMAND_LINE = "command line"
"""The source of a configuration that has no file."""

TYPE_NAMES = {str: "text", int: "a whole number", bool: "true or false", list: "a list", dict: "a table"}


@dataclass(frozen=True, slots=True)
class Origin:
    """The place where a table was written, for error messages and relative paths. All origins compare equal."""

    source: str = field(default="", compare=False)
    """The path of the file, or an option that has settings, such as ``--discovery``. It is "" for plain options."""
    table: str = field(default="", compare=False)
    """The table within the file, such as ``volumes[0]``."""
    option_names: Mapping[str, str] | None = field(default=None, compare=False)
    """The name of each key on the command line, or None for a file."""
    labels: Mapping[str, str] = field(default_factory=dict, compare=False)
    """The labels of the keys that were set elsewhere, such as by an option, by :meth:`path`."""
    given_keys: frozenset[str] = field(default=frozenset(), compare=False)
    """The keys that the user has written, even if with their default value."""

    def __str__(self) -> str:
        return f"{self.source}: {self.table}" if self.table else self.source

    @property
    def is_option(self) -> bool:
        return self.option_names is not None

    def spell(self, key: str) -> str:
        """Return ``key`` as the user types it."""
        return (self.option_names or {}).get(key, key)

    def path(self, key: str) -> str:
        """Return ``key`` with its table, such as ``volumes[0].size``."""
        return f"{self.table}.{key}" if self.table else self.spell(key)

    def label(self, key: str, *others: str) -> str:
        """Return the start of an error message about one or more keys, such as ``FILE: volumes[0].size``."""
        path = self.path(key)
        first = self.labels.get(path, f"{self.source}: {path}" if self.source else path)
        return ", ".join((first, *map(self.spell, others)))


class Trait(Enum):
    """An annotation of a field that has no parameters."""

    RELOADABLE = auto()
    """A reload may change the key."""
    RELATIVE_PATH = auto()
    """The value is a path relative to the directory of the configuration file."""
    ALWAYS_SHOWN = auto()
    """``config show`` prints the key even if it is false."""
    FILE_ONLY = auto()
    """The section's option, such as ``--volume``, has no setting for the key."""
    NOT_A_KEY = auto()


RELOADABLE, RELATIVE_PATH, ALWAYS_SHOWN, FILE_ONLY, NOT_A_KEY = Trait


class Converted(FrozenStruct, frozen=True):
    """The annotation of a field whose value differs from the TOML value, of type ``kind``, or needs its own check.

    ``parse`` receives the TOML value and the key's label, and raises UserError. ``format`` is its inverse.
    """

    parse: Callable[[Any, str], Any]
    format: Callable[[Any], Any] = str
    kind: type = str


class Metavar(FrozenStruct, frozen=True):
    """The annotation that gives the placeholder for a setting's value on the command line."""

    text: str


class RecordedAs(FrozenStruct, frozen=True):
    """The annotation of a key that cannot change while a pair exists, with its field of ``PairParameters``."""

    parameter: str


class Table(FrozenStruct, frozen=True, kw_only=True):
    """The base class of the sections."""

    origin: Annotated[Origin, NOT_A_KEY] = Origin(COMMAND_LINE)

    @classmethod
    def implicit_values(cls, values: Document, position: int) -> Document:
        """Return the defaults that depend on the other ``values``, or on the table's ``position`` in its list."""
        return {}

    def check(self) -> None:
        """Raise UserError if the keys contradict each other."""

    def find_secret(self, name: str) -> SecretSource | None:
        """Return the location that the key ``NAME_file`` or ``NAME_env`` gives, or ``NAME_value``, or else None."""
        if (value := getattr(self, f"{name}_value", None)) is not None:
            return SecretSource(key_label=str(self.origin), value=value)
        file = getattr(self, f"{name}_file")
        variable = getattr(self, f"{name}_env", None)
        if file is None and variable is None:
            return None
        return SecretSource(file, variable, self.origin.label(f"{name}_env" if file is None else f"{name}_file"))


class Key(FrozenStruct, frozen=True):
    """The declaration of one key. ``value_type`` is the field's type without None; ``markers`` are its annotations."""

    name: str
    attribute: str
    value_type: Any
    default: Any
    markers: tuple[object, ...] = ()

    def find[MarkerT](self, marker_type: type[MarkerT]) -> MarkerT | None:
        return next((marker for marker in self.markers if isinstance(marker, marker_type)), None)

    @property
    def is_required(self) -> bool:
        return self.default is NODEFAULT

    @property
    def section(self) -> Any:
        """The class of the key's table or tables, or None if the key has a plain value."""
        item = next(iter(get_args(self.value_type)), self.value_type)
        return item if isinstance(item, type) and issubclass(item, Table) else None

    @property
    def kind(self) -> Any:
        """The type of the TOML value."""
        if self.section is not None:
            return dict if self.section is self.value_type else list
        return self.value_type if (converted := self.find(Converted)) is None else converted.kind


@cache
def list_keys(table: type[Table]) -> Mapping[str, Key]:
    """Return the keys of a section by name, in the order of their declaration and with the inherited ones last."""
    keys = {}
    for each in sorted(structs.fields(table), key=lambda each: each.name not in table.__annotations__):
        annotation, *markers = get_args(each.type) if get_origin(each.type) is Annotated else (each.type,)
        if NOT_A_KEY not in markers:
            value_type = get_args(annotation)[0] if isinstance(annotation, UnionType) else annotation
            keys[each.encode_name] = Key(each.encode_name, each.name, value_type, each.default, tuple(markers))
    return keys


def read_table[TableT: Table](table: type[TableT], values: Any, origin: Origin, position: int = 0) -> TableT:
    """Validate the TOML table ``values`` and return it as a ``table``. Raises UserError."""
    if not isinstance(values, dict):
        raise UserError(f"{origin.source}: [{origin.table}] must be a table")
    origin = replace(origin, given_keys=frozenset(values))
    values = table.implicit_values(values, position) | values
    result = table(origin=origin, **read_keys(list_keys(table), values, origin))
    result.check()
    return result


def read_keys(keys: Mapping[str, Key], values: Document, origin: Origin) -> dict[str, Any]:
    """Return the converted ``values`` by attribute. Raises UserError for an invalid, missing or unknown key."""
    for name in values:  # first, because a misspelled key also looks like a missing one
        if name not in keys and f"{name}_file" in keys:  # the closest name, NAME_env, would print the secret
            fix = f"set {name}_file to the path of a file, with mode 600, that contains it"
            raise UserError(f"{origin.label(name)} is not a known key", fix=fix)
        if name not in keys:
            raise UserError(f"{origin.label(name)} is not a known key{suggest_name(name, keys)}")

    converted = {}
    for name, key in keys.items():
        if name in values:
            converted[key.attribute] = _read_value(key, values[name], origin)
        elif key.is_required:
            raise UserError(
                f"{origin.label(name if key.section is None else f'[{name}]')} is missing",
                fix="add it; pairvol config example site-a prints a complete file",
            )
    return converted


def _read_value(key: Key, value: Any, origin: Origin) -> Any:
    """Return the value of a field for the TOML ``value`` of ``key``. Raises UserError."""
    label = origin.label(key.name)
    converted = key.find(Converted)
    if key.kind is list and isinstance(value, dict):  # a common TOML mistake
        raise UserError(f"{origin.label(f'[{key.name}]')} must be written with two brackets, [[{key.name}]]")
    if not (origin.is_option and converted):  # an option's value is text, which the key's own parser describes best
        _check_value(key, value, label, origin)

    if key.section is not None:
        return _read_section(key, value, origin)
    if RELATIVE_PATH in key.markers and not origin.is_option:
        return str(PurePath(origin.source).parent / value)
    return value if converted is None else converted.parse(value, label)


def _check_value(key: Key, value: Any, label: str, origin: Origin) -> None:
    """Raise UserError if ``value`` has the wrong type, or violates the key's ``Meta``."""
    meta = None if key.section else key.find(Meta)
    if not _conforms(value, key.kind):
        limits = f" from {meta.ge} to {meta.le}" if meta and key.kind is int and origin.is_option else ""
        raise UserError(
            f"{label} = {value!r} must be {TYPE_NAMES[key.kind]}{limits}", fix=_suggest_spelling(key, value, origin)
        )
    if meta and not _conforms(value, Annotated[key.kind, meta]):
        raise UserError(f"{label} = {value!r} must be {meta.description or f'{meta.ge} to {meta.le}'}")


def _suggest_spelling(key: Key, value: Any, origin: Origin) -> str:
    """Return the fix for a value of the wrong type, or "" unless other quotes or brackets make it valid."""
    if type(value) in (str, int) and not origin.is_option:
        with suppress(ValidationError, UserError):
            meant = [value] if key.kind is list else convert(str(value), key.kind, strict=False)
            _read_value(key, meant, origin)
            return f"write {key.name} = {json.dumps(meant, ensure_ascii=False)}"
    return ""


def _conforms(value: Any, annotation: Any) -> bool:
    try:
        convert(value, annotation)
    except ValidationError, UnicodeEncodeError:  # an argument may not be valid UTF-8
        return False
    return True


def _read_section(key: Key, value: Any, origin: Origin) -> Table | tuple[Table, ...]:
    section: type[Table] = key.section
    if key.kind is dict:
        return read_table(section, value, replace(origin, table=key.name))
    if (meta := key.find(Meta)) and not _conforms(value, Annotated[list, meta]):
        raise UserError(f"{origin}: {len(value)} {meta.title or key.name}, at most {meta.max_length} are possible")
    return tuple(
        read_table(section, entry, replace(origin, table=f"{key.name}[{position}]"), position)
        for position, entry in enumerate(value)
    )


def write_table(table: Table) -> Document:
    """Return the TOML table that parses to ``table``. It has the defaults, except those that mean "not set"."""
    keys = list_keys(type(table)).values()
    values = ((key, getattr(table, key.attribute)) for key in keys)
    return {key.name: write_value(key, value) for key, value in values if not _is_unset(key, value)}


def _is_unset(key: Key, value: Any) -> bool:
    is_blank = value is None or value is False or value in ("", ())
    return is_blank and value == key.default and ALWAYS_SHOWN not in key.markers


def write_value(key: Key, value: Any) -> Any:
    """Return the TOML value for the value of a field."""
    if key.section is not None:
        return write_table(value) if key.kind is dict else [write_table(entry) for entry in value]
    return value if (converted := key.find(Converted)) is None else converted.format(value)


def list_fixed_changes[TableT: Table](old: TableT, new: TableT) -> Iterator[Key]:
    """Yield the keys that differ although a reload may not change them, and the sections that contain such a key."""
    for key in list_keys(type(old)).values():
        before = getattr(old, key.attribute)
        after = getattr(new, key.attribute)
        if RELOADABLE in key.markers or before == after:
            continue
        if key.section is None or any(list_fixed_changes(before, after)):
            yield key


def check_unique(tables: Iterable[Table], *attributes: str) -> None:
    """Raise UserError if two of the ``tables`` have the same value, other than None, in one of the ``attributes``."""
    used = set()
    for table in tables:
        for attribute in attributes:
            if (value := getattr(table, attribute)) is not None and (attribute, value) in used:
                raise UserError(f"{table.origin.label(attribute)} = {value!r} is used twice", fix="change one of them")
            used.add((attribute, value))


# The conversions that several sections share.


def one_of(choices: Mapping[str, Any]) -> Converted:
    """Return the annotation of a key with a fixed set of values. ``choices`` maps each to the value of the field."""

    def parse(text: str, where: str) -> Any:
        if text not in choices:
            *others, last = choices
            raise UserError(f"{where} = {text!r} must be {', '.join(others)} or {last}")
        return choices[text]

    return Converted(parse, {value: text for text, value in choices.items()}.__getitem__)


def list_of(parse: Callable[[Any, str], Any], format_item: Callable[[Any], Any] = str) -> Converted:
    """Return the annotation of a tuple. ``parse`` must accept an item of any type."""
    return Converted(
        lambda items, where: tuple(parse(item, where) for item in items),
        lambda items: [format_item(item) for item in items],
        list,
    )


def _check_variable_name(text: str, where: str) -> str:
    if not is_env_var_name(text):  # do not echo the value, which may be the secret itself
        raise UserError(f"{where} must be the name of an environment variable")
    return text


ADDRESS = Converted(parse_address)
ADDRESSES = list_of(lambda item, where: parse_address(str(item), where))
COPY_RATE = Converted(parse_copy_rate, format_copy_rate)
OptionalPath = Annotated[str | None, RELATIVE_PATH]
OptionalVariable = Annotated[str | None, Converted(_check_variable_name)]
