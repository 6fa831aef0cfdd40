"""The choice and the creation of a new backing store for an existing volume, and the switch to it. [IO]"""

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from pathlib import Path

from storage_model.errors import UserError
from storage_model.process.atomic_files import sync_parent_directory
from storage_model.volume import VolumeError
from target.array.array import Array
from target.array.serving.served_volume import ServedVolume
from target.configuration.config import ArrayConfig
from target.configuration.site_record import DefaultStore, Store
from target.configuration.volume_files import check_not_reserved
from target.configuration.volumes import VolumeConfig
from target.management.commands.volume.accept import (
    adopt_store,
    renew_wwid,
)
from target.management.commands.volume_facts import open_volume
from target.management.execution.context import Context
from target.management.reconcile.site_volume import SiteVolume
from target.management.reconcile.stores import (
    choose_unused_store,
    make_absolute,
    open_pool,
    probe_file_data,
    store_exists,
)
from target.replication.control.control import PairControl
from target.replication.resync.data_scan import Content
from target.volumes.companions.volume_identity import read_volume_id
from target.volumes.file_volume import FileVolume
from target.volumes.linux.block_device import is_block_device, is_missing_device
from target.volumes.opening.file_opening import probe_file
from target.volumes.opening.private_files import adopt_file, check_can_be_private
from target.volumes.store_access import CHANGE_TIMEOUT_SECONDS, StoreUnresponsive, access_store

log = logging.getLogger("pairvol.management")

type StoreGuard = Callable[[PairControl], AbstractAsyncContextManager[None]]
"""A function that marks a replica as quarantined, and keeps its pair from changing during the block."""


async def is_store_intact(volume: ServedVolume) -> bool:
    """Return True if the store of ``volume`` responds, if only slowly, and is still the one at its path."""
    store = volume.store
    if store.is_stalled:
        try:
            await volume.stalls.check_responds()
        except StoreUnresponsive:
            return False

    if not isinstance(store, FileVolume):
        return True
    if store.handle.death:
        return False

    path = store.path
    volume_id = store.volume_id
    with suppress(OSError, UserError):
        return await access_store(path, lambda: is_block_device(path) or read_volume_id(path) == volume_id)
    return False


async def choose_new_store(volume: SiteVolume, place: DefaultStore, size_bytes: int) -> Store:
    """Return an unused store in ``place``. Raises UserError.

    Without a chosen default store, a missing file is replaced in its own directory. An empty file that an interrupted
    command has left behind is used again. If the file system of the open file has been unmounted, the state directory
    takes its place, because the next mount would hide a new file there.
    """
    assert volume.record is not None
    with suppress(OSError, StoreUnresponsive):
        old = volume.path
        if place == DefaultStore() and old is not None and await access_store(old, partial(_is_missing_file, old)):
            place = DefaultStore(str(old.parent))

        if place.directory and (mount_point := volume.mount_point) is not None:
            directory = Path(place.directory)
            if await access_store(directory, partial(_is_unmounted, directory, mount_point)):
                place = DefaultStore()

    config = volume.require()
    original = make_absolute(place.make_store(volume.name, 1), volume.base)  # a number marks a store as a replacement
    taken = {*volume.list_locations(), str(volume.path), config.remote_url or "", original.location}
    is_in_use = partial(_is_unusable, volume=config, size_bytes=size_bytes)
    return await choose_unused_store(place, volume.base, volume.name, volume.record.settings, taken, is_in_use)


async def _is_unusable(store: Store, volume: VolumeConfig, size_bytes: int) -> bool:
    if store.file is None:
        return await store_exists(store)
    with suppress(UserError):
        return await _examine(Path(store.file), volume, size_bytes) is not Content.EMPTY
    return True


def _is_unmounted(directory: Path, mount_point: Path) -> bool:
    """Return True if ``directory`` is at or below ``mount_point``, and nothing that works is mounted there."""
    return Path(os.path.realpath(directory)).is_relative_to(mount_point) and not os.path.ismount(mount_point)


def _is_missing_file(path: Path) -> bool:
    """Return True if the file ``path`` is missing from a directory in which the array can create another."""
    can_create = path.parent.is_dir() and os.access(path.parent, os.W_OK, effective_ids=True)
    return can_create and not os.path.lexists(path) and not is_missing_device(path)


