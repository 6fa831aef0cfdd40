"""The declaration of a request's field that only a client of the admin socket may set.

Such a field names a path or a backing store. An API token and the peer get access to the array, but must not thereby
reach the files of its machine.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from typing import Annotated, get_args, get_origin

from msgspec.structs import astuple, fields

from storage_model.errors import ErrorCode, UserError
from storage_model.formats import FrozenStruct


@dataclass(frozen=True, slots=True)
class LocalOnly:
    """The annotation of a field, as in ``file: Annotated[str | None, LocalOnly("--file")]``.

    ``option`` is the field's name in the error. With ``prefix``, only a text that starts with it is restricted.
    """

    option: str
    prefix: str = ""

    def restricts(self, value: object) -> bool:
        return value is not None and str(value).startswith(self.prefix)


@cache
def find_local_fields(kind: type[FrozenStruct]) -> dict[str, LocalOnly]:
    """Return the declarations of a record's own and inherited fields, by field name."""
    annotations = {each.name: get_args(each.type) for each in fields(kind) if get_origin(each.type) is Annotated}
    return {name: mark for name, marks in annotations.items() for mark in marks if isinstance(mark, LocalOnly)}


def refuse_local_fields(value: object) -> None:
    """Raise UserError if the request ``value``, or a record at any depth in it, sets a field that is ``LocalOnly``."""
    if isinstance(value, FrozenStruct):
        for name, mark in find_local_fields(type(value)).items():
            if mark.restricts(getattr(value, name)):
                raise explain_local_only(mark.option)
        value = astuple(value)
    elif isinstance(value, Mapping):
        value = tuple(value.items())

    if isinstance(value, tuple | list | frozenset):
        for part in value:
            refuse_local_fields(part)


def explain_local_only(subject: str) -> UserError:
    problem = f"{subject} works only on the array's machine"
    return UserError(problem, fix="run the command there", code=ErrorCode.FORBIDDEN)
