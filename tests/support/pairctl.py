"""Helper that runs ``pairctl`` against an array."""

from scripts.harness.managed_sites import run_module
from scripts.harness.processes import Completed


async def pairctl(port: int, *arguments: str) -> Completed:
    return await run_module("initiator_shim.pairctl", "-a", f"iscsi://127.0.0.1:{port}", *arguments)
