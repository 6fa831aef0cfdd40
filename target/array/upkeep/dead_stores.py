"""Reopening of served stores whose handles have died, as after the restart of a FUSE or NFS server. [IO]

The volume stays in service throughout, so its LU keeps its sessions and reservations, and its pair keeps its state.

1. A failed I/O, or the poll of ``Reloader.retry_stores``, finds the handle dead. The unflushed writes then count as
   lost, exactly as after a failed writeback, and all I/O fails.
2. The dead handles are closed. Otherwise a file system could not be unmounted, and a device would stay claimed.
3. The path is examined as at a start. Only the volume's own store passes, and nothing is created.
4. The store and its side files get their new handles together, so that no write bypasses a snapshot.
5. A replica is compared with its peer before it serves hosts (``target.store_identity.reopened_replica``).
"""

import logging
import math
from collections.abc import Callable, Iterable, Mapping
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import TYPE_CHECKING

from storage_model.errors import UserError
from storage_model.pair.states import PairRole
from storage_model.volume import VolumeError
from target.array.serving.served_volume import ServedVolume
from target.array.upkeep.disk_usage import DiskUsage
from target.configuration.volumes import VolumeConfig
from target.runtime.background_tasks import gather_all
from target.snapshots.snapshot_table import SnapshotTable
from target.store_identity.examination import OPEN_TIMEOUT_SECONDS, StoreIdentity
from target.store_identity.verdict import IdMatch
from target.volumes.file_volume import FileVolume
from target.volumes.store_access import StoreUnresponsive, access_store

if TYPE_CHECKING:
    from target.store_identity.reopened_replica import ReopenedReplica

log = logging.getLogger("pairvol.array")

MAX_POLLED_FILES = 16
"""The stores of one disk that a poll checks. They take turns, because they almost always die together."""


