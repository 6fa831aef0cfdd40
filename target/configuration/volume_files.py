"""Path resolution for volume files, and a check against creating an empty file when the data is elsewhere. [IO]"""

import os
import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from storage_model.errors import UserError
from storage_model.process.locations import SECRETS_DIRECTORY, VAULT_DIRECTORY
from storage_model.shell import format_command
from target.configuration.config import ArrayConfig
from target.configuration.options import parse_volume_option
from target.configuration.volumes import VolumeConfig
from target.volumes.store_access import access_store

_AUTO_NAMED_FILE = re.compile(r"volume[0-9]+\.img")
"""The default file names of ``--volume`` options without ``name=``, as chosen by ``config.assign_default_files``."""


def load_volume_option(text: str, position: int) -> VolumeConfig:
    """Parse a ``--volume`` option, and make its paths absolute. Raises UserError."""
    volume = parse_volume_option(text, position)
    volume = replace(volume, ceph_conf=volume.ceph_conf and os.path.abspath(volume.ceph_conf))
    return volume if volume.file is None else replace(volume, file=os.path.abspath(volume.file))


def base_directory(config: ArrayConfig) -> Path:
    """Return the base of relative volume paths: the state directory if any, else the configuration file's directory."""
    return Path(config.source).parent if config.state_dir is None else Path(config.state_dir)


def check_not_reserved(config: ArrayConfig, volume: str, path: Path) -> None:
    """Raise UserError if ``path`` is among the secrets or the vault's files. The peer can choose it. Blocks."""
    for name in (SECRETS_DIRECTORY, VAULT_DIRECTORY):
        if config.state_dir is not None and path.resolve().is_relative_to(Path(config.state_dir, name).resolve()):
            raise UserError(f"volume {volume}: {path} is in the array's own {name} directory", fix="choose another")


def check_not_misplaced(config: ArrayConfig, volume: VolumeConfig) -> None:
    """Raise UserError if a volume's file is missing and a file that probably holds its data exists elsewhere. Blocks.

    Without this check, the array would create and serve an empty volume. Only a hand-written path can be mistaken.
    """
    base = base_directory(config)
    if volume.is_managed or volume.file is None or config.state_dir is None or os.path.exists(base / volume.file):
        return

    used = {os.path.basename(each.file) for each in config.volumes if each.file is not None}
    for candidate in _candidate_paths(config, volume.file, used):
        if os.path.isfile(candidate):
            command = format_command("touch {}", base / volume.file)
            raise UserError(
                f"volume {volume.name}: {base / volume.file} is missing, but {candidate} exists. To serve the"
                f" existing file, set file={os.path.abspath(candidate)}; to create an empty volume, run {command}"
            )


def _candidate_paths(config: ArrayConfig, file: str, used: set[str]) -> Iterator[Path]:
    base = base_directory(config)
    if _AUTO_NAMED_FILE.fullmatch(file):  # the numbering shifts if a --volume is removed or reordered
        yield from (
            path
            for path in sorted(base.glob("*.img"))
            if _AUTO_NAMED_FILE.fullmatch(path.name) and path.name not in used
        )
    elif not os.path.isabs(file):
        yield Path(config.source).parent / file  # the file's location before a state directory was configured


async def keep_equivalent_paths(old: ArrayConfig, new: ArrayConfig) -> ArrayConfig:
    """Return the configuration ``new``, with a volume's path from ``old`` if both paths name the same file.

    A reload then does not mistake a different spelling of the path for a change of the backing store. Raises
    StoreUnresponsive.
    """
    before = {volume.name: volume.file for volume in old.volumes}
    volumes = [
        replace(volume, file=before[volume.name])
        if await _is_path_alias(old, before.get(volume.name), new, volume.file)
        else volume
        for volume in new.volumes
    ]
    return replace(new, volumes=tuple(volumes))


async def _is_path_alias(old: ArrayConfig, before: str | None, new: ArrayConfig, after: str | None) -> bool:
    if before is None or after is None or before == after:
        return False
    old_path = base_directory(old) / before
    new_path = base_directory(new) / after
    try:
        status = await access_store(old_path, old_path.stat)
        return os.path.samestat(status, await access_store(new_path, new_path.stat))
    except OSError:
        return False
