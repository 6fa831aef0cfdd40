"""Opening of backing stores (memory, file, block device, NBD, Ceph RBD), and operations common to all of them. [IO]"""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from typing import TYPE_CHECKING, TypeAlias, cast

from msgspec.structs import replace

from storage_model.errors import UserError
from storage_model.volume import AtomicVolume, Volume
from target.configuration.config import ArrayConfig
from target.configuration.portals import all_portal_groups
from target.configuration.volume_files import base_directory
from target.configuration.volumes import VolumeConfig
from target.scsi.device_server import DeviceServer
from target.scsi.unit.logical_unit import LogicalUnit
from target.volumes.block_device import is_block_device
from target.volumes.encrypted_volume import EncryptableVolume, EncryptedVolume, KeyFile, MemoryKey, check_has_no_key
from target.volumes.file_volume import FileVolume
from target.volumes.memory_volume import MemoryVolume
from target.volumes.nbd_volume import NbdVolume
from target.volumes.network_volume import REQUEST_TIMEOUT_SECONDS, NetworkVolume
from target.volumes.unflushed_writes import UnflushedWrites
from target.volumes.volume_identity import generate_volume_id

if TYPE_CHECKING:
    from target.ceph.gateway import Gateway
    from target.ceph.rbd_volume import RbdVolume

log = logging.getLogger("pairvol.array")

BackingStore: TypeAlias = "FileVolume | MemoryVolume | NbdVolume | RbdVolume"


class Backends:
    """A factory for the backing stores of one array. It also holds their encryption keys and Ceph gateways."""

    def __init__(self) -> None:
        self._keys: dict[str, KeyFile | MemoryKey] = {}
        self._lost_writes: dict[Path, UnflushedWrites] = {}
        self._gateways: dict[BackingStore, Gateway] = {}

    async def open(self, config: VolumeConfig, array: ArrayConfig, old_size_bytes: int | None = None) -> BackingStore:
        """Open the backing store of a volume, creating its file if necessary. Raises UserError.

        If ``old_size_bytes`` is given, the file has that size and is extended to the configured one.
        """
        if old_size_bytes is not None:
            return await self._open_and_grow(config, array, old_size_bytes)
        if (
            config.remote_url is not None
            and [each.remote_url for each in array.volumes if each.ceph_conf == config.ceph_conf].count(
                config.remote_url
            )
            > 1
        ):
            raise UserError(f"{array.source}: {config.remote_url} is used twice")
        if config.rbd is not None:
            return await self._open_image(config, array)
        if config.nbd is not None:
            return await NbdVolume.open(config.nbd, config.block_length, array.serial, read_only=config.write_protected)
        if config.file is not None:
            # In a thread, because creating a file waits for the disk, and full provisioning can take minutes.
            return await asyncio.to_thread(self._open_file, config, base_directory(array) / config.file)
        assert config.size_bytes is not None, "the parser requires a size for an in-memory volume"
        if config.encrypted:
            self._keys[config.name] = MemoryKey()
        return MemoryVolume(config.size_bytes, config.block_length)

    async def _open_and_grow(self, config: VolumeConfig, array: ArrayConfig, old_size_bytes: int) -> FileVolume:
        assert config.file is not None and config.size_bytes is not None
        volume = self._open_file(replace(config, size_bytes=old_size_bytes), base_directory(array) / config.file)
        try:
            await volume.grow(config.size_bytes)
        except UserError as error:
            log.error("volume %s: %s; it keeps its size of %d bytes", config.name, error, old_size_bytes)
        else:
            log.info("volume %s has grown to %d bytes", config.name, config.size_bytes)
        return volume

    def _open_file(self, config: VolumeConfig, path: Path) -> FileVolume:
        if config.encrypted and is_block_device(path):
            raise UserError(
                f"volume {config.name}: block device {config.file} cannot be encrypted, because the key file must be"
                " stored beside the volume",
                fix="use a regular file or dm-crypt",
            )
        if config.encrypted:  # open the key first, so that an existing file without a key is not modified
            self._keys[config.name] = KeyFile.open(path)
        else:
            check_has_no_key(path)
        volume = FileVolume.open(
            path,
            config.size_bytes,
            config.block_length,
            create=config.size_bytes is not None,
            read_only=config.write_protected,
            thin=config.thin,
        )
        volume.unflushed = self._lost_writes.pop(volume.path.resolve(), volume.unflushed)
        return volume

    async def _open_image(self, config: VolumeConfig, array: ArrayConfig) -> RbdVolume:
        from target.ceph.gateway import Gateway  # see import_deferred_modules
        from target.ceph.rbd_image import ImageName
        from target.ceph.record import Member

        assert config.rbd is not None
        name = ImageName(
            config.rbd, config.ceph_conf and str(Path(array.source).parent / config.ceph_conf), config.ceph_user
        )
        settings = {
            "write_protected": config.write_protected,
            "physical": config.physical_block_length or config.block_length,
        }
        member = Member(
            array.serial, [group.tag for group in all_portal_groups(array.portals, array.portal_groups)], settings
        )
        gateway = await Gateway.open(name, member, config.block_length, paired=array.is_paired(config))
        if not array.is_paired(config):
            self._gateways[gateway.volume] = gateway
        return gateway.volume

    def attach(self, unit: LogicalUnit, store: BackingStore, server: DeviceServer) -> None:
        """If ``store`` is an unpaired Ceph RBD image, connect the logical unit to this array's gateway for the image.

        The unit then shares its reservations and other SCSI state with the other arrays that serve the image.
        """
        if gateway := self._gateways.pop(store, None):
            from target.ceph.gateway_unit import GatewayUnit  # see import_deferred_modules

            GatewayUnit(gateway, server, unit)

    def wrap_volume(self, name: str, volume: Volume, *, encrypted: bool = False) -> Volume:
        """Return the ``Volume`` that serves host I/O for the unpaired ``volume``, which decrypts it if necessary."""
        return EncryptedVolume(cast(EncryptableVolume, volume), self._keys[name]) if encrypted else volume

    def on_closed(self, store: BackingStore) -> None:
        """Remember which ranges of a closed file volume were lost to writeback errors.

        If a later reload adds the same file again, these ranges still count as lost.
        """
        if isinstance(store, FileVolume) and store.has_lost_writes:
            self._lost_writes[store.path.resolve()] = store.unflushed


