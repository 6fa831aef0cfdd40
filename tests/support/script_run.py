"""Helper that runs a test campaign as a child process and can interrupt it."""

import asyncio
import os
import signal
import sys

from scripts.harness.processes import ROOT


async def run_script(module: str, *arguments: str, seconds: float, interrupt_after: str = "") -> tuple[int, str]:
    """Run ``module`` and return its exit status and output.

    Send SIGINT when an output line contains ``interrupt_after``. Raises TimeoutError after ``seconds``.
    """
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", module, *arguments, cwd=ROOT, start_new_session=True,
        env={**os.environ, "PYTHONUNBUFFERED": "1"},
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
