"""Opening of backing stores (memory, file, block device, NBD, Ceph RBD), and operations common to all of them. [IO]"""

import asyncio
import logging
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, cast

from storage_model.errors import UserError
from storage_model.volume import VolumeError
from target.configuration.config import ArrayConfig
from target.configuration.portals import all_portal_groups
from target.configuration.volume_files import base_directory
from target.configuration.volumes import VolumeConfig
from target.snapshots.interfaces import SideFileStore
from target.state.content_record import ContentRecord
from target.store_identity.image_seal import FIRST_EDITION, Edition, break_seal
from target.store_identity.verdict import StoreVerdict
from target.volume import Volume
from target.volumes.companions.volume_identity import PairMarker, generate_volume_id
from target.volumes.encrypted_volume import EncryptedVolume, KeyFile, MemoryKey, check_has_no_key
from target.volumes.file_volume import FileVolume
from target.volumes.linux.block_device import is_block_device
from target.volumes.memory_volume import MemoryVolume
from target.volumes.network.nbd_volume import NbdVolume
from target.volumes.network.network_volume import REQUEST_TIMEOUT_SECONDS, NetworkVolume
from target.volumes.opening.file_opening import probe_file
from target.volumes.opening.path_errors import CephUnreachable
from target.volumes.store_access import CHANGE_TIMEOUT_SECONDS, access_store

if TYPE_CHECKING:
    from target.ceph.connection import ImageName
    from target.ceph.gateway import Gateway
    from target.ceph.rbd_volume import RbdVolume
    from target.snapshots.backed_volume import BackedVolume

log = logging.getLogger("pairvol.array")

type BackingStore = FileVolume | MemoryVolume | NbdVolume | RbdVolume


@dataclass(frozen=True, slots=True)
class Backend:
    """An open backing store, with its identity and the objects that were opened for it."""

    store: BackingStore
    volume_id: str
    """The ID of the data. That of a store in memory is new after every start, because the store is empty then."""
    is_persistent: bool = True
    path: Path | None = None
    """The file or block device, if the store is one."""
    regular_file: Path | None = None
    """The same as ``path``, but None for a block device."""
    mount_point: Path | None = None
    """The mount point of the file system of ``regular_file``, when that was opened."""
    key: KeyFile | MemoryKey | None = None
    """The key of an encrypted volume."""
    gateway: Gateway | None = None
    """This array's gateway for a shared RBD image, through which it shares SCSI state with the other arrays."""
    side_files: SideFileStore | None = None
    """The storage for the snapshots, which ``open_store`` adds."""
    marker: PairMarker | None = None
    """The mark of a replica, if the store is a file or block device."""
    content: ContentRecord | None = None
    """Set if the store can have content samples. ``open_store`` adds those of a recognized store."""
    verdict: StoreVerdict = StoreVerdict.NEW
    """The decision on the store, which ``open_store`` adds."""
    backed: BackedVolume | None = None
    """The store over its recovery point, which ``open_store`` adds if the store lacks regions."""
    edition: Edition = FIRST_EDITION
    """Changes if a file is overwritten between the runs of arrays without a state directory (``image_seal``)."""

    @property
    def persistent_id(self) -> str:
        """The volume ID if it is stable across restarts, or else ""."""
        return self.volume_id if self.is_persistent else ""

    @property
    def store_id(self) -> str:
        """The ID that an NBD export or RBD image has by itself, or ""."""
        return self.store.volume_id if isinstance(self.store, NetworkVolume) else ""

    async def check_handle(self) -> None:
        """Raise MediumFailure if the store is a file or block device whose handle has died."""
        if isinstance(self.store, FileVolume):
            await self.store.handle.check()

    def decrypt(self, volume: Volume, *, can_replace_key: bool = True) -> Volume:
        """Return ``volume``, which has this store's data or a snapshot of it, as hosts see it."""
        return volume if self.key is None else EncryptedVolume(volume, self.key, can_replace_key=can_replace_key)


