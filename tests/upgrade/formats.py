"""A description of every stored and wire format, derived from the declarations in the source, with one fact per line.

A line reads ``AREA OWNER[.FIELD]: DETAILS``. Each area has its own format number. Owners are named without their
module, so that moving code changes no line. The area ``api`` is derived from the OpenAPI document instead.
"""

import ast
import importlib
import json
import re
import sqlite3
import struct
from collections.abc import Collection, Iterator
from contextlib import closing, suppress
from enum import Enum, IntEnum, IntFlag
from functools import cache
from types import ModuleType
from typing import Any

import construct
import msgspec
from msgspec import inspect

from storage_model.formats import Message, Stored, _Required, encode_json
from storage_model.protocol.hello_frames import VERSIONS
from target.api.protocol import API_VERSION
from target.assembly.command_table import COMMANDS
from target.backup.model import records
from target.ceph.record import FORMAT_VERSION
from target.configuration.schema import Table
from target.management.services.api.openapi import encode_openapi
from target.migrations.state.steps import STATE_CHAIN
from target.replication.witness import key_file
from target.testing.harness.processes import ROOT
from tests.upgrade.api_format import describe_api
from tests.upgrade.fact import Fact

NUMBERS = {
    "state": STATE_CHAIN.latest,
    "link": max(VERSIONS),
    "witness": key_file.FORMAT_VERSION,
    "ceph": FORMAT_VERSION,
    "vault": records.FORMAT_VERSION,
    "api": API_VERSION,
}

DELIBERATE_BREAKS: dict[str, str | None] = {}
"""The facts of the previous release that were replaced, or removed (None), without a new number.

The changelog must announce each.
"""

_AREAS = {
    r"storage_model\.formats(\.Request)?$": ("link",),
    r"target\.command_framework": (),
    r"target\.migrations": (),  # formats of the past
    r"target\.volumes\.linux\.(allocation|qemu_locks)": (),  # structures of the kernel
    r"storage_model\.(standards|options\.(?!token)|formats)|target\.(cli|iscsi|runtime|testing|scsi\.(?!unit))": (),
    r"target\.ceph": ("ceph",),
    r"target\.backup\.(vault\.packs|model\.(records|policy\.(Policy|RestoreHold)$))": ("vault",),
    r"target\.backup\.model\.protocol\.(BeginRequest|Provenance|Sender|VolumeShape)$": ("link", "vault"),
    r"storage_model\.pair\.request": ("link",),
    r"storage_model\.(pair|reservations|nexus|release)": ("state", "link"),
    r"target\.(replication\.witness\.key_file|management\.setup\.witness_service)": ("witness",),
    r"storage_model\.(protocol|options\.token)|target\.replication": ("link",),
    r"": ("state",),
}
"""The areas of a declaration, by its qualified name. The first match counts, but a ``Message`` is never only state.

A record also belongs to the areas of each record that contains it.
"""
_CONSTANTS = re.compile(
    r".*\.(_MAGIC|\w+_XATTR|\w+_FEATURE)|.*\.dirty_bitmap\.(\w+_TAG|REGION_BYTES|PAGE_BYTES)"
    r"|target\.snapshots\.\w+\.(SECTOR_BYTES|_DATA|_ZEROS|_PRESENT)"
    r"|target\.backup\.vault\.packs\.NODE_BYTES"
)
"""The qualified names of the constants that are part of a format."""
_OPEN_ENUMS = frozenset({"target.api.health_report.Kind"})
"""The enums that may gain values, because only reports to the operator contain them."""


@cache
def describe_formats() -> dict[str, Fact]:
    """Return the facts of all areas, by line, in order."""
    lines = describe_api(json.loads(encode_openapi(COMMANDS.values())))
    for module, tree in _load_modules():
        for name, value in _list_declarations(module, tree) if _find_areas(module.__name__) else ():
            areas = _find_areas(f"{module.__name__}.{name}")
            is_message = isinstance(value, type) and issubclass(value, Message) and areas == ("state",)
            for fact in _describe(module, name, value):
                lines |= {f"{area} {fact.owner}{fact.text}": fact for area in (["link"] if is_message else areas)}
    return dict(sorted(lines.items()))


def _find_areas(qualified_name: str) -> tuple[str, ...]:
    return next(areas for pattern, areas in _AREAS.items() if re.match(pattern, qualified_name))