def persistent_volume_id(store: Volume) -> str:
    """Return the volume ID, which is stable across restarts, or "" for an in-memory volume."""
    return store.volume_id if isinstance(store, FileVolume | NetworkVolume) else ""


def get_volume_id(store: BackingStore) -> str:
    """Return the persistent volume ID, or a new random ID for an in-memory volume.

    An in-memory volume is empty after every start, so hosts must not mistake it for the previous disk.
    """
    return persistent_volume_id(store) or generate_volume_id()


def has_atomic_writes(store: Volume) -> bool:
    """Return True if the backing store supports WRITE ATOMIC. A block device has no place for the log."""
    return isinstance(store, AtomicVolume) and not (isinstance(store, FileVolume) and is_block_device(store.path))


def is_stalled(store: Volume) -> bool:
    """Return True while I/O to the backing store is stalled."""
    return isinstance(store, FileVolume | NetworkVolume) and store.is_stalled


def set_paired(store: Volume, paired: bool) -> None:
    """Turn the request timeout of an NBD or RBD volume off if it is ``paired``, and back on if it is not.

    A pair detects stalled I/O with its own disk watchdog.
    """
    if isinstance(store, NetworkVolume):
        store.timeout_seconds = None if paired else REQUEST_TIMEOUT_SECONDS


def backing_size_bytes(store: BackingStore, config: VolumeConfig) -> int:
    """Return the current size of the backing store in bytes, which may exceed the size served to hosts.

    For a block device, the result is capped at the configured size.
    """
    if isinstance(store, NetworkVolume):
        return store.backing_bytes
    if not isinstance(store, FileVolume):
        return store.size_bytes
    if config.size_bytes is not None and is_block_device(store.path):
        return min(store.file_bytes(), config.size_bytes)  # a volume may be smaller than its device
    return store.file_bytes()
