"""Where the volumes of an array are kept: how each kind is opened, and what all kinds are asked. [IO]"""

from pathlib import Path
from typing import TypeAlias

from storage_model.errors import UserError
from storage_model.volume import Volume
from target.configuration.config import ArrayConfig
from target.configuration.volume_files import base_directory
from target.configuration.volumes import VolumeConfig
from target.volumes.block_device import is_block_device
from target.volumes.device_volume import DeviceVolume
from target.volumes.encrypted_volume import EncryptedVolume, KeyFile, KeyInMemory, check_has_no_key
from target.volumes.file_volume import FileVolume
from target.volumes.memory_volume import MemoryVolume
from target.volumes.unflushed_writes import UnflushedWrites
from target.volumes.volume_identity import draw_identity

Medium: TypeAlias = FileVolume | MemoryVolume


class Media:
    """Opens the media of one array."""

    def __init__(self) -> None:
        self._keys: dict[str, KeyFile | KeyInMemory] = {}
        self._lossy: dict[Path, UnflushedWrites] = {}

    async def open(self, config: VolumeConfig, array: ArrayConfig) -> Medium:
        """Raises UserError."""
        if config.file is not None:
            return self._open_file(config, base_directory(array) / config.file)
        assert config.size_bytes is not None, "the configuration gives a volume in memory its size"
        if config.encrypted:
            self._keys[config.name] = KeyInMemory()
        return MemoryVolume(config.size_bytes, config.block_length)

    def _open_file(self, config: VolumeConfig, path: Path) -> FileVolume:
        if config.encrypted and is_block_device(path):
            raise UserError(f"volume {config.name}: block device {config.file} has no place for a key beside it")
        if config.encrypted:  # first: a file that is there without its key stays as it is
            self._keys[config.name] = KeyFile.open(path)
        else:
            check_has_no_key(path)
        volume = FileVolume.open(
            path,
            config.size_bytes,
            config.block_length,
            create=config.size_bytes is not None,
            read_only=config.write_protected,
            thin=config.thin,
        )
        volume.unflushed = self._lossy.pop(volume.path.resolve(), volume.unflushed)
        return volume

    def served(self, name: str, medium: Volume, *, encrypted: bool = False) -> Volume:
        """The volume of that name, as hosts see it without a pair."""
        if encrypted:
            assert isinstance(medium, FileVolume | MemoryVolume)
            return EncryptedVolume(medium, self._keys[name])
        return DeviceVolume(medium) if isinstance(medium, FileVolume) and is_block_device(medium.path) else medium

    def closed(self, medium: Medium) -> None:
        """Remember what its disk could not keep, in case a reload brings the volume back."""
        if isinstance(medium, FileVolume) and medium.has_lost:
            self._lossy[medium.path.resolve()] = medium.unflushed


def lasting_identity(medium: Volume) -> str:
    """What it is known by over a restart; "" for one in memory."""
    return medium.identity if isinstance(medium, FileVolume) else ""


def identity_of(medium: Medium) -> str:
    """What is in memory is new with each start, and so is its identity: hosts must not take it for the old one."""
    return lasting_identity(medium) or draw_identity()


def hangs(medium: Volume) -> bool:
    """True while its disk does not answer."""
    return isinstance(medium, FileVolume) and medium.hangs


def stored_bytes(medium: Medium, config: VolumeConfig) -> int:
    """How large it is where it is kept, which may be more than is served."""
    if not isinstance(medium, FileVolume):
        return medium.size_bytes
    if config.size_bytes is not None and is_block_device(medium.path):
        return min(medium.file_bytes(), config.size_bytes)  # a volume may be smaller than its device
    return medium.file_bytes()
