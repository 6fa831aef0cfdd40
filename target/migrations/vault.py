"""The conversion of the vault that had no format number. [IO]

That vault is a part of a state directory of format 4 (``vault_snapshots``). :func:`convert_vault` takes it out:

1. Write the recovery points to a temporary directory. Nothing else has changed so far, so the old release still runs.
2. Convert the settings. The old release no longer starts, so it adds no point that the new directory would lack.
3. Rename the directory to ``vault``. From now on, that has the recovery points.
4. Delete the files of the vault volumes, their rows, and last their drop-ins, which show that work remains.
"""

import json
import logging
import os
import re
import shutil
import sqlite3
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from storage_model.errors import UserError, fix_for_file
from storage_model.options.sizes import format_bytes
from storage_model.process.atomic_files import sync_parent_directory, write_atomically
from storage_model.shell import format_command
from target.migrations.vault_packs import PlannedFiles, Progress, list_points, plan_files
from target.migrations.vault_snapshots import METADATA_FILE, VaultVolume, list_vault_volumes, read_catalog

log = logging.getLogger("pairvol.backup")

_DIRECTORY = "vault"
_TEMPORARY_DIRECTORY = ".vault.new"
_SETTINGS_FILE = "secrets/vault.json"
_OVERLAY_HEADER_BYTES = 512
_REGION_BYTES = 64 << 10
_PERIODS = {"s": "seconds", "min": "minutes", "h": "hours", "d": "days", "w": "weeks", "mo": "months", "y": "years"}


def read_unnumbered_vault(state_dir: Path) -> PlannedFiles | None:
    """Return the directory that the unnumbered vault in ``state_dir`` would become, or None if there is no such vault.

    This reads all data of the vault, and changes nothing. Blocks, and raises UserError.
    """
    with _explaining_errors(state_dir):
        return plan_files(state_dir) if list_vault_volumes(state_dir) and not _is_converted(state_dir) else None


def check_vault(state_dir: Path) -> None:
    """Raise UserError if :func:`convert_vault` would refuse. This reads all data of such a vault, and blocks."""
    with _explaining_errors(state_dir):
        if list_vault_volumes(state_dir) and not _is_converted(state_dir):
            _plan_points(state_dir)


def convert_vault(state_dir: Path) -> None:
    """Convert the unnumbered vault, if any, in a state directory. It can be repeated. Blocks, and raises UserError.

    Afterwards, no drop-in has the key ``backup``, and no snapshot is a recovery point. The caller holds the lock of the
    directory, and has not changed anything else in it.
    """
    with _explaining_errors(state_dir):
        volumes = list_vault_volumes(state_dir)
        if volumes and not _is_converted(state_dir):
            _write_points(state_dir)
            _convert_settings(state_dir)
            (state_dir / _TEMPORARY_DIRECTORY).rename(state_dir / _DIRECTORY)
        else:
            _convert_settings(state_dir)

        if volumes:
            sync_parent_directory(state_dir / _DIRECTORY)
            _remove_volumes(state_dir, volumes)


@contextmanager
def _explaining_errors(state_dir: Path) -> Iterator[None]:
    problem = f"cannot convert the vault in {state_dir}, which an earlier version has written"
    try:
        yield
    except OSError as error:
        cause = f"{error.filename}: {error.strerror}" if error.filename else error.strerror
        raise UserError(f"{problem}: {cause}; nothing is lost", fix=fix_for_file(error)) from None
    except sqlite3.Error as error:
        fix = "check the free space and the disk, or restore the file from a backup"
        raise UserError(f"{problem}: {METADATA_FILE}: {error}; nothing is lost", fix=fix) from None
    except ValueError, KeyError, TypeError:  # the message could quote the vault's secret
        fix = f"restore config.d, {METADATA_FILE} and {_SETTINGS_FILE} from a backup"
        raise UserError(f"{problem}: a record is damaged", fix=fix) from None


def _is_converted(state_dir: Path) -> bool:
    """Return True if the directory ``vault`` has all recovery points that the database has."""
    backups = list_points(read_catalog(state_dir)[1])
    manifests = (f"{backup}/points/{name}.a" for backup, points in backups.items() for name in points)
    return all((state_dir / _DIRECTORY / each).exists() for each in manifests)


def _plan_points(state_dir: Path) -> PlannedFiles:
    if os.path.lexists(state_dir / _DIRECTORY):
        raise UserError(f"{state_dir / _DIRECTORY} exists, but the vault now needs that name", fix="rename it")

    files = plan_files(state_dir)
    for error in files.errors:  # the error may be temporary, so it must not become a loss
        raise UserError(
            f"cannot convert the vault in {state_dir}: {error.filename}: {error.strerror}; nothing was changed",
            fix="make that file readable again; to give up its data, put an empty file in its place",
        )
    _check_space(state_dir, files.size_bytes)
    return files


