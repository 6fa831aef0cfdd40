"""The types that mypy sees in a user's tests of ``pairvol.testing``."""

import sys

import pytest

from tests.support.client_tools import run_tool

# With --strict, mypy fails if it finds no error in a line that ignores one.
USE = """
from typing import assert_type
from pairvol.testing import ArrayFactory, ArrayPairFactory, Device, Reservation

def use(disk: Device, arrays: ArrayFactory, pairs: ArrayPairFactory) -> None:
    assert_type(disk.read(0), bytes)
    assert_type(disk.vpd_block_limits().maximum_transfer_length, int)
    assert_type(pairs(witness=True).a.host().pr_read_reservation(), Reservation | None)
    disk.raed(0)  # type: ignore[attr-defined]
    disk.write(0, "text")  # type: ignore[arg-type]
    arrays(port=2)  # type: ignore[call-arg]
    pairs(fence="dta")  # type: ignore[arg-type]
"""


@pytest.mark.slow
async def test_mypy_knows_the_results_and_rejects_wrong_calls(tmp_path):
    (tmp_path / "use.py").write_text(USE)
    await run_tool(sys.executable, "-m", "mypy", "--strict", tmp_path / "use.py", seconds=600.0)
