"""schemathesis generates valid and invalid requests from the OpenAPI document, and sends them to the TLS API."""

from collections.abc import Callable
from pathlib import Path

import pytest

from target.api.protocol import OPENAPI_PATH
from target.testing.harness.processes import run_to_end
from tests.support.api import connect_api, enable_api
from tests.support.managed_sites import ManagedSites

pytestmark = pytest.mark.suite("commands")

CHECKS = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance"
EXCLUDED_PATHS = ("/v1/site/set/api", "/v1/site/remove")
"""A successful request would end the listener or the link, and leave nothing to test."""
TOKEN_PATHS = ("/v1/token/add", "/v1/token/remove")
"""These come last, because schemathesis learns the name of its own token from a response, and revokes it."""


async def run_checks(*command: str) -> None:
    done = await run_to_end(command, 900)
    assert done.status == 0, done.output + done.error
    print(done.output.rpartition("SUMMARY")[2])


async def test_no_request_causes_a_server_error(tmp_path: Path, require_tool: Callable[[str], str]) -> None:
    async with ManagedSites(tmp_path) as sites:
        await sites.berlin.manage("volume add", name="0", size="1M", mode="active/active")  # a frequent example
        listener = await enable_api(sites.berlin)
        token = (await sites.berlin.manage("token add", name="fuzzer"))["token"]
        (certificate := tmp_path / "api.pem").write_text(listener["certificate"])
        command = [
            *("env", f"--chdir={tmp_path}", require_tool("schemathesis"), "run", listener["url"] + OPENAPI_PATH),
            *(f"--tls-verify={certificate}", f"--header=Authorization: Bearer {token}", f"--checks={CHECKS}"),
            *("--phases=coverage,fuzzing", "--max-examples=10", "--seed=1", "--request-timeout=120", "--no-color"),
        ]
        await run_checks(*command, *(f"--exclude-path={path}" for path in (*EXCLUDED_PATHS, *TOKEN_PATHS)))
        await connect_api(listener, token).run("health", {})  # no request was refused for want of a token
        await run_checks(*command, *(f"--include-path={path}" for path in TOKEN_PATHS))
        assert "internal error" not in sites.berlin.log + sites.paris.log
