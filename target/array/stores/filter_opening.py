"""The opening and closing of a store's snapshots, and so of the filter through which all its writes pass. [IO]"""

from contextlib import suppress

from storage_model.volume import VolumeError
from target.array.stores.backends import Backend
from target.array.stores.volume_context import VolumeContext
from target.configuration.volumes import VolumeConfig
from target.snapshots.file_store import SideFileDirectory
from target.snapshots.snapshot_volume import SnapshotVolume
from target.store_identity.verdict import StoreVerdict
from target.volumes.file_volume import FileVolume


async def open_filter(
    context: VolumeContext, config: VolumeConfig, backend: Backend, problem: str
) -> tuple[SnapshotVolume, SideFileDirectory | None]:
    """Open the snapshots of a store. Return its filter (the copy-before-write layer) and its side file directory.

    The directory is None if the snapshots are in memory. ``problem``, unless empty, invalidates the snapshots. If the
    volume has a filter already, the caller must switch to the new one without awaiting. Raises UserError or
    VolumeError.
    """
    name = config.name
    store = backend.store
    snapshots = context.snapshots
    if not backend.is_persistent:
        await snapshots.table.forget(name)  # the data of its snapshots ended with the previous process
    if old_name := find_former_name(context, name, backend):
        await snapshots.table.rename(old_name, name)
    await context.storage.point_restores.follow(backend.volume_id, name)

    files = backend.side_files
    assert files is not None
    if isinstance(files, SideFileDirectory):
        await files.delete_obsolete()

    native = None
    if config.rbd is not None:  # copy-before-write would miss the writes of other gateways
        from target.ceph.rbd_snapshots import RbdSnapshots  # see import_deferred_modules
        from target.ceph.rbd_volume import RbdVolume

        assert isinstance(store, RbdVolume)
        native = RbdSnapshots(
            store,
            files,
            has_durable_catalog=context.storage.is_durable,
            is_complete=lambda: backend.backed is None or backend.backed.is_complete,
        )

    base = store if config.initial_data is None else config.initial_data.cover(store, config.lun)
    snapshot_filter = await snapshots.attach(
        name,
        backend.backed or base,
        files,
        native=native,
        problem=problem,
        is_verified=is_closed_file(context, backend) and backend.verdict is not StoreVerdict.UNPROVEN,
        is_writing_now=lambda: isinstance(store, FileVolume) and store.is_writing,
        check_backing=backend.check_handle,
    )
    return snapshot_filter, files if isinstance(files, SideFileDirectory) else None


def is_closed_file(context: VolumeContext, backend: Backend) -> bool:
    return backend.regular_file is not None and bool(context.storage.closed_volumes.get_name(backend.volume_id))


async def close_filter(context: VolumeContext, config: VolumeConfig, files: SideFileDirectory | None) -> None:
    try:
        await context.snapshots.detach(config.name)
    finally:
        if files is not None:
            files.close()


async def discard_filter(volume: SnapshotVolume, files: SideFileDirectory | None, numbers: list[int]) -> None:
    """Close the snapshots of a replaced store, and delete their side files if that is still possible."""
    await volume.chain.close()
    with suppress(VolumeError):
        for number in numbers:
            await volume.chain.remove(number)
    if files is not None:
        files.close()


def find_former_name(context: VolumeContext, name: str, backend: Backend) -> str | None:
    """Return the name that the snapshots of a renamed volume still have."""
    snapshots = context.snapshots
    old_name = context.storage.closed_volumes.get_name(backend.volume_id)
    return None if old_name in (name, *snapshots.volumes) or snapshots.table.list_records(volume=name) else old_name
