"""Construction of an array's pairs from their persisted state, and the checks of their backing stores. [IO]"""

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import TypeVar, cast

from storage_model.errors import UserError
from storage_model.pair.change_log import describe_lost_record
from storage_model.pair.dirty_bitmap import DirtyBitmap
from storage_model.pair.record import PairRecord, with_rolled_back
from storage_model.pair.replica_state import PairIdentity
from storage_model.pair.states import PairState
from storage_model.volume import Volume
from target.array.backends import (
    BackingStore,
    has_atomic_writes,
    persistent_volume_id,
    set_paired,
)
from target.array.peer import Peer
from target.configuration.config import ArrayConfig
from target.configuration.pair_parameters import (
    PairParameters,
    StoredPair,
    configured_parameters,
)
from target.configuration.pairs import PairConfig
from target.configuration.volume_files import base_directory
from target.configuration.volumes import VolumeConfig
from target.replication.control.assembly import PairAssembly
from target.replication.control.control import PairControl
from target.replication.replica.dirty_regions import DirtyRegions
from target.replication.replica.replica import Replica
from target.replication.replica.throttle import Throttle
from target.scsi.device_server import DeviceServer
from target.scsi.unit.logical_unit import LogicalUnit
from target.snapshots.array_snapshots import ArraySnapshots
from target.snapshots.snapshot_volume import SnapshotVolume
from target.state.metadata_store import MetadataStore
from target.state.wwid_store import reset_if_other_volume
from target.volumes.bitmap_file import BitmapFile
from target.volumes.block_device import is_missing_device
from target.volumes.file_volume import FileVolume
from target.volumes.volume_identity import PairMarker, read_volume_id

log = logging.getLogger("pairvol.array")

T = TypeVar("T")


async def _wait_shielded(task: "asyncio.Task[T]", seconds: float) -> T:
    """Return the task's result, or raise TimeoutError after ``seconds`` without cancelling the task.

    ``asyncio.wait_for`` is unsuitable: since Python 3.12 it needs a current task, and a command starts without one.
    """
    shielded = asyncio.shield(task)
    try:
        if not shielded.done():
            await asyncio.wait([shielded], timeout=seconds)
        if not shielded.done():
            raise TimeoutError
        return shielded.result()
    finally:
        shielded.cancel()


def _may_have_lost_writes(replica: Replica) -> bool:
    """Return True if the replica is in PSUE and its first flush after a crash has not yet completed.

    Until that flush, acknowledged writes may turn out to be lost locally and to exist only on the peer.
    """
    volume = cast(SnapshotVolume, replica.volume).backing
    return replica.state is PairState.PSUE and isinstance(volume, FileVolume) and volume.needs_first_flush


def _replace_command(array: ArrayConfig, pair: PairConfig) -> str:
    return f"pairctl volume replace {pair.volume} --site {array.site or array.serial}"


def _make_identity(
    array: ArrayConfig, config: VolumeConfig, pair: PairConfig, wwid: str, volume: Volume
) -> PairIdentity:
    assert array.remote_copy is not None
    return PairIdentity(
        pair.name,
        pair.group,
        config.name,
        array.serial,
        array.remote_copy.peer_serial,
        config.ldev,
        config.quorum,
        pair.fence,
        wwid,
        pair.is_stretched,
        pair.uses_read_lease,
        config.thin,
        config.physical_block_length or 0,
        has_atomic_writes(volume),
    )


