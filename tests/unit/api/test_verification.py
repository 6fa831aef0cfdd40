"""The rule for when a verify is due."""

import pytest

from target.api.verification import MAX_RETRY_SECONDS, Outcome, VerifyResult, is_verify_due

MONTH_SECONDS = 30 * 86400


@pytest.mark.parametrize(
    ("outcome", "age_seconds", "every_seconds", "is_due"),
    [
        (Outcome.COPIED, MONTH_SECONDS - 1, MONTH_SECONDS, False),
        (Outcome.COPIED, MONTH_SECONDS, MONTH_SECONDS, True),
        (Outcome.EQUAL, -MONTH_SECONDS, MONTH_SECONDS, True),
        (Outcome.CANCELLED, MAX_RETRY_SECONDS, MONTH_SECONDS, False),
        (Outcome.FAILED, MAX_RETRY_SECONDS, MONTH_SECONDS, True),
        (Outcome.EQUAL, MONTH_SECONDS, 0, False),
    ],
)
def test_verify_is_due_one_interval_after_the_last(
    outcome: Outcome, age_seconds: int, every_seconds: int, is_due: bool
) -> None:
    assert is_verify_due(VerifyResult(1, 0.0, outcome), (), every_seconds, age_seconds) is is_due


def test_each_doubt_starts_one_verify_even_without_a_schedule() -> None:
    last = VerifyResult(1, 10.0, Outcome.EQUAL, doubts=(5.0,))
    assert not is_verify_due(last, (5.0,), 0, 11.0)
    assert is_verify_due(last, (5.0, 3.0), 0, 11.0)


@pytest.mark.parametrize("outcome", [Outcome.CANCELLED, Outcome.FAILED])
@pytest.mark.parametrize("every_seconds", [0, MONTH_SECONDS])
def test_incomplete_verify_ends_no_doubt_and_is_repeated(outcome: Outcome, every_seconds: int) -> None:
    last = VerifyResult(1, 0.0, outcome, doubts=(5.0,))
    assert not last.ended_doubts
    assert not is_verify_due(last, (5.0,), every_seconds, MAX_RETRY_SECONDS - 1)
    assert is_verify_due(last, (5.0,), every_seconds, MAX_RETRY_SECONDS)
