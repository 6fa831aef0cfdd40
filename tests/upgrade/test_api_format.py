"""A change of the HTTP API that can break a client differs from the frozen description, and no other change does."""

import json
from collections.abc import Callable

import pytest

from target.api.protocol import JSON_TYPE, JsonObject
from target.assembly.command_table import COMMANDS
from target.management.services.api.openapi import encode_openapi
from tests.upgrade.api_format import describe_api
from tests.upgrade.formats import find_changes

pytestmark = pytest.mark.sample("one case")

ADD = "/v1/volume/add"
TEXT = {"type": "string"}


def get_request(document: JsonObject) -> JsonObject:
    return document["paths"][ADD]["post"]["requestBody"]["content"][JSON_TYPE]["schema"]


def get_schema(document: JsonObject, name: str) -> JsonObject:
    return document["components"]["schemas"][name]


def add_required_field(schema: JsonObject) -> None:
    schema["properties"]["new"] = TEXT
    schema["required"].append("new")


COMPATIBLE: dict[str, Callable[[JsonObject], object]] = {
    "new command": lambda api: api["paths"].update({"/v1/volume/create": api["paths"][ADD]}),
    "new optional argument": lambda api: get_request(api)["properties"].update(new=TEXT),
    "new result field": lambda api: add_required_field(get_schema(api, "Finding")),
    "new enum value": lambda api: get_schema(api, "Kind")["enum"].append("new"),
    "other prose": lambda api: get_schema(api, "Finding").update(title="Other", description="Other."),
}
INCOMPATIBLE: dict[str, Callable[[JsonObject], object]] = {
    "renamed command": lambda api: api["paths"].update({"/v1/volume/create": api["paths"].pop(ADD)}),
    "needs an administrator": lambda api: api["paths"]["/v1/health"]["post"].update({"x-read-only": False}),
    "new required argument": lambda api: add_required_field(get_request(api)),
    "removed argument": lambda api: get_request(api)["properties"].pop("dry_run"),
    "other default": lambda api: get_request(api)["properties"]["force"].update(default=True),
    "other type": lambda api: get_request(api)["properties"]["force"].update(TEXT),
    "new limit": lambda api: get_request(api)["properties"]["name"].update(maxLength=1),
    "removed nested result field": lambda api: get_schema(api, "Finding")["properties"].pop("kind"),
    "removed error code": lambda api: get_schema(api, "ErrorCode")["enum"].pop(),
    "removed stream field": lambda api: get_schema(api, "StreamLine")["properties"].pop("progress"),
}


@pytest.mark.parametrize("change", COMPATIBLE | INCOMPATIBLE)
def test_only_a_change_that_can_break_a_client_is_reported(change: str) -> None:
    document = json.loads(encode_openapi(COMMANDS.values()))
    frozen = describe_api(document)
    (COMPATIBLE | INCOMPATIBLE)[change](document)
    assert bool(find_changes(frozen, describe_api(document), "api")) == (change in INCOMPATIBLE)
