"""The start of a volume on an open store, and the response to whatever has happened while it was not served. [IO]

The store may have been rewritten, the state directory restored from a backup, or an atomic write interrupted.
"""

import logging

from storage_model.pair.record import with_disk_failed, with_quarantined
from storage_model.volume import VolumeError
from target.array.serving.served_volume import ServedVolume
from target.array.stores.backends import Backend
from target.array.stores.filter_opening import close_filter, is_closed_file, open_filter
from target.array.stores.storage import Storage
from target.array.stores.volume_context import VolumeContext
from target.configuration.pair_parameters import StoredPair
from target.configuration.pairs import PairConfig
from target.configuration.volumes import VolumeConfig
from target.store_identity.verdict import StoreVerdict
from target.volumes.companions.volume_identity import generate_volume_id

log = logging.getLogger("pairvol.array")


async def create_volume(
    context: VolumeContext,
    config: VolumeConfig,
    backend: Backend,
    pair: PairConfig | None,
    stored: StoredPair | None,
) -> ServedVolume:
    """Build an unpaired volume on the result of ``open_store``. Raises UserError or VolumeError.

    ``stored`` is the metadata of its ``pair``, if that has been created. The volume owns ``backend`` once
    this returns. Before its first write, call ``ClosedVolumes.clear`` and store the record of its ``content``.
    """
    is_rewritten = backend.verdict is StoreVerdict.REWRITTEN
    problem = "the volume file was modified or restored while the array did not serve it"
    snapshot_filter, side_files = await open_filter(context, config, backend, problem if is_rewritten else "")

    try:
        volume = ServedVolume(context, config, backend, snapshot_filter, side_files, was_replica=stored is not None)
        await _check_state_is_current(context, volume, pair, stored)
        if is_rewritten:
            await _on_data_changed(context, volume, problem, pair, stored)
        elif backend.verdict is StoreVerdict.UNPROVEN:
            log.info("volume %s: unproven store: its ID or mtime is new, or a crash has left no sample", config.name)
            if is_closed_file(context, backend):
                await context.snapshots.mark_suspect(config.name)

        if (tracker := await volume.records.load_tracker(pair)) is not None:
            snapshot_filter.set_tracker(tracker)
        return volume
    except BaseException:
        await close_filter(context, config, side_files)
        raise


async def _check_state_is_current(
    context: VolumeContext, volume: ServedVolume, pair: PairConfig | None, stored: StoredPair | None
) -> None:
    """Give up the stored WWID if the file has a later incarnation. Raises UserError or VolumeError.

    The WWID of that incarnation is not taken back, because the peer may have kept it when a pair was deleted.
    """
    storage = context.storage
    path = volume.records.own_file
    if not await storage.incarnations.find_unknown(volume.backend.volume_id, path):
        return

    problem = f"the state directory predates the data in {path}"
    if pair and stored:
        _save_quarantined(storage, pair, stored)
        log.error("pair %s: %s; the replica counts as rolled back (see pairvol health)", pair.name, problem)
        await volume.records.start_incarnation()
    else:
        log.warning("volume %s: %s; it gets a new WWID, and its hosts must be reattached", volume.name, problem)
        context.server.stale_hosts.presume_attached(volume.unit)  # the later logins are forgotten
        await volume.set_wwid(generate_volume_id())


async def _on_data_changed(
    context: VolumeContext, volume: ServedVolume, problem: str, pair: PairConfig | None, stored: StoredPair | None
) -> None:
    """Durably mark a replica as quarantined, or give a local volume a new WWID. ``problem`` is the cause."""
    volume.has_foreign_writes = True
    if pair and stored and _save_quarantined(context.storage, pair, stored):
        log.error(
            "pair %s: rewritten store: %s was modified or restored from a backup; the replica rejects"
            " host I/O until you choose the resync source (see pairvol status)",
            pair.name,
            volume.backend.path or volume.config.remote_url,
        )
    elif stored is None and _is_old_data_known(context, volume):
        log.warning("volume %s: %s; it gets a new WWID, and its hosts must be reattached", volume.name, problem)
        await volume.set_wwid(generate_volume_id())


def _is_old_data_known(context: VolumeContext, volume: ServedVolume) -> bool:
    """Return True if the volume has snapshots, or a host has not logged out since it used the volume."""
    attachments = context.server.attachments
    records = context.snapshots.table.list_records(volume=volume.name)
    return bool(records or attachments.list_users(volume.unit) or attachments.list_lost_users(volume.unit))


def _save_quarantined(storage: Storage, pair: PairConfig, stored: StoredPair) -> bool:
    """Durably mark the local replica as quarantined. Return False if it was marked already."""
    metadata = storage.metadata
    record = metadata.load_pair(pair.name)
    metadata.save_pair_parameters(pair.name, stored.parameters, with_quarantined(record, metadata.serial).quarantined)
    return metadata.serial not in record.quarantined


async def replay_mirrored_write(storage: Storage, volume: ServedVolume, pair: PairConfig) -> None:
    """Complete the peer's atomic write that a crash has interrupted. Call this before ``attach_pair``.

    If the store fails, its replica counts as having lost writes. Raises MediumFailure if that cannot be saved.
    """
    if volume.store.has_atomic_writes:
        return  # it has replayed its own log

    serial = storage.metadata.serial
    record = storage.metadata.load_pair(pair.name)
    epoch = None if serial in record.quarantined else record.committed.epoch

    try:
        await storage.open_write_log(volume.backend).replay(volume.filter, epoch)
    except VolumeError as error:
        log.error("pair %s: cannot complete an interrupted atomic write: %s; see pairvol health", pair.name, error)
        if (stored := storage.metadata.load_known_pairs(pair.name).get(pair.name)) is not None:
            # save_pairs needs the pair's parameters, which attach_pair has not set yet.
            storage.metadata.save_pair_parameters(pair.name, stored.parameters, record.quarantined)
            await storage.metadata.save_pairs({pair.name: with_disk_failed(record, [serial])})
