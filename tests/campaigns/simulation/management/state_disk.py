"""A state directory on a real file system, with a model of what a power cut leaves of it.

The model is the weakest that POSIX allows. A file keeps its contents as of its last sync, and a directory its entries
as of its own last sync. fdatasync(2) keeps neither the modification time nor the extended attributes. SQLite syncs from
C, so its files count as always durable.
"""

import os
import shutil
import stat
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

_DATABASE_FILES = ("metadata.sqlite", "metadata.sqlite-wal")


@dataclass(frozen=True, slots=True)
class FileImage:
    """The contents and attributes of a sparse file. ``extents`` has its data by offset."""

    size_bytes: int = 0
    extents: dict[int, bytes] = field(default_factory=dict)
    attributes: dict[str, bytes] = field(default_factory=dict)
    mtime_ns: int = 0

    @classmethod
    def read(cls, path: Path) -> FileImage:
        with path.open("rb", buffering=0) as file:
            status = os.fstat(file.fileno())
            attributes = {name: os.getxattr(path, name) for name in os.listxattr(path) if name.startswith("user.")}
            return cls(status.st_size, dict(_read_extents(file.fileno())), attributes, status.st_mtime_ns)

    def write(self, path: Path) -> None:
        path.touch(mode=0o600)
        with path.open("r+b", buffering=0) as file:
            file.truncate(self.size_bytes)
            for offset_bytes, data in self.extents.items():
                os.pwrite(file.fileno(), data, offset_bytes)
        for name, value in self.attributes.items():
            os.setxattr(path, name, value)
        os.utime(path, ns=(self.mtime_ns, self.mtime_ns))


type Image = dict[str, FileImage | Image]
"""The entries of a directory."""


def _read_extents(descriptor: int) -> Iterator[tuple[int, bytes]]:
    end = 0
    with suppress(OSError):  # ENXIO: no data follows
        while True:
            start = os.lseek(descriptor, end, os.SEEK_DATA)
            end = os.lseek(descriptor, start, os.SEEK_HOLE)
            yield start, os.pread(descriptor, end - start, start)


def read_image(directory: Path) -> Image:
    """Return the present contents of ``directory``, which is what a killed process leaves."""
    image: Image = {}
    for path in directory.iterdir():
        if path.is_dir():
            image[path.name] = read_image(path)
        elif path.is_file() and not path.name.endswith("-shm"):
            image[path.name] = FileImage.read(path)
    return image


class StateDisk:
    """The directory ``root``, which starts as a durable copy of ``image``."""

    def __init__(self, root: Path, image: Image) -> None:
        self.root = root
        self._files: dict[int, FileImage] = {}  # by inode, as are the next two
        self._directories: dict[int, dict[str, tuple[int, bool]]] = {}  # each entry's inode, and if it is a directory
        self._pinned: dict[int, int] = {}  # open descriptors, which keep the file system from reusing an inode
        self.replace_contents(image)

    def replace_contents(self, image: Image) -> None:
        """Replace all files with new ones, which the descriptors and locks of a killed process do not reach."""
        shutil.rmtree(self.root, ignore_errors=True)
        self._create(self.root, image)

    def _create(self, directory: Path, image: Image) -> None:
        directory.mkdir(mode=0o700)
        for name, entry in image.items():
            if isinstance(entry, FileImage):
                entry.write(directory / name)
                self._files[(directory / name).stat().st_ino] = entry
            else:
                self._create(directory / name, entry)
        self._sync_directory(directory)

    def sync(self, descriptor: int, *, is_data_only: bool) -> None:
        """Make the file or directory that is open as ``descriptor`` durable."""
        path = Path(f"/proc/self/fd/{descriptor}")
        status = os.fstat(descriptor)
        if stat.S_ISBLK(status.st_mode):  # a device is not part of the directory
            return
        if stat.S_ISDIR(status.st_mode):
            self._sync_directory(path)
            return
        image = FileImage.read(path)
        if is_data_only:
            before = self._files.get(status.st_ino, FileImage())
            image = replace(image, attributes=before.attributes, mtime_ns=before.mtime_ns)
        self._pin(path)
        self._files[status.st_ino] = image

    def _sync_directory(self, directory: Path) -> None:
        entries = [each for each in directory.iterdir() if each.is_dir() or each.is_file()]
        self._directories[directory.stat().st_ino] = {each.name: (self._pin(each), each.is_dir()) for each in entries}

    def _pin(self, path: Path) -> int:
        """Keep the inode of ``path`` from being reused, and return its number."""
        inode = path.stat().st_ino
        if inode not in self._pinned:
            self._pinned[inode] = os.open(path, os.O_PATH)
        return inode

    def read_durable_image(self) -> Image:
        """Return the contents after a power cut."""
        image = self._assemble(self.root.stat().st_ino)
        image = {name: entry for name, entry in image.items() if not name.startswith(_DATABASE_FILES[0])}
        paths = (self.root / name for name in _DATABASE_FILES)
        return image | {path.name: FileImage.read(path) for path in paths if path.exists()}

    def _assemble(self, directory: int) -> Image:
        return {
            name: self._assemble(inode) if is_directory else self._files.get(inode, FileImage())
            for name, (inode, is_directory) in self._directories.get(directory, {}).items()
        }