class PairFactory:
    """The builder of each pair's replica, dirty bitmap, reservations and control. Owns the open bitmap files.

    Each replica calls ``on_changed`` after its state changes. A pair reports busy while ``is_reloading`` returns True
    for its name.
    """

    def __init__(
        self,
        store: MetadataStore,
        state_dir: Path | None,
        server: DeviceServer,
        *,
        on_changed: Callable[[Replica], None],
        is_reloading: Callable[[str], bool],
    ) -> None:
        self._store = store
        self._state_dir = state_dir
        self._server = server
        self._on_changed = on_changed
        self._is_reloading = is_reloading
        self._bitmaps: dict[str, BitmapFile] = {}  # by pair name
        self._markers: dict[str, PairMarker] = {}  # by pair name
        self._stored_pairs: Mapping[str, StoredPair] = {}
        self._changed_offline: frozenset[str] = frozenset()

    def set_history(self, stored_pairs: Mapping[str, StoredPair], changed_offline: frozenset[str]) -> None:
        """Set the stored pairs, by name, against which :meth:`check_file` and :meth:`attach` check backing stores.

        ``changed_offline`` names the pairs whose files were modified while the array was stopped.
        """
        self._stored_pairs, self._changed_offline = stored_pairs, changed_offline

    async def create_bitmaps(self, pairs: Iterable[PairConfig], sizes: Mapping[str, int]) -> None:
        """Create the bitmap files of new, unpaired ``pairs`` in a thread, so that :meth:`attach` need not sync them.

        ``sizes`` has the size in bytes of each volume, by name. Raises UserError.
        """
        for pair in pairs:
            if self._state_dir and pair.name not in self._bitmaps and pair.name not in self._stored_pairs:
                file = BitmapFile(self._state_dir / f"{pair.name}.bitmap", self._store.watchdog)
                try:
                    await asyncio.to_thread(file.load, DirtyBitmap(sizes[pair.volume]), paired=False)
                finally:
                    file.close()

    def check_file(self, array: ArrayConfig, config: VolumeConfig, pair: PairConfig) -> None:
        """Raise UserError if a replica's file is missing or truncated, so that zeros are not served as its data."""
        record = self._store.load_pair(pair.name)
        if config.file is None:
            return
        path = base_directory(array) / config.file
        stored = self._stored_pairs.get(pair.name)
        if stored is not None and not path.exists() and not is_missing_device(path):
            raise UserError(
                f"volume file {path} is missing; it holds this site's replica of pair {pair.name}. Restore it, or mount"
                f" its file system. If it is lost, rebuild it from the peer: {_replace_command(array, pair)}"
            )
        self._check_not_truncated(path, pair, record, array)

    def _check_not_truncated(self, path: Path, pair: PairConfig, record: PairRecord, array: ArrayConfig) -> None:
        """Raise UserError if a replica's file is smaller than when the pair was created.

        Also persists that the replica is rolled back, because the lost part would read as zeros if an operator extended
        the file again.
        """
        stored = self._stored_pairs.get(pair.name)
        if stored is None or not path.is_file():
            return
        size, expected = path.stat().st_size, stored.parameters.size_bytes
        if not 0 < size < expected or read_volume_id(path) not in (None, stored.parameters.volume):
            return  # an empty file gets a new volume ID; another pair's file is rejected later
        if pair.name not in self._changed_offline:  # otherwise the offline-change record covers it
            self._store.save_pair_parameters(
                pair.name, stored.parameters, with_rolled_back(record, array.serial).rolled_back
            )
        raise UserError(
            f"volume file {path}: it has {size} bytes, but pair {pair.name} was created with {expected} bytes: the rest"
            " of its data is lost. Restore the complete file. Alternatively, rebuild it from the peer:"
            f" {_replace_command(array, pair)}"
        )

    def attach(
        self,
        array: ArrayConfig,
        config: VolumeConfig,
        pair: PairConfig,
        *,
        unit: LogicalUnit,
        snapshots: ArraySnapshots,
        peer: Peer,
        throttle: Throttle,
    ) -> PairControl:
        """Build the pair's local replica on the volume's filter in ``snapshots``, from the persisted state.

        Routes the I/O and reservations of ``unit`` through the replica, and returns the pair's control, which the
        caller adds to ``peer``. Raises UserError if the backing store cannot be used.
        """
        wwid, volume = unit.identity.serial, snapshots.volumes[config.name]
        assert self._state_dir
        identity = _make_identity(array, config, pair, wwid, volume)
        file = BitmapFile(self._state_dir / f"{pair.name}.bitmap", self._store.watchdog)
        self._bitmaps[pair.name] = file
        record = reset_if_other_volume(self._store.load_pair(pair.name), array.serial, wwid)
        record, parameters = self._verify_backing_store(array, config, pair, volume.backing, record)
        record = self._check_marker(identity, volume.backing, record)
        paired = record.state is not PairState.SMPL
        bitmap = DirtyBitmap(record.required_bytes or volume.size_bytes)
        if not file.load(bitmap, paired=paired) and paired:
            log.warning("pair %s: dirty bitmap is missing; the next resync copies the whole volume", pair.name)
        file.reserve(volume.size_bytes)
        self._store.save_pair_parameters(pair.name, parameters, record.rolled_back)
        assembly = PairAssembly(
            store=self._store,
            server=self._server,
            link=peer.link,
            snapshots=snapshots,
            now=lambda: int(time.time()),
            sleep=asyncio.sleep,
            wait_for=_wait_shielded,
            run_in_thread=asyncio.to_thread,
        )
        set_paired(volume.backing, True)
        return assembly.create_pair(
            identity,
            volume,
            record,
            DirtyRegions(bitmap, file),
            unit=unit,
            group=peer.find_group(pair.group) or assembly.create_group(pair.group),
            throttle=throttle,
            is_busy=lambda replica: _may_have_lost_writes(replica) or self._is_reloading(pair.name),
            on_changed=self._on_replica_changed,
        )

    def _check_marker(self, identity: PairIdentity, volume: Volume, record: PairRecord) -> PairRecord:
        """Return ``record``, marked as rolled back if it is blank although the volume's file is marked as a replica."""
        if not isinstance(volume, FileVolume):
            return record
        marker = self._markers[identity.name] = PairMarker(volume.path)
        if marker.is_set and record.is_blank:
            evidence = f"{volume.path} is marked as a replica"
            log.error("pair %s: %s", identity.name, describe_lost_record(evidence, identity.peer_serial))
            record = with_rolled_back(record, identity.serial)
        self._update_marker(identity.name, record)
        return record

    def _update_marker(self, name: str, record: PairRecord) -> None:
        if marker := self._markers.get(name):
            marker.update(record.state is not PairState.SMPL or bool(record.rolled_back))

    def _on_replica_changed(self, replica: Replica) -> None:
        self._update_marker(replica.identity.name, replica.record)
        self._on_changed(replica)

    def _verify_backing_store(
        self, array: ArrayConfig, config: VolumeConfig, pair: PairConfig, volume: Volume, record: PairRecord
    ) -> tuple[PairRecord, PairParameters]:
        """Return the pair's record and current parameters.

        If the backing store was replaced, or was modified while the array was stopped, the returned record marks the
        local replica as rolled back.
        """
        parameters = configured_parameters(array, pair, config, persistent_volume_id(volume), volume.size_bytes)
        stored = self._stored_pairs.get(pair.name)
        is_replaced = stored is not None and stored.parameters.volume not in ("", parameters.volume)
        if (is_replaced or pair.name in self._changed_offline) and array.serial not in record.rolled_back:
            record = with_rolled_back(record, array.serial)
            log.error(
                "pair %s: %s %s; the replica rejects host I/O until you choose the resync source (see pairctl status)",
                pair.name,
                config.remote_url or base_directory(array) / (config.file or ""),
                "is a copy or a different file, not the one that the pair was created with"
                if is_replaced
                else "was modified or restored from a backup while the array was stopped",
            )
        return record, parameters

    async def grow(self, control: PairControl, volume: BackingStore, size_bytes: int) -> None:
        """Extend the bitmap file of a pair, and then its local ``volume``, to ``size_bytes``. Raises UserError."""
        await self._bitmaps[control.replica.identity.name].reserve_in_thread(size_bytes)
        await control.growth.grow_volume(lambda: volume.grow(size_bytes))

    def close_bitmap(self, pair_name: str) -> None:
        """Close the bitmap file of a pair that has been detached."""
        self._bitmaps.pop(pair_name).close()
        self._markers.pop(pair_name, None)

    def close(self) -> None:
        """Close the bitmap files of all pairs."""
        for bitmap in self._bitmaps.values():
            bitmap.close()
