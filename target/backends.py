"""Where the volumes of an array are kept: how each kind is opened, and what all kinds are asked. [IO]"""

from pathlib import Path
from typing import TypeAlias

from storage_model.errors import UserError
from storage_model.volume import Volume
from target.ceph.gateway import Gateway
from target.ceph.gateway_unit import GatewayUnit
from target.ceph.rbd_image import ImageName
from target.ceph.rbd_volume import RbdVolume
from target.ceph.record import Member
from target.configuration.config import ArrayConfig
from target.configuration.portals import all_portal_groups
from target.configuration.volume_files import base_directory
from target.configuration.volumes import VolumeConfig
from target.scsi.device_server import DeviceServer
from target.scsi.unit.logical_unit import LogicalUnit
from target.volumes.block_device import is_block_device
from target.volumes.device_volume import DeviceVolume
from target.volumes.encrypted_volume import EncryptedVolume, KeyFile, MemoryKey, check_has_no_key
from target.volumes.file_volume import FileVolume
from target.volumes.memory_volume import MemoryVolume
from target.volumes.nbd_volume import NbdVolume
from target.volumes.network_volume import REQUEST_TIMEOUT_SECONDS, NetworkVolume
from target.volumes.unflushed_writes import UnflushedWrites
from target.volumes.volume_identity import generate_volume_id

BackingStore: TypeAlias = FileVolume | MemoryVolume | NbdVolume | RbdVolume


class Backends:
    """Opens the media of one array."""

    def __init__(self) -> None:
        self._keys: dict[str, KeyFile | MemoryKey] = {}
        self._lost_writes: dict[Path, UnflushedWrites] = {}
        self._gateways: dict[BackingStore, Gateway] = {}

    async def open(self, config: VolumeConfig, array: ArrayConfig) -> BackingStore:
        """Raises UserError."""
        if (
            config.remote_url is not None
            and [each.remote_url for each in array.volumes if each.ceph_conf == config.ceph_conf].count(
                config.remote_url
            )
            > 1
        ):
            raise UserError(f"{array.source}: {config.remote_url} is used twice")
        if config.rbd is not None:
            return await self._open_image(config, array)
        if config.nbd is not None:
            return await NbdVolume.open(config.nbd, config.block_length, array.serial, read_only=config.write_protected)
        if config.file is not None:
            return self._open_file(config, base_directory(array) / config.file)
        assert config.size_bytes is not None, "the configuration gives a volume in memory its size"
        if config.encrypted:
            self._keys[config.name] = MemoryKey()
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
        volume.unflushed = self._lost_writes.pop(volume.path.resolve(), volume.unflushed)
        return volume

    async def _open_image(self, config: VolumeConfig, array: ArrayConfig) -> RbdVolume:
        assert config.rbd is not None
        name = ImageName(
            config.rbd, config.ceph_conf and str(Path(array.source).parent / config.ceph_conf), config.ceph_user
        )
        terms = {
            "write_protected": config.write_protected,
            "physical": config.physical_block_length or config.block_length,
        }
        member = Member(
            array.serial, [group.tag for group in all_portal_groups(array.portals, array.portal_groups)], terms
        )
        gateway = await Gateway.open(name, member, config.block_length, paired=array.is_paired(config))
        if not array.is_paired(config):
            self._gateways[gateway.volume] = gateway
        return gateway.volume

    def attach(self, unit: LogicalUnit, medium: BackingStore, server: DeviceServer) -> None:
        """Make the unit one with those of the medium's other gateways, if it can have any."""
        if gateway := self._gateways.pop(medium, None):
            GatewayUnit(gateway, server, unit)

    def wrap_volume(self, name: str, medium: Volume, *, encrypted: bool = False) -> Volume:
        """The volume of that name, as hosts see it without a pair."""
        if encrypted:
            assert isinstance(medium, FileVolume | MemoryVolume)
            return EncryptedVolume(medium, self._keys[name])
        return DeviceVolume(medium) if isinstance(medium, FileVolume) and is_block_device(medium.path) else medium

    def on_closed(self, medium: BackingStore) -> None:
        """Remember what its disk could not keep, in case a reload brings the volume back."""
        if isinstance(medium, FileVolume) and medium.has_lost_writes:
            self._lost_writes[medium.path.resolve()] = medium.unflushed


def persistent_volume_id(medium: Volume) -> str:
    """What it is known by over a restart; "" for one in memory."""
    return medium.volume_id if isinstance(medium, FileVolume | NetworkVolume) else ""


def get_volume_id(medium: BackingStore) -> str:
    """What is in memory is new with each start, and so is its identity: hosts must not take it for the old one."""
    return persistent_volume_id(medium) or generate_volume_id()


def is_stalled(medium: Volume) -> bool:
    """True while its disk does not answer."""
    return isinstance(medium, FileVolume | NetworkVolume) and medium.is_stalled


def set_paired(medium: Volume, paired: bool) -> None:
    """A pair has its own rules for a disk that does not answer."""
    if isinstance(medium, NetworkVolume):
        medium.timeout_seconds = None if paired else REQUEST_TIMEOUT_SECONDS


def backing_size_bytes(medium: BackingStore, config: VolumeConfig) -> int:
    """How large it is where it is kept, which may be more than is served."""
    if isinstance(medium, NetworkVolume):
        return medium.backing_bytes
    if not isinstance(medium, FileVolume):
        return medium.size_bytes
    if config.size_bytes is not None and is_block_device(medium.path):
        return min(medium.file_bytes(), config.size_bytes)  # a volume may be smaller than its device
    return medium.file_bytes()
