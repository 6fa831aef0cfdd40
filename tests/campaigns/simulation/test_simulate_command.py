"""Output and exit status of ``scripts/verify simulate``."""

import re
import signal
import subprocess
import sys

import pytest

from target.testing.harness.processes import ROOT
from tests.campaigns.simulation.__main__ import main

pytestmark = pytest.mark.sample("none")

COMMAND = [sys.executable, "-m", "tests.campaigns.simulation"]


def simulate(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([*COMMAND, *arguments], cwd=ROOT, capture_output=True, text=True, timeout=60)


@pytest.mark.suite("campaigns")
@pytest.mark.slow
def test_campaign_prints_first_seed_and_statistics() -> None:
    run = simulate("--seeds", "2", "--seed", "110", "--jobs", "2")
    assert (run.returncode, run.stderr) == (0, "")
    first, *_, figures, checked, faults = run.stdout.splitlines()
    assert first == "first seed 110"
    assert re.fullmatch(r"2 seeds, \d+ events in [\d.]+ s: \d+ events a second", figures)
    assert "blocks read and checked" in checked and faults.startswith("faults: ")


@pytest.mark.suite("campaigns")
@pytest.mark.slow
def test_digests_option_prints_the_digest_that_each_seed_has_alone() -> None:
    run = simulate("--seeds", "2", "--seed", "110", "--jobs", "1", "--digests")
    assert (run.returncode, run.stderr) == (0, "")
    alone = [f"seed {seed}: {simulate('--seed', str(seed)).stdout.splitlines()[-1]}" for seed in (110, 111)]
    assert run.stdout.splitlines()[1:3] == alone


@pytest.mark.suite("campaigns")
@pytest.mark.slow
def test_time_limit_cuts_campaign_short() -> None:
    run = simulate("--seeds", "400", "--seed", "114", "--minutes", "0.0001", "--jobs", "1")
    assert (run.returncode, run.stderr) == (0, "")
    assert re.search(r"^first seed \d+$", run.stdout, re.MULTILINE)
    assert run.stdout.endswith("CUT SHORT: 1 of 400 seeds ran before --minutes 0.0001 expired\n")


def test_violation_prints_command_that_reproduces_it() -> None:
    run = simulate("--seeds", "9", "--seed", "5", "--variant", "vote-told-before-durable", "--jobs", "1")
    assert (run.returncode, run.stderr) == (1, "")
    assert "seed 5 failed (run 1 of 9)" in run.stdout and "VIOLATION: " in run.stdout
    assert run.stdout.endswith("to reproduce: scripts/verify simulate --seed 5 --variant vote-told-before-durable\n")


@pytest.mark.suite("campaigns")
@pytest.mark.slow
def test_log_option_prints_requested_number_of_lines() -> None:
    run = simulate("--seed", "110", "--log", "5")
    assert (run.returncode, run.stderr) == (0, "")
    *log, events, digest = run.stdout.splitlines()
    assert len(log) == 5
    assert events.startswith("seed 110: ") and re.fullmatch("digest [0-9a-f]{64}", digest)


@pytest.mark.parametrize(
    "arguments",
    [
        ["--seeds", "0"],
        ["--seeds", "many"],
        ["--seed", "-1"],
        ["--minutes", "0"],
        ["--minutes", "nan"],
        ["--jobs", "0"],
        ["--variant", "x"],
        ["--log", "5"],
        ["--seed", "1", "--seeds", "2", "--log", "5"],
        ["more"],
    ],
)
def test_invalid_arguments_print_error(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    try:
        status = main(arguments)
    except SystemExit as ended:  # by argparse
        status = int(ended.code or 0)
    output = capsys.readouterr()
    assert (status, output.out) == (2, "")
    assert "scripts/verify simulate: " in output.err


@pytest.mark.suite("campaigns")
@pytest.mark.slow
def test_invalid_arguments_exit_with_2() -> None:
    run = simulate("--seeds", "0")
    assert (run.returncode, run.stdout, run.stderr) == (2, "", "scripts/verify simulate: --seeds must be 1 or more\n")


@pytest.mark.suite("campaigns")
@pytest.mark.slow
@pytest.mark.parametrize(("number", "jobs"), [(signal.SIGINT, "1"), (signal.SIGINT, "2"), (signal.SIGTERM, "2")])
def test_interrupt_ends_with_130_and_leaves_no_process(number: signal.Signals, jobs: str) -> None:
    command = [*COMMAND, "--seeds", "10000", "--jobs", jobs]
    with subprocess.Popen(
        command, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, start_new_session=True
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline().startswith("first seed ")
        process.send_signal(number)
        assert process.stdout.read() == ""  # the workers hold the pipe open as long as they live
        assert process.wait(timeout=30) == 130
