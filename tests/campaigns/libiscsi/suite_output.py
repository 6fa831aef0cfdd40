"""The parser of ``iscsi-test-cu -V`` output, which produces one outcome per test.

The tool's exit status and summary are not enough. A test that finds a command unsupported, or that does not apply to
the volume, prints a SKIPPED line but counts as passed. One test can also pass without doing or printing anything.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum

_SUITE = re.compile(r"Suite: (\S+)")
_TEST = re.compile(r"  Test: (\S+) \.\.\.(.*)", re.DOTALL)
_SUMMARY = re.compile(r" +tests +(\d+) +(\d+) +(\d+) +(\d+)")
_VERDICTS = {"passed": True, "FAILED": False}
_REASON = re.compile(r"\s+\d+\. (.*)")
_MAXIMUM_REASONS = 3


class Outcome(StrEnum):
    """The outcome of one test. The value is shown in the result table."""

    FAILED = "FAIL"
    PASSED = "pass"
    SKIPPED = "skip"
    NOT_RUN = "-"


@dataclass(frozen=True, slots=True)
class Result:
    """The outcome of one test, with the reason if it failed or was skipped."""

    outcome: Outcome
    reason: str = ""


_PRECEDENCE = (Outcome.FAILED, Outcome.PASSED, Outcome.SKIPPED, Outcome.NOT_RUN)


def merge_results(one: Result, other: Result) -> Result:
    """Merge two results of the same test. The precedence is failed, passed, skipped, not run."""
    return min(one, other, key=lambda result: _PRECEDENCE.index(result.outcome))


class _Test:
    """The parser state for the output of one test."""

    def __init__(self) -> None:
        self.passed: bool | None = None
        self.has_output = False
        self.skipped: list[str] = []
        self.reasons: list[str] = []

    def add(self, line: str) -> None:
        if self.passed is not None:  # after the verdict come CUnit's failure reasons and cleanup messages
            reason = _REASON.match(line)
            if not self.passed and reason:
                self.reasons.append(reason[1].strip())
            return
        for word, passed in _VERDICTS.items():
            if line.startswith(word):
                self.passed = passed
                return
        if line.strip():
            self.has_output = True
        if "[SKIPP" in line:  # SKIPPED, or SKIPPING for part of a test
            self.skipped.append(line.strip())

    def result(self) -> Result:
        if not self.passed:
            unfinished = ["the tool exited before the test finished"] if self.passed is None else []
            return Result(Outcome.FAILED, "; ".join([*unfinished, *self.reasons[:_MAXIMUM_REASONS]]))
        if self.skipped:
            return Result(Outcome.SKIPPED, self.skipped[0])
        if not self.has_output:
            return Result(Outcome.SKIPPED, "the test produced no output")
        return Result(Outcome.PASSED)


def parse_output(lines: Iterable[str]) -> tuple[Mapping[str, Result], str]:
    """Return the results by ``Suite.Test``, and an error if the output is incomplete or contradicts its summary.

    The error is "" otherwise. If a test ran twice, the second result counts.
    """
    suite = ""
    test = _Test()
    tests: list[tuple[str, _Test]] = []
    summary: re.Match[str] | None = None
    for line in lines:
        if found := _SUITE.match(line):
            suite = found[1]
        elif found := _TEST.match(line):
            test = _Test()
            test.add(found[2])
            tests.append((f"{suite}.{found[1]}", test))
        elif found := _SUMMARY.match(line):
            summary = found
        else:
            test.add(line)
    results = [(name, test.result()) for name, test in tests]
    return dict(results), _output_error(results, summary)


def _output_error(results: Sequence[tuple[str, Result]], summary: re.Match[str] | None) -> str:
    if not results:
        return "the tool ran no test"
    if summary is None:
        return f"the tool exited before its summary; the last test was {results[-1][0]}"
    failed = sum(result.outcome is Outcome.FAILED for _, result in results)
    total, ran, _, reported_failed = map(int, summary.groups())
    if (total, ran, reported_failed) != (len(results), len(results), failed):
        return f"the summary ({summary[0].strip()}) contradicts the output: {len(results)} tests, {failed} failed"
    return ""


def parse_list(lines: Iterable[str]) -> list[str]:
    """Return the ``Suite.Test`` names in the output of ``iscsi-test-cu --list``."""
    names = (line.strip().split(".", 2) for line in lines)
    return [".".join(name[1:]) for name in names if len(name) == 3 and name[0] == "ALL"]
