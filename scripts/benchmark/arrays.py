"""pairvol arrays and shims as servers to measure, from this checkout or another one, and their backing files."""

import contextlib
import os
import subprocess
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from urllib.parse import urlsplit

from scripts.benchmark.servers import Server, python_command
from scripts.harness.arrays import Array, Program, Shim
from scripts.harness.processes import READY_SECONDS, blocking

_MEBIBYTE = 1 << 20


def volume_argument(file: Path, block: int) -> str:
    """Return the ``--volume`` argument for an existing file with logical blocks of ``block`` bytes."""
    return f"{file.stat().st_size // _MEBIBYTE}MiB,file={file},block={block}"


def write_volume(file: Path, size: int) -> None:
    """Write a file of ``size`` bytes (a multiple of 1 MiB) that repeats one MiB of random data."""
    with file.open("wb") as volume:
        data = os.urandom(_MEBIBYTE)
        for _ in range(size // _MEBIBYTE):
            volume.write(data)


def read_through(directory: Path) -> None:
    """Read every non-sparse backing file under ``directory`` into the page cache.

    Some machines evict pages that have not been read recently, which would slow down a read measurement.
    """
    for file in (*directory.rglob("*.img"), *directory.rglob("*.vol")):
        status = file.stat()
        if status.st_blocks * 512 >= status.st_size:
            with file.open("rb", buffering=0) as volume:
                while volume.read(_MEBIBYTE):
                    pass


@contextlib.contextmanager
def array(directory: Path, root: Path, arguments: Sequence[str], name: str = "array") -> Iterator[Server]:
    """Run ``pairvol-array`` from checkout ``root`` on a free port for the duration of a ``with`` block."""
    options = "--portal", "127.0.0.1:0", "--log-level", "warning"
    with blocking(Array(directory, *options, *arguments, name=name, root=root)) as started:
        yield server_of(started)


@contextlib.contextmanager
def shim(directory: Path, root: Path, backend: Server) -> Iterator[Server]:
    """Run ``pairvol-shim`` in front of the array ``backend``. The result has the shim's URLs and both process IDs."""
    options = "--listen", "127.0.0.1:0", "--array", urlsplit(backend.urls[0]).netloc, "--quiet"
    with blocking(Shim(directory, *options, name=f"shim-of-{backend.name}", root=root)) as started:
        yield replace(server_of(started), name="shim + array", pid=backend.pid, relay=started.process.pid)


def server_of(program: Program) -> Server:
    """Describe a running array or shim as a server to measure."""
    urls = tuple(url for url in program.urls if url.startswith("iscsi://"))
    return Server(program.name, program.process.pid, urls, directory=program.directory)


def has_option(root: Path, option: str) -> bool:
    """Return True if the ``--help`` of the array in checkout ``root`` mentions ``option``."""
    command, environment = python_command(Array.module, "--help"), {**os.environ, "PYTHONPATH": str(root)}
    result = subprocess.run(
        command, cwd=root, env=environment, capture_output=True, text=True, timeout=READY_SECONDS, check=False
    )
    return option in result.stdout
