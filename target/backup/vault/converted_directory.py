"""The directory that the vault of an earlier release would become, which is read without a conversion. [IO]"""

from collections.abc import Sequence
from pathlib import Path

from target.backup.vault.directory import VaultDirectory
from target.backup.vault.files import Place
from target.migrations.vault_packs import PlannedFiles


class ConvertedDirectory(VaultDirectory):
    """The read-only ``VaultFiles`` with the ``files`` that were planned for the state directory ``path``."""

    def __init__(self, path: Path, files: PlannedFiles) -> None:
        super().__init__(path, is_writable=False)
        self._planned = files

    async def list_names(self, directory: str) -> list[str]:
        return self._planned.list_names(directory)

    async def read(self, places: Sequence[Place], *, is_uncached: bool = False) -> list[bytes]:
        return await self.compute(lambda: [self._planned.read(*each) for each in places])
