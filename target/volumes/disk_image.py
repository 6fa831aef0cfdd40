"""Raw, qcow2 and VMDK images, which ``qemu-img`` reads. [IO]

An image can name other files, and ``qemu-img`` opens some of them even to describe it. The header is therefore examined
here first, and ``qemu-img`` never guesses a format.
"""

import asyncio
import fcntl
import os
import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from subprocess import DEVNULL, PIPE, STDOUT

from storage_model.errors import UserError
from storage_model.process.locations import fix_for_path, is_confined
from target.model.management.events import make_printable
from target.volumes.file_opening import IMPORTED_CONTAINERS, check_no_other_writer, identify_container

_HEADER_BYTES = 16384  # includes the descriptor that a sparse VMDK embeds
_MAX_OUTPUT_BYTES = 1024
_PROGRESS = re.compile(r"\((\d+)\.\d+/100%\)")
_QCOW2_DATA_FILE = 1 << 2  # of the incompatible features


@dataclass(slots=True)
class DiskImage:
    """The image at the absolute ``path``, for QEMU's block driver ``driver``. The methods raise UserError."""

    path: Path
    driver: str
    has_references: bool
    """True if it has a backing file, a data file or extent files."""
    copied_percent: int = 0

    @classmethod
    def examine(cls, path: Path) -> "DiskImage":
        """Read the header of a file or block device. Blocks."""
        check_no_other_writer(path)
        try:
            with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)) as file:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                header = os.pread(file.fileno(), _HEADER_BYTES, 0)
        except BlockingIOError:
            raise UserError(f"--from {path}: it is in use", fix="copy a volume with pairvol snapshot export") from None
        except OSError as error:
            raise UserError(f"--from {path}: {error.strerror}", fix=fix_for_path(error, path)) from None
        if not header:
            raise UserError(f"--from {path}: it is empty", fix="name a raw, qcow2 or VMDK image")
        if (container := identify_container(header, f"--from {path}")) is None:
            return cls(path, "raw", has_references=False)
        if container not in IMPORTED_CONTAINERS:
            fix = f"first convert it with qemu-img convert -O raw {path} FILE"
            raise UserError(f"--from {path}: it is a {container} image, not raw, qcow2 or VMDK", fix=fix)
        return cls(path, container.lower(), _has_references(container, header))

    async def measure(self) -> tuple[int, int]:
        """Return the size of the disk, and an estimate of its data without holes, in bytes."""
        size_bytes = await self._measure_as("raw")
        return size_bytes, min(size_bytes, await self._measure_as("qcow2"))

    async def _measure_as(self, driver: str) -> int:
        output = await self._run("measure", "-O", driver, self.path)
        return int(output.rpartition("required size:")[2].split()[0])

    async def copy_to(self, target: Path) -> None:
        """Write the data to the raw file ``target``, which is large enough and contains only zeros."""
        await self._run("convert", "-p", "-n", "--target-is-zero", "-t", "writeback", "-O", "raw", self.path, target)

    async def _run(self, verb: str, *arguments: str | Path) -> str:
        """Run ``qemu-img``, and return the end of its output. A cancellation kills it."""
        try:
            process = await asyncio.create_subprocess_exec(
                "qemu-img", verb, "-f", self.driver, *arguments, stdin=DEVNULL, stdout=PIPE, stderr=STDOUT
            )
        except FileNotFoundError:
            fix = "install it with apt install qemu-utils, or dnf install qemu-img"
            raise UserError("--from needs qemu-img on the array's machine", fix=fix) from None
        assert process.stdout is not None
        output = ""
        try:
            while chunk := await process.stdout.read(_MAX_OUTPUT_BYTES):
                output = (output + chunk.decode(errors="replace"))[-_MAX_OUTPUT_BYTES:]
                self.copied_percent = max(map(int, _PROGRESS.findall(output)), default=0)
            status = await process.wait()
        finally:
            with suppress(ProcessLookupError):
                process.kill()
        if status:
            message = re.search(r"qemu-img: .*", output)
            problem = make_printable(message[0]) if message else f"qemu-img has ended with status {status}"
            fix = "check the image and the free space"
            if self.has_references and is_confined():
                fix += ", and run sudo pairvol path grant --read-only FILE for each file that the image names"
            raise UserError(f"--from {self.path}: {problem}", fix=fix)
        return output


def _has_references(container: str, header: bytes) -> bool:
    """The fields are from QEMU's docs/interop/qcow2.txt, and from VMware's Virtual Disk Format 5.0."""
    if container == "qcow2":
        version, backing_file_offset, features = map(int.from_bytes, (header[4:8], header[8:16], header[72:80]))
        return bool(backing_file_offset or (version >= 3 and features & _QCOW2_DATA_FILE))
    has_own_extent = header.startswith(b"KDMV") and any(header[12:20])  # its capacity
    return not has_own_extent or b"parentFileNameHint" in header
