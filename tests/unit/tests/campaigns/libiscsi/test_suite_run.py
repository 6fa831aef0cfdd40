"""The time limit per test of the libiscsi suite runner, with a script in place of ``iscsi-test-cu``."""

import sys
from pathlib import Path

from tests.campaigns.libiscsi.kinds import KINDS, runs_of
from tests.campaigns.libiscsi.suite_output import Outcome
from tests.campaigns.libiscsi.suite_run import Tool, run_suite

FAKE_TOOL = """
import sys, time
selector = sys.argv[sys.argv.index("-t") + 1]
names = ["First", "Endless", "Last"] if selector == "ALL.Read" else [t.split(".")[2] for t in selector.split(",")]
print("Suite: Read", flush=True)
for name in names:
    print(f"  Test: {name} ...", flush=True)
    while name == "Endless":
        print("still running", flush=True)
        time.sleep(0.05)
    print("some output\\npassed", flush=True)
print("  tests", *[len(names)] * 3, 0)
"""


async def test_endless_test_fails_and_the_rest_of_its_suite_runs(tmp_path: Path) -> None:
    tool = tmp_path / "tool"
    tool.write_text(f"#!{sys.executable} -S\n{FAKE_TOOL}")
    tool.chmod(0o755)
    (run,) = runs_of(KINDS[0], ["Read.First", "Read.Endless", "Read.Last"])
    found = await run_suite(Tool(str(tool), test_timeout_seconds=3), run, [], tmp_path)
    outcomes = {test: result.outcome for test, result in found.results.items()}
    assert outcomes == {"Read.First": Outcome.PASSED, "Read.Endless": Outcome.FAILED, "Read.Last": Outcome.PASSED}
    assert found.results["Read.Endless"].reason.startswith("timed out after 3 s")
    assert not found.faults
