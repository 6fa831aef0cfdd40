"""The output of ``pairvol`` in a file or a pipe, which Python by default holds back until the exit."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from target.testing.harness.processes import READY_SECONDS, ROOT, free_port
from target.testing.harness.waiting import wait_until

pytestmark = pytest.mark.sample("none")

PAIRVOL = sys.executable, "-m", "target"


def run(arguments: str, output: int) -> tuple[int, str]:
    """Run ``pairvol`` with the descriptor ``output``, close that, and return the exit status and standard error."""
    with open(output, "wb") as file:
        command = [*PAIRVOL, *arguments.split()]
        done = subprocess.run(command, cwd=ROOT, stdout=file, stderr=subprocess.PIPE, text=True, timeout=READY_SECONDS)
    return done.returncode, done.stderr


def test_output_and_errors_of_any_command_keep_their_order() -> None:
    code = """if True:
        import sys, target.__main__, target.cli.main
        target.cli.main.main = lambda: [print(1), print(2, file=sys.stderr), print(3)]
        target.__main__.main()
    """
    command = sys.executable, "-c", code
    assert subprocess.check_output(command, cwd=ROOT, stderr=subprocess.STDOUT, timeout=READY_SECONDS) == b"1\n2\n3\n"


@pytest.mark.parametrize("arguments", ["config example two-ports", "status --json --no-such-option"])
def test_full_output_file_gives_one_error_line(arguments: str) -> None:
    status, errors = run(arguments, os.open("/dev/full", os.O_WRONLY))
    assert (status, errors.count("\n")) == (2, 1), errors


def test_closed_pipe_ends_a_command_silently() -> None:
    reading, writing = os.pipe()
    os.close(reading)
    assert run("config example two-ports", writing) == (141, "")


async def test_running_witness_writes_its_token_to_a_file(tmp_path: Path) -> None:
    options = "--address=127.0.0.1", f"--port={free_port()}", f"--state-dir={tmp_path}/state"
    output = tmp_path / "output"
    with output.open("wb") as file:
        witness = subprocess.Popen([*PAIRVOL, "witness", "serve", *options], cwd=ROOT, stdout=file)
    try:
        await wait_until(lambda: "--witness pw1" in output.read_text(), within=READY_SECONDS)
    finally:
        witness.kill()
        witness.wait()
