"""Raw, qcow2 and VMDK images, which ``qemu-img`` checks and reads. [IO]

An image can name other files, and ``qemu-img`` opens some of them even to describe it. The header is therefore examined
here first, and ``qemu-img`` never guesses a format.
"""

import fcntl
import os
import re
from bisect import bisect_right
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from io import StringIO
from itertools import accumulate
from pathlib import Path
from tempfile import NamedTemporaryFile, gettempdir

from storage_model.errors import UserError
from storage_model.formats import Message, decode_json
from storage_model.process.locations import fix_for_path, is_confined
from storage_model.shell import format_command
from target.api.commands.events import make_printable
from target.volumes import qcow2_header
from target.volumes.disk_content import SAMPLE_MIB, DiskContent, identify_content
from target.volumes.file_opening import check_no_other_writer, file_size
from target.volumes.image_formats import QCOW2, VMDK, Container, identify_container, identify_footer
from target.volumes.image_tools import QEMU_IMG
from target.volumes.store_access import access_store

_HEADER_BYTES = 16384  # includes the descriptor that a sparse VMDK embeds
_SECTOR_BYTES = 512
_MAX_OUTPUT_CHARACTERS = 16 << 20
_PROGRESS = re.compile(r"\((\d+)\.\d+/100%\)")
_PASSED_CHECK = (0, 3, 63)  # the statuses for no errors, only leaked clusters, and a format without a check
_COPY_AGAIN = "download or copy it again"


class _Part(Message, frozen=True, rename="kebab"):
    """An extent of a VMDK in the output of ``qemu-img info``."""

    filename: str
    virtual_size: int


class _Details(Message, frozen=True, rename="kebab"):
    data_file: str | None = None
    extents: tuple[_Part, ...] = ()


class _FormatSpecific(Message, frozen=True):
    data: _Details = _Details()


class _Layer(Message, frozen=True, rename="kebab"):
    """One image of a backing chain in the output of ``qemu-img info``."""

    filename: str
    format: str
    virtual_size: int
    encrypted: bool = False
    format_specific: _FormatSpecific = _FormatSpecific()


class _Mapping(Message, frozen=True):
    """A range of the disk in the output of ``qemu-img map``. ``depth`` selects the layer, ``offset`` is in its file."""

    start: int = 0
    length: int = 0
    depth: int = 0
    data: bool = False
    offset: int | None = None


@dataclass(frozen=True, slots=True)
class _Extent:
    """A file with the data of an image, up to the disk's byte offset ``end``."""

    end: int
    path: Path
    file_bytes: int


