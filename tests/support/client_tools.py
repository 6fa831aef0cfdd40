"""Helpers that run external tools and pairvol commands with a timeout."""

import asyncio
import random

from scripts.harness import processes

TOOL_SECONDS = 30.0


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


async def run_tool(*command: str, status: int = 0, seconds: float = TOOL_SECONDS) -> str:
    """Run ``command``, assert that it exits with ``status``, and return its combined stdout and stderr."""
    ended_with, text = await run(*command, seconds=seconds)
    assert ended_with == status, f"{' '.join(command)} ended with {ended_with}:\n{text}"
    return text


def patterned(size_bytes: int, seed: int = 7) -> bytes:
    """Return incompressible data in which every fourth 64 KiB is zero, like the holes of a disk image."""
    rng = random.Random(seed)
    piece = 64 << 10
    pieces = [rng.randbytes(piece) if number % 4 else bytes(piece) for number in range(-(-size_bytes // piece))]
    return b"".join(pieces)[-size_bytes:]
