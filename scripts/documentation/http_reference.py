"""The HTTP reference, as a Markdown page made from the API's OpenAPI document.

sphinxcontrib-openapi fails on this document, and the site's search cannot index Swagger UI or Redoc.
"""

import json
from collections.abc import Iterator
from itertools import groupby
from typing import Any

from target.api.protocol import JSON_TYPE

type Schema = dict[str, Any]

_INTRODUCTION = """\
# HTTP reference

This page lists the arguments and the result of each request to an array. It is generated from the
{download}`OpenAPI document <openapi.json>`. Each request is a POST with a JSON object as its body, and does the same as
the [command](/target/docs/commands.md) with these words. `pairvol COMMAND --help` explains the arguments.

[The API page](/target/docs/automation.md#http-api) explains tokens, progress and error codes. A failed request returns
a [Failure](#type-Failure), and a streamed response consists of [StreamLine](#type-StreamLine) objects.

Targets for initiator tests have a separate
[control interface](/target/docs/other-languages.md#http-control-interface), which injects faults.
"""


def render_http_reference(document: Schema) -> str:
    """Return the page, with one section for each request and for each named type that the requests use."""
    blocks = [_INTRODUCTION]
    operations = [(path, methods["post"]) for path, methods in document["paths"].items()]
    for tag, group in groupby(operations, key=lambda each: each[1]["tags"][0]):
        blocks.append(f"## {tag}")
        for path, operation in group:
            blocks += _render_operation(path, operation)
    blocks.append("## Types")
    text = json.dumps(document)
    for name, schema in sorted(document["components"]["schemas"].items()):
        if f'"#/components/schemas/{name}"' in text:  # the others are requests, which are shown above
            blocks += [f"(type-{name})=\n### {name}", schema.get("description", "")]
            blocks.append(_render_fields(schema) if "properties" in schema else _format_type(schema))
    return "\n\n".join(blocks) + "\n"


def _render_operation(path: str, operation: Schema) -> Iterator[str]:
    request = operation["requestBody"]["content"][JSON_TYPE]["schema"]
    result = operation["responses"]["200"]["content"][JSON_TYPE]["schema"]
    yield f"### POST {path}"
    yield f"`{operation['summary']}`{' (read-only)' if operation['x-read-only'] else ''}: {operation['description']}"
    if request["properties"]:
        yield request.get("description", "")
        yield _render_fields(request)
    yield f"**Result:** {_format_type(result)}"


def _render_fields(schema: Schema) -> str:
    if not schema["properties"]:
        return "An empty object."
    rows = ["| key | type | default |", "|---|---|---|"]
    for key, field in schema["properties"].items():
        if key in schema.get("required", ()):
            default = "required"
        else:
            default = f"`{json.dumps(field['default'])}`" if "default" in field else "optional"
        kind = ". ".join(filter(None, [_format_type(field), " ".join(field.get("description", "").split())]))
        rows.append(f"| `{key}` | {kind} | {default} |")
    return "\n".join(rows)


def _format_type(schema: Schema) -> str:
    """Return a phrase such as ``array of (string or null)``, with links to the named types."""
    match schema:
        case {"$ref": reference}:
            name = reference.rpartition("/")[2]
            return f"[{name}](#type-{name})"
        case {"enum": values}:
            return " or ".join(f"`{json.dumps(value)}`" for value in values)
        case {"anyOf": choices}:
            return " or ".join(map(_format_type, choices))
        case {"allOf": parts}:
            return ", and the keys of ".join(map(_format_type, parts))
        case {"prefixItems": items}:
            return f"array ({', '.join(map(_format_type, items))})"
        case {"items": dict(item)}:
            return f"array of {_format_element(item)}"
        case {"properties": fields}:
            return "object with " + ", ".join(f"`{key}` ({_format_type(field)})" for key, field in fields.items())
        case {"additionalProperties": dict(value)}:
            return f"map to {_format_element(value)}"
    return str(schema.get("type", "any value"))


def _format_element(schema: Schema) -> str:
    text = _format_type(schema)
    return f"({text})" if " or " in text else text
