"""The files that management commands write in a state directory: site record, catalog, secrets, LUN history. [IO]"""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from storage_model.errors import UserError, fix_for_file
from storage_model.formats import Stored, decode_json, encode_json
from storage_model.process.atomic_files import sync_parent_directory, write_atomically
from storage_model.process.locations import SECRETS_DIRECTORY, SITE_RECORD_FILE
from target.catalog.versions import CatalogVersion
from target.configuration.lun_history import LunHistory
from target.configuration.site_record import SiteRecord
from target.migrations.state.conversion import StateConversion
from target.state.reserve import fill_reserve, write_with_reserve

CATALOG_FILE = "catalog.json"
"""The stored version of the catalog. It is in the directory of secrets, because it has the hosts' CHAP secrets."""
LUN_HISTORY_FILE = "luns.json"
SETTINGS_FILE = "settings.toml"
"""The hand-written configuration of an array that starts without ``--config`` and ``--volume``."""
_FILE_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.:-]{0,240}")


class SiteFiles:
    """The generated files of ``state_dir``. Methods block, and raise UserError.

    Each file is replaced atomically and durably, on a full disk too. With a ``conversion`` that is not committed, reads
    return the files as it would leave them.
    """

    def __init__(self, state_dir: Path, conversion: StateConversion | None = None) -> None:
        self.state_dir = state_dir
        self._conversion = conversion

    def load_record(self) -> SiteRecord:
        """Return the site record, which is empty before the first command."""
        return self.load(SiteRecord, SITE_RECORD_FILE, "restore it from a backup, or see pairvol site replace --help")

    def save_record(self, record: SiteRecord) -> None:
        self.write_secret(SITE_RECORD_FILE, record.encode().encode())

    def load_catalog(self) -> CatalogVersion:
        """Return the stored version of the catalog, which is empty before the first change."""
        fix = "restore it from a backup, or delete it if the other site has the catalog"
        return self.load(CatalogVersion, CATALOG_FILE, fix)

    def save_catalog(self, version: CatalogVersion) -> None:
        self.write_secret(CATALOG_FILE, version.encode().encode())

    def load[StoredT: Stored](self, kind: type[StoredT], name: str, fix: str) -> StoredT:
        """Return the record in the secret file ``name``, or an empty one. ``fix`` is the advice for a damaged file."""
        try:
            return kind.decode(self.read_secret(name) or "{}")
        except ValueError:  # its message could quote a secret
            raise UserError(f"{self.state_dir / SECRETS_DIRECTORY / name} is damaged", fix=fix) from None

    def read_secret(self, name: str) -> bytes | None:
        """Return the contents of a file in ``secrets``, or None if it does not exist."""
        return self._read(f"{SECRETS_DIRECTORY}/{name}")

    def read_settings(self) -> bytes | None:
        """Return the contents of ``SETTINGS_FILE``, or None if it does not exist."""
        return self._read(SETTINGS_FILE)

    def _read(self, name: str) -> bytes | None:
        path = self.state_dir / name
        try:
            return path.read_bytes() if self._conversion is None else self._conversion.read(name)
        except FileNotFoundError, NotADirectoryError:
            return None
        except OSError as error:
            raise UserError(f"{path}: {error.strerror}", fix=fix_for_file(error)) from None

    def write_secret(self, name: str, data: bytes | None) -> None:
        """Write the secret file ``name``, or remove it if ``data`` is None. Raises UserError."""
        self._replace_file(self.state_dir / SECRETS_DIRECTORY, name, data)

    def read_lun_history(self) -> LunHistory:
        """Return the stored LUN history, which is empty in a new state directory."""
        data = self._read(LUN_HISTORY_FILE)
        try:
            return () if data is None else decode_json(LunHistory, data)
        except ValueError:
            fix = "set lun for each configured volume, and delete this file"
            raise UserError(f"{self.state_dir / LUN_HISTORY_FILE}: damaged", fix=fix) from None

    def write_lun_history(self, history: LunHistory) -> None:
        self._replace_file(self.state_dir, LUN_HISTORY_FILE, encode_json(history))

    def give_to_owner(self, descriptor: int) -> None:
        """If root writes to the directory of an array that runs as another user, let that user own an open file."""
        if owner := self._find_other_owner():
            os.fchown(descriptor, owner.st_uid, owner.st_gid)

    def _find_other_owner(self) -> os.stat_result | None:
        """Return the status of the state directory if this process is root, and another user owns it."""
        if os.geteuid() != 0:
            return None
        status = self.state_dir.stat()
        return status if status.st_uid != 0 else None

    @contextmanager
    def _open_directory(self, directory: Path) -> Iterator[int]:
        """Create ``directory`` if needed, and yield its descriptor. Raises OSError.

        Another owner could redirect the writes of root with a symbolic link, also one that appears after a check.
        """
        if not directory.is_dir():
            directory.mkdir(mode=0o700)
            sync_parent_directory(directory)
        no_follow = os.O_NOFOLLOW if directory != self.state_dir and self._find_other_owner() else 0
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC | no_follow)
        try:
            self.give_to_owner(descriptor)
            yield descriptor
        finally:
            os.close(descriptor)

    def _replace_file(self, directory: Path, name: str, data: bytes | None) -> None:
        if not _FILE_NAME.fullmatch(name):
            raise UserError(f"{name!r} is not a valid name", fix="use letters, digits, '_', '-' and '.'")
        fill_reserve(self.state_dir)  # with the space that has been freed since the last write
        try:
            write_with_reserve(self.state_dir, partial(self._write_file, directory, name, data))
        except OSError as error:
            raise UserError(f"cannot write {directory / name}: {error.strerror}", fix=fix_for_file(error)) from None

    def _write_file(self, directory: Path, name: str, data: bytes | None) -> None:
        """Durably replace a file, or remove it if ``data`` is None. Raises OSError."""
        with self._open_directory(directory) as parent:
            if data is None:
                with suppress(FileNotFoundError):
                    os.unlink(name, dir_fd=parent)
                os.fsync(parent)
                return

            with write_atomically(directory / name, directory=parent) as file:
                self.give_to_owner(file.fileno())
                file.write(data)
