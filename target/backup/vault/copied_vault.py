"""The recovery points in a directory that is not this array's vault, such as a copy on a read-only disk. [IO]"""

import time
from functools import partial
from pathlib import Path
from typing import Self

from storage_model.errors import UserError
from storage_model.formats import Request
from storage_model.process.locations import VAULT_DIRECTORY
from storage_model.volume import VolumeError
from target.api.command import CommandSpec
from target.backup.model.policy import Rules
from target.backup.vault.converted_directory import ConvertedDirectory
from target.backup.vault.directory import VaultDirectory
from target.backup.vault.vault import Vault
from target.catalog.retention import parse_retention
from target.management.setup.options import DEFAULT_RETENTION
from target.migrations.vault import read_unnumbered_vault
from target.migrations.vault_packs import PlannedFiles


class CopiedVault:
    """The ``VaultAccess`` of a vault's directory, or of the state directory around it. It never changes a file.

    A ``with`` block ends its threads.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._files = VaultDirectory(path, is_writable=False)
        self._vault: Vault | None = None
        self._converted: PlannedFiles | None = None  # it outlasts a ``with`` block, because it takes long to compute

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._files.close()
        self._files = VaultDirectory(self.path, is_writable=False)
        self._vault = None

    async def call[RequestT: Request, ResultT](
        self, spec: CommandSpec[RequestT, ResultT], request: RequestT
    ) -> ResultT:
        try:
            self._vault = self._vault or await self._open()
            return await self._vault.call(spec, request)
        except VolumeError as error:
            raise _explain_unreadable(str(error)) from None

    async def _open(self) -> Vault:
        names = await self._files.list_names("")
        is_backup = "points" in await self._files.list_names(VAULT_DIRECTORY)  # a group may be called vault
        if VAULT_DIRECTORY not in names:
            self._converted = self._converted or await self._files.compute(partial(read_unnumbered_vault, self.path))
        if self._converted is not None:
            self._files.close()
            self._files = ConvertedDirectory(self.path, self._converted)
        elif VAULT_DIRECTORY in names and not is_backup:
            self._files.close()
            self._files = VaultDirectory(self.path / VAULT_DIRECTORY, is_writable=False)
        vault = Vault("directory", self._files, Rules(parse_retention(DEFAULT_RETENTION, "keep")), time.time, str)
        await vault.load()
        if not vault.list_points():
            for error in vault.unreadable.values():
                raise error if isinstance(error, UserError) else _explain_unreadable(str(error))
            fix = "give the state directory of a vault, or the directory vault in it"
            raise UserError(f"--vault {self.path} has no recovery points", fix=fix)
        return vault


def _explain_unreadable(problem: str) -> UserError:
    return UserError(problem, fix="let the array's user read the copy, for example with chown -R pairvol")
