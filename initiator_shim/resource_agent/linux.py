"""The disks of a Linux host: SCSI commands by SG_IO, and the paths of multipath maps. [IO]

The commands use the kernel's own iSCSI sessions, because a registration is valid only for the session that made it.
"""

import contextlib
import ctypes
import fcntl
import os
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from initiator_shim.resource_agent.ownership import DataVolume, DiskError, DiskReserved, NoSession
from storage_model.shell import format_command
from storage_model.standards.scsi_sense_codes import SenseKey, format_sense
from storage_model.standards.scsi_task import ScsiStatus

_COMMAND_TIMEOUT_MS = 30_000
_MAX_UNIT_ATTENTIONS = 16
_SENSE_BYTES = 32
_DESCRIPTOR_SENSE = 0x72

# From <scsi/sg.h>
_SG_IO = 0x2285
_SG_DXFER_TO_DEV = -2
_SG_DXFER_FROM_DEV = -3
_SG_SCSI_RESET = 0x2284
_SG_SCSI_RESET_DEVICE = 0x001
_SG_SCSI_RESET_NO_ESCALATE = 0x100


class _SgIoHeader(ctypes.Structure):
    _fields_ = (
        ("interface_id", ctypes.c_int),
        ("dxfer_direction", ctypes.c_int),
        ("cmd_len", ctypes.c_ubyte),
        ("mx_sb_len", ctypes.c_ubyte),
        ("iovec_count", ctypes.c_ushort),
        ("dxfer_len", ctypes.c_uint),
        ("dxferp", ctypes.c_void_p),
        ("cmdp", ctypes.c_char_p),
        ("sbp", ctypes.c_void_p),
        ("timeout", ctypes.c_uint),
        ("flags", ctypes.c_uint),
        ("pack_id", ctypes.c_int),
        ("usr_ptr", ctypes.c_void_p),
        ("status", ctypes.c_ubyte),
        ("masked_status", ctypes.c_ubyte),
        ("msg_status", ctypes.c_ubyte),
        ("sb_len_wr", ctypes.c_ubyte),
        ("host_status", ctypes.c_ushort),
        ("driver_status", ctypes.c_ushort),
        ("resid", ctypes.c_int),
        ("duration", ctypes.c_uint),
        ("info", ctypes.c_uint),
    )


class LinuxDisk(NamedTuple):
    """A SCSI disk such as /dev/sda. Each command opens it again, because a new login can rename the device."""

    path: Path

    @property
    def nexus(self) -> str:
        """A name for the iSCSI session and the LUN. Like a registration, it survives a reconnect."""
        device = (_find_sysfs(self.path) / "device").resolve()
        return f"{device.parents[1].name}/{device.name}"

    @property
    def is_online(self) -> bool:
        return (_find_sysfs(self.path) / "device/state").read_text().strip() == "running"

    @property
    def is_in_map(self) -> bool:
        return any(_find_sysfs(self.path).glob("holders/*"))

    def execute(self, cdb: bytes, data_out: bytes = b"", data_in_length: int = 0) -> bytes:
        """Execute a command, repeating it after unit attentions, and return its data. Raises DiskError."""
        data = ctypes.create_string_buffer(data_out, len(data_out) or data_in_length)
        sense = ctypes.create_string_buffer(_SENSE_BYTES)
        header = _SgIoHeader(
            interface_id=ord("S"),
            dxfer_direction=_SG_DXFER_TO_DEV if data_out else _SG_DXFER_FROM_DEV,
            cmd_len=len(cdb),
            mx_sb_len=len(sense),
            dxfer_len=len(data),
            dxferp=ctypes.addressof(data),
            cmdp=cdb,
            sbp=ctypes.addressof(sense),
            timeout=_COMMAND_TIMEOUT_MS,
        )

        for _ in range(_MAX_UNIT_ATTENTIONS):
            self._ioctl(_SG_IO, header)
            if header.status != ScsiStatus.CHECK_CONDITION or _parse_sense(sense.raw)[0] != SenseKey.UNIT_ATTENTION:
                break

        if header.status == ScsiStatus.RESERVATION_CONFLICT:
            raise DiskReserved(f"RESERVATION CONFLICT at {self.path}")
        if header.status == ScsiStatus.CHECK_CONDITION:
            raise DiskError(f"{format_sense(*_parse_sense(sense.raw))} at {self.path}; see pairvol health")
        if header.status != ScsiStatus.GOOD:
            raise DiskError(f"SCSI status {header.status:02X}h at {self.path}")
        if header.host_status:
            raise NoSession(f"the iSCSI session has failed (host status {header.host_status:02X}h) at {self.path}")
        return data.raw

    def reset(self) -> None:
        """Send LOGICAL UNIT RESET. Raises DiskError."""
        self._ioctl(_SG_SCSI_RESET, ctypes.c_int(_SG_SCSI_RESET_DEVICE | _SG_SCSI_RESET_NO_ESCALATE))

    def _ioctl(self, request: int, argument: _SgIoHeader | ctypes.c_int) -> None:
        try:
            descriptor = os.open(self.path, os.O_RDONLY | os.O_NONBLOCK)  # udev rescans a disk after a writable open
            try:
                fcntl.ioctl(descriptor, request, argument)
            finally:
                os.close(descriptor)
        except OSError as error:
            raise NoSession(f"{error.strerror}: {self.path}") from None


