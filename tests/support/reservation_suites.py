"""The persistent reservation suites of libiscsi's ``iscsi-test-cu``."""

import re

from tests.support.client_tools import run_tool

SUITES = {  # number of tests in each suite
    "PrinReadKeys": 2,
    "PrinServiceactionRange": 1,
    "PrinReportCapabilities": 1,
    "ProutRegister": 1,
    "ProutReserve": 13,
    "ProutClear": 1,
    "ProutPreempt": 1,
}
SUITE_SECONDS = 120.0


async def run_suite(tool: str, suite: str, *urls: str) -> str:
    """Run the suite, assert that every test passed and none was skipped, and return its output."""
    output = await run_tool(tool, "-d", "-t", f"ALL.{suite}", *urls, seconds=SUITE_SECONDS)
    assert not re.search("skipped", output, re.IGNORECASE), output
    counts = re.search(r"^ +tests +(\d+) +(\d+) +(\d+) +0 ", output, re.MULTILINE)
    assert counts and set(counts.groups()) == {str(SUITES[suite])}, output
    return output
