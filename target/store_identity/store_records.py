"""The records by which the next open finds out whether a store was changed, or the state directory restored. [IO]"""

from contextlib import suppress

from target.configuration.pairs import PairConfig
from target.snapshots.change_tracker import ChangeTracker, FullComparison, SavedTracker
from target.snapshots.snapshot_volume import SnapshotVolume
from target.store_identity.interfaces import OpenStore, RecordedStorage
from target.store_identity.verdict import StoreVerdict
from target.volumes.companions.volume_identity import generate_volume_id
from target.volumes.file_volume import FileVolume


class StoreRecords:
    """The stamp, the incarnations, the clean close and the saved change tracker of one open store."""

    def __init__(self, storage: RecordedStorage, backend: OpenStore) -> None:
        self._storage = storage
        self._backend = backend
        self.own_file = None if backend.content is None else backend.regular_file
        """The regular file of the volume, if the array stores its state and no other array may serve that file."""

    async def stamp(self) -> None:
        """Renew the stamp of the file. Raises VolumeError."""
        if (path := self.own_file) is not None and isinstance(store := self._backend.store, FileVolume):
            await self._storage.closed_volumes.stamp(self._backend.volume_id, path, store.file.inode)

    async def settle_mtimes(self) -> None:
        """Let the second pass of a copy with rsync notice the writes so far."""
        if self.own_file is not None:
            await self._storage.closed_volumes.settle(self._backend.volume_id, self.own_file)

    async def start_incarnation(self, own_wwid: str = "") -> None:
        """Record in the volume's file that the WWIDs in any backup of the state are obsolete. Raises MediumFailure.

        A replica and half-restored data have no ``own_wwid``. Without the state directory, they get a random one.
        """
        if (path := self.own_file) is not None and isinstance(store := self._backend.store, FileVolume):
            wwid = own_wwid or generate_volume_id()
            await self._storage.incarnations.start(self._backend.volume_id, wwid, path, store.file.inode)

    async def load_tracker(self, pair: PairConfig | None) -> ChangeTracker | None:
        """Return the tracker of a file that had one. Raises StoreUnresponsive.

        It has the saved changes only if the file is exactly as at its last close.
        """
        storage = self._storage
        volume_id = self._backend.volume_id
        if (path := self.own_file) is None or not storage.closed_volumes.has_tracker(volume_id):
            return None

        saved = await storage.closed_volumes.find_tracker(volume_id, path)
        content = self._backend.content
        has_samples = content is not None and bool(content.samples)
        is_doubted = pair is not None and storage.verifications.get(pair.name).doubted_at is not None

        # If another program may have written the file, the saved changes are incomplete.
        tracker = ChangeTracker(FullComparison.STORE_CHANGED)
        is_unchanged = has_samples and self._backend.verdict is StoreVerdict.SAME and not is_doubted
        if saved is not None and is_unchanged:
            with suppress(ValueError):
                tracker = ChangeTracker.load(SavedTracker.decode(saved))
        return tracker

    async def record_close(self, name: str, snapshot_filter: SnapshotVolume, *, should_save_tracker: bool) -> None:
        """Record the clean close of the volume ``name``, with the file's mtime. Raises VolumeError."""
        closed_volumes = self._storage.closed_volumes
        volume_id = self._backend.volume_id
        await closed_volumes.record(name, volume_id, self._backend.regular_file)

        # Only a file has a ctime that could reveal a later change.
        tracker = snapshot_filter.tracker
        if not should_save_tracker or tracker is None or self.own_file is None:
            return
        if snapshot_filter.has_lost_writes or not snapshot_filter.is_idle:
            return
        if (saved := tracker.save()) is not None:
            await closed_volumes.add_tracker(volume_id, self.own_file, saved.encode())