def _write_points(state_dir: Path) -> None:
    temporary = state_dir / _TEMPORARY_DIRECTORY
    with suppress(FileNotFoundError):
        shutil.rmtree(temporary)

    log.info("vault: converting the recovery points of an earlier version; this reads all of their data twice")
    files = _plan_points(state_dir)
    try:
        _write_files(temporary, files)
    except OSError:
        shutil.rmtree(temporary, ignore_errors=True)  # the old release needs that space
        raise

    for record in read_catalog(state_dir)[1]:
        if record["export"]:
            text = "vault: the export of recovery point %s of %s ends; the point is held"
            log.warning(text, record["name"], record["point"]["volume"])


def _check_space(state_dir: Path, needed_bytes: int) -> None:
    if needed_bytes > (free_bytes := shutil.disk_usage(state_dir).free):
        restore = format_command("pairvol backup restore NAME POINT --vault {}", str(state_dir.absolute()))
        raise UserError(
            f"the vault in {state_dir} is from an earlier version, and its conversion needs"
            f" {format_bytes(needed_bytes)} for a while, but only {format_bytes(free_bytes)} are free; nothing was"
            " changed",
            fix=f"free some space; until then, another array on this machine can run {restore}",
        )


def _write_files(directory: Path, files: PlannedFiles) -> None:
    progress = Progress(f"vault: writing {format_bytes(files.size_bytes)} in the new format")
    paths = [Path(each) for each in (*files.data, *files.metadata)]
    for parent in sorted({each for path in paths for each in path.parents}):
        (directory / parent).mkdir(0o700)
        sync_parent_directory(directory / parent)

    for path, places in files.data.items():
        with write_atomically(directory / path) as file:
            for place in places:
                file.write(place.read())
                progress.add_region()
    for path, content in files.metadata.items():
        with write_atomically(directory / path) as file:
            file.write(content)


def _convert_settings(state_dir: Path) -> None:
    """Parse the retention, and give the one secret to the first source, so that its token stays valid."""
    path = state_dir / _SETTINGS_FILE
    if not path.exists() or "keep" not in (settings := json.loads(path.read_bytes())):
        return

    keep = {_PERIODS[unit]: int(count) for count, unit in re.findall("([0-9]+)([a-z]+)", settings.pop("keep"))}
    settings["rules"] = {"keep": keep}
    settings["sources"] = {"default": {"secret": settings.pop("secret")}}
    with write_atomically(path) as file:
        file.write(json.dumps(settings, separators=(",", ":")).encode())


def _remove_volumes(state_dir: Path, volumes: Mapping[str, VaultVolume]) -> None:
    # The files go first, because the database may need their space.
    for volume in volumes.values():
        with suppress(FileNotFoundError):
            shutil.rmtree(volume.side_files)
        _unlink([Path(f"{volume.file}.identity"), Path(f"{volume.file}.atomic-write"), volume.file])

    with closing(sqlite3.connect(state_dir / METADATA_FILE)) as database:
        database.execute("PRAGMA synchronous = FULL")
        with database:
            forget_vault_volumes(database, state_dir)

    _unlink(each.drop_in for each in volumes.values())


def forget_vault_volumes(database: sqlite3.Connection, state_dir: Path) -> None:
    """Delete the rows of the vault volumes of ``state_dir`` from its database, or from a copy.

    Raises OSError, or UserError if a host has changed an export, because a vault now has no place for those changes.
    """
    volumes = list_vault_volumes(state_dir).values()
    for volume in volumes:
        _check_exports_are_unchanged(database, volume)
    if volumes:
        database.execute("DELETE FROM snapshot WHERE json_extract(record, '$.kind') = 'recovery point'")
    for volume in volumes:
        database.execute("DELETE FROM closed_volume WHERE name = ?", (volume.name,))
        for file, volume_id in database.execute("SELECT file, volume_id FROM volume_file").fetchall():
            if Path(file).name == volume.file.name:
                database.execute("DELETE FROM volume_stamp WHERE volume_id = ?", (volume_id,))
                database.execute("DELETE FROM volume_file WHERE file = ?", (file,))


def _check_exports_are_unchanged(database: sqlite3.Connection, volume: VaultVolume) -> None:
    for (text,) in database.execute("SELECT record FROM snapshot WHERE volume = ?", (volume.name,)).fetchall():
        record = json.loads(text)
        for overlay in volume.side_files.glob(f"*.{record['number']}.overlay") if record["export"] else ():
            with overlay.open("rb") as file:
                file.seek(_OVERLAY_HEADER_BYTES)
                changed_regions = file.read(-(-record["size_bytes"] // _REGION_BYTES))
            if any(changed_regions):
                raise UserError(
                    f"cannot convert the vault: a host has written to its export of point {record['name']}; nothing"
                    " was changed",
                    fix=format_command("copy those changes with the earlier version, or discard them: rm {}", overlay),
                )


def _unlink(paths: Iterable[Path]) -> None:
    for path in paths:
        path.unlink(missing_ok=True)
        sync_parent_directory(path)
