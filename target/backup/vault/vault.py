"""The vault: it receives transfers, keeps their recovery points, and expires them by its own clock. [C]

All of its durable state is in one directory, with an ``Archive`` for each backup. No transfer writes to the data of a
recovery point, so an interrupted one cannot damage it.
"""

import logging
import re
from asyncio import Lock
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from storage_model.errors import UserError
from storage_model.formats import Request
from storage_model.shell import format_command
from storage_model.volume import SpaceExhausted, VolumeError
from target.api.command import CommandSpec
from target.backup.model import protocol
from target.backup.model.policy import MAX_KEPT_POINTS, Policy, RestoreHold, Rules
from target.backup.model.protocol import (
    BeginRequest,
    Done,
    HoldRequest,
    Inventory,
    ListRequest,
    PointRequest,
    RecoveryPoint,
    RegionsRequest,
    ReleaseRequest,
    ScanRequest,
    VerifyRequest,
)
from target.backup.vault.archive import MAX_STORED_VOLUMES, Archive
from target.backup.vault.files import VaultFiles
from target.backup.vault.incoming_transfers import IncomingTransfers
from target.backup.vault.packs import NodeCache
from target.backup.vault.stored_point import StoredPoint
from target.backup.vault.stored_volume import StoredVolume
from target.backup.vault.vault_backup import VaultBackup, explain_missing, explain_shortage

log = logging.getLogger("pairvol.backup")

MAX_BACKUPS = 1024
MAX_POINTS = MAX_KEPT_POINTS + 1024
"""The limit for one backup. It leaves room for the points that are damaged or in use."""
READ_LEASE_SECONDS = 300.0
"""How long a read keeps its recovery point from expiring, so that a restore can be planned."""


