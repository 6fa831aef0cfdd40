"""The file system of a crash test, and the images of its disk. It runs in a Linux host. [IO]

A state is mounted from a loop device, which is many times faster than the host's iSCSI. The recovery and the check
write to a scratch copy, so the image of the next state costs only its difference from this one.
"""

import ctypes
import errno
import fcntl
import os
import stat
import struct
import subprocess
from collections.abc import Iterable, Iterator
from hashlib import sha256
from pathlib import Path

MOUNT_POINT = "/run/pairvol-crash"
DIRECTORY = f"{MOUNT_POINT}/files"
"""The directory in which the commands start."""
SIZE_BYTES = 1 << 30
OWN_DISK = "/run/pairvol-files/disk"
"""The host's own disk, without the overlay."""

_READ_BYTES = 64 << 10
_MOUNT_FLAGS = {
    **{"defaults": 0, "nosuid": 1 << 1, "nodev": 1 << 2, "noexec": 1 << 3},
    **{"noatime": 1 << 10, "nodiratime": 1 << 11, "relatime": 1 << 21, "strictatime": 1 << 24},
}
"""The options that mount(2) takes only as flags."""
_RECURSIVELY_PRIVATE = 1 << 14 | 1 << 18
# From linux/loop.h, linux/fs.h, linux/falloc.h and linux/btrfs.h.
_LOOP_GET_FREE, _LOOP_CONFIGURE, _LOOP_AUTOCLEAR = 0x4C82, 0x4C0A, 4
_DROP_BUFFERS = 0x1261
_PUNCH_HOLE = 3
_BTRFS_START_SYNC, _BTRFS_WAIT_SYNC = 0x80089418, 0x40089416

_libc = ctypes.CDLL(None, use_errno=True)
_libc.fallocate.argtypes = ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64


class Disk:
    """A file system of the type ``fs``, whose mounts only this process and its children see. Raises OSError."""

    def __init__(self, fs: str, options: str) -> None:
        self._fs = fs
        words = ["commit=3600"] * (fs != "xfs")  # a commit by the timer could hide a bug in both runs
        words += filter(None, options.split(","))
        self._flags = sum({_MOUNT_FLAGS.get(word, 0) for word in words})
        self._options = ",".join(word for word in words if word not in _MOUNT_FLAGS)

        # systemd would otherwise take more time for each mount than the kernel does.
        os.unshare(os.CLONE_NEWNS)
        _check(_libc.mount(None, b"/", None, _RECURSIVELY_PRIVATE, None), "mount")
        os.makedirs(MOUNT_POINT, exist_ok=True)

        self._image, self._scratch = (os.open(OWN_DISK, os.O_TMPFILE | os.O_RDWR) for _ in range(2))
        os.ftruncate(self._scratch, SIZE_BYTES)
        subprocess.run(["modprobe", "loop"], check=False)  # noqa: S607 - it may be built in
        with open("/dev/loop-control", "rb") as control:
            name = f"loop{fcntl.ioctl(control, _LOOP_GET_FREE)}"
        self.device = f"/dev/{name}"
        self._loop = os.open(self.device, os.O_RDWR)
        fcntl.ioctl(self._loop, _LOOP_CONFIGURE, struct.pack("=I56xI240x", self._scratch, _LOOP_AUTOCLEAR))
        Path(f"/sys/block/{name}/queue/write_cache").write_text("write through")  # so that Linux sends no flushes

    def mount(self, device: str) -> None:
        """Mount ``device``, which runs the file system's recovery."""
        names = device.encode(), MOUNT_POINT.encode(), self._fs.encode()
        if _libc.mount(*names, self._flags, os.fsencode(self._options)):
            cause = os.strerror(ctypes.get_errno())
            *_, message = subprocess.check_output(["dmesg", "--notime"], text=True, errors="replace").splitlines()  # noqa: S607
            raise OSError(f"cannot mount {self._fs}: {cause}: {message}")

    def unmount(self) -> None:
        if os.path.ismount(MOUNT_POINT):
            _check(_libc.umount(MOUNT_POINT.encode()), "umount")

    def copy_to(self, device: str) -> None:
        """Copy the unmounted loop device to an empty disk."""
        with open(device, "r+b", buffering=0) as disk:
            _copy_data(self._scratch, disk.fileno())
            os.fsync(disk)

    def load(self, record: str, pieces: Iterable[tuple[int, int, int | None]], *, is_first: bool) -> None:
        """Change the image, and copy it to the loop device. A piece has its start, end and position in ``record``."""
        self.unmount()
        if is_first:
            _clear(self._image)
        with open(record, "rb", buffering=0) as file:
            for start, end, position in pieces:
                if position is None:
                    _check(_libc.fallocate(self._image, _PUNCH_HOLE, start, end - start), "fallocate")
                else:
                    data = os.pread(file.fileno(), end - start, position)
                    os.pwrite(self._image, data.ljust(end - start, b"\0"), start)

        fcntl.ioctl(self._loop, _DROP_BUFFERS)
        _clear(self._scratch)
        _copy_data(self._image, self._scratch)

    def commit_journal(self) -> None:
        """Commit all metadata, and leave the data in the page cache, as the file system's timer does."""
        root = os.open(MOUNT_POINT, os.O_RDONLY)
        try:
            if self._fs == "btrfs":  # whose fsync writes only a log of that one file
                fcntl.ioctl(root, _BTRFS_WAIT_SYNC, fcntl.ioctl(root, _BTRFS_START_SYNC, bytes(8)))
            else:
                os.utime(root)
                os.fsync(root)
        finally:
            os.close(root)


