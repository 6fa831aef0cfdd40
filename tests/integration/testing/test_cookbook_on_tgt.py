"""The cookbook's tests of any disk, run against tgt as the page on CDB tests describes."""

import asyncio
import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from scripts.benchmark.programs import tgt
from target.testing.harness.processes import ROOT

pytestmark = pytest.mark.sample("none")

RESULTS = {
    "test_unmapped_blocks_are_deallocated": "PASSED",
    "test_other_host_learns_that_the_write_cache_is_off": "PASSED",
    "test_reset_releases_a_reservation": "PASSED",
    # tgt 1.0.85 rejects the move, and has no READ FULL STATUS either.
    "test_reservation_moves_to_another_host": "FAILED",
    # It does not know the command, although it reports a limit for it.
    "test_compare_and_write_succeeds_only_once": "FAILED",
    # It reports no limit for WRITE SAME, which SBC allows.
    "test_vpd_pages_identify_the_disk_and_its_limits": "FAILED",
}


async def test_tgt_passes_the_tests_of_the_commands_that_it_has(
    tmp_path: Path, require_tool: Callable[[str], str], require_root: None
) -> None:
    require_tool("tgtd")
    image = tmp_path / "disk.img"
    image.touch()
    os.truncate(image, 64 << 20)

    async with tgt(tmp_path, image, is_thin=True) as url:
        command = [sys.executable, "-m", "pytest", "tests/examples/test_cdb_suite.py", f"--disk={url}", "-v"]
        command += ["-k", " or ".join(RESULTS), "-p", "no:cacheprovider", f"--basetemp={tmp_path / 'pytest'}"]
        done = await asyncio.to_thread(subprocess.run, command, cwd=ROOT, capture_output=True, text=True, timeout=120)

    assert dict(re.findall(r"::(\w+) ([A-Z]+) ", done.stdout)) == RESULTS, done.stdout
    assert "REGISTER AND MOVE reservation_key=111 service_action_reservation_key=222: CHECK CONDITION" in done.stdout
    assert "node1 LUN 1 COMPARE AND WRITE: CHECK CONDITION, ILLEGAL REQUEST, invalid command operation" in done.stdout
    assert "assert 0 > 0" in done.stdout


def test_each_test_of_any_disk_is_run_against_tgt() -> None:
    cookbook = (ROOT / "tests/examples/test_cdb_suite.py").read_text()
    assert set(re.findall(r"def (test_\w+)\(connect", cookbook)) == RESULTS.keys()
