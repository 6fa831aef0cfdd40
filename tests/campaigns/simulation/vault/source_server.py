"""A simulated source site, with its hosts, its operator, its backups and its downloads.

The two sites do not replicate, so each changes the group on its own. For the vault, that is harder than any failover.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count

from storage_model.errors import UserError
from storage_model.snapshot import SnapshotKind, SnapshotRecord, SnapshotState
from storage_model.volume import VolumeError
from target.backup.data_path.copier import Copier
from target.backup.data_path.transfer import Upload, download
from target.backup.model.protocol import LIST, ListRequest, RecoveryPoint, VolumeShape
from target.snapshots.change_tracker import ChangeTracker, SavedTracker
from target.snapshots.rollback import SnapshotRollback
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.sites import Environment
from tests.campaigns.simulation.vault.machines import BLOCK_BYTES, GROUP, Disk, Server, State, summarize
from tests.campaigns.simulation.vault.vault_server import VaultServer
from tests.support.fake_disk import FakeDisk
from tests.support.snapshot_storage import FakeSideFiles
from tests.support.vault_bench import as_image

_BLOCKS = {"db": 9, "log": 4}
_MAX_USER_SNAPSHOTS = 3


async def _poll_while(condition: Callable[[], bool]) -> None:
    while condition():  # noqa: ASYNC110 - the time is virtual
        await asyncio.sleep(0.01)


class SourceServer(Server):
    """A site that works while it ``is_active``, and until it ``is_ending``."""

    def __init__(self, name: str, environment: Environment, vault: VaultServer) -> None:
        super().__init__(name, environment)
        self._vault = vault
        self._history = vault.histories[name] = []
        self._expected: dict[str, State] = {}  # the data of the user snapshots, by name
        self._names = map(str, count())
        self._write_pause_seconds = self.random.choice((0.1, 0.3, 0.6))  # frequent writes would hide a missed one
        self.is_active = self.is_ending = self._is_restoring = False
        self.transfer: asyncio.Task[RecoveryPoint] | None = None
        self._saved_trackers: dict[str, str] = {}
        for volume, blocks in _BLOCKS.items():
            self.disks[volume] = Disk(blocks * BLOCK_BYTES, self.power, self._record_state)
            self.stores[volume] = FakeSideFiles(self.power)

    def _read_state(self) -> State:
        return {name: summarize(disk.contents()) for name, disk in self.disks.items()}

    def _record_state(self) -> None:
        """Add the data on the disks to the history, unless no backup may ever have it."""
        if not any(each.has_lost_cache or self._is_half_restored(name) for name, each in self.disks.items()):
            self._history.append(self._read_state())

    def _is_half_restored(self, volume: str) -> bool:
        return self.snapshots.table.find_unfinished_restore(volume) is not None

    async def restart_cleanly(self) -> None:
        """End the process at any step of a transfer, and save its trackers as the close of a volume does."""
        self.process.kill()
        for name, volume in self.snapshots.volumes.items():
            if volume.tracker is not None and (saved := volume.tracker.save()) is not None:
                await self.disks[name].flush()
                self._saved_trackers[name] = saved.encode()
        self.start()

    async def serve(self) -> None:
        while self._saved_trackers:
            name, saved = self._saved_trackers.popitem()
            self.snapshots.volumes[name].set_tracker(ChangeTracker.load(SavedTracker.decode(saved)))
            self.journal.outcomes["loaded trackers"] += 1
        self._writes = 0
        self.transfer = None
        await self._finish_restore()
        await self.check_snapshots()
        await asyncio.gather(
            *(self._repeat(self._write, self._write_pause_seconds) for _ in range(2)),
            self._repeat(self._run_transfer, 0.2),
            self._repeat(self._operate, 0.6),
            self._repeat(self._download, 1.5),
        )

    async def _repeat(self, work: Callable[[], Awaitable[None]], max_pause_seconds: float) -> None:
        while not self.is_ending:
            await asyncio.sleep(self.random.uniform(0, max_pause_seconds))
            try:
                if self.is_active:
                    await work()
            except (UserError, VolumeError) as error:
                self.journal.note(self.name, work.__name__, "failed:", str(error))

    # Hosts

    async def _write(self) -> None:
        """Change a few ranges in order, each through a random write path."""
        self._writes += 1
        for _ in range(0 if self._is_restoring else self.random.randint(1, 3)):
            with suppress(VolumeError):
                await self._change(self.random.choice(list(self.disks)))
        self._writes -= 1

    async def _change(self, name: str) -> None:
        volume = self.snapshots.volumes[name]
        length = self.random.choice((1, 1, 2, 3)) * BLOCK_BYTES
        offset = self.random.randrange(0, volume.size_bytes - length + 1, BLOCK_BYTES)
        data = self.random.randbytes(8) * (length // 8)
        path = self.random.choice(("write", "fua", "now", "batch", "atomic", "zeros", "unmap"))
        self.journal.note(self.name, path, name, offset // BLOCK_BYTES, length // BLOCK_BYTES)
        done = asyncio.Event()
        if path == "unmap":
            await volume.unmap(offset, length)
        elif path == "zeros":
            await volume.write_zeros(offset, length)
        elif path == "atomic":
            await volume.write_atomic(offset, data)
        elif path == "batch" and volume.submit_writes([(offset, data)], lambda _: done.set()):
            await done.wait()
        elif not (path == "now" and volume.write_now([(offset, data)])):
            await volume.write(offset, data, fua=path == "fua")

    async def lose_cache(self, seconds: float) -> None:
        """Let a disk lose unflushed writes. After ``seconds``, its data counts as repaired, as after a resync."""
        if self.is_ready and not self._is_restoring:
            disk = self.disks[self.random.choice(list(self.disks))]
            self.power.cut(disk)
            disk.has_lost_cache = True
            await asyncio.sleep(seconds)
            await _poll_while(self._is_creating_snapshot)  # a real repair takes longer than that
            disk.clear_lost_writes()
            self._record_state()

    def _is_creating_snapshot(self) -> bool:
        """Ignore old records, which a catalog error has left in that state."""
        recent = (each for each in self.snapshots.table.list_records() if each.created_at > self._loop.now() - 1)
        return any(each.state is SnapshotState.CREATING for each in recent)

    # Backups

    async def back_up(self) -> RecoveryPoint:
        def list_volumes() -> dict[str, VolumeShape]:
            return {name: VolumeShape(name, disk.size_bytes, BLOCK_BYTES) for name, disk in self.disks.items()}

        upload = Upload(self.snapshots, self._vault, Copier(), GROUP, self.name, 60, list_volumes)
        point = await upload.run(self._loop.now())
        self.compared_bytes = upload.copier.total_bytes
        self.journal.note(self.name, "committed", point.id, "after comparing", self.compared_bytes)
        return point

    async def _run_transfer(self) -> None:
        self.transfer = asyncio.create_task(self.back_up())
        with suppress(asyncio.CancelledError):
            await self.transfer

    async def _download(self) -> None:
        """Copy a random point over a copy of the present data, as a restore in place does."""
        if not (points := (await self._vault.call(LIST, ListRequest(GROUP))).points):
            return
        point = self.random.choice(points)
        self.journal.note(self.name, "downloads", point.id)
        copies = {name: FakeDisk(disk.size_bytes) for name, disk in self.disks.items()}
        for name, copy in copies.items():
            await copy.write(0, await self.disks[name].read(0, copy.size_bytes))
        await download(self._vault, point, {name: as_image(each) for name, each in copies.items()}, Copier())
        state = {name: summarize(await each.read(0, each.size_bytes)) for name, each in copies.items()}
        self._vault.check_data(point, state)
        self.journal.outcomes["downloads"] += 1

    # The operator

    async def _operate(self) -> None:
        existing = self.snapshots.table.list_snapshots(SnapshotKind.USER).get(GROUP, [])
        draw = self.random.random()
        if draw < 0.03:
            await self._sanitize()
        elif not existing or (draw < 0.4 and len(existing) < _MAX_USER_SNAPSHOTS):
            await self._take_snapshot(next(self._names))
        elif draw > 0.7:
            await self._restore(self.random.choice(existing)[0])
        else:
            await self.check_snapshots()
            record = self.random.choice(existing)[0]
            self.journal.note(self.name, "deletes snapshot", record.name)
            self._expected.pop(record.name, None)
            await self.snapshots.delete(record.number, wait=False)

    async def _take_snapshot(self, name: str) -> None:
        self.journal.note(self.name, "takes snapshot", name)
        states: list[State] = []
        await self.snapshots.create(list(self.disks), GROUP, name, check=lambda: states.append(self._read_state()))
        (self._expected[name],) = states

    async def _sanitize(self) -> None:
        self.journal.note(self.name, "sanitizes")
        self._expected.clear()
        self.is_sanitizing = True
        try:
            for name, volume in self.snapshots.volumes.items():
                await self.snapshots.erase(name, "SANITIZE")
                await volume.unmap(0, volume.size_bytes)
        finally:
            self.is_sanitizing = False

    async def _restore(self, record: SnapshotRecord) -> None:
        self.journal.note(self.name, "restores snapshot", record.name)
        self._is_restoring = True
        await _poll_while(lambda: self._writes > 0)
        with suppress(UserError, VolumeError):
            await SnapshotRollback(self.snapshots).begin(record.number)
        await self._finish_restore()

    async def _finish_restore(self) -> None:
        while record := self.snapshots.table.find_unfinished_restore("db"):
            try:
                await SnapshotRollback(self.snapshots).run(record.number)
            except VolumeError:
                await asyncio.sleep(0.05)
                continue
            state = self._read_state()
            self.require(
                Invariant.STABLE_SNAPSHOTS,
                self._expected.get(record.name, state) == state,
                f"snapshot {record.name} was not restored",
            )
            self.journal.outcomes["restores"] += 1
        self._is_restoring = False
        self._record_state()

    # Invariants

    async def check_snapshots(self) -> None:
        for name, state in list(self._expected.items()):
            found = None
            with suppress(VolumeError):
                found = await self.read_snapshot(
                    [each for each in self.snapshots.table.list_records() if each.name == name]
                )
            self.require(Invariant.STABLE_SNAPSHOTS, found == state, f"snapshot {name} has changed, or is lost")

    async def check_end(self) -> None:
        await self.check_snapshots()
        kinds = [each.kind for each in self.snapshots.table.list_records()]
        self.require(Invariant.NO_LEFTOVERS, SnapshotKind.TRANSFER not in kinds, "the snapshot of a transfer remains")
