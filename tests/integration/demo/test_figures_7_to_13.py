"""Figures 7 to 13 as golden transcripts of ``pairvol demo -v``, without durations and numbers of records.

One host gets a head start, so the winner is deterministic. After an intended change, regenerate the transcripts with
``PAIRVOL_REWRITE=1 pytest --system tests/integration/demo`` and review the diff.
"""

import os
import re
from pathlib import Path

import pytest

from target.demo.options import SITE_NAMES
from tests.support.managed_sites import run_module

TRANSCRIPTS = Path(__file__).with_name("transcripts")
VARYING_NUMBER = re.compile(r"[\d.]+(?= ms$| s after the loss| acknowledged records)|(?<=\[c1 )[^]]+", re.MULTILINE)
HEALTH = re.compile(r"^ +health .*\n", re.MULTILINE)
"""The line that also depends on the free space and the speed of this machine's disk."""


@pytest.mark.slow
@pytest.mark.parametrize("first", SITE_NAMES)
async def test_demo_matches_the_golden_transcript(first: str) -> None:
    status, output, errors = await run_module("target", "demo", "-v", "--first", first)
    assert (status, errors) == (0, ""), output

    figures = output[output.index("  Figure 7") : output.rindex("\nall ")]
    text = VARYING_NUMBER.sub("N", HEALTH.sub("", figures))
    golden = TRANSCRIPTS / f"first-{first}.txt"
    if os.environ.get("PAIRVOL_REWRITE") == "1":
        golden.write_text(text)
    assert text == golden.read_text()
