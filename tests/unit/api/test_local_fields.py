"""The fields of requests that name a path or a backing store, and their declaration as ``LocalOnly``."""

import re
from collections.abc import Iterator
from typing import Annotated, Any

import pytest
from msgspec import inspect
from msgspec.structs import astuple

from storage_model.errors import UserError
from storage_model.formats import FrozenStruct, Request
from target.api.local_fields import LocalOnly, find_local_fields, refuse_local_fields
from target.assembly.command_table import COMMANDS, PEER_STEPS

NO_PATHS = frozenset(
    """address addresses at ceph_user endpoints every fingerprint group groups hold host identity keep local name near
    new_name owner pairs password peer physical block point quota rate secret site size snapshot source to tuning user
    volumes wwid""".split()
)
"""The names of the commands' text fields that are neither a path nor a backing store."""
NO_PATHS_HERE = frozenset(
    {"BackupAddRequest.token", "WitnessSettings.ca", "WitnessSettings.certificate", "WitnessSettings.private_key"}
)
"""Further such fields, whose name could be that of a path in another request."""
MEASURED_PATHS = frozenset({"_FillRequest.path", "SpaceNeed.path"})
"""The paths that the peer may name over a trusted link. Their steps only measure the space there."""
_PATH_NAME = re.compile(r"file|path|dir|store|conf|location|nbd|rbd")


class Disk(Request, frozen=True):
    file: Annotated[str | None, LocalOnly("--file")] = None
    vault: Annotated[str | None, LocalOnly("--vault", prefix="/")] = None


class Shelf(Disk, frozen=True):
    disk: Disk | None = None
    rows: dict[str, tuple[Disk, ...]] | None = None
    log_files: tuple[str, ...] = ()


def list_open_fields(kind: type) -> set[str]:
    """Return the fields at any depth of a request that can hold text, and are not ``LocalOnly``, as CLASS.FIELD."""

    def visit(part: Any, label: str) -> Iterator[str]:
        if isinstance(part, inspect.StrType | inspect.AnyType):
            yield label
        elif isinstance(part, inspect.StructType | inspect.DataclassType | inspect.NamedTupleType):
            declared = find_local_fields(part.cls) if issubclass(part.cls, FrozenStruct) else {}
            for field in part.fields:
                if field.name not in declared:
                    yield from visit(field.type, f"{part.cls.__name__}.{field.name}")
        elif isinstance(part, inspect.Type | tuple):  # a union or a container, or the types of its members
            for member in part if isinstance(part, tuple) else astuple(part):
                yield from visit(member, label)

    return set(visit(inspect.type_info(kind), ""))


def test_each_text_field_of_a_command_is_local_only_or_known_to_be_no_path() -> None:
    fields = {field for command in COMMANDS.values() for field in list_open_fields(command.spec.request)}
    unknown = {field for field in fields if field.partition(".")[2] not in NO_PATHS}
    assert unknown == NO_PATHS_HERE, "annotate a path or a store with LocalOnly, and list any other field in this file"


def test_each_field_of_a_step_with_the_name_of_a_path_is_local_only() -> None:
    """Steps carry whole records of the catalog, which have too many text fields to list."""
    fields = {field for step in PEER_STEPS.values() for field in list_open_fields(step.request)}
    assert {field for field in fields if _PATH_NAME.search(field.partition(".")[2])} == MEASURED_PATHS


def test_forgotten_declaration_is_found() -> None:
    assert list_open_fields(Shelf) == {"Shelf.rows", "Shelf.log_files"}  # the keys of rows are text


@pytest.mark.parametrize(
    "shelf",
    [
        Shelf(file="/srv/a"),
        Shelf(file=""),
        Shelf(vault="/mnt/oslo"),
        Shelf(disk=Disk("a")),
        Shelf(rows={"top": (Disk(), Disk("a"))}),
    ],
)
def test_inherited_or_nested_field_is_refused(shelf: Shelf) -> None:
    with pytest.raises(UserError, match=r"^--(file|vault) works only on the array's machine"):
        refuse_local_fields(shelf)


def test_unset_field_and_text_without_the_prefix_are_allowed() -> None:
    refuse_local_fields(Shelf(vault="pb1", disk=Disk(), rows={"top": (Disk(),)}))
