"""The effect of a stalled disk on other volumes, measured by freezing one volume's file system. Needs root."""

import asyncio
import contextlib
import os
import shutil
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from initiator_shim.initiator.transport import IscsiSession
from scripts.benchmark import arrays
from scripts.benchmark.samples import Value
from scripts.benchmark.servers import BenchmarkError, Server
from scripts.benchmark.sessions import SingleMeasure
from scripts.pair_cost.sites import logged_in

_SECONDS = 2.0
_PAGE = bytes(4096)
_WRITE, _READ = b"\x2a" + bytes(7) + b"\x08\0", b"\x28" + bytes(7) + b"\x08\0"
_TOOLS = "mkfs.ext4", "mount", "umount", "fsfreeze"


def latency_with_stalled_disk(directory: Path, root: Path, repetitions: int) -> Value:
    """Measure the slowest write plus read of a healthy volume, in milliseconds.

    The same session has eight writes in flight to a volume on the frozen file system.
    """
    if os.geteuid() != 0 or not all(map(shutil.which, _TOOLS)):
        raise BenchmarkError(f"the stalled-disk measure needs root and these programs: {', '.join(_TOOLS)}")
    with _file_system(directory) as mount_point:
        arguments = [
            f"--volume=16MiB,file={mount_point / 'hung.img'}",
            f"--volume=16MiB,file={directory / 'beside.img'}",
        ]
        with arrays.array(directory, root, arguments, "hung-disk") as server:
            return Value(tuple(asyncio.run(_times(server, mount_point, repetitions))), "ms", f"{_SECONDS:g} s each")


async def _times(server: Server, mount_point: Path, repetitions: int) -> list[float]:
    slowest = []
    async with logged_in(server.urls[0], "iqn.2026-11.org.example:beside", bytes.fromhex("00023d000001")) as session:
        for lun in range(2):
            await session.execute(lun, bytes(6))  # unit attention
            await session.execute(lun, _WRITE, _PAGE)
        for _ in range(repetitions):
            _run("fsfreeze", "--freeze", mount_point)
            try:
                hung = [asyncio.create_task(session.execute(0, _WRITE, _PAGE)) for _ in range(8)]
                slowest.append(await _slowest(session))
            finally:
                _run("fsfreeze", "--unfreeze", mount_point)
            await asyncio.gather(*hung)
    return slowest


async def _slowest(session: IscsiSession) -> float:
    longest, end = 0.0, time.monotonic() + _SECONDS
    while (begun := time.monotonic()) < end:
        outcomes = await session.execute(1, _WRITE, _PAGE), await session.execute(1, _READ, data_in_length=len(_PAGE))
        if any(outcome.status for outcome in outcomes):
            raise BenchmarkError("a command to the healthy volume failed while the other disk was stalled")
        longest = max(longest, time.monotonic() - begun)
    return longest * 1000


@contextlib.contextmanager
def _file_system(directory: Path) -> Iterator[Path]:
    """Mount a new ext4 file system on a loop device, and yield its mount point."""
    image, mount_point = directory / "file-system.img", directory / "file-system"
    mount_point.mkdir(exist_ok=True)
    with image.open("wb") as file:
        file.truncate(64 << 20)
    _run("mkfs.ext4", "-q", image)
    _run("mount", "-o", "loop", image, mount_point)
    try:
        yield mount_point
    finally:
        _run("umount", mount_point)


def _run(*arguments: str | Path) -> None:
    subprocess.run(arguments, check=True)


HUNG_DISK_MEASURES: Sequence[SingleMeasure] = (SingleMeasure("hung-disk", latency_with_stalled_disk),)
