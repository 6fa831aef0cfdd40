"""Helper that runs ``pairvol`` against an array."""

from target.testing.harness.processes import ProcessResult
from tests.support.managed_sites import run_module


async def cli(port: int, *arguments: str) -> ProcessResult:
    return await run_module("target", "-a", f"iscsi://127.0.0.1:{port}", *arguments)
