"""Block devices as backing stores: LVM volumes, zvols, partitions and loop devices. [IO]"""

import fcntl
import os
import re
import stat
import struct
from collections.abc import Iterator
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from storage_model.errors import UserError
from target.runtime.machine_identity import machine_identity

_BLKSSZGET = 0x1268
"""The ioctl that returns a device's logical block size in bytes (linux/fs.h)."""
_GLOBAL_ID_FILES = ("dm/uuid", "md/uuid", "wwid", "device/wwid")
"""The sysfs files that hold a globally unique device ID. LVM's is in dm/uuid."""
_LOCAL_ID_FILES = (("loop/backing_file", "loop/offset"), ("dm/name",), ("serial",))
_PERSISTENT_LINK = re.compile(r"^S:((?:zvol|disk/by-id|drbd/by-res|rbd)/.+)$", re.MULTILINE)
"""The links in udev's database that are stable across reboots. A zvol has no other stable name."""
_STABLE_LINKS = ("by-id/dm-name-*", "by-id/md-uuid-*", "by-id/wwn-*", "by-id/*", "by-partuuid/*", "by-path/*")
"""The links in /dev/disk that name a device, in order of preference. Hosts can change a label or a file system UUID."""


def find_stable_path(path: str, dev: Path = Path("/dev")) -> str:
    """Return the absolute ``path``. A kernel name such as /dev/sdb, which a reboot can change, becomes udev's link."""
    device = Path(os.path.abspath(path))
    if device.parent == dev and not device.is_symlink():
        for link in (link for pattern in _STABLE_LINKS for link in sorted((dev / "disk").glob(pattern))):
            if link.resolve() == device and not link.name.startswith("lvm-pv-uuid-"):  # that too is data on the device
                return str(link)
    return str(device)


def is_block_device(path: Path) -> bool:
    """Return whether ``path`` exists and is a block device."""
    try:
        return stat.S_ISBLK(path.stat().st_mode)
    except OSError:
        return False


def measure_device(path: Path) -> int:
    """Return the size in bytes of the block device ``path``, or 0 for anything else. Blocks."""
    if not is_block_device(path):
        return 0
    return int(_read_sysfs(_find_sysfs_directory(path.stat().st_rdev) / "size") or 0) * 512


def _find_sysfs_directory(number: int) -> Path:
    return Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}").resolve()


def can_punch_holes(path: Path) -> bool:
    """Return False for a block device without WRITE ZEROES, such as a thin LV. Blocks.

    An unmap must read its whole range there, and frees no space. BLKDISCARD would not promise zeros afterwards.
    """
    return not is_block_device(path) or has_write_zeroes(path.stat().st_rdev)


def has_write_zeroes(number: int) -> bool:
    """Return whether the device ``number`` has WRITE ZEROES now. An LV lacks it while it has an LVM snapshot."""
    device = _find_sysfs_directory(number)
    disk = device.parent if (device / "partition").exists() else device
    return _read_sysfs(disk / "queue/write_zeroes_max_bytes") != "0"


def is_missing_device(path: Path) -> bool:
    """Return whether ``path`` is a nonexistent name in /dev: probably a typo, and a file created there is in RAM."""
    real = Path(os.path.realpath(path))
    is_in_dev = real.is_relative_to("/dev") and not real.is_relative_to("/dev/shm")  # noqa: S108
    return is_in_dev and not os.path.exists(real)


def check_device(descriptor: int, path: Path, size_bytes: int | None, block_length: int) -> int:
    """Check a device's block size and capacity, and return the volume size in bytes. Raises UserError.

    The volume may be smaller than the device. If ``size_bytes`` is None, it covers all whole blocks.
    """
    device_bytes = os.lseek(descriptor, 0, os.SEEK_END)
    (sector,) = struct.unpack("i", fcntl.ioctl(descriptor, _BLKSSZGET, bytes(4)))
    if block_length % sector:
        raise UserError(
            f"block device {path}: its block size is {sector}, not {block_length}",
            fix=f"add the volume with --block {sector} at each site, or keep it in a file on that device",
        )

    if size_bytes is None:
        size_bytes = device_bytes - device_bytes % block_length
    if not 0 < size_bytes <= device_bytes:
        raise UserError(
            f"block device {path}: it has {device_bytes} bytes, not the {size_bytes} of the volume",
            fix="choose a larger device, or a smaller size for a new volume",
        )
    return size_bytes


def device_volume_id(number: int) -> str:
    """Return the volume ID of the device ``number``: 32 hexadecimal digits hashed from its most stable name."""
    node = f"{os.major(number)}:{os.minor(number)}"
    return sha256(_persistent_name(Path("/sys/dev/block", node).resolve(), node).encode()).hexdigest()[:32]


def _persistent_name(sysfs_dir: Path, node: str) -> str:
    if (sysfs_dir / "partition").exists():
        whole = _persistent_name(sysfs_dir.parent, _read_sysfs(sysfs_dir.parent / "dev"))
        return f"{whole} {_read_sysfs(sysfs_dir / 'partition')} {_read_sysfs(sysfs_dir / 'start')}"
    for name in _GLOBAL_ID_FILES:
        if value := _read_sysfs(sysfs_dir / name):
            return value
    return f"{machine_identity()} {next(_local_names(sysfs_dir, node))}"


def _local_names(sysfs_dir: Path, node: str) -> Iterator[str]:
    for names in _LOCAL_ID_FILES:
        if values := [value for name in names if (value := _read_sysfs(sysfs_dir / name))]:
            yield " ".join(values)
    with suppress(OSError):
        yield from sorted(_PERSISTENT_LINK.findall(Path("/run/udev/data", f"b{node}").read_text(errors="replace")))
    yield sysfs_dir.name


def _read_sysfs(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""