class DeadStores:
    """The dead stores among the open ``volumes``, which is a live view by name."""

    def __init__(
        self,
        volumes: Mapping[str, ServedVolume],
        usage: DiskUsage,
        snapshots: SnapshotTable,
        make_identity: Callable[[VolumeConfig], StoreIdentity],
    ) -> None:
        self._volumes = volumes
        self._usage = usage
        self._snapshots = snapshots
        self._make_identity = make_identity
        self._problems: dict[FileVolume, str] = {}
        self._turn = 0

    def get_problem(self, name: str) -> str:
        """Return the reason why the store of a volume is dead and has not been reopened, or ""."""
        volume = self._volumes.get(name)
        if volume is None or not isinstance(store := volume.store, FileVolume) or not store.handle.death:
            return ""
        return self._problems.get(store, f"{store.path}: {store.handle.death}")

    async def retry(self) -> None:
        """Find the dead handles, and try once to reopen each. A hung disk delays this only until a timeout."""
        self._turn += 1
        await gather_all(self._poll(list(stores.values())) for stores in self._usage.group_files_by_disk().values())

        before = self._problems
        problems = {}
        for volume in list(self._volumes.values()):
            if not (isinstance(store := volume.store, FileVolume) and _list_dead(volume)):
                continue
            try:
                await self._reopen(volume, store)
            except (UserError, VolumeError, OSError) as error:
                problems[store] = problem = UserError.of(error).problem
                if problem != before.get(store):
                    log.error("volume %s: cannot be reopened: %s; retrying", volume.name, problem)
        self._problems = problems

    async def _poll(self, stores: list[FileVolume]) -> None:
        """Check some of the ``stores`` of one disk, and all of them if any is dead."""
        step = math.ceil(len(stores) / MAX_POLLED_FILES)
        await _detect(stores[self._turn % step :: step])
        if step > 1 and any(store.handle.death for store in stores):
            await _detect(stores)

    async def _reopen(self, volume: ServedVolume, store: FileVolume) -> None:
        """Reopen all dead files of a volume, or none. Raises UserError, VolumeError or OSError."""
        await _detect(volume.list_files())
        dead = _list_dead(volume)
        for file in dead:
            await access_store(file.path, file.release_now)

        async with AsyncExitStack() as closing:
            successors = {}
            for file in dead:
                open_file = self._open_store if file is store else self._open_companion
                successors[file] = await open_file(volume, file)
                closing.push_async_callback(_close, successors[file])
                if successors[file].size_bytes < file.size_bytes:
                    raise UserError(f"{file.path} has been truncated", fix="put the original back")

            if (check := self._prepare_check(volume, store) if store in dead else None) is not None:
                await check.doubt()

            # The next attempt is early enough for a volume that has changed meanwhile, or has a write in a thread.
            is_current = self._volumes.get(volume.name) is volume and {*_list_dead(volume)} == {*dead}
            if not is_current or any(file.is_writing for file in dead):
                return

            for file, successor in successors.items():
                file.take_handle(successor)
            if (backed := volume.backend.backed) is not None and isinstance(backed.map_file, FileVolume):
                backed.map_file.unflushed.clear_lost()  # a mark counts only once its write has succeeded
            if volume.side_files is not None:
                volume.side_files.on_reopened(dead)
            if volume.foreign_writes is not None and store in dead:
                volume.foreign_writes.restart()
            log.warning("volume %s: reopened %s; I/O continues", volume.name, dead[0].path)
            if check is not None:
                check.start()

    def _prepare_check(self, volume: ServedVolume, store: FileVolume) -> ReopenedReplica | None:
        """Return the check of a replica's reopened store, or None if the volume is not paired."""
        if volume.control is None or volume.control.replica.role is PairRole.SMPL:
            return None
        from target.store_identity.reopened_replica import ReopenedReplica  # see import_deferred_modules

        verifications = self._make_identity(volume.config).storage.verifications
        return ReopenedReplica(volume.control, verifications, list(store.unflushed.latest_at_loss))

    async def _open_store(self, volume: ServedVolume, store: FileVolume) -> FileVolume:
        """Open the path of ``store``, if it has the volume's own data. Raises UserError, VolumeError or OSError."""
        config = volume.config
        identity = self._make_identity(config)
        found = await identity.examine(config)

        # A start also accepts a new or rewritten store, but under a new WWID, and hosts still use the old one. Only a
        # device can return under another ID. A write-protected file without a stored ID cannot be recognized.
        is_own = found.evidence.id is IdMatch.OWN or (store.is_device and found.evidence.is_device)
        is_recognized = is_own and found.verdict.is_recognized and found.volume_id == volume.backend.volume_id
        if not is_recognized:
            raise _refuse(store)
        await identity.enforce(found)

        # Opening locks the file, and replays an atomic write that the death has interrupted.
        opening = partial(FileVolume.open, store.path, block_length=store.block_length, read_only=store.read_only)
        successor = await access_store(store.path, opening, OPEN_TIMEOUT_SECONDS, discard=FileVolume.close_now)
        if successor.volume_id != (found.store_id or store.volume_id):
            await _close(successor)
            raise _refuse(store)
        return successor

    async def _open_companion(self, volume: ServedVolume, file: FileVolume) -> FileVolume:
        """Open a side file or a region map again. Its name identifies it, as at a start.

        Raises UserError or OSError.
        """
        try:
            return await access_store(file.path, file.open_again, OPEN_TIMEOUT_SECONDS, discard=FileVolume.close_now)
        except FileNotFoundError:
            # As at a start, only the operator gives up snapshots, because the file may yet return.
            for record in self._snapshots.list_records(volume=volume.name):
                if volume.side_files is not None and volume.side_files.get_path(record.number) == file.path:
                    raise UserError(
                        f"the side file {file.path} is missing (if it is lost, delete the snapshots up to"
                        f" {record.name}, oldest first)",
                        fix="put it back",
                    ) from None
            raise


def _refuse(store: FileVolume) -> UserError:
    return UserError(f"{store.path} is another store, or has older or other data", fix="put the original back")


def _list_dead(volume: ServedVolume) -> list[FileVolume]:
    return [file for file in volume.list_files() if file.handle.death]


async def _detect(files: Iterable[FileVolume]) -> None:
    """Mark those of ``files`` whose handles have died. They should share a disk. One that hangs is not dead."""
    alive = [file for file in files if not file.handle.death]
    deaths: list[str] = []

    def find_deaths() -> None:
        for file in alive:
            deaths.append(file.handle.find_death())  # noqa: PERF401 (a timeout must keep the results so far)

    if alive:
        with suppress(StoreUnresponsive):
            await access_store(alive[0].path, find_deaths)
    for file, death in zip(alive, deaths, strict=False):
        file.handle.note_death(death)


async def _close(file: FileVolume) -> None:
    with suppress(StoreUnresponsive, OSError):  # it has no unflushed writes
        await access_store(file.path, file.close_now)
