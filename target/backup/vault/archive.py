"""The directory of one backup: its manifests in the order of their numbers, and their deletion. [C]

Each manifest is written after the pack of the same number, and builds on the latest earlier one that has the same
volume. The manifests that have a given reference are therefore consecutive. As in ZFS, a deleted manifest owns a
reference if its pack is newer than the previous manifest, and the next manifest does not have it.

A deletion first renames the manifest to a *tombstone*, which needs no space. The collection then frees what it owns,
and removes the tombstone. It can be repeated, so it completes after a crash.
"""

import logging
import re
from asyncio import Lock, Task, create_task
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from typing import Any

from storage_model.errors import UserError
from storage_model.formats import Stored
from storage_model.volume import MediumFailure, SpaceExhausted, VolumeError
from target.backup.model.policy import Policy
from target.backup.model.records import DamageRecord, Manifest
from target.backup.vault.files import (
    COPIES,
    TEMPORARY,
    VaultFiles,
    list_copies,
    load_record,
    overwrite_record,
    save_record,
)
from target.backup.vault.packs import LOST, NodeCache, OpenPack, Packs, Reference, Slot
from target.backup.vault.region_tree import RegionTrees
from target.backup.vault.stored_point import StoredPoint, parse_file_name
from target.runtime.background_tasks import RunningTasks
from target.runtime.shielding import shield

log = logging.getLogger("pairvol.backup")

MAX_STORED_VOLUMES = 1 << 19
"""The most volumes in all manifests of a vault together. Each takes about 1 KiB of memory."""
_MAX_FREED_TOGETHER = 16384
_DELETED = "deleted"
_ALL_DELETED = "all-deleted"
"""The suffix of a tombstone that also stands for all earlier manifests."""
_SUFFIXES = *COPIES, _DELETED, _ALL_DELETED
_FILE_NAME = re.compile(rf"(.+)\.({'|'.join(_SUFFIXES)})")
_POLICY = "policy"
_DAMAGE = "damage"


