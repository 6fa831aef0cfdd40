"""The opening of a promoted volume's store over its recovery point. [IO]"""

from storage_model.errors import UserError
from storage_model.volume import NotReady, VolumeError
from target.array.stores.backends import Backend
from target.array.stores.storage import Storage
from target.configuration.volumes import Pending, PointUse, VolumeConfig
from target.snapshots.backed_volume import BackedVolume, BackingPoint
from target.snapshots.copy_on_write import measure_map


async def open_backed_volume(storage: Storage, config: VolumeConfig, backend: Backend) -> BackedVolume | None:
    """Return a promoted volume, which reads from its recovery point the regions that ``backend`` does not have yet.

    A map file records which regions the store has. A volume that hosts have not seen yet gets an empty map. Raises
    UserError if the map is unusable.
    """
    point = config.source_point
    assert point is not None

    def open_point() -> BackingPoint:
        if storage.vault is None:
            raise NotReady(f"the vault with {point.describe()} has not started")
        return storage.vault.open_point(point)

    # The writes of a recovery drill must not use up the space that the vault keeps in reserve.
    is_limited = point.use is PointUse.DRILL and backend.regular_file is not None
    space = backend.side_files if is_limited else None
    is_new = config.pending is Pending.RESTORE
    try:
        file = await storage.open_region_map(backend, measure_map(point.size_bytes), is_new=is_new)
        # A mere check of the configuration opens no map.
        if file is None:
            return None

        identity = f"{backend.volume_id} {point.id}"
        backed = BackedVolume(backend.store, file, identity, point.size_bytes, open_point, space)
        try:
            await (backed.format() if is_new else backed.load())
        except BaseException:
            await backed.close_map()
            raise
    except (OSError, VolumeError) as error:
        raise UserError(
            f"volume {config.name}: the map of its changes since {point.describe()} is unusable: {error}",
            fix="restore the volume's file together with its .regions file, or promote the point again with --as",
        ) from None
    return backed
