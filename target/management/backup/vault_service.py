"""The vault of a running array: its listener, its settings and its volumes. [IO]"""

import asyncio
import logging
import os
import resource
import secrets
import time
from collections.abc import Collection, Iterator
from hashlib import sha256
from itertools import count

from storage_model.errors import UserError
from storage_model.process.locations import SECRETS_DIRECTORY
from storage_model.volume import SpaceExhausted
from target.array.array import Array
from target.array.reload import Reloader
from target.backup.vault import Vault, describe_point
from target.configuration.lun_history import first_free
from target.configuration.site_record import Store, VolumeRecord
from target.configuration.volumes import MAX_VOLUMES, Pending, check_name
from target.management.backup.transport import VaultServer
from target.management.reconcile.site_volume import SiteVolume
from target.management.setup.vault_settings import CERTIFICATE_FILE, VaultSettings, save_settings
from target.model.backup.periods import parse_retention
from target.model.backup.protocol import VolumeShape
from target.model.management.backup import ScheduleKind, ScheduleStatus
from target.model.management.catalog import VolumeSettings
from target.network.key_pair import KeyPair
from target.network.tls import create_context, read_pem
from target.snapshots.side_file import bitmap_bytes

log = logging.getLogger("pairvol.backup")

_FIRST_LUN = 8192
"""No host sees a vault volume, so it leaves the low LUNs to exports and promoted volumes."""


class VaultService:
    """The ``vault`` with its server. The constructor and the coroutines raise UserError."""

    def __init__(self, array: Array, reloader: Reloader, settings: VaultSettings) -> None:
        self.settings = settings
        self._store = reloader.files
        self._started_at = time.time()
        volumes = _VaultVolumes(array, reloader)
        retention = parse_retention(settings.keep, "keep")
        self.vault = Vault(
            array.config.site_name, array.snapshots, volumes, retention, time.time, lambda: secrets.token_hex(16)
        )
        path = str(self._store.state_dir / SECRETS_DIRECTORY / CERTIFICATE_FILE)
        try:
            tls = create_context(is_server=True, own=KeyPair.split(read_pem(path)))
        except OSError as error:
            raise UserError(f"{path}: {error.strerror}", fix="restore it from a backup") from None
        self._server = VaultServer(self.vault, tls, settings.secret)

    async def start(self) -> None:
        await self._server.start(self.settings.listen)
        log.info("vault: listening at %s; keeping %s", self.settings.token.address, self.settings.keep)

    async def stop(self) -> None:
        await self._server.stop()
        await self.vault.stop()

    async def change(self, settings: VaultSettings) -> None:
        """Store and apply a new retention or secret."""
        await asyncio.to_thread(save_settings, self._store, settings)
        self.vault.retention = parse_retention(settings.keep, "keep")
        self.settings = settings
        self._server.set_secret(settings.secret)
        for name in self.vault.list_points():
            await self.vault.expire(name)

    def list_statuses(self) -> Iterator[ScheduleStatus]:
        """Yield the state of each backup from which further recovery points are expected."""
        stored = self.vault.list_points()
        transfers = self.vault.list_transfers()
        for name in sorted({*stored, *transfers}):
            points = stored.get(name, [])
            first_interval, received_bytes = transfers.get(name, (0, 0))
            if every_seconds := points[-1][0][1].every_seconds if points else first_interval:
                intact = (each.created_at for each in map(describe_point, reversed(points)) if not each.problem)
                yield ScheduleStatus(
                    ScheduleKind.VAULT,
                    name,
                    every_seconds,
                    self._started_at,
                    newest_at=next(intact, None),
                    done_bytes=received_bytes,
                )


class _VaultVolumes:
    """The ``VaultStorage`` of an array. Its volumes are files in the site's default directory."""

    def __init__(self, array: Array, reloader: Reloader) -> None:
        self._array = array
        self._reloader = reloader
        self._lock = asyncio.Lock()  # so that two new volumes do not choose the same LUN

    async def provide(self, name: str, shape: VolumeShape) -> str:
        async with self._lock:
            volume = next(each for each in self._list_candidates(name, shape.name) if _fits(each, name, shape))
            self._check_limits(volume.name, shape.size_bytes)
            if volume.config is None:
                used = {each.lun for each in self._reloader.config.volumes}
                used |= {each.lun for each in self._reloader.lun_history}
                settings = VolumeSettings(first_free(used, _FIRST_LUN, _FIRST_LUN), shape.size_bytes, shape.block)
                path = await volume.choose_file(settings, None)
                await volume.create_from_record(VolumeRecord(settings, Store(file=str(path)), backup=name))
            await self._array.volumes.require(volume.name).check_responds()
            await volume.grow(shape.size_bytes)
            return volume.name

    def _check_limits(self, volume: str, size_bytes: int) -> None:
        """Raise UserError if one more point of each vault volume would take over half of a resource of the array.

        Each point keeps a file open and a bitmap in memory, also if it has no data. Without this limit, a holder of the
        token could keep the vault from starting, or from promoting the existing points.
        """
        volumes = {each.name: each.size_bytes or 0 for each in self._reloader.config.volumes if each.backup}
        volumes[volume] = size_bytes
        sizes = [*volumes.values(), *(each.size_bytes for each in self._array.snapshots.list_records())]
        for label, needed, available in (
            ("volumes", len(volumes), MAX_VOLUMES),
            ("open files", len(volumes) + len(sizes), resource.getrlimit(resource.RLIMIT_NOFILE)[0]),
            ("bytes of memory", sum(map(bitmap_bytes, sizes)), os.sysconf("SC_PHYS_PAGES") * resource.getpagesize()),
        ):
            if needed > available // 2:
                raise UserError(
                    f"its recovery points would need {needed} {label}, and the limit is {available // 2}",
                    fix="keep fewer points with pairvol backup vault --keep, or use another vault",
                )

    def _list_candidates(self, name: str, volume: str) -> Iterator[SiteVolume]:
        """Yield the possible vault volumes. A source volume that was replaced by a smaller one needs the next."""
        for number in count():
            suffix = sha256(f"{name}/{volume}/{number}".encode()).hexdigest()[:8]
            yield SiteVolume(self._array, self._reloader, check_name(f"vault.{volume[:48]}.{suffix}", "volume"))

    async def check_space(self, volume: str, length_bytes: int) -> None:
        try:
            if (files := self._array.volumes.require(volume).side_files) is not None:
                await files.check_space(length_bytes)
        except SpaceExhausted:
            raise UserError(
                "it has no space for the transfer, and its recovery points are intact",
                fix="free space there, or keep fewer points with pairvol backup vault --keep",
            ) from None

    async def on_committed(self, name: str, volumes: Collection[str]) -> None:
        await self._array.volumes.stamp(volumes)
        for config in self._array.config.volumes:
            if config.backup == name and not self._array.snapshots.list_records(volume=config.name):
                volume = SiteVolume(self._array, self._reloader, config.name)
                await volume.set_pending(Pending.REMOVE)
                await volume.remove(should_erase=True)


def _fits(volume: SiteVolume, backup: str, shape: VolumeShape) -> bool:
    if (config := volume.config) is None:
        return True
    is_usable = config.backup == backup and config.pending is None
    return is_usable and config.block_length == shape.block and (config.size_bytes or 0) <= shape.size_bytes
