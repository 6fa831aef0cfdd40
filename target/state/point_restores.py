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

    async def delete(self, volumes: Iterable[str]) -> None:
        if names := [each for each in volumes if each in self.by_volume]:
            await self._store.save_point_restores(dict.fromkeys(names))
            self.by_volume = {name: each for name, each in self.by_volume.items() if name not in names}