async def open_backend(
    config: VolumeConfig, array: ArrayConfig, old_size_bytes: int | None, free_space: Callable[[int], None]
) -> Backend:
    """Open the backing store of a volume, creating its file if necessary. Raises UserError.

    If ``old_size_bytes`` is given, the file has that size and is extended to the configured one. ``free_space`` is
    passed to ``FileVolume``.
    """
    urls = [each.remote_url for each in array.volumes if config.remote_url and each.ceph_conf == config.ceph_conf]
    if urls.count(config.remote_url) > 1:
        raise UserError(
            f"{array.source}: {config.remote_url} is used twice", fix="give each volume its own image or export"
        )

    if config.rbd is not None:
        return await _open_image(config, array)
    if config.nbd is not None:
        export = await NbdVolume.open(config.nbd, config.block_length, array.serial, read_only=config.write_protected)
        return Backend(export, export.volume_id)
    if config.file is None:
        assert config.size_bytes is not None, "the parser requires a size for an in-memory volume"
        memory = MemoryVolume(config.size_bytes, config.block_length)
        key = MemoryKey() if config.encrypted else None
        return Backend(memory, generate_volume_id(), is_persistent=False, key=key)

    path = base_directory(array) / config.file
    backend = await access_store(
        path,
        partial(_open_file, config, array, path, old_size_bytes or config.size_bytes, free_space),
        CHANGE_TIMEOUT_SECONDS if config.is_thin else None,  # full provisioning can take minutes
        discard=lambda late: cast(FileVolume, late.store).close_now(),
    )
    if old_size_bytes is not None:
        await grow_to_configured_size(config, backend.store)
    return backend


async def grow_to_configured_size(config: VolumeConfig, store: BackingStore) -> None:
    """Enlarge a store that has just been opened. A failure is only logged."""
    assert config.size_bytes is not None
    try:
        await store.grow(config.size_bytes)
    except UserError as error:
        log.error("volume %s: %s; it keeps its size of %d bytes", config.name, error, store.size_bytes)
    else:
        log.info("volume %s has grown to %d bytes", config.name, config.size_bytes)


async def create_image(config: VolumeConfig, array: ArrayConfig) -> None:
    """Create the RBD image of a volume that has a size, unless it exists. Raises UserError."""
    from target.ceph.rbd_pool import RbdPool  # see import_deferred_modules

    assert config.size_bytes is not None
    await asyncio.to_thread(RbdPool(_name_image(config, array)).create_image, config.size_bytes)


async def is_ceph_reachable(config: VolumeConfig, array: ArrayConfig) -> bool:
    """Return True if the cluster of a volume's RBD image answers, even with a refusal."""
    from target.ceph.rbd_pool import RbdPool  # see import_deferred_modules

    try:
        await asyncio.to_thread(RbdPool(_name_image(config, array)).has_image)
    except UserError as error:
        return not isinstance(error, CephUnreachable)
    return True


async def check_image_settings(config: VolumeConfig, array: ArrayConfig) -> None:
    """Raise UserError if a volume's RBD image has an unsafe setting. One that cannot be examined passes."""
    from target.ceph.rbd_pool import RbdPool  # see import_deferred_modules

    name = _name_image(config, array)
    try:
        problem = await asyncio.to_thread(RbdPool(name).find_unsafe_setting)
    except UserError as error:
        log.warning("%s; the settings of the image were not checked", error.problem)
        return
    if problem:
        raise UserError(problem, fix="change the setting before you start the array")


async def measure_backend(config: VolumeConfig, array: ArrayConfig, *, is_raw: bool = False) -> int:
    """Return the size in bytes of an existing file, device, NBD export or RBD image. Raises UserError.

    ``is_raw`` is as for ``probe_file``.
    """
    if config.rbd is not None:
        from target.ceph.gateway import measure_image  # see import_deferred_modules

        size_bytes = await measure_image(_name_image(config, array))
        return size_bytes - size_bytes % config.block_length

    if config.nbd is not None:
        export = await NbdVolume.open(config.nbd, config.block_length, array.serial, read_only=config.write_protected)
        with suppress(VolumeError):  # nothing was written
            await export.close()
        return export.size_bytes

    assert config.file is not None
    path = base_directory(array) / config.file
    probe = partial(
        probe_file, path, None, config.block_length, read_only=config.write_protected, is_thin=True, is_served=True
    )
    _, size_bytes = await access_store(path, partial(probe, is_raw=is_raw))
    return size_bytes


