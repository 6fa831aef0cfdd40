"""Parallel flushing and closing of volumes at shutdown. [IO]"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress

from storage_model.volume import VolumeError

log = logging.getLogger("pairvol.array")

_MAX_PARALLEL_CLOSES = 16
"""The number of volumes closed in parallel. A thousand sequential flushes would take seconds."""
_SLOW_CLOSE_SECONDS = 2.0


async def close_volumes(volumes: Mapping[str, Callable[[], Coroutine[None, None, None]]]) -> set[str]:
    """Run the close function of each volume in parallel, and return the names of those that closed without error.

    If a disk hangs, log a warning and keep waiting for it.
    """
    slots = asyncio.Semaphore(_MAX_PARALLEL_CLOSES)
    closed: set[str] = set()

    async def close(name: str) -> None:
        async with slots:  # a hung volume gives up its slot after the timeout
            closing = asyncio.create_task(volumes[name]())
            await asyncio.wait([closing], timeout=_SLOW_CLOSE_SECONDS)

        try:
            await closing
            closed.add(name)
        except VolumeError as error:
            log.error("volume %s: close failed at shutdown: %s", name, error)

    tasks = [asyncio.create_task(close(name)) for name in volumes]
    if tasks:
        _, pending = await asyncio.wait(tasks, timeout=_SLOW_CLOSE_SECONDS)
        if pending:
            names = ", ".join(name for name in volumes if name not in closed)
            log.warning("shutdown: waiting for the disk of volume %s; send the signal again to exit without it", names)

    await asyncio.gather(*tasks)
    return closed


async def run_unless_stalled(work: Coroutine[None, None, None], is_stalled: Callable[[], bool]) -> None:
    """Run ``work``, but stop waiting for it if disk I/O is stalled, because it may depend on that I/O."""
    task = asyncio.create_task(work)
    while not task.done() and not is_stalled():
        await asyncio.wait([task], timeout=_SLOW_CLOSE_SECONDS)
    if task.done():
        task.result()


async def flush_all(flushes: Sequence[Callable[[], Coroutine[None, None, None]]], seconds: float) -> None:
    """Run the volume flushes concurrently, and wait at most ``seconds`` for them.

    Errors are ignored here, because each flush logs its own error. The flush of a replica also persists the failure and
    notifies the peer.
    """

    async def one(flush: Callable[[], Coroutine[None, None, None]]) -> None:  # call flush late: the task may never run
        with suppress(VolumeError):
            await flush()

    if flushes:
        await asyncio.wait([asyncio.create_task(one(flush)) for flush in flushes], timeout=seconds)
