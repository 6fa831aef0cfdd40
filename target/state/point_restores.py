"""The volumes whose restore from a recovery point has not finished, and which therefore serve no host. [IO]"""

from collections.abc import Iterable, Mapping

from storage_model.snapshot import PointRestore
from target.state.metadata_store import MetadataStore


class PointRestores:
    """The ``PointRestore`` of each such volume. The constructor raises UserError, and the changes MediumFailure.

    If a change fails, its volumes count as unfinished, because the save may have reached the disk.
    """

    def __init__(self, store: MetadataStore) -> None:
        self._store = store
        self.by_volume = store.load_point_restores()

    async def save(self, restores: Mapping[str, PointRestore]) -> None:
        self.by_volume = self.by_volume | dict(restores)
        await self._store.save_point_restores(restores)

    async def follow(self, volume_id: str, name: str) -> None:
        """Move the restore of the store ``volume_id`` to the volume ``name``, unless that has one."""
        old_name = next((key for key, each in self.by_volume.items() if each.volume_id == volume_id), None)
        if volume_id and old_name is not None and name not in self.by_volume:
            await self._store.save_point_restores({old_name: None, name: self.by_volume[old_name]})
            self.by_volume = {name if key == old_name else key: each for key, each in self.by_volume.items()}

    async def delete(self, volumes: Iterable[str]) -> None:
        if names := [each for each in volumes if each in self.by_volume]:
            await self._store.save_point_restores(dict.fromkeys(names))
            self.by_volume = {name: each for name, each in self.by_volume.items() if name not in names}
