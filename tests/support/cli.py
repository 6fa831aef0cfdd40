"""Helper that runs ``pairvol`` against an array."""

from scripts.harness.managed_sites import run_module
from target.testing.harness.processes import ProcessResult


async def cli(port: int, *arguments: str) -> ProcessResult:
    return await run_module("target", "-a", f"iscsi://127.0.0.1:{port}", *arguments)
