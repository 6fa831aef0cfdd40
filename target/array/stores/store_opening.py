"""The opening of a volume's backing store and side files, after the checks that it is the right one. [IO]

Nothing is deleted here, and hosts see nothing yet, so a start or a reload can still be refused.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from storage_model.errors import UserError
from storage_model.snapshot import SnapshotRecord
from storage_model.volume import VolumeError
from target.array.stores.backends import Backend, grow_to_configured_size
from target.array.stores.filter_opening import find_former_name
from target.array.stores.storage import Storage
from target.array.stores.volume_context import VolumeContext
from target.configuration.config import ArrayConfig
from target.configuration.pair_parameters import StoredPair, check_backing_store, format_move
from target.configuration.pairs import PairConfig
from target.configuration.volume_files import base_directory, check_not_misplaced, check_not_reserved
from target.configuration.volumes import VolumeConfig
from target.snapshots.file_store import SideFileDirectory, check_has_no_side_files
from target.snapshots.interfaces import SideFileStore
from target.store_identity.examination import OPEN_TIMEOUT_SECONDS, Examination, StoreIdentity, explain_file_size
from target.store_identity.verdict import StoreVerdict
from target.volumes.companions.companion_files import is_placeholder
from target.volumes.companions.volume_identity import read_volume_id
from target.volumes.linux.block_device import is_missing_device
from target.volumes.opening.path_errors import StoreMissing
from target.volumes.store_access import CHANGE_TIMEOUT_SECONDS, StoreUnresponsive, access_store


def make_store_identity(
    context: VolumeContext, config: VolumeConfig, array: ArrayConfig, stored: Mapping[str, StoredPair]
) -> StoreIdentity:
    records = context.snapshots.table.list_records(volume=config.name)
    has_snapshots = any(each.is_usable and not each.kind.is_temporary for each in records)
    return StoreIdentity(context.storage, config, array, stored, has_snapshots)


async def open_store(
    context: VolumeContext,
    config: VolumeConfig,
    array: ArrayConfig,
    stored: Mapping[str, StoredPair],
    served: tuple[VolumeConfig, ...],
    *,
    is_new: bool = False,
) -> Backend:
    """Open the backing store of a volume of ``array``, and check it against the ``stored`` pairs, by name.

    ``served`` lists the volumes of the configuration in effect. With ``is_new``, an operator has chosen the store as
    a replacement. If the file is preallocated or grows, call this inside ``ClosedVolumes.opening``. Raises UserError,
    such as StoreRefused and SnapshotsUnavailable, VolumeError or OSError.
    """
    storage = context.storage
    old_size_bytes = None
    examined = Examination()
    identity = make_store_identity(context, config, array, stored)
    was_served = not is_new and bool(identity.list_recorded_ids())
    if identity.pair:
        await storage.check_bitmap(identity.pair)

    # Examine a file before opening it, because opening can change it.
    if config.file is not None:
        path = base_directory(array) / config.file

        def check() -> int | None:
            _check_file(storage, path, config, array, stored, served)
            return storage.served_files.size_before_growth(config)

        old_size_bytes = await access_store(path, check, OPEN_TIMEOUT_SECONDS)
        if not is_new:
            examined = await identity.examine(config)
            await identity.enforce(examined)
        # The size of a managed volume cannot be omitted, as the error of the open would advise.
        is_short = old_size_bytes is None and examined.size_bytes < (config.size_bytes or 0)
        if is_short and config.is_managed and examined.verdict is StoreVerdict.REWRITTEN:
            raise explain_file_size(path, examined.size_bytes, config.size_bytes or 0)

    backend = await storage.open_backend(config, array, old_size_bytes, context.free_space)
    try:
        # An NBD export or an RBD image can be examined only while it is open.
        if backend.store_id and not is_new:
            examined = await identity.examine_open(config, backend.store, backend.store_id)
            await identity.enforce(examined)
        backend = replace(backend, verdict=examined.verdict)
        # A store that is recognized as the volume's own keeps the recorded volume ID and content samples.
        if examined.verdict.is_recognized:
            content = None if backend.content is None else examined.samples
            backend = replace(backend, volume_id=examined.volume_id, content=content)
        elif examined.verdict is StoreVerdict.REWRITTEN and backend.content is not None and not identity.pair:
            content = replace(backend.content, foreign_write_at=examined.samples.foreign_write_at)
            backend = replace(backend, content=content)

        check_backing_store(array, config, backend.persistent_id, backend.store.size_bytes, stored)
        await _adopt_store(identity, backend, examined, was_served=was_served)

        # A replacement never has the volume's snapshots, even if the array has served that store before.
        is_known = not is_new and (was_served or storage.served_files.has_served(backend.volume_id))
        backend = replace(backend, side_files=await _open_side_files(context, config, backend, is_known=is_known))
        if config.source_point is None or not config.source_point.is_backing:
            return backend
        from target.array.stores.backing_point import open_backed_volume  # see import_deferred_modules

        return replace(backend, backed=await open_backed_volume(storage, config, backend))
    except StoreUnresponsive:
        # Close in the background, because closing waits for the reads that hang.
        context.tasks.add(asyncio.create_task(close_unused_store(storage, backend)))
        raise
    except UserError, VolumeError:
        await close_unused_store(storage, backend)
        raise


async def _adopt_store(identity: StoreIdentity, backend: Backend, examined: Examination, *, was_served: bool) -> None:
    """Give an accepted store its WWID or its configured size. Raises UserError for a copy of another volume's file."""
    config = identity.volume
    served_files = identity.storage.served_files
    if backend.path is not None and not was_served:
        await served_files.check_not_copy(backend.path, backend.volume_id, config.name, identity.array.volumes)
        # If a restore has given the file a new WWID, it must not return to the WWID of its earlier data.
        await identity.adopt_incarnation(backend)

    if config.remote_url is not None and backend.store.size_bytes < (config.size_bytes or 0):
        await grow_to_configured_size(config, backend.store)
    elif examined.store_id and backend.regular_file is not None:
        # A file that arrives with a volume ID may be a copy, and must not share the WWID of its original.
        await identity.separate_wwid(examined.store_id)
    elif was_served and examined.evidence.has_no_bytes:
        # The file was empty and has a new volume ID now. Expect that ID at this path from now on.
        await served_files.confirm(config, backend.volume_id)