async def check_new_file(context: Context, volume: VolumeConfig, path: Path, size_bytes: int) -> Content:
    """Return the content of ``path``. Raises UserError if it cannot become the volume's store, or is another's."""
    await access_store(path, partial(check_not_reserved, context.array.config, volume.name, path))
    content = await _examine(path, volume, size_bytes)
    if not volume.write_protected:
        await access_store(path, partial(check_can_be_private, path))
    volume_id = await access_store(path, partial(read_volume_id, path)) or ""
    await context.array.storage.served_files.check_not_copy(
        path, volume_id, volume.name, context.reloader.config.volumes
    )
    return content


async def _examine(path: Path, volume: VolumeConfig, size_bytes: int) -> Content:
    """Return the content of ``path``. Raises UserError if it cannot become the volume's store."""
    probe = partial(probe_file, path, size_bytes, volume.block_length, is_thin=volume.is_thin)
    try:
        await access_store(path, partial(probe, read_only=False, is_served=False))
        return await probe_file_data(path, volume.block_length)
    except (OSError, VolumeError) as error:
        raise UserError(f"--file {path} cannot be read: {error}", fix="choose another file") from None


async def create_store(volume: VolumeConfig, store: Store, size_bytes: int) -> str:
    """Create the new store unless it exists, and return its volume ID, or "" if it has none yet. Raises UserError."""
    if store.file is None:
        return await asyncio.to_thread(open_pool(store).create_image, size_bytes)
    path = Path(store.file)
    probe = partial(probe_file, path, size_bytes, volume.block_length, is_thin=volume.is_thin)
    try:
        await access_store(path, partial(_create_if_empty, path, size_bytes), CHANGE_TIMEOUT_SECONDS)
    except OSError as error:
        raise UserError(f"{path}: {error.strerror}", fix="choose another --file") from None
    if not volume.write_protected:
        await access_store(path, partial(adopt_file, path))
    volume_id, _ = await access_store(path, partial(probe, read_only=True, is_served=False))
    return volume_id


def _create_if_empty(path: Path, size_bytes: int) -> None:
    if is_block_device(path) or (path.exists() and path.stat().st_size):
        return
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC | os.O_NONBLOCK, 0o600)
    try:
        os.ftruncate(descriptor, size_bytes)
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
    sync_parent_directory(path)


@asynccontextmanager
async def hosts_held(array: Array, volume: VolumeConfig) -> AsyncIterator[None]:
    """Make the hosts of a served volume retry during the block. Raises UserError if their commands do not end."""
    if (served := array.volumes.get(volume.name)) is None:
        yield
        return
    served.unit.tasks.close()
    try:
        if not (served.is_stalled or await served.try_drain() or served.is_stalled):
            raise UserError(f"volume {volume.name}: timed out waiting for commands in flight", fix="repeat the command")
        yield
    finally:
        served.unit.tasks.open()


async def _swap_store(array: Array, control: PairControl, volume: VolumeConfig, guard: StoreGuard) -> None:
    """Continue the pair of ``control`` on the store of ``volume``, as a quarantined replica. Raises UserError.

    The caller holds off the hosts and reloads.
    """

    @asynccontextmanager
    async def switching() -> AsyncIterator[None]:
        async with guard(control):
            await renew_wwid(array, control.replica.identity.name)
            yield

    assert array.peer is not None
    await array.volumes.replace_store(volume, switching())
    array.peer.link.advertise_pairs(())
    control.group.send_status()


async def switch_store(
    context: Context,
    volume: VolumeConfig,
    store: Store,
    size_bytes: int,
    volume_id: str,
    guard: StoreGuard,
    *,
    is_move: bool,
) -> None:
    """Durably give ``volume`` the result of :func:`create_store`, without any of its data. Raises UserError.

    Its snapshots become invalid. A replica counts as quarantined; if it is online, it switches inside ``guard``.
    """
    array = context.array
    site_volume = open_volume(context, volume.name)
    control = site_volume.control

    async def before_reload(config: ArrayConfig) -> None:
        new = next(each for each in config.volumes if each.name == volume.name)
        if site_volume.control is not control:
            raise UserError(f"a reload has changed the pair of volume {volume.name}", fix="repeat the command")
        if control is None:
            await adopt_store(array, new, volume_id)
        else:
            await _swap_store(array, control, new, guard)

    if volume.is_managed:
        await site_volume.set_store(store, size_bytes, before_reload, is_move=is_move)
    else:
        await context.reloader.reapply(before_reload)
    log.warning("volume %s: backing store %s -> %s", volume.name, volume.remote_url or volume.file, store.location)