def find_disk(portal: str, lun: str, by_path: Path = Path("/dev/disk/by-path")) -> LinuxDisk:
    """Return the disk at ``lun`` of the session with ``portal``, whatever its target name. Raises DiskError."""
    paths = list(by_path.glob(f"ip-{portal}-iscsi-*-lun-{lun}"))
    if not paths:
        raise NoSession(f"this node has no LUN {lun} at {portal}")
    if len(paths) > 1:
        command = format_command("iscsiadm -m node -T TARGET -p {} --logout", portal)
        raise DiskError(
            f"this node is logged in to several targets at {portal}; remove the old one with {command}, and again"
            " with -o delete"
        )
    return LinuxDisk(paths[0])


def is_listening(portal: str) -> bool:
    """Return True if a program accepts connections at ``portal``, which is HOST:PORT."""
    host, _, port = portal.rpartition(":")
    try:
        socket.create_connection((host.strip("[]"), int(port)), timeout=1).close()
    except (OSError, ValueError, OverflowError):
        return False
    return True


def find_paths(multipath_map: Path, quorum: LinuxDisk) -> DataVolume:
    """Return the paths of a map. The path through the shim shares its session with ``quorum``. Raises DiskError."""
    paths = [Path("/dev", slave.name) for slave in _find_sysfs(multipath_map).glob("slaves/*")]
    for path in paths:
        if _find_target(path) == _find_target(quorum.path):
            others = [LinuxDisk(other) for other in paths if other != path]
            return DataVolume(str(multipath_map), LinuxDisk(path), others)
    raise DiskError(f"{multipath_map} is not a multipath map with a path through the shim; see multipath -ll")


def list_disks(multipath_map: Path) -> list[LinuxDisk]:
    """Return all paths to the volume of a map, including those that are not in the map. Raises DiskError."""
    wwids = {_read_wwid(slave) for slave in _find_sysfs(multipath_map).glob("slaves/*")} - {None}
    return [LinuxDisk(Path("/dev", disk.name)) for disk in Path("/sys/block").glob("sd*") if _read_wwid(disk) in wwids]


@contextlib.contextmanager
def hold_unused(device: Path) -> Iterator[None]:
    """Keep file systems and maps off a device. Raises DiskError if one has it, and could thus have writes queued."""
    try:
        descriptor = os.open(device, os.O_RDONLY | os.O_EXCL)
    except OSError as error:
        raise DiskError(f"unmount it, and deactivate the devices on it: {error.strerror}: {device}") from None
    try:
        yield
    finally:
        os.close(descriptor)


def check_unused(multipath_map: Path) -> None:
    """Raise DiskError if a file system or another device holds the map."""
    with hold_unused(multipath_map):
        pass


def set_queueing(multipath_map: Path, *, is_enabled: bool) -> None:
    """Restore the map's ``no_path_retry`` setting, or make I/O without a usable path fail."""
    _run_multipathd("restorequeueing" if is_enabled else "disablequeueing", "map", multipath_map.name)


def add_to_map(disk: LinuxDisk) -> None:
    if not disk.is_in_map:
        _run_multipathd("add", "path", disk.path.name)


def remove_from_map(disk: LinuxDisk) -> None:
    if disk.is_in_map:
        _run_multipathd("del", "path", disk.path.name)


def _run_multipathd(*arguments: str) -> None:
    """Send a command to multipathd. Errors are only printed."""
    subprocess.run(["/sbin/multipathd", *arguments], check=False)  # noqa: S603 - a fixed program, without a shell


def _read_wwid(sysfs: Path) -> bytes | None:
    try:
        return (sysfs / "device/wwid").read_bytes()
    except OSError:
        return None


def _find_sysfs(device: Path) -> Path:
    try:
        number = device.stat().st_rdev
    except OSError as error:
        raise DiskError(f"check the name and the login: {error.strerror}: {device}") from None
    return Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}")


def _find_target(disk: Path) -> Path:
    """Return the sysfs directory of the disk's SCSI target, of which each iSCSI session has one."""
    return (_find_sysfs(disk) / "device").resolve().parent


def _parse_sense(sense: bytes) -> tuple[int, int]:
    """Return the sense key, and the ASC and ASCQ as one number."""
    if sense[0] & 0x7F >= _DESCRIPTOR_SENSE:
        return sense[1] & 0x0F, int.from_bytes(sense[2:4])
    return sense[2] & 0x0F, int.from_bytes(sense[12:14])