@dataclass(slots=True)
class DiskImage:
    """The image at the absolute ``path``. It is raw if it has no ``container``. The methods raise UserError."""

    path: Path
    container: Container | None
    file_bytes: int
    has_references: bool
    """True if it has a backing file, a data file or extent files."""
    copied_percent: int = 0

    @classmethod
    def examine(cls, path: Path) -> "DiskImage":
        """Read the header of a file or block device. Blocks."""
        check_no_other_writer(path)
        try:
            with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)) as file:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)  # fails if an array serves it as a writable volume
                header = os.pread(file.fileno(), _HEADER_BYTES, 0)
                file_bytes = file_size(file.fileno())
                last_sector = os.pread(file.fileno(), _SECTOR_BYTES, max(0, file_bytes - _SECTOR_BYTES))
        except BlockingIOError:
            raise UserError(f"--from {path}: it is in use", fix="copy a volume with pairvol snapshot export") from None
        except OSError as error:
            raise UserError(f"--from {path}: {error.strerror}", fix=fix_for_path(error, path)) from None
        if not header:
            raise UserError(f"--from {path}: it is empty", fix="name a raw, qcow2 or VMDK image")

        container = identify_container(header, path, f"--from {path}") or identify_footer(last_sector)
        if container is not None and not container.can_import:
            fix = f"first convert it with {container.format_conversion(path)}"
            raise UserError(f"--from {path}: it is a {container.name} image, not raw, qcow2 or VMDK", fix=fix)
        return cls(path, container, file_bytes, _has_references(container, header))

    @property
    def format_name(self) -> str:
        return "raw" if self.container is None else self.container.name

    @property
    def has_partial_sector(self) -> bool:
        return self.container is None and self.file_bytes % _SECTOR_BYTES != 0

    async def check(self) -> list[str]:
        """Check the image, and return the names of the other files that it uses, such as its backing files.

        Raises UserError if any of the files is encrypted, truncated or corrupt.
        """
        if self.container is None:
            return []

        layers = decode_json(list[_Layer], await self._read("info", "--backing-chain", "--output=json", self.path))
        if any(layer.encrypted for layer in layers):
            fix = "first decrypt it with qemu-img convert -O raw, and its options --object secret and --image-opts"
            raise UserError(f"--from {self.path}: it is encrypted", fix=fix)

        # Look for truncated files first, some of which qemu-img check overlooks.
        extents = [await access_store(self.path, partial(self._measure_layer, layer), None) for layer in layers]
        await self._run("map", "--output=json", self.path, on_line=partial(self._check_mapping, extents))

        for layer in layers:
            status, _ = await QEMU_IMG.run("check", "-f", layer.format, layer.filename, on_line=_ignore)
            if status not in _PASSED_CHECK:
                name = make_printable(layer.filename)
                command = format_command("qemu-img check {}", name)
                fix = f"{_COPY_AGAIN}; {command} lists the errors"
                raise UserError(f"--from {self.path}: {self._name(Path(name))} is corrupt", fix=fix)

        paths = [Path(layer.filename) for layer in layers] + [extent.path for each in extents for extent in each]
        return [self._name(path) for path in dict.fromkeys(paths) if path != self.path]

    def _measure_layer(self, layer: _Layer) -> list[_Extent]:
        """Return the files with the data of one image of the backing chain. Blocks."""
        details = layer.format_specific.data
        parts = details.extents or (_Part(details.data_file or layer.filename, layer.virtual_size),)
        ends = accumulate(part.virtual_size for part in parts)
        paths = [Path(part.filename) for part in parts]
        if layer.format == QCOW2.driver:
            path = Path(layer.filename)
            self._check_length(path, self._measure(path, file_size), self._measure(path, qcow2_header.measure_tables))
        return [_Extent(end, path, self._measure(path, file_size)) for end, path in zip(ends, paths, strict=True)]

    def _measure(self, path: Path, measure: Callable[[int], int]) -> int:
        try:
            with path.open("rb") as file:
                return measure(file.fileno())
        except OSError as error:
            fix = "first convert the image to one file with qemu-img convert -O raw"
            raise UserError(f"--from {self.path}: cannot check {self._name(path)}: {error.strerror}", fix=fix) from None

    def _check_mapping(self, layers: list[list[_Extent]], line: str) -> None:
        """Check one line of ``qemu-img map``. ``qemu-img check`` overlooks the end of a cluster, and flat extents."""
        mapping = decode_json(_Mapping, line.strip("[],") or "{}")
        if mapping.data and mapping.offset is not None:
            extents = layers[mapping.depth]
            extent = extents[bisect_right(extents, mapping.start, key=lambda each: each.end)]
            self._check_length(extent.path, extent.file_bytes, mapping.offset + mapping.length)

    def _check_length(self, path: Path, file_bytes: int, needed_bytes: int) -> None:
        if file_bytes < needed_bytes:
            problem = f"{self._name(path)} is truncated: it has {file_bytes} bytes, and needs at least {needed_bytes}"
            raise UserError(f"--from {self.path}: {problem}", fix=_COPY_AGAIN)

    def _name(self, path: Path) -> str:
        return "it" if path == self.path else make_printable(str(path))

    async def measure(self) -> tuple[int, int]:
        """Return the size of the disk, and an estimate of its data without holes, in bytes."""
        size_bytes = await self._measure_as("raw")
        return size_bytes, min(size_bytes, await self._measure_as("qcow2"))

    async def _measure_as(self, driver: str) -> int:
        output = await self._read("measure", "-O", driver, self.path)
        return int(output.rpartition("required size:")[2].split()[0])

    async def identify_content(self, size_bytes: int) -> DiskContent | None:
        """Return the partition table or file system of the disk, which has ``size_bytes``, if it is known."""
        async with AsyncExitStack() as stack:
            directory = Path(gettempdir())
            sample = await access_store(directory, partial(NamedTemporaryFile, prefix="pairvol-import-"))
            stack.push_async_callback(access_store, directory, sample.close)
            await self._read("dd", "-O", "raw", "bs=1M", f"count={SAMPLE_MIB}", f"if={self.path}", f"of={sample.name}")
            return await identify_content(Path(sample.name), size_bytes)

    async def copy_to(self, target: Path) -> None:
        """Write the data to the raw file ``target``, which is large enough and contains only zeros."""
        options = "-p", "-n", "--target-is-zero", "-t", "writeback", "-O", "raw"
        await self._run("convert", *options, self.path, target, on_line=self._record_progress)

    def _record_progress(self, line: str) -> None:
        if match := _PROGRESS.search(line):
            self.copied_percent = int(match[1])

    async def _read(self, verb: str, *arguments: str | Path) -> str:
        """Run ``qemu-img``, and return its output."""
        output = StringIO()

        def append(line: str) -> None:
            if output.tell() > _MAX_OUTPUT_CHARACTERS:
                fix = "first convert it with qemu-img convert -O raw"
                raise UserError(f"--from {self.path}: it has too many snapshots or files", fix=fix)
            output.write(f"{line}\n")

        await self._run(verb, *arguments, on_line=append)
        return output.getvalue()

    async def _run(self, verb: str, *arguments: str | Path, on_line: Callable[[str], None]) -> None:
        driver = "raw" if self.container is None else self.container.driver
        status, message = await QEMU_IMG.run(verb, "-f", driver, *arguments, on_line=on_line)
        if status:
            fix = "check that the image is complete"
            if verb in ("convert", "dd"):
                fix += f", and the free space in {gettempdir() if verb == 'dd' else 'the store'}"
            if self.has_references and is_confined():
                fix += ", and run sudo pairvol path grant --read-only FILE for each file that the image names"
            raise UserError(f"--from {self.path}: {message}", fix=fix)


def _ignore(line: str) -> None:
    pass


def _has_references(container: Container | None, header: bytes) -> bool:
    """The fields of a VMDK are from VMware's Virtual Disk Format 5.0."""
    if container == VMDK:
        has_own_extent = header.startswith(b"KDMV") and any(header[12:20])  # its capacity
        return not has_own_extent or b"parentFileNameHint" in header
    return container == QCOW2 and qcow2_header.has_references(header)
