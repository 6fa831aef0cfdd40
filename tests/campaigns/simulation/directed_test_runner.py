"""The run of a mutant's directed test: ``python -m tests.campaigns.simulation.directed_test_runner MUTANT``.

The exit status is 0 only if the test fails at the expected assertion.
"""

import os
import sys
from contextlib import ExitStack

import pytest

from target.testing.harness.processes import ROOT
from tests.campaigns.simulation.mutant import DirectedTest, Mutant
from tests.campaigns.simulation.mutants import ALL_MUTANTS

# The unit tests need neither the other plugins nor the fork server of tests/conftest.py, which are slow to start.
_PYTEST_OPTIONS = (
    "--capture=no",
    "--assert=plain",
    f"--confcutdir={ROOT / 'tests' / 'unit'}",
    "--disable-plugin-autoload",
    *("-p", "asyncio"),
    *("-p", "no:cacheprovider"),
)


def find_failed_assertion(failure: pytest.ExceptionInfo[BaseException]) -> str:
    """Return the source of the test's failed ``assert`` or ``pytest.raises``, or "" after any other exception."""
    if not failure.errisinstance((AssertionError, pytest.fail.Exception)):
        return ""

    innermost = failure.traceback.filter(failure)[-1]  # pytest hides its own frames
    is_in_test = str(innermost.path).startswith(str(ROOT / "tests"))
    return str(innermost.statement).strip() if is_in_test else ""


class _MutantPlugin:
    """A pytest plugin that applies a mutant, and ends the process with its verdict on the first failure."""

    def __init__(self, mutant: Mutant, assertion: str) -> None:
        self._mutant = mutant
        self._assertion = assertion
        self._undo = ExitStack()

    def pytest_sessionstart(self) -> None:
        self._undo.enter_context(self._mutant.applied())

    def pytest_runtest_makereport(self, call: pytest.CallInfo[None]) -> None:
        if call.excinfo is None:
            return

        self._undo.close()  # raises BrokenMutant
        statement = find_failed_assertion(call.excinfo)
        is_caught = call.when == "call" and self._assertion in statement

        print(call.excinfo.getrepr(style="native"))
        print(f"expected assertion: {self._assertion}\nfailed assertion: {statement or 'none'}", flush=True)
        os._exit(0 if is_caught else 1)  # the teardown may hang in the state that the mutant has left


def main(name: str) -> None:
    mutant = ALL_MUTANTS[name]
    test = mutant.caught_by
    assert isinstance(test, DirectedTest), f"{name} has no directed test"

    pytest.main([*_PYTEST_OPTIONS, f"{ROOT / test.file}::{test.name}"], [_MutantPlugin(mutant, test.assertion)])
    sys.exit(f"{name}: not caught by {test.name}")


if __name__ == "__main__":
    main(sys.argv[1])
