"""Operations on the backing stores that no volume has open: files, block devices and RBD images. [IO]

The path in a ``Store`` must be absolute here. All functions raise UserError.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from storage_model.errors import UserError
from target.api.plan import Loss, LossKind
from target.catalog.settings import VolumeSettings
from target.ceph.connection import ImageName
from target.ceph.rbd_pool import RbdPool
from target.configuration.site_record import DefaultStore, Store
from target.replication.resync.data_scan import Content, scan_content
from target.volumes.companions.atomic_write_log import log_path
from target.volumes.companions.companion_files import REGION_MAP_SUFFIX, delete_volume_file, is_taken
from target.volumes.companions.volume_identity import sidecar_path
from target.volumes.encrypted_volume import key_path
from target.volumes.file_volume import FileVolume
from target.volumes.linux.block_device import is_block_device
from target.volumes.opening.file_opening import file_size, open_descriptor
from target.volumes.store_access import CHANGE_TIMEOUT_SECONDS, access_store

MAX_GENERATED_NAMES = 1000


def open_pool(store: Store) -> RbdPool:
    """Return the pool of an RBD image."""
    assert store.rbd is not None
    return RbdPool(ImageName(store.rbd, store.ceph_conf, store.ceph_user))


def make_absolute(store: Store, base: Path) -> Store:
    return store if store.file is None else replace(store, file=os.path.abspath(base / store.file))


def make_relative(store: Store, base: Path) -> Store:
    """Return ``store`` with a relative path if it is a file under ``base``, which can therefore move."""
    if store.file is None or not Path(store.file).is_relative_to(base):
        return store
    return Store(file=str(Path(store.file).relative_to(base)))


def check_can_hold(place: DefaultStore, name: str, settings: VolumeSettings) -> None:
    if place.pool and not settings.is_thin:
        raise UserError(
            f"volume {name} is fully provisioned, but the default store {place.describe()} reserves no space",
            fix="name a file with --file, or use a thin volume",
        )


async def _has_store_or_key(store: Store) -> bool:
    has_key = store.file is not None and await store_exists(Store(file=str(key_path(Path(store.file)))))
    return has_key or await store_exists(store)


async def choose_unused_store(
    place: DefaultStore,
    base: Path,
    name: str,
    settings: VolumeSettings,
    taken: Collection[str] = (),
    is_in_use: Callable[[Store], Awaitable[bool]] = _has_store_or_key,
) -> Store:
    """Return the first store in ``place`` for the volume ``name`` that is not in use. Raises UserError.

    By default, that is one that does not exist yet, and so holds no old data. ``base`` is the state directory, and
    ``taken`` has the locations of the configured stores, which may be missing.
    """
    check_can_hold(place, name, settings)
    for number in range(1, MAX_GENERATED_NAMES):
        store = make_absolute(place.make_store(name, number), base)
        if not (store.location in taken or await is_in_use(store)):
            return store
    raise UserError(f"{place.describe()} has no unused name for volume {name}", fix="choose one with --file")


async def store_exists(store: Store) -> bool:
    if store.file is not None:
        return await access_store(Path(store.file), partial(is_taken, Path(store.file)))
    return store.rbd is None or await asyncio.to_thread(open_pool(store).has_image)


async def probe_file_data(path: Path, block_length: int) -> Content:
    """Search a file or device for data, by the same test as ``pairvol cci paircreate``."""

    def open_existing() -> FileVolume | None:
        if not (is_block_device(path) or (path.exists() and path.stat().st_size)):
            return None
        descriptor = open_descriptor(path, False, True)  # FileVolume.open would give the file a volume ID
        size_bytes = file_size(descriptor) // block_length * block_length
        return FileVolume(descriptor, path, size_bytes, block_length, True, True, "")

    store = await access_store(path, open_existing, discard=lambda late: late.close_now() if late else None)
    if store is None:
        return Content.EMPTY
    try:
        return await scan_content(store)
    finally:
        await store.close()


def list_overwrite_losses(content: Content, location: str) -> tuple[Loss, ...]:
    """Return the loss from overwriting the store ``location``, unless it is proven empty."""
    if content is Content.UNKNOWN:
        return (
            Loss(LossKind.DATA, location, f"any data in {location} is overwritten (the store is too large to check)"),
        )
    return (Loss(LossKind.DATA, location, f"the data in {location} is overwritten"),) if content is Content.DATA else ()


async def delete_store(store: Store) -> None:
    """Delete a store that has no data, if that is possible."""
    if store.file is not None:
        await delete_file(Path(store.file))
    elif store.rbd is not None:
        with suppress(UserError):
            await asyncio.to_thread(open_pool(store).release_image, None, should_remove=True)


async def delete_erased_file(path: Path) -> None:
    """Like :func:`delete_file`, unless a file with data has taken the place of the erased one."""
    with suppress(OSError):
        if not await access_store(path, partial(os.path.getsize, path)):
            await delete_file(path)


async def delete_file(path: Path) -> None:
    """Delete a file with the small files that belong to it, if that is possible."""

    def delete() -> None:
        for each in (sidecar_path(path), log_path(path), Path(f"{path}{REGION_MAP_SUFFIX}"), path):
            with suppress(OSError):
                delete_volume_file(each)

    await access_store(path, delete, CHANGE_TIMEOUT_SECONDS)
