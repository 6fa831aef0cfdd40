"""A shim that runs in a guest, between the kernel's initiator and an array."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tests.system.linux.guest import Guest, Step

SHIM_PORTAL = "127.0.0.1:3261"
"""Address on which the shim listens in every guest."""


@asynccontextmanager
async def shim(guest: Guest, array: str) -> AsyncIterator[Step]:
    """Run a shim for the duration of the block, and check that it exits cleanly."""
    step = await guest.start("shim.sh", {"LISTEN": SHIM_PORTAL, "ARRAY": array})
    await step.announces("ready")
    yield step
    await step.tell("end")
    await step.ended()