def list_files(directory: str = DIRECTORY, prefix: str = "") -> Iterator[tuple[str, tuple[str, str]]]:
    """Yield the path of each file, with its description and the rest of its identity. Times do not count."""
    for entry in sorted(os.scandir(directory), key=lambda each: each.name):
        try:
            yield prefix + entry.name, _identify(entry)
            if entry.is_dir(follow_symlinks=False):
                yield from list_files(entry.path, f"{prefix}{entry.name}/")
        except OSError as error:
            yield prefix + entry.name, (f"is unreadable: {error.strerror}", "")


def _identify(entry: os.DirEntry[str]) -> tuple[str, str]:
    status = entry.stat(follow_symlinks=False)
    attributes = {
        name: os.getxattr(entry, name, follow_symlinks=False) for name in os.listxattr(entry, follow_symlinks=False)
    }
    identity = f"{status.st_mode} {status.st_uid} {status.st_gid} {attributes}"
    if stat.S_ISLNK(status.st_mode):
        return f"points to {os.readlink(entry)}", identity
    if not stat.S_ISREG(status.st_mode):
        return "exists", identity

    # Zeros do not count, so that a sparse file costs only its data, and a hole equals written zeros.
    digest = sha256()
    is_zeros = True
    with open(entry, "rb", buffering=0) as file:
        extents = _list_data(file.fileno())
        for offset in sorted({at for start, end in extents for at in range(start & -_READ_BYTES, end, _READ_BYTES)}):
            if (data := os.pread(file.fileno(), _READ_BYTES, offset)) != bytes(len(data)):
                digest.update(offset.to_bytes(8) + data)
                is_zeros = False
    description = f"has {status.st_size} bytes{' of zeros' * is_zeros}" if status.st_size else "is empty"
    return description, f"{identity} {status.st_nlink} {digest.hexdigest()}"


def _clear(image: int) -> None:
    os.ftruncate(image, 0)
    os.ftruncate(image, SIZE_BYTES)


def _copy_data(source: int, destination: int) -> None:
    for start, end in _list_data(source):
        os.lseek(destination, start, os.SEEK_SET)
        while start < end:
            start += os.sendfile(destination, source, start, end - start)


def _list_data(file: int) -> Iterator[tuple[int, int]]:
    end = 0
    try:
        while True:
            start = os.lseek(file, end, os.SEEK_DATA)
            yield start, (end := os.lseek(file, start, os.SEEK_HOLE))
    except OSError as error:
        if error.errno != errno.ENXIO:  # which follows the last extent
            raise


def _check(result: int, call: str) -> None:
    if result:
        raise OSError(f"{call}: {os.strerror(ctypes.get_errno())}")
