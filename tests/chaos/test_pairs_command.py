"""Tests of ``scripts/verify chaos active-passive``: every fault, mutants, interruption and invalid arguments."""

import os
import re
from functools import partial
from pathlib import Path

import pytest

from tests.chaos.pairs.bad_array import VARIANTS
from tests.chaos.pairs.faults import FAULTS
from tests.support.client_tools import run_script

run_campaign = partial(run_script, "tests.chaos", "active-passive", seconds=240.0)


def processes_of(directory: Path) -> list[str]:
    """Return the command lines of other running processes that mention ``directory``."""
    found = []
    for command in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            arguments = command.read_bytes().decode(errors="replace")
        except OSError:
            continue  # the process has exited
        if str(directory) in arguments and str(os.getpid()) != command.parent.name:
            found.append(arguments)
    return found


@pytest.mark.slow
async def test_run_with_every_fault_finds_no_violation(tmp_path: Path) -> None:
    cycles = len(FAULTS)  # seed 12 includes a double fault and a fault longer than the peer timeout
    status, output = await run_campaign("--cycles", str(cycles), "--seed", "12", "--directory", str(tmp_path / "drill"))
    assert status == 0, output
    assert len(re.findall(r"^cycle ", output, re.MULTILINE)) == cycles
    for kind in FAULTS:
        assert re.search(rf"^faults .*\b{kind} \d", output, re.MULTILINE), f"{kind}: {output}"
    assert re.search(r"^violations +none$", output, re.MULTILINE)
    assert re.search(r"^writes .* acknowledged [1-9]", output, re.MULTILINE)
    assert re.search(r"^reservations +GOOD [1-9]", output, re.MULTILINE)


CAUGHT = {
    "loses-writes": r"copies differ|block \d+ has write",
    "suspended-writes-unmarked": r"copies differ|block \d+ has write",
    "swap-discards": r"block \d+ has write",
    "resync-succeeds-in-pair": r"ownership: ",
}
TAKES_LONGER = {"good-before-vote"}
"""Mutants to run manually. Detection takes 10 to 20 cycles, because an array must be killed at the right moment."""


@pytest.mark.slow
@pytest.mark.parametrize("variant", CAUGHT)
async def test_mutant_array_is_detected(tmp_path: Path, variant: str) -> None:
    directory = tmp_path / "drill"
    options = ("--variant", variant, "--fault", "link cut", "--fault", "array paused", "--directory", str(directory))
    status, output = await run_campaign("--cycles", "100", *options)  # usually stops within a few cycles
    assert status == 1, output
    assert re.search(rf"^(VIOLATION|FAILED): .*({CAUGHT[variant]})", output, re.MULTILINE), output
    assert f"--variant {variant}" in output and str(directory) in output
    assert (directory / "berlin.log").exists()


def test_every_mutant_is_tested_or_listed_as_manual() -> None:
    assert {*CAUGHT, *TAKES_LONGER} == set(VARIANTS)


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["seed", "cycle  1/50"])
async def test_interrupted_run_prints_summary_and_leaves_no_process(tmp_path: Path, moment: str) -> None:
    directory = tmp_path / "drill"
    status, output = await run_campaign("--cycles", "50", "--directory", str(directory), interrupt_after=moment)
    assert status == 130, output
    assert moment == "seed" or re.search(r"^violations +none$", output, re.MULTILINE)
    assert processes_of(directory) == []


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--cycles", "0"), "--cycles"),
        (("--seed", "-1"), "--seed"),
        (("--fault", "earthquake"), "--fault earthquake: not one of array killed"),
        (("--variant", "good"), "--variant good: not one of loses-writes"),
        (("--directory", "/dev/null/x"), "--directory /dev/null/x: Not a directory"),
    ],
)
@pytest.mark.slow
async def test_invalid_argument_is_a_usage_error(arguments: tuple[str, ...], message: str) -> None:
    status, output = await run_campaign(*arguments)
    assert status == 2 and message in output and "Traceback" not in output
