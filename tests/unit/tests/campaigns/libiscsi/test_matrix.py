"""The result matrix of the libiscsi suite (test × volume kind) and its summaries."""

from tests.campaigns.libiscsi.matrix import failures, never_run, table
from tests.campaigns.libiscsi.suite_output import Outcome, Result

TESTS = ["A.One", "A.Two", "B.Three", "B.Four"]
PASSED = Result(Outcome.PASSED)
SKIPPED = Result(Outcome.SKIPPED, "why not")
RESULTS = {
    "thin": {"A.One": PASSED, "A.Two": Result(Outcome.FAILED, "x.c:1"), "B.Three": SKIPPED},
    "full": {"A.One": SKIPPED, "A.Two": PASSED, "B.Three": SKIPPED},
}


def test_table_has_a_row_per_test_and_a_column_per_kind() -> None:
    assert [line.split() for line in table(TESTS, RESULTS)] == [
        ["thin", "full"],
        ["A.One", "pass", "skip"],
        ["A.Two", "FAIL", "pass"],
        ["B.Three", "skip", "skip"],
        ["B.Four", "-", "-"],
        ["pass/skip/FAIL", "1/1/1", "1/2/0"],
    ]


def test_failures_are_listed_with_kind_and_reason() -> None:
    assert failures(TESTS, RESULTS) == ["thin: A.Two: x.c:1"]


def test_tests_that_ran_on_no_kind_are_listed() -> None:
    assert never_run(TESTS, RESULTS) == ["B.Three: why not", "B.Four: not run"]
