"""The writes after which a flush is expected."""

import pytest

from target.volumes.flush_predictor import MAX_WRITES_PER_COMMIT, FlushPredictor

PATTERNS = {
    "log": "wf wf wf Wf Wf",
    "several writes per commit": "wwf wwf wwf wWf wWf",
    "repeated flushes": "wff wff wff Wff",
    "one stray write": "wf wf wf Wf Wf Wf Wwf Wf",
    "end of the log": "wf wf wf Wf Wf Wf Wf Wf Wf Wwwwf Wwwf wwf",
    "irregular": "wf wf wwwf wf wwf wf wf wwwwf wf",
    "bulk": ("w" * (MAX_WRITES_PER_COMMIT + 1) + "f") * 5,
}
"""Writes and flushes. A flush must be expected exactly after each capital letter."""


@pytest.mark.parametrize("pattern", PATTERNS.values(), ids=PATTERNS)
def test_flush_is_expected_only_in_a_regular_pattern(pattern):
    predictor = FlushPredictor()
    for command in pattern.replace(" ", ""):
        (predictor.on_flush if command == "f" else predictor.on_write)()
        assert predictor.is_flush_expected == command.isupper()
