"""The reading of a snapshot by the real code, from a copy of the disks as a power loss could leave them."""

from collections.abc import Collection, Coroutine
from random import Random
from typing import Any, cast

from storage_model.snapshot import SnapshotRecord, SnapshotState
from target.snapshots.chain import SnapshotChain
from target.snapshots.interfaces import SideFileStore, SnapshotLost
from tests.campaigns.simulation.arrays import SimulatedArray


def read_image(array: SimulatedArray, pair: str, number: int, data: bytearray, random: Random) -> bytes:
    """Return the contents of a snapshot after a power loss at this moment, which leaves ``data`` in the volume.

    The array is not changed. Raises ``VolumeError`` if the snapshot would be unusable.
    """
    records = sorted((each for each in array.state.snapshots if each.volume == pair), key=lambda each: each.number)
    image = next((each for each in records if each.number == number), None)
    if image is None or image.state is not SnapshotState.VALID:
        raise SnapshotLost(f"it is {'not in the catalog' if image is None else image.state.value}")
    files = {each: file.sample(random) for (volume, each), file in array.side_files.files.items() if volume == pair}
    return _complete(_read(image, records, data, files))


async def _read(
    image: SnapshotRecord, records: list[SnapshotRecord], data: bytearray, files: dict[int, bytearray]
) -> bytes:
    async def invalidate(numbers: Collection[int], reason: str) -> None:
        if image.number in numbers:
            raise SnapshotLost(reason)

    async def fail(number: int, reason: str) -> None:
        raise SnapshotLost(reason)

    chain = SnapshotChain(image.volume, cast(Any, _FrozenFile(data)), cast(SideFileStore, _FrozenStore(files)))
    await chain.open(records, invalidate)
    vars(chain)["invalidate"] = fail  # the real method starts a task
    return bytes(await chain.read(image.number, 0, image.size_bytes))


def _complete[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never suspends."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return cast(T, stop.value)
    raise AssertionError("reading frozen files does not block")


class _FrozenFile:
    def __init__(self, data: bytearray) -> None:
        self._data = memoryview(data)
        self.size_bytes = len(data)

    async def read(self, offset_bytes: int, length_bytes: int) -> memoryview:
        return self._data[offset_bytes : offset_bytes + length_bytes]

    async def flush(self) -> None:
        """Do nothing, because nothing is written."""

    close = flush


class _FrozenStore:
    def __init__(self, files: dict[int, bytearray]) -> None:
        self._files = files

    async def list_numbers(self) -> Collection[int]:
        return self._files

    async def open(self, number: int) -> _FrozenFile:
        return _FrozenFile(self._files[number])

    async def delete(self, number: int) -> None:
        """Do nothing, because the files are copies."""
