"""The limits of this machine that a Linux host can run into, and their explanations. [IO]"""

import os
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

from storage_model.errors import UserError
from target.testing.linux import contain
from target.testing.linux.cache import cache_directory
from target.testing.linux.placement import list_programs

UNCONFINED_VARIABLE = "PAIRVOL_LINUX_WITHOUT_LANDLOCK"
_SHARED_MEMORY = Path("/dev/shm")  # noqa: S108 - a private directory is made in it
_MIN_FREE_BYTES = 1 << 20
_MAX_MAP_COUNT = Path("/proc/sys/vm/max_map_count")


def check_landlock() -> bool:
    """Return True if Landlock can protect this machine's files. Raises UserError unless the user does without."""
    if sys.platform != "linux" or contain.has_landlock():  # the download explains other systems
        return True
    if os.environ.get(UNCONFINED_VARIABLE) == "1":
        return False
    raise UserError(
        "a Linux host could write to your files, because this machine lacks Landlock of Linux 5.19 or later",
        fix=f"enable Landlock, or set {UNCONFINED_VARIABLE}=1 to accept that",
    )


def is_executable(directory: Path) -> bool:
    """Return False if ``directory``, or else its nearest existing parent, is on a ``noexec`` mount."""
    existing = next(path for path in (directory, *directory.parents) if path.exists())
    return not os.statvfs(existing).f_flag & os.ST_NOEXEC


def choose_memory_directory(size_bytes: int) -> Path:
    """Return a place for the file that User-Mode Linux executes as its memory. A container's /dev/shm is small."""
    has_room = os.access(_SHARED_MEMORY, os.W_OK) and _measure_free_bytes(_SHARED_MEMORY) >= size_bytes
    candidates = [_SHARED_MEMORY] * has_room + [Path(tempfile.gettempdir())]
    return next(filter(is_executable, candidates), cache_directory())  # the kernel itself is in the cache


def check_free_space(directory: Path) -> None:
    """Raise UserError if ``directory``, which holds the disk or the memory of a host, is full."""
    if _measure_free_bytes(directory) < _MIN_FREE_BYTES:
        raise UserError(f"{directory} is full", fix="make room there, or set TMPDIR to a larger directory")


def check_mappings(pid: int) -> None:
    """Raise UserError if a program in the User-Mode Linux ``pid`` has all the mappings that this machine allows.

    Each program there is a child process, with a mapping for each run of its pages. At the limit, it hangs silently.
    """
    with suppress(OSError):  # the kernel may have ended
        limit = int(_MAX_MAP_COUNT.read_text())
        for child in list_programs(pid):
            with suppress(OSError):
                pages = int(Path(f"/proc/{child}/statm").read_text().split()[0])
                if pages >= limit and Path(f"/proc/{child}/maps").read_bytes().count(b"\n") >= limit:
                    raise UserError(
                        f"a program needs more than this machine's {limit} mappings (vm.max_map_count)",
                        fix='run sysctl vm.max_map_count=1048576 as root, or use kernel="debian"',
                    )


def _measure_free_bytes(directory: Path) -> int:
    status = os.statvfs(directory)
    return (status.f_bfree if os.geteuid() == 0 else status.f_bavail) * status.f_frsize if status.f_blocks else 1 << 60
