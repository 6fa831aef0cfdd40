"""A vault's directory in memory, with random delays, errors and power losses."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from storage_model.volume import Buffer, MediumFailure, SpaceExhausted
from target.backup.vault.files import Place
from tests.support.fake_disk import FakeDisk
from tests.support.snapshot_storage import Power

_BLOCK_BYTES = 4096


@dataclass(eq=False)
class _File:
    data: bytearray = field(default_factory=bytearray)
    durable: bytes = b""
    unsynced: list[tuple[int, bytes]] = field(default_factory=list)

    def store(self, offset: int, data: Buffer) -> None:
        self.data += bytes(max(0, offset - len(self.data)))
        self.data[offset : offset + len(data)] = data

    def sync(self) -> None:
        self.durable = bytes(self.data)
        self.unsynced.clear()


def _apply(names: dict[str, _File], change: dict[str, _File | None]) -> None:
    for path, file in change.items():
        if file is None:
            names.pop(path, None)
        else:
            names[path] = file


class FakeVaultFiles:
    """A ``VaultFiles``. A power loss keeps each unsynced write and each unsynced change of a name at random.

    Each read also reads ``gate``, at which a test can hold it. ``on_change`` is called before each change.
    """

    def __init__(self, power: Power) -> None:
        self._power = power
        self._names: dict[str, _File] = {}
        self._durable_names: dict[str, _File] = {}
        self._unsynced: list[dict[str, _File | None]] = []  # each is atomic, and within one directory
        self.gate = FakeDisk(512)
        self.on_change: Callable[[], None] = lambda: None
        self.is_full = False
        """True if only the reserve is free."""
        self.is_exhausted = False
        """True if no file can be created, or get another block."""
        self.error_rate = 0.0
        """The share of the changes that report an error, either before or after they take effect."""
        self.read_paths: list[str] = []

    @property
    def contents(self) -> dict[str, bytearray]:
        return {path: file.data for path, file in sorted(self._names.items())}

    def cut_power(self) -> None:
        random = self._power.random
        for change in self._unsynced:
            if random.random() < 0.5:
                _apply(self._durable_names, change)
        self._unsynced.clear()
        self._names = dict(self._durable_names)
        for file in self._names.values():
            self._lose_writes(file)

    def _lose_writes(self, file: _File) -> None:
        file.data = bytearray(file.durable)
        for write in file.unsynced:
            if self._power.random.random() < 0.5:
                file.store(*write)
        file.sync()

    def _rename(self, change: dict[str, _File | None]) -> None:
        _apply(self._names, change)
        self._unsynced.append(change)

    async def _change(self, work: Callable[[], None], *, needs_space: bool = False) -> None:
        await self._power.step()
        self.on_change()
        if needs_space and self.is_exhausted:
            raise SpaceExhausted("ENOSPC")
        draw = self._power.random.random() if self.error_rate else 1.0
        if draw >= self.error_rate / 2:
            work()
        if draw < self.error_rate:
            raise MediumFailure("EIO")

    async def list_names(self, directory: str) -> list[str]:
        await self._power.step()
        prefix = directory and f"{directory}/"
        return sorted({each.removeprefix(prefix).partition("/")[0] for each in self._names if each.startswith(prefix)})

    async def read(self, places: Sequence[Place], *, is_uncached: bool = False) -> list[bytes]:
        await self._power.step()
        await self.gate.read(0, 512)
        self.read_paths += [path for path, _, _ in places]
        return [bytes(self._names.get(path, _File()).data[at : at + length]) for path, at, length in places]

    async def write(self, path: str, pieces: Sequence[tuple[int, Buffer]]) -> None:
        def write() -> None:
            if path not in self._names:
                self._rename({path: _File()})
            for offset, data in pieces:
                self._names[path].store(offset, data)
                self._names[path].unsynced.append((offset, bytes(data)))

        size_bytes = len(self._names.get(path, _File()).data)
        allocated_bytes = size_bytes + -size_bytes % _BLOCK_BYTES
        await self._change(write, needs_space=any(at + len(data) > allocated_bytes for at, data in pieces))

    async def replace(self, path: str, data: bytes) -> None:
        await self._change(lambda: self._rename({path: _File(bytearray(data), data)}), needs_space=True)

    async def rename(self, path: str, new_path: str) -> None:
        await self._change(lambda: self._rename({path: None, new_path: self._names[path]}))

    async def remove(self, paths: Sequence[str]) -> None:
        def remove() -> None:
            for path in filter(self._names.__contains__, paths):
                self._rename({path: None})

        await self._change(remove)

    async def sync(self, path: str) -> None:
        try:
            await self._change(lambda: self._sync(path))
        except MediumFailure:  # as in Linux, the next sync succeeds without that data
            self._lose_writes(self._names.get(path, _File()))
            raise

    def _sync(self, path: str) -> None:
        self._names.get(path, _File()).sync()
        synced = [each for each in self._unsynced if next(iter(each)).rpartition("/")[0] == path]
        for change in synced:
            _apply(self._durable_names, change)
        self._unsynced = [each for each in self._unsynced if each not in synced]

    async def free(self, path: str, ranges: Sequence[tuple[int, int]]) -> None:
        def free() -> None:
            if (file := self._names.get(path)) is None:
                return
            for offset, length in ranges:
                file.data[offset : offset + length] = bytes(len(file.data[offset : offset + length]))
            file.sync()
            if file.data.count(0) == len(file.data):
                self._rename({path: None})
                self._sync(path.rpartition("/")[0])

        await self._change(free)

    async def check_space(self, length_bytes: int) -> None:
        await self._power.step()
        if self.is_full:
            raise SpaceExhausted("only the reserve is free")

    async def measure(self, directory: str) -> int:
        return sum(len(file.data) for path, file in self._names.items() if path.startswith(f"{directory}/"))

    async def compute[T](self, work: Callable[[], T]) -> T:
        await self._power.step()
        return work()
