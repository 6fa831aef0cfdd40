"""Helpers that run external tools, libiscsi's reservation suites and test campaigns with a timeout."""

import asyncio
import random
import re
import signal
import sys
from pathlib import Path

from target.testing.harness import processes
from target.testing.harness.processes import ROOT

TOOL_SECONDS = 30.0
SUITES = {  # number of tests in each suite
    "PrinReadKeys": 2,
    "PrinServiceactionRange": 1,
    "PrinReportCapabilities": 1,
    "ProutRegister": 1,
    "ProutReserve": 13,
    "ProutClear": 1,
    "ProutPreempt": 1,
}
SUITE_SECONDS = 120.0


async def run(*command: str, seconds: float = TOOL_SECONDS) -> tuple[int, str]:
    """Run ``command`` in the project root; return its exit status and its combined stdout and stderr."""
    process = await processes.spawn(
        *command,
        cwd=processes.ROOT,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    try:
        async with asyncio.timeout(seconds):
            output, _ = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    return await process.wait(), output.decode(errors="replace")


async def run_tool(*command: str | Path, status: int = 0, seconds: float = TOOL_SECONDS) -> str:
    """Run ``command``, assert that it exits with ``status``, and return its combined stdout and stderr."""
    words = [str(word) for word in command]
    ended_with, text = await run(*words, seconds=seconds)
    assert ended_with == status, f"{' '.join(words)} ended with {ended_with}:\n{text}"
    return text


def patterned(size_bytes: int, seed: int = 7) -> bytes:
    """Return incompressible data in which every fourth 64 KiB is zero, like the holes of a disk image."""
    rng = random.Random(seed)
    piece = 64 << 10
    pieces = [rng.randbytes(piece) if number % 4 else bytes(piece) for number in range(-(-size_bytes // piece))]
    return b"".join(pieces)[-size_bytes:]


async def run_suite(tool: str, suite: str, *urls: str) -> str:
    """Run the suite, assert that every test passed and none was skipped, and return its output."""
    output = await run_tool(tool, "-d", "-t", f"ALL.{suite}", *urls, seconds=SUITE_SECONDS)
    assert not re.search("skipped", output, re.IGNORECASE), output
    counts = re.search(r"^ +tests +(\d+) +(\d+) +(\d+) +0 ", output, re.MULTILINE)
    assert counts and set(counts.groups()) == {str(SUITES[suite])}, output
    return output


async def run_script(module: str, *arguments: str, seconds: float, interrupt_after: str = "") -> tuple[int, str]:
    """Run ``module`` and return its exit status and output.

    Send SIGINT when an output line contains ``interrupt_after``. Raises TimeoutError after ``seconds``.
    """
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", module, *arguments, cwd=ROOT, start_new_session=True,
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
    )  # fmt: skip
    assert process.stdout is not None
    output = ""
    try:
        async with asyncio.timeout(seconds):
            while line := (await process.stdout.readline()).decode():
                output += line
                if interrupt_after and interrupt_after in line:
                    process.send_signal(signal.SIGINT)
            return await process.wait(), output
    finally:
        if process.returncode is None:
            process.terminate()  # SIGTERM lets the script stop its own children
            await process.wait()
