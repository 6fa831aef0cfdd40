"""A description of the HTTP API, derived from its OpenAPI document, with one fact per line.

A line reads ``api PATH.request.FIELD: DETAILS``, and names no class. Each fact that a client may rely on must stay. The
only addition that breaks a client is a required argument of an existing command.
"""

import json
from collections.abc import Iterator

from target.api.protocol import HTTP_STATUSES, JSON_TYPE, STREAM_TYPE, JsonObject
from tests.upgrade.fact import Fact

_IGNORED_KEYWORDS = frozenset({"title", "description", "properties", "required", "items", "prefixItems", "enum"})
"""The keywords of a schema that are prose, or that get lines of their own."""


def describe_api(document: JsonObject) -> dict[str, Fact]:
    """Return the facts of an OpenAPI document, by line."""
    components = document["components"]
    facts = []

    def add(owner: str, place: str, schema: JsonObject) -> None:
        for text, is_required in _describe_schema(place, schema, components["schemas"], is_required=False):
            facts.append(Fact(owner, text, is_optional=not (is_required and place == ".request"), is_strict=False))

    for path, methods in document["paths"].items():
        command = methods["post"]
        response = command["responses"]["200"]["content"]
        facts.append(Fact(path, ": read-only" if command["x-read-only"] else ": changes", is_strict=False))
        add(path, ".request", command["requestBody"]["content"][JSON_TYPE]["schema"])
        add(path, ".result", response[JSON_TYPE]["schema"])
        add("stream", ".line", response[STREAM_TYPE]["schema"])
    for error in components["responses"].values():
        add("error", ".body", error["content"][JSON_TYPE]["schema"])
    facts += [Fact("error", f".{code}: status {status}", is_optional=True) for code, status in HTTP_STATUSES.items()]
    return {f"api {fact.owner}{fact.text}": fact for fact in facts}


def _describe_schema(
    place: str, schema: JsonObject, named: JsonObject, *, is_required: bool
) -> Iterator[tuple[str, bool]]:
    """Yield the text of each fact about a value and its parts, and whether it is that of a required field."""
    alternatives = list(_list_alternatives(schema, named))
    types = " | ".join(sorted({_format_keywords(each) for each in alternatives}))
    default = f" = {json.dumps(schema['default'], sort_keys=True)}" if "default" in schema else ""
    yield f"{place}: {'required ' * is_required}{types}{default}", is_required
    for each in alternatives:
        yield from ((f"{place}: value {json.dumps(value)}", False) for value in each.get("enum", ()))
        parts = {f".{name}": part for name, part in each.get("properties", {}).items()}
        parts |= {f"[{index}]": part for index, part in enumerate(each.get("prefixItems", ()))}
        parts |= {"[]": each.get("items"), ".*": each.get("additionalProperties")}
        required = {f".{name}" for name in each.get("required", ())}
        for name, part in parts.items():
            if isinstance(part, dict):
                yield from _describe_schema(place + name, part, named, is_required=name in required)


def _list_alternatives(schema: JsonObject, named: JsonObject) -> Iterator[JsonObject]:
    """Yield the plain schemas that ``schema`` refers to or combines."""
    if "$ref" in schema:
        yield from _list_alternatives(named[schema["$ref"].rpartition("/")[2]], named)
    elif combined := schema.get("anyOf") or schema.get("allOf"):
        for each in combined:
            yield from _list_alternatives(each, named)
    else:
        yield schema


def _format_keywords(schema: JsonObject) -> str:
    """Return the type and the limits of a plain schema, such as ``integer minimum=0``."""
    keywords = sorted(schema.keys() - _IGNORED_KEYWORDS - {"type", "default"})
    limits = [f"{key}={json.dumps(schema[key])}" for key in keywords if not isinstance(schema[key], dict)]
    return " ".join([schema.get("type", "enum" if "enum" in schema else "any"), *limits])
