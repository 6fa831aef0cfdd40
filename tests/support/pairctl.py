"""Helper that runs ``pairctl`` against an array."""

import asyncio
import sys

from scripts.harness.processes import ROOT


async def pairctl(port: int, *arguments: str) -> tuple[int, str, str]:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "initiator_shim.pairctl", "-a", f"iscsi://127.0.0.1:{port}", *arguments,
        cwd=ROOT, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    async with asyncio.timeout(60):
        output, error = await process.communicate()
    assert process.returncode is not None
    return process.returncode, output.decode(), error.decode()
