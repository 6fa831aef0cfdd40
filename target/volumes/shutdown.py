"""The volumes of an array that stops, and what is left to flush of one that begins. [IO]"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress

from storage_model.volume import Volume, VolumeError

log = logging.getLogger("pairvol.array")

_MAX_PARALLEL_CLOSES = 16
"""A thousand flushes one after the other would take seconds."""
_SLOW_CLOSE_SECONDS = 2.0


async def close_volumes(volumes: Mapping[str, Volume]) -> set[str]:
    """The names of those that have all that was written. Waits for disks that hang, and says so."""
    gate, closed = asyncio.Semaphore(_MAX_PARALLEL_CLOSES), set[str]()

    async def close(name: str, volume: Volume) -> None:
        async with gate:  # which who hangs leaves soon
            closing = asyncio.create_task(volume.close())
            await asyncio.wait([closing], timeout=_SLOW_CLOSE_SECONDS)
        try:
            await closing
            closed.add(name)
        except VolumeError as error:
            log.error("at the end: %s", error)

    tasks = [asyncio.create_task(close(name, volume)) for name, volume in volumes.items()]
    if tasks and (await asyncio.wait(tasks, timeout=_SLOW_CLOSE_SECONDS))[1]:
        names = ", ".join(name for name in volumes if name not in closed)
        log.warning("waiting for the disk of volume %s; another signal ends the array without it", names)
    await asyncio.gather(*tasks)
    return closed


async def flush_all(flushes: Sequence[Callable[[], Coroutine[None, None, None]]], seconds: float) -> None:
    """What fails is logged, and of a pair saved and told, where it is met. A disk that hangs is not awaited longer."""

    async def one(flush: Callable[[], Coroutine[None, None, None]]) -> None:  # begun here: its task may never run
        with suppress(VolumeError):
            await flush()

    if flushes:
        await asyncio.wait([asyncio.create_task(one(flush)) for flush in flushes], timeout=seconds)