class Vault:
    """The ``VaultAccess`` at ``site``. ``clock`` returns the Unix time, and ``new_id`` random hex digits.

    ``list_pins`` returns the name of a local volume that depends on a point, by the ID of that point. Such a point is
    never deleted. ``list_promoted`` returns ``Inventory.promoted`` for a backup. The coroutines raise
    UserError or VolumeError.
    """

    def __init__(
        self,
        site: str,
        files: VaultFiles,
        rules: Rules,
        clock: Callable[[], float],
        new_id: Callable[[], str],
        list_pins: Callable[[], Mapping[str, str]] = dict,
        list_promoted: Callable[[str], dict[str, str]] = lambda name: {},
    ) -> None:
        self._site = site
        self._files = files
        self.rules = rules
        self._clock = clock
        self._transfers = IncomingTransfers(self, files, clock, new_id)
        self.list_pins = list_pins
        self._list_promoted = list_promoted

        self._backups: dict[str, VaultBackup] = {}
        self._cache: NodeCache = OrderedDict()
        self._loading = Lock()
        self._is_loaded = False
        self.unreadable: dict[str, UserError | VolumeError] = {}
        """The error for each backup whose directory could not be read, by its name."""

        self.handlers: dict[CommandSpec[Any, Any], Callable[[Any], Awaitable[Any]]] = {
            protocol.LIST: self._list,
            protocol.BEGIN: self._transfers.begin,
            protocol.SCAN: self._scan,
            protocol.HASH: self._hash,
            protocol.READ: lambda request: self._open(request).read(request.regions),
            protocol.WRITE: self._transfers.write,
            protocol.COMMIT: self._transfers.commit,
            protocol.VERIFY: self._verify,
            protocol.LEASE: self._describe,
            protocol.HOLD: self._hold,
            protocol.RELEASE: self._release,
        }

    async def call[RequestT: Request, ResultT](
        self, spec: CommandSpec[RequestT, ResultT], request: RequestT
    ) -> ResultT:
        request.validate()  # unlike the JSON decoder, the transport does not call this
        await self.load()
        result: ResultT = await self.handlers[spec](request)
        return result

    async def load(self) -> None:
        """Read the manifests, unless that has been done. This changes nothing, and reads no data."""
        async with self._loading:
            if not self._is_loaded:
                names = filter(partial(re.match, protocol.BACKUP_NAME), await self._files.list_names(""))
                for name in sorted(names):
                    await self._load_backup(name)
                self._is_loaded = True

    async def _load_backup(self, name: str) -> None:
        archive = Archive(self._files, name, self._cache)
        try:
            self._check_backup_count()
            await archive.load(MAX_STORED_VOLUMES - self._count_volumes())
        except (UserError, VolumeError) as error:
            log.error("vault: cannot read the backup %s: %s", name, error)
            if len(self.unreadable) < MAX_BACKUPS:
                self.unreadable[name] = error
            return
        if not archive.is_unused:
            self._backups[name] = VaultBackup(archive)

    def resume_deletions(self) -> None:
        """Start to free the data of the points whose deletion a restart has interrupted."""
        for backup in self._backups.values():
            backup.archive.start_collection()

    async def stop(self) -> None:
        for backup in list(self._backups.values()):
            await backup.archive.run(backup.suspend_transfer)
            await backup.archive.stop()

    # Recovery points

    def list_points(self) -> dict[str, list[RecoveryPoint]]:
        """Return the recovery points of each backup that has any, oldest first."""
        return {name: points for name in sorted(self._backups) if (points := self.list_points_of(name))}

    def list_points_of(self, name: str) -> list[RecoveryPoint]:
        """Return the recovery points of the backup ``name``, oldest first."""
        return self._backups[name].list_points(self.rules) if name in self._backups else []

    def has_data(self, name: str) -> bool:
        """Return True if ``name`` has a point, an unfinished transfer or an unfinished deletion."""
        return name in self._backups and not self._backups[name].archive.is_unused

    async def _list(self, request: ListRequest) -> Inventory:
        if (name := request.name) is None:
            return Inventory(self._site, self._clock(), tuple(each[-1] for each in self.list_points().values()))
        if isinstance(error := self.unreadable.get(name), UserError):
            raise error.within(f"it cannot read {name}")
        if error is not None:
            raise UserError(f"it cannot read {name}: {error}", fix="correct that, and restart it")
        return self.get_inventory(name)

    def get_inventory(self, name: str) -> Inventory:
        transfer = self._backups[name].transfer if name in self._backups else None
        sending_site = transfer.request.site if transfer else None
        points = tuple(self.list_points_of(name))
        return Inventory(
            self._site,
            self._clock(),
            points,
            self.find_interval(name),
            sending_site,
            promoted=self._list_promoted(name),
            can_hold_manual=self.get_policy(name).can_hold_manual(points, self.rules),
        )

    def find_interval(self, name: str) -> int:
        """Return the seconds after which a successor to the newest point of ``name`` is expected, or 0."""
        return self.get_policy(name).find_interval(self.list_points_of(name))

    def list_transfers(self) -> dict[str, tuple[int, int]]:
        """Return the interval in seconds and the received bytes of each backup with an uncommitted transfer."""
        return {
            name: (each.transfer.request.every_seconds, each.transfer.received_bytes)
            for name, each in self._backups.items()
            if each.transfer is not None
        }

    def count_stored_volumes(self) -> dict[str, int]:
        """Return each backup's share of ``MAX_STORED_VOLUMES``, by name."""
        used = {name: each for name, each in self._backups.items() if not each.archive.is_unused}
        return {
            name: each.archive.volume_count + (len(each.transfer.region_counts) if each.transfer else 0)
            for name, each in used.items()
        }

    async def measure(self, names: Iterable[str]) -> int:
        """Return the bytes that the backups ``names`` occupy."""
        return sum([await self._files.measure(name) for name in names])

    def require_backup(self, request: PointRequest) -> VaultBackup:
        """Return the backup that ``request`` names. Raises UserError if there is none."""
        if (backup := self._backups.get(request.name)) is None:
            raise explain_missing(request)
        return backup

    def _lease(self, request: PointRequest) -> StoredPoint:
        backup = self.require_backup(request)
        if (point := backup.find_point(request.id)) is None:
            is_short = backup.shortage is not None and backup.shortage.id == request.id
            raise explain_shortage() if is_short else explain_missing(request)
        backup.leased_at[point.id] = self._clock()
        return point

    def is_leased(self, name: str, id: str) -> bool:
        leased_at = self._backups[name].leased_at.get(id)
        return leased_at is not None and abs(self._clock() - leased_at) < READ_LEASE_SECONDS

    async def _describe(self, request: PointRequest) -> RecoveryPoint:
        return self.describe(request.name, self._lease(request).id)

    async def _hold(self, request: HoldRequest) -> RecoveryPoint:
        hold = RestoreHold(self._lease(request).label, request.site, self._clock(), request.is_copy)
        await self._note_restore(request.name, lambda policy: policy.with_restore(request.restore_id, hold))
        return await self._describe(request)

    async def _release(self, request: ReleaseRequest) -> Done:
        if request.restore_id in self.get_policy(request.name).restores:
            await self._note_restore(request.name, lambda policy: policy.without_restore(request.restore_id))
        return Done()

    async def _note_restore(self, name: str, change: Callable[[Policy], Policy]) -> None:
        """Change the policy for a restore, which a full or read-only file system must not prevent."""
        archive = self._backups[name].archive

        async def save() -> None:
            if archive.policy is not None and archive.points:  # otherwise nothing can expire
                archive.policy = change(archive.policy)
                archive.is_policy_saved = False
                with suppress(VolumeError):  # the next transfer repeats it
                    await archive.save_policy(archive.policy)

        await archive.run(save)

    def describe(self, name: str, id: str) -> RecoveryPoint:
        """Return the present state of a point of ``name``. Raises UserError if it no longer exists."""
        for point in self.list_points_of(name):
            if point.id == id:
                return point
        raise explain_missing(PointRequest(name, id))

    def _open(self, request: RegionsRequest | ScanRequest | VerifyRequest) -> StoredVolume:
        if request.volume not in (point := self._lease(request)).roots:
            raise explain_missing(request)
        return StoredVolume(self._backups[request.name].archive, point, request.volume)

    async def _scan(self, request: ScanRequest) -> list[tuple[int, int]]:
        regions = range(request.first, request.first + request.count)
        if self.require_backup(request).has_transfer(request.id):
            return await self._transfers.use(request, lambda transfer: transfer.scan(request.volume, regions))
        return await self._open(request).scan(regions, self._open_verified(request))

    async def _hash(self, request: RegionsRequest) -> dict[int, bytes]:
        if self.require_backup(request).has_transfer(request.id):
            return await self._transfers.use(request, lambda transfer: transfer.hash(request.volume, request.regions))
        return await self._open(request).hash(request.regions)

    async def _verify(self, request: VerifyRequest) -> int:
        return await self._open(request).verify(request.first, self._open_verified(request))

    def _open_verified(self, request: ScanRequest | VerifyRequest) -> StoredVolume | None:
        point = self._backups[request.name].find_point(request.verified)
        return replace(self._open(request), point=point) if point and request.volume in point.roots else None

    # The records of a backup that has points

    def get_policy(self, name: str) -> Policy:
        return self._backups[name].archive.effective_policy if name in self._backups else Policy()

    def list_unreadable_policies(self) -> list[str]:
        """Return the backups that expire nothing, because both copies of their policy are unreadable or missing."""
        return [name for name, each in self._backups.items() if each.archive.policy is None and each.archive.points]

    async def change_policy(self, name: str, change: Callable[[Policy], Policy]) -> None:
        """Durably change the policy of ``name``. One that is still unreadable is replaced, with all points held."""
        archive = self._backups[name].archive

        async def save() -> None:
            if archive.policy is None:
                await archive.load()
            await archive.save_policy(change(archive.effective_policy))

        await archive.run(save)

    async def retire(self, name: str) -> None:
        """Durably expect no further recovery point of ``name``, until one arrives."""
        for point in [each for each in self.list_points_of(name) if each.volumes][-1:]:
            await self.change_policy(
                name, partial(replace, retired_after=point.id, shortest_seconds=0, expected_seconds=0)
            )

    def find_last_scrub(self, name: str) -> float:
        """Return the Unix time of the last scrub of ``name``, or else that of its first point."""
        began_at = self.get_policy(name).began_at or self.list_points_of(name)[0].created_at
        return self._backups[name].archive.scrubbed_at or began_at

    async def note_scrub(self, name: str) -> None:
        """Note that all points of ``name`` have just been verified."""
        if self.list_points_of(name):
            archive = self._backups[name].archive
            archive.scrubbed_at = self._clock()
            await archive.run(archive.save_damage)
            if archive.policy is not None:  # one of its copies may be damaged
                await self.change_policy(name, lambda policy: policy)

    # Deletion

    async def expire(self, name: str) -> None:
        """Delete the points of ``name`` that neither the retention nor a hold keeps, unless they are in use."""
        if (backup := self._backups.get(name)) is not None:
            await backup.archive.run(partial(self.expire_locked, backup))

    async def expire_locked(self, backup: VaultBackup) -> None:
        """Like :meth:`expire`, for a caller that holds the lock of the archive."""
        name = backup.archive.name
        if (policy := backup.archive.policy) is None:
            return
        if (updated := policy.update(self.list_points_of(name))) != policy or not backup.archive.is_policy_saved:
            with suppress(SpaceExhausted):  # the deletions free some
                await backup.archive.save_policy(updated)
        for point in self.list_points_of(name):
            if not (point.kept or point.id in self.list_pins() or self.is_leased(name, point.id)):
                await self._delete_point(backup, point.id)

    async def delete(self, name: str, ids: Collection[str]) -> None:
        """Durably delete points of ``name``, and wait until their space is free.

        If these are all points, nothing of the backup remains, not even the data of an unfinished transfer.
        """
        if (backup := self._backups.get(name)) is not None:
            await backup.archive.run(partial(self._delete, backup, ids))
            await backup.archive.collect()

    async def _delete(self, backup: VaultBackup, ids: Collection[str]) -> None:
        archive = backup.archive
        await archive.load()
        if all(each.id in ids for each in archive.points):
            self.check_unpinned(each.describe() for each in archive.points)
            backup.drop_transfer()
            await archive.delete_all()
        for id in ids:
            await self._delete_point(backup, id)

    def check_unpinned(self, points: Iterable[RecoveryPoint]) -> None:
        """Raise UserError if a local volume depends on one of ``points``, or may do so because its ID is unreadable."""
        pins = self.list_pins()
        for point in points:
            if volume := pins.get(point.id) if point.volumes else self._find_unmatched(pins):
                raise UserError(
                    f"volume {volume} {'reads' if point.volumes else 'may read'} its data from recovery point"
                    f" {point.point} of {point.name}",
                    fix=format_command("first run pairvol volume remove {}", volume),
                )

    def _find_unmatched(self, pins: Mapping[str, str]) -> str | None:
        """Return a volume of ``pins`` whose point is none of the readable ones."""
        ids = {each.id for backup in self._backups.values() for each in backup.archive.points if each.manifest}
        return next((volume for id, volume in pins.items() if id not in ids), None)

    async def _delete_point(self, backup: VaultBackup, id: str) -> None:
        archive = backup.archive
        if (point := backup.find_point(id)) is None:
            return

        later = [each for each in archive.points if each.number > point.number]
        sent = {*(backup.transfer.region_counts if backup.transfer else ())}
        sent.update(*(each.roots for each in archive.manifests if each.is_checkpoint))
        bases_of_transfer = sent.intersection(point.roots).difference(*(each.roots for each in later))
        if not later or bases_of_transfer:
            await backup.discard_transfer()  # it builds on this point

        self.check_unpinned([point.describe()])
        await archive.delete([point])
        backup.leased_at.pop(id, None)

    # Limits for ``IncomingTransfers``

    def _count_volumes(self) -> int:
        return sum(self.count_stored_volumes().values())

    def _check_backup_count(self) -> None:
        if len(self._backups) >= MAX_BACKUPS:
            self._backups = {name: each for name, each in self._backups.items() if not each.archive.is_unused}
        if len(self._backups) >= MAX_BACKUPS:
            raise UserError(f"it has {MAX_BACKUPS} backups, which is the limit", fix="use another vault")

    def open_backup(self, name: str) -> VaultBackup:
        """Return the backup ``name``, which is added if it is new. Raises UserError if there are too many."""
        if (backup := self._backups.get(name)) is None:
            self._check_backup_count()
            backup = self._backups[name] = VaultBackup(Archive(self._files, name, self._cache))
        return backup

    def check_limits(self, backup: VaultBackup, request: BeginRequest) -> None:
        """Raise UserError if the vault could not load its manifests with those of this transfer."""
        fix = "keep fewer points with pairvol backup vault --keep, or use another vault"
        if len(backup.archive.points) >= MAX_POINTS:
            raise UserError(f"it has {MAX_POINTS} recovery points of {request.name}, which is the limit", fix=fix)
        if self._count_volumes() + len(request.volumes) > MAX_STORED_VOLUMES // 2:
            raise UserError(f"its points would have over {MAX_STORED_VOLUMES // 2} volumes together", fix=fix)
