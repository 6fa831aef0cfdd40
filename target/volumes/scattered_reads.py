"""Reads of many short ranges of one volume, without a task and a thread handoff for each. [C]"""

from collections.abc import Sequence

from storage_model.volume import Buffer
from target.runtime.background_tasks import gather_all
from target.volume import Volume


async def read_ranges(volume: Volume, ranges: Sequence[tuple[int, int]]) -> list[Buffer]:
    """Return the data of each (offset, length) in bytes. Uncached ranges are read in parallel. Raises VolumeError.

    On recent kernels, a failed ``read_now`` starts the readahead, so the second attempt often needs no thread either.
    """
    found = [volume.read_now(*each) or b"" for each in ranges]

    async def read(index: int) -> None:
        found[index] = await volume.read(*ranges[index])

    missing = [index for index, (_, length) in enumerate(ranges) if length and not found[index]]
    await (read(missing[0]) if len(missing) == 1 else gather_all(map(read, missing)))
    return found