async def _open_side_files(
    context: VolumeContext, config: VolumeConfig, backend: Backend, *, is_known: bool
) -> SideFileStore:
    """Return the storage of the store's snapshots. Raises UserError. Only a known store must have side files."""
    files = await context.storage.open_side_files(config, backend)
    if isinstance(files, SideFileDirectory) and context.storage.is_durable and backend.volume_id:
        snapshots = context.snapshots
        records: list[SnapshotRecord] = []
        if config.rbd is None and is_known:
            name = find_former_name(context, config.name, backend) or config.name
            records = snapshots.table.list_records(volume=name)
        scan = partial(files.scan, records, is_writable=not config.write_protected)
        await access_store(files.directory, scan, CHANGE_TIMEOUT_SECONDS, discard=lambda _: files.close_unclaimed())
    return files


async def close_unused_store(storage: Storage, backend: Backend) -> None:
    """Close a result of :func:`open_store` that no volume owns."""
    if isinstance(backend.side_files, SideFileDirectory):
        backend.side_files.close()
    with suppress(VolumeError):  # the storage remembers lost writes for the next open
        await storage.close_backend(backend)


def _check_file(
    storage: Storage,
    path: Path,
    config: VolumeConfig,
    array: ArrayConfig,
    stored: Mapping[str, StoredPair],
    served: tuple[VolumeConfig, ...],
) -> None:
    """Raise UserError if the file ``path`` must not be opened or created. Blocks."""
    check_not_reserved(array, config.name, path)
    pair = array.find_pair(config)
    _note_truncation(storage, path, config)
    if pair is not None and pair.name in stored:
        _check_replica_file(path, pair, stored[pair.name], array)
    storage.served_files.check_file(config, served)
    check_not_misplaced(array, config)
    if not storage.is_durable and not config.write_protected:
        check_has_no_side_files(config.name, path)


def _note_truncation(storage: Storage, path: Path, config: VolumeConfig) -> None:
    """Record a truncated file as changed, so that nothing depends on the data that is put in its place. Blocks."""
    served = storage.served_files.find(config)
    with suppress(OSError):  # opening the file reports it
        if served and 0 < path.stat().st_size < served.size_bytes and read_volume_id(path) == served.volume_id:
            storage.closed_volumes.mark_truncated(served.volume_id)


def _check_replica_file(path: Path, pair: PairConfig, stored: StoredPair, array: ArrayConfig) -> None:
    """Raise UserError if a replica's file is missing or truncated, so that zeros are not served as its data."""
    rebuild = f"rebuild it from {array.site_names.peer} with {format_move(array, pair.volume)}"
    try:
        is_missing = is_placeholder(path) or not (path.exists() or is_missing_device(path))
    except PermissionError:  # opening the file reports it
        return
    if is_missing:
        raise StoreMissing(
            f"volume file {path} is missing; it holds this site's replica of pair {pair.name}",
            fix=f"restore it, or mount its file system. If it is lost, {rebuild}",
        )

    if not path.is_file():
        return
    size_bytes = path.stat().st_size
    parameters = stored.parameters
    is_truncated = 0 < size_bytes < parameters.size_bytes
    if not is_truncated or read_volume_id(path) not in (None, parameters.volume):
        return  # an empty file gets a new volume ID; another pair's file is rejected later
    raise UserError(
        f"volume file {path}: it has {size_bytes} bytes, but pair {pair.name} was created with {parameters.size_bytes}"
        " bytes: the rest of its data is lost",
        fix=f"restore the complete file. Alternatively, {rebuild}",
    )