def find_changes(frozen: Collection[str], current: dict[str, Fact], area: str) -> list[str]:
    """Return the incompatible differences in ``area``, as lines that start with - or +."""
    expected = (DELIBERATE_BREAKS.get(line, line) for line in frozen if line.startswith(f"{area} "))
    old = {line for line in expected if line is not None}
    owners = {re.split(r"[ .:]", line)[1] for line in old}
    added = [
        f"+ {line}"
        for line, fact in current.items()
        if line.startswith(f"{area} ") and line not in old
        if not fact.is_optional and (fact.is_strict or fact.owner in owners)
    ]
    removed = [f"- {line}" for line in old - current.keys() if not _has_default_grown(line, current)]
    return sorted(removed + added, key=lambda line: line[2:])


def find_unreadable(frozen: Collection[str], current: dict[str, Fact], area: str) -> set[str]:
    """Return the declarations, as ``AREA OWNER[.FIELD]``, that may no longer accept data in the ``frozen`` format.

    They were removed or changed, or are new fields without a default.
    """
    records = {line.partition(":")[0] for line in frozen if re.search(r": (closed )?object", line)}
    unreadable = set()
    for change in find_changes(frozen, current, area):
        sign, line = change.split(" ", 1)
        declaration = line.partition(":")[0]
        is_required_field = declaration.partition(".")[0] in records and " = " not in line
        if sign == "-" or is_required_field:
            unreadable.add(declaration)
    return unreadable


def _has_default_grown(line: str, current: Collection[str]) -> bool:
    """Return True if the default of an API object has only gained fields, which have lines of their own."""
    place, separator, default = line.partition(": object = ")
    if not separator or default == "{}":  # an empty default may be a mapping, whose keys are data
        return False

    start = place + separator
    successors = (json.loads(each.removeprefix(start)) for each in current if each.startswith(start))
    return any(json.loads(default).items() <= each.items() for each in successors)


def _load_modules() -> Iterator[tuple[ModuleType, ast.Module]]:
    for path in sorted([*ROOT.glob("storage_model/**/*.py"), *ROOT.glob("target/**/*.py")]):
        name = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        yield importlib.import_module(name), ast.parse(path.read_text(encoding="utf-8"))


def _list_declarations(module: ModuleType, tree: ast.Module) -> Iterator[tuple[str, object]]:
    """Yield the module's own classes and constants, and the other types that it passes to ``decode_json``."""
    for statement in tree.body:
        if isinstance(statement, ast.ClassDef):
            yield statement.name, getattr(module, statement.name)
        elif isinstance(statement, ast.Assign | ast.AnnAssign):
            targets = (node for node in ast.walk(statement) if isinstance(node, ast.Name))
            names = {node.id for node in targets if isinstance(node.ctx, ast.Store)} & vars(module).keys()
            yield from ((name, getattr(module, name)) for name in names)
    for node in ast.walk(tree):
        match node:
            case ast.Call(
                ast.Name("decode_json" | "decode_payload" | "from_json_value"),
                [ast.Subscript() | ast.Name() as kind, *_],
            ):
                with suppress(NameError):  # the type is a parameter
                    yield "JSON", inspect.type_info(eval(ast.unparse(kind), vars(module)))  # noqa: S307


def _describe(module: ModuleType, name: str, value: Any) -> Iterator[Fact]:
    if isinstance(value, type):
        if issubclass(value, Stored | Message):
            yield from describe_record(value)
        elif issubclass(value, Table):  # an operator's file must work with the next version
            yield from (Fact(name, f".{key}: key", is_optional=True) for key in value.__struct_encode_fields__)
        elif issubclass(value, IntEnum | IntFlag) and value.__module__.startswith("storage_model"):
            yield from _describe_enum(value)
    elif isinstance(value, inspect.Type):
        facts: list[Fact] = []
        text = _format_type(value, facts)
        yield from facts if text.isidentifier() else [Fact(name, f": {text}"), *facts]
    elif isinstance(value, struct.Struct):
        yield Fact(name, f": struct {value.format}")
    elif isinstance(value, construct.Construct):
        yield Fact(name, f": {_format_layout(value)}")
    elif isinstance(value, str) and "CREATE TABLE" in value:
        yield from _describe_tables(value)
    elif _CONSTANTS.fullmatch(f"{module.__name__}.{name}"):
        yield Fact(name, f": {value!r}")