class Archive:
    """The backup ``name``. The coroutines raise VolumeError. Those that change it need the lock of :meth:`run`."""

    def __init__(self, files: VaultFiles, name: str, cache: NodeCache) -> None:
        self.files = files
        self.name = name
        self.packs = Packs(files, name, cache)
        self.trees = RegionTrees(self.packs)
        self.manifests: list[StoredPoint] = []
        """The points and checkpoints, oldest first."""
        self.policy: Policy | None = Policy()
        """None if its record is damaged, or is missing although there are points."""
        self.is_policy_saved = True
        self.scrubbed_at = 0.0
        self._directory = f"{name}/points"
        self._tombstones: list[StoredPoint] = []
        """The deleted manifests whose data has not been freed yet."""
        self._is_loaded = False
        self._has_files = False
        self._last_number: int | None = None  # of all packs and manifests; None until the packs have been listed
        self._open_number = 0
        """The number of the pack that a transfer is writing, or 0."""
        self._lock = Lock()
        self._tasks = RunningTasks()
        self._collection: Task[None] | None = None
        """The task that frees the data of the tombstones."""

    @property
    def points(self) -> list[StoredPoint]:
        return [each for each in self.manifests if not each.is_checkpoint]

    @property
    def effective_policy(self) -> Policy:
        """Its ``policy``, or else a substitute that holds all points, because any of them may have had a hold."""
        return self.policy or Policy(held=frozenset(each.label for each in self.points))

    @property
    def volume_count(self) -> int:
        """Its share of ``MAX_STORED_VOLUMES``."""
        return sum(len(each.roots) + 1 for each in (*self.manifests, *self._tombstones))

    @property
    def is_unused(self) -> bool:
        return not (self._has_files or self.manifests or self._tasks)

    async def run[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Run ``work`` under the lock. A cancellation does not interrupt it, so the state matches the directory."""

        async def run_locked() -> T:
            async with self._lock:
                return await work()

        return await shield(self._start(run_locked()))

    def _start[T](self, work: Coroutine[Any, Any, T]) -> Task[T]:
        task = create_task(work)
        task.add_done_callback(lambda done: done.cancelled() or done.exception())  # it may have no waiter
        self._tasks.add(task)
        return task

    async def stop(self) -> None:
        await self._tasks.stop()

    def _path(self, point: StoredPoint) -> str:
        return f"{self._directory}/{point.file_name}"

    # Loading

    async def load(self, max_volumes: int = MAX_STORED_VOLUMES) -> None:
        """Read the backup's manifests and records from its directory.

        A repeated call reads only the manifests and the policy that were unreadable, and new manifests. A manifest can
        be new because its write reached the disk although it reported an error. Raises UserError if a later release
        has written one of the records.
        """
        suffixes: dict[str, set[str]] = {}  # by the file name of each manifest
        for match in filter(None, map(_FILE_NAME.fullmatch, await self.files.list_names(self._directory))):
            suffixes.setdefault(match[1], set()).add(match[2])

        known = {each.file_name: each for each in (*self.manifests, *self._tombstones)}
        volume_count = 0
        for name in sorted(suffixes):
            if (point := known.get(name) or parse_file_name(self.name, name)) is None:
                continue
            if point.manifest is None:
                await self._load_manifest(point)
            known[name] = point
            volume_count += len(point.roots) + 1
            if volume_count > max_volumes:
                raise MediumFailure(f"the manifests of {self.name} exceed the limit of {MAX_STORED_VOLUMES} volumes")

        # A tombstone is a manifest file that a deletion has renamed. It overrides any remaining copy of that manifest,
        # and with the suffix _ALL_DELETED also all earlier manifests.
        last_deleted = max((name for name in suffixes if _ALL_DELETED in suffixes[name]), default="")
        deleted = {name for name in suffixes if _DELETED in suffixes[name] or name <= last_deleted}
        deleted.update(each.file_name for each in self._tombstones)
        manifests = [known[name] for name in sorted(known) if name not in deleted]

        if not self._is_loaded:
            await self._load_records(known.values(), has_points=not all(each.is_checkpoint for each in manifests))
        elif self.policy is None:
            self.policy = await self._load_record(Policy, _POLICY, list_copies(_POLICY))

        self._is_loaded = True
        self.manifests = manifests
        self._tombstones = [known[name] for name in sorted(known) if name in deleted]

    async def _load_manifest(self, point: StoredPoint) -> None:
        path = self._path(point)
        try:
            point.set_manifest(await load_record(self.files, Manifest, [f"{path}.{each}" for each in _SUFFIXES]))
        except ValueError as error:
            point.set_unreadable(str(error))

    async def _load_records(self, points: Iterable[StoredPoint], *, has_points: bool) -> None:
        names = await self.files.list_names(self.name)
        self._has_files = bool(names)
        self.policy = await self._load_record(Policy, _POLICY, list_copies(_POLICY) if has_points else names)
        damage = await self._load_record(DamageRecord, _DAMAGE, names) or DamageRecord()
        self.scrubbed_at = damage.scrubbed_at
        for point in points:
            point.decode_damage(damage.lost.get(point.file_name, {}))

    async def _load_record[RecordT: Stored](
        self, kind: type[RecordT], name: str, expected: Sequence[str]
    ) -> RecordT | None:
        """Return a record, or None if it is unreadable. If none of its files is ``expected``, return the default."""
        if set(list_copies(name)).isdisjoint(expected):
            return kind()
        try:
            return await load_record(self.files, kind, list_copies(f"{self.name}/{name}"))
        except ValueError as error:
            log.error("vault: the %s record of %s is unreadable: %s", name, self.name, error)
            return None

    # Records

    async def save_policy(self, policy: Policy) -> None:
        """Store ``policy``, if possible also on a full file system, so that a restart forgets no hold."""
        path = f"{self.name}/{_POLICY}"
        try:
            await save_record(self.files, path, policy)
        except SpaceExhausted:
            await overwrite_record(self.files, path, policy)
        self.policy = policy
        self.is_policy_saved = True

    async def save_damage(self, *new: StoredPoint) -> None:
        """Store the damage of all manifests, and of the ``new`` ones that are about to be added."""
        lost = {each.file_name: each.encode_damage() for each in (*self.manifests, *new) if each.is_damaged}
        await save_record(self.files, f"{self.name}/{_DAMAGE}", DamageRecord(lost, self.scrubbed_at))

    async def repair_manifest(self, point: StoredPoint) -> None:
        """Write the manifest of ``point`` again, unless both of its copies are intact."""
        if point.manifest is None or point not in self.manifests:
            return
        try:
            for path in list_copies(self._path(point)):
                await load_record(self.files, Manifest, [path])
        except ValueError, UserError:  # the other copy was readable, so the format number is damaged
            log.warning("vault: a copy of the manifest %s is damaged; writing it again", self._path(point))
            await save_record(self.files, self._path(point), point.manifest)

    # New manifests

    def find_base(self, volume: str) -> StoredPoint | None:
        """Return the manifest on which the next one builds for ``volume``.

        The next one must not share data with a manifest that is older than an unreadable one, which may lack that data.
        """
        latest = self._find_first(reversed(self.manifests), volume)
        return latest if latest and latest.manifest else None

    @staticmethod
    def _find_first(points: Iterable[StoredPoint], volume: str) -> StoredPoint | None:
        """Return the first of ``points`` that has ``volume``, or may have it."""
        return next((each for each in points if each.manifest is None or volume in each.roots), None)

    @property
    def _newest_number(self) -> int:
        return self.manifests[-1].number if self.manifests else 0

    async def open_pack(self) -> OpenPack:
        """Return the pack of the next manifest. Any earlier open pack is removed."""
        self.abandon_pack()
        last = max([await self.remove_orphans(), *(each.number for each in self._tombstones)])
        self._last_number = self._open_number = last + 1
        self._has_files = True
        return OpenPack(self._open_number)

    def abandon_pack(self) -> None:
        self._open_number = 0

    async def remove_orphans(self) -> int:
        """Remove the packs that are newer than all manifests, and return the highest number that was in use.

        After a failed :meth:`add`, call :meth:`load` first.
        """
        if self._last_number != self._newest_number:
            numbers = await self.packs.list_numbers()
            await self.packs.remove(sorted(each for each in numbers if self._newest_number < each != self._open_number))
            self._last_number = max(self._last_number or 0, self._newest_number, *numbers)
        return self._last_number

    async def add(self, point: StoredPoint, pack: OpenPack) -> None:
        """Make ``pack`` and then its manifest durable, and delete the checkpoints that it supersedes."""
        assert point.manifest is not None and point.number == pack.number == self._open_number
        await self.packs.close(pack)
        if point.is_damaged:
            await self.save_damage(point)
        if not (point.is_checkpoint or self.points):  # from now on, a missing policy is a lost one
            await self.save_policy(self.effective_policy)

        await save_record(self.files, self._path(point), point.manifest)
        self.manifests.append(point)
        self.abandon_pack()
        with suppress(VolumeError):  # the next manifest supersedes them too
            await self.delete([each for each in self.manifests[:-1] if each.is_checkpoint])

    # Deletion

    async def delete(self, points: Sequence[StoredPoint]) -> None:
        """Turn ``points`` into tombstones, and start to free their data."""
        for point in points:
            await self._bury([point], _DELETED)
        self.start_collection()

    async def delete_all(self) -> None:
        """Like :meth:`delete` for all manifests, but in one durable step."""
        if self.manifests:
            await self._bury(self.manifests.copy(), _ALL_DELETED)
        await self.remove_orphans()
        if not self._tombstones and self._has_files:  # a transfer has ended before its first checkpoint
            await self._remove_directories()
        self.start_collection()

    async def _bury(self, points: Sequence[StoredPoint], suffix: str) -> None:
        for point in points:
            point.is_being_deleted = True  # until the tombstone is durable, the data must stay
        try:
            await self._write_tombstone(points[-1], suffix)
        finally:
            for point in points:
                point.is_being_deleted = False
        self.manifests = [each for each in self.manifests if each not in points]
        self._tombstones = sorted((*self._tombstones, *points), key=lambda each: each.file_name)

    async def _write_tombstone(self, point: StoredPoint, suffix: str) -> None:
        names = await self.files.list_names(self._directory)
        copies = [f"{self._directory}/{each}" for each in list_copies(point.file_name) if each in names]
        tombstone = f"{self._path(point)}.{suffix}"
        try:
            await (self.files.rename(copies[0], tombstone) if copies else self.files.replace(tombstone, b""))
        except SpaceExhausted:  # the directory would have to grow
            if not copies[1:]:
                raise
            await self.files.remove(copies[1:])
            await self.files.rename(copies[0], tombstone)
        await self.files.sync(self._directory)

    def start_collection(self) -> None:
        if self._tombstones and (self._collection is None or self._collection.done()):
            self._collection = self._start(self._collect())

    async def collect(self) -> None:
        """Wait until the data of all deleted manifests is free. This needs no lock."""
        self.start_collection()
        if self._collection is not None and not self._collection.done():
            await shield(self._collection)

    async def _collect(self) -> None:
        try:
            while tombstone := next(filter(self._can_collect, self._tombstones), None):
                await self._collect_one(tombstone)
        except VolumeError as error:
            log.error("vault: cannot free the deleted data of %s: %s; the next transfer retries it", self.name, error)
            raise

    def _list_heirs(self, tombstone: StoredPoint, volume: str) -> list[StoredPoint]:
        """Return the next manifest that may have ``volume``, and the newest that has it.

        The second matters only if the order is broken, as when an operator has merged two copies of a vault.
        """
        later = [each for each in self.manifests if each.number >= tombstone.number]
        newest = [each for each in later if volume in each.roots][-1:]
        return [*filter(None, [self._find_first(later, volume)]), *newest]

    def _can_collect(self, tombstone: StoredPoint) -> bool:
        return all(heir.manifest for volume in tombstone.roots for heir in self._list_heirs(tombstone, volume))

    async def _collect_one(self, tombstone: StoredPoint) -> None:
        await self.files.sync(self._directory)  # a killed process may have left the tombstone in the cache
        for volume in tombstone.roots:
            await self._free_volume(tombstone, volume)
        await self.run(lambda: self._remove_tombstone(tombstone))

    async def _free_volume(self, tombstone: StoredPoint, volume: str) -> None:
        """Free the regions and tree nodes of ``volume`` that only the deleted manifest ``tombstone`` has.

        Those are the ones that were written after the previous manifest, and that no later one (an heir) shares.
        """
        earlier = (each for each in reversed(self.manifests) if each.number < tombstone.number)
        previous = self._find_first(earlier, volume)
        previous_number = previous.number if previous else 0
        # If no later manifest exists, `remove_orphans` deletes the tombstone's pack files as a whole.
        if previous_number == self._newest_number:
            return

        heirs = [each.roots.get(volume, LOST) for each in self._list_heirs(tombstone, volume)]

        def is_owned(reference: Reference, rivals: Sequence[Reference]) -> bool:
            # `rivals` are the heirs' references at the same place in the tree; the walk skips equal ones. If one is
            # LOST (unreadable), that heir may share the data.
            return Slot.of(reference).pack > previous_number and LOST not in (reference, *rivals)

        # The nodes lead to the regions, so they are freed in a second pass.
        for is_for_nodes, free in ((False, self.packs.free_regions), (True, self.packs.free_nodes)):
            owned: list[Reference] = []
            async for visit in self.trees.walk(tombstone.roots[volume], tombstone.regions[volume], heirs, is_owned):
                owned += [visit.reference] if is_for_nodes else visit.data.values()
                if len(owned) >= _MAX_FREED_TOGETHER:
                    await free(owned)
                    owned = []
            await free(owned)

    async def _remove_tombstone(self, tombstone: StoredPoint) -> None:
        """Remove the files of a deleted manifest whose data has been freed. Needs the lock.

        If the backup has nothing else left, also remove its records and directories.
        """
        # Remove the packs that are newer than all manifests (orphans). Load first, because a manifest whose write has
        # reported an error may exist and need its pack.
        if tombstone.number > self._newest_number:
            await self.load()
            await self.remove_orphans()

        path = self._path(tombstone)
        await self.files.remove(list_copies(path))
        await self.files.sync(self._directory)  # without the tombstone, a remaining copy would be a point again

        is_last = self._tombstones == [tombstone] and not (self.manifests or self._open_number)
        if is_last:
            records = f"{self.name}/{_POLICY}", f"{self.name}/{_DAMAGE}"
            temporary = f"{self.name}/{TEMPORARY}", f"{self._directory}/{TEMPORARY}"
            await self.files.remove([each for record in (*records, *temporary) for each in list_copies(record)])
            await self.files.sync(self.name)  # a later backup of this name must not find the policy
            self.policy = Policy()
            self.scrubbed_at = 0.0

        # The tombstone goes last, so that a crash repeats the steps above.
        await self.files.remove([f"{path}.{_DELETED}", f"{path}.{_ALL_DELETED}"])
        self._tombstones.remove(tombstone)
        if is_last:
            await self._remove_directories()

    async def _remove_directories(self) -> None:
        await self.files.remove([self._directory, self.packs.directory, self.name])
        self._has_files = False