def _check_encryption(config: VolumeConfig, path: Path) -> None:
    """Raise UserError if the file or device ``path`` cannot be encrypted as configured, or is and should not be."""
    if not config.encrypted:
        check_has_no_key(path)
    elif is_block_device(path):
        raise UserError(
            f"volume {config.name}: block device {config.file} cannot be encrypted, because the key file must be"
            " stored beside the volume",
            fix="use a regular file or dm-crypt",
        )


def check_existing_key(config: VolumeConfig, path: Path) -> None:
    """Raise UserError if the key of ``path``, or its lack, would keep the volume from opening. Creates no key."""
    _check_encryption(config, path)
    if config.encrypted and os.path.exists(path) and os.path.getsize(path):
        KeyFile.open(path)


def _open_file(
    config: VolumeConfig, array: ArrayConfig, path: Path, size_bytes: int | None, free_space: Callable[[int], None]
) -> Backend:
    _check_encryption(config, path)
    key = KeyFile.open(path) if config.encrypted else None  # first, so that a file without its key is not modified
    store = FileVolume.open(
        path,
        size_bytes,
        config.block_length,
        create=size_bytes is not None,
        read_only=config.write_protected,
        is_thin=config.is_thin,
        free_space=free_space,
    )

    regular_file = None if store.is_device else path
    mount_point = None if store.is_device else next(filter(os.path.ismount, store.file.real_path.parents), None)
    is_sealed = array.state_dir is None and not store.is_device
    edition = break_seal(path, store.file.inode, read_only=store.read_only) if is_sealed else FIRST_EDITION
    return Backend(
        store,
        store.volume_id,
        path=path,
        regular_file=regular_file,
        mount_point=mount_point,
        key=key,
        marker=PairMarker(path),
        edition=edition,
    )


def _name_image(config: VolumeConfig, array: ArrayConfig) -> ImageName:
    from target.ceph.connection import ImageName  # see import_deferred_modules

    assert config.rbd is not None
    ceph_conf = config.ceph_conf and str(Path(array.source).parent / config.ceph_conf)
    return ImageName(config.rbd, ceph_conf, config.ceph_user)


async def _open_image(config: VolumeConfig, array: ArrayConfig) -> Backend:
    from target.ceph.gateway import Gateway  # see import_deferred_modules
    from target.ceph.record import GatewayMember

    settings = {
        "write_protected": config.write_protected,
        "physical": config.physical_block_length or config.block_length,
    }
    tags = [group.tag for group in all_portal_groups(array.portals, array.portal_groups)]
    member = GatewayMember(array.serial, tags, settings)

    is_shared = array.is_shared_image(config)
    gateway = await Gateway.open(_name_image(config, array), member, config.block_length, is_exclusive=not is_shared)
    return Backend(gateway.volume, gateway.volume.volume_id, gateway=gateway if is_shared else None)


def set_paired(store: Volume, paired: bool) -> None:
    """Turn the request timeout of an NBD or RBD volume off if it is ``paired``, and back on if it is not.

    A pair detects stalled I/O with its own disk watchdog.
    """
    if isinstance(store, NetworkVolume):
        store.timeout_seconds = None if paired else REQUEST_TIMEOUT_SECONDS


def backing_size_bytes(store: BackingStore, config: VolumeConfig, file_bytes: int | None) -> int:
    """Return the current size of the backing store in bytes, which may exceed the size served to hosts.

    ``file_bytes`` is the size of its file or device, if that has responded. For a block device, the result is capped at
    the configured size.
    """
    if isinstance(store, NetworkVolume):
        return store.backing_bytes
    if not isinstance(store, FileVolume) or file_bytes is None:
        return store.size_bytes
    if config.size_bytes is not None and store.is_device:
        return min(file_bytes, config.size_bytes)  # a volume may be smaller than its device
    return file_bytes
