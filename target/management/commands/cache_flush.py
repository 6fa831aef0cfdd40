"""The wait of a command that may have turned a write cache off. [IO]"""

from collections.abc import Iterable

from target.management.execution.context import Context, Wait


async def wait_for_cache_flushes(context: Context, names: Iterable[str]) -> None:
    """Wait until the disks in sync have the writes that the volumes ``names`` cached before their cache was off."""
    wait = Wait(context)
    for name in names:
        while (volume := context.array.volumes.get(name)) is not None and volume.is_flushing_cache:
            await wait.pause(f"flushing the write cache of volume {name}")