def describe_record(kind: type) -> list[Fact]:
    """Describe a Struct, a dataclass or a named tuple, and the types of its fields."""
    record: Any = inspect.type_info(kind)
    owner = record.cls.__name__
    is_positional = getattr(record, "array_like", issubclass(record.cls, tuple))
    is_strict = issubclass(record.cls, Stored)
    tag = f", {record.tag_field} {record.tag}" if getattr(record, "tag", None) else ""
    shape = f"array of {' '.join(field.name for field in record.fields)}" if is_positional else "object"
    facts = [Fact(owner, f": {'closed ' * is_strict}{shape}{tag}", is_strict=is_strict)]
    for number, field in enumerate(record.fields):
        text = f".{number if is_positional else field.encode_name}: {_format_type(field.type, facts)}"
        is_optional = not (field.required or isinstance(field.default_factory, _Required))
        if is_optional:
            default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
            text += f" = {_format_default(default)}"
        facts.append(Fact(owner, text, is_optional and not is_strict, is_strict))
    return facts


def _format_default(value: object) -> str:
    with suppress(TypeError):
        if isinstance(value, Stored | Message) and value == type(value)():  # it may gain fields
            return "{}"
    return "unset" if value in (msgspec.UNSET, msgspec.NODEFAULT) else encode_json(value, "deterministic").decode()


def _format_type(kind: Any, facts: list[Fact]) -> str:
    """Return the notation for a type, and add the facts of the enums and records that it contains."""
    match kind:
        case inspect.Metadata():
            return _format_type(kind.type, facts)
        case inspect.UnionType():
            return " | ".join(sorted(_format_type(each, facts) for each in kind.types))
        case inspect.EnumType():
            facts += _describe_enum(kind.cls)
        case inspect.StructType() | inspect.DataclassType() | inspect.NamedTupleType():
            facts += describe_record(kind.cls)
        case inspect.CustomType():
            pass
        case inspect.Type():
            parts = [(key, each) for key, each in msgspec.structs.asdict(kind).items() if each is not None]
            texts = [f"{key}=" * (not key.endswith(("type", "types"))) + _format_type(x, facts) for key, x in parts]
            return type(kind).__name__.removesuffix("Type").lower() + (f"({', '.join(texts)})" if texts else "")
        case tuple():
            return ", ".join(_format_type(each, facts) for each in kind)
        case _:
            return repr(kind)
    return kind.cls.__name__


def _describe_enum(kind: type[Enum]) -> Iterator[Fact]:
    if kind.__module__.startswith("storage_model.standards"):  # its values cannot change
        return
    is_open = f"{kind.__module__}.{kind.__name__}" in _OPEN_ENUMS
    for name, member in kind.__members__.items():
        text = f".{name}: {member.value}" if isinstance(member.value, int) else f": {member.value!r}"
        yield Fact(kind.__name__, text, is_open, is_strict=False)


def _format_layout(layout: Any) -> str:
    """Return the structure of a ``construct`` declaration."""
    if isinstance(layout, construct.Renamed):
        return f"{layout.name}={_format_layout(layout.subcon)}"
    if isinstance(layout, construct.FormatField):
        return layout.fmtstr
    values = (getattr(layout, "__dict__", {}).get(key) for key in ("length", "count", "value"))
    nested = [vars(layout)[key] for key in ("lengthfield", "thensubcon", "subcon") if key in vars(layout)]
    parts = [repr(each) for each in values if isinstance(each, int | bytes)]
    parts += map(_format_layout, [*nested, *vars(layout).get("subcons", ())])
    return f"{type(layout).__name__}({' '.join(parts)})"


def _describe_tables(script: str) -> Iterator[Fact]:
    with closing(sqlite3.connect(":memory:")) as database:
        database.executescript(script)
        for (table,) in database.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall():
            columns = database.execute("SELECT * FROM pragma_table_info(?)", (table,))
            texts = (f"{row[1]} {row[2]}" + " NOT NULL" * row[3] + " KEY" * bool(row[5]) for row in columns)
            yield Fact(table, f": table({', '.join(texts)})")
