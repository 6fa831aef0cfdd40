"""The drill waits for what the arrays say, and not for ever."""

import asyncio
import time
from collections.abc import Awaitable, Callable

from scripts.failover_drill.checks import Statuses, replicas
from storage_model.errors import PairvolError

_POLL_INTERVAL = 0.02


class DrillFailed(PairvolError):
    """The drill cannot go on: what it waits for does not come."""


async def until(
    what: str, ask: Callable[[], Awaitable[Statuses]], condition: Callable[[Statuses], bool], deadline: float
) -> Statuses:
    """The first answer that fulfils the condition. Raises DrillFailed when none does within ``deadline`` seconds."""
    give_up_at = time.monotonic() + deadline
    while True:
        statuses = await ask()
        if condition(statuses):
            return statuses
        if time.monotonic() > give_up_at:
            raise DrillFailed(f"timed out after {deadline:g} s waiting until {what}; {replicas(statuses)}")
        await asyncio.sleep(_POLL_INTERVAL)
