"""The OpenAPI document of the API, generated from the command table. [IO]"""

import inspect
from collections.abc import Iterable
from typing import Any

from msgspec.json import schema_components

from storage_model.errors import ErrorCode
from storage_model.formats import encode_json
from storage_model.process.version import VERSION
from target.api.command import ACCEPT, ADVICE, DRY_RUN, FORCE, IS_CHANGED
from target.api.plan import Plan
from target.api.protocol import HTTP_STATUSES, JSON_TYPE, STREAM_TYPE, Failure, JsonObject, StreamLine, command_path
from target.management.execution.context import CommandHandler

_SCHEMAS = "#/components/schemas/"
_OPTIONS = {
    DRY_RUN: {"type": "boolean", "default": False, "description": "Return the plan, and change nothing."},
    ACCEPT: {
        "type": "array",
        "items": {"type": "string"},
        "default": [],
        "description": "The losses to accept, each as the KIND:OBJECT of the plan. Any other loss refuses the command.",
    },
    ADVICE: {"type": "string", "default": "", "description": "Refuse unless health still gives the advice of this ID."},
    FORCE: {"type": "boolean", "default": False, "description": "Accept every loss, even an unexpected one."},
}
_CHANGE_REPORT = {
    "type": "object",
    "properties": {IS_CHANGED: {"type": "boolean", "description": "False if there was nothing to do."}},
    "required": [IS_CHANGED],
}


def encode_openapi(commands: Iterable[CommandHandler[Any, Any]]) -> bytes:
    """Return the document in OpenAPI 3.1 format, as JSON."""
    by_path = {command_path(command.name): command for command in commands}
    specs = [command.spec for command in by_path.values()]
    command_kinds = [kind for spec in specs for kind in (spec.request, spec.result)]
    kinds = list(dict.fromkeys([Failure, Plan, StreamLine, *command_kinds]))

    references, components = schema_components(kinds, ref_template=_SCHEMAS + "{name}")
    # Loss.text is declared with formats.required, which uses a default factory, so msgspec lists it as optional.
    components["Loss"]["required"].append("text")
    schemas = dict(zip(kinds, references, strict=True))

    paths = {
        path: {"post": _describe_command(command, schemas, components)} for path, command in sorted(by_path.items())
    }
    document = {
        "openapi": "3.1.0",
        "info": {"title": "pairvol", "version": VERSION},
        "security": [{"token": []}],
        "paths": paths,
        "components": {
            "schemas": components,
            "responses": _describe_errors(schemas[Failure]),
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }
    return encode_json(document)


def _describe_command(
    command: CommandHandler[Any, Any], schemas: dict[Any, JsonObject], components: JsonObject
) -> JsonObject:
    """Return the OpenAPI operation of a command. ``schemas`` has a reference into ``components`` for each type."""
    spec = command.spec
    request = components[schemas[spec.request]["$ref"].removeprefix(_SCHEMAS)]
    result = schemas[spec.result]
    if not spec.is_read_only:
        # A changing command also takes the options of its plan, and a dry run returns that plan.
        request = request | {"properties": request["properties"] | _OPTIONS}
        result = {"allOf": [_CHANGE_REPORT, {"anyOf": [result, schemas[Plan]]}]}

    content = {JSON_TYPE: {"schema": result}, STREAM_TYPE: {"schema": schemas[StreamLine]}}
    success = {"description": "The result" if spec.is_read_only else "The result, or the plan", "content": content}
    errors = {str(status): {"$ref": f"#/components/responses/{status}"} for status in HTTP_STATUSES.values()}
    return {
        "operationId": "_".join(spec.name.replace("-", " ").split()),
        "summary": f"pairvol {spec.name}",
        "description": inspect.getdoc(command.function) or "",
        "tags": [spec.name.split()[0]],
        "x-read-only": spec.is_read_only,
        "requestBody": {"content": {JSON_TYPE: {"schema": request}}},
        "responses": {"200": success, **errors},
    }


def _describe_errors(failure: JsonObject) -> JsonObject:
    codes: dict[int, list[ErrorCode]] = {}
    for code, status in HTTP_STATUSES.items():
        codes.setdefault(status, []).append(code)
    return {
        str(status): {"description": f"The code is {' or '.join(each)}", "content": {JSON_TYPE: {"schema": failure}}}
        for status, each in codes.items()
    }
