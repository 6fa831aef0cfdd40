"""The user's cache of guests, whose entries are built once and never change. [IO]"""

import fcntl
import hashlib
import os
import shutil
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

from storage_model.errors import UserError

type Progress = Callable[[str], None]
"""Receives one line at a time, without its line end."""


class GuestUnavailable(UserError):
    """This machine cannot download, install or run the guest."""


def cache_directory(name: str = "linux-host") -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "pairvol", name).resolve()


def name_entry(parent: Path, kind: str, inputs: Iterable[object]) -> Path:
    """Return the path of the entry that is built from ``inputs``."""
    digest = hashlib.sha256("\n".join(map(str, inputs)).encode()).hexdigest()
    return parent / f"{kind}-{digest[:12]}"


def read_versions(entry: Path) -> dict[str, str]:
    return dict(line.split() for line in (entry / "versions").read_text().splitlines())


def write_versions(entry: Path, versions: Mapping[str, str]) -> None:
    (entry / "versions").write_text("".join(f"{name} {version}\n" for name, version in versions.items()))


def build_once(cache: Path, entry: Path, build: Callable[[Path], None], progress: Progress) -> Path:
    """Return ``entry``. If it is missing, first let ``build`` fill an empty directory, which then becomes the entry.

    One process at a time builds in ``cache``, so an interrupted build is recognized by its leftovers, and is repeated.
    Raises GuestUnavailable.
    """
    if entry.is_dir():
        return entry

    try:
        cache.mkdir(parents=True, exist_ok=True)
        with (cache / "lock").open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                progress(f"waiting for another process, which is downloading into {cache}")
                fcntl.flock(lock, fcntl.LOCK_EX)
            if not entry.is_dir():
                _build(entry, build, cache / "partial")
    except OSError as error:
        fix = "make room in the cache, or set XDG_CACHE_HOME to a writable directory"
        raise GuestUnavailable(f"cannot build the guest in {cache}: {error}", fix=fix) from None
    return entry


def _build(entry: Path, build: Callable[[Path], None], partial: Path) -> None:
    shutil.rmtree(partial, ignore_errors=True)
    partial.mkdir()
    try:
        build(partial)

        # Otherwise a power failure could leave an entry with empty files.
        for path in partial.rglob("*"):
            if path.is_file() and not path.is_symlink():
                with path.open("rb") as file:
                    os.fsync(file.fileno())
        partial.rename(entry)
    except BaseException:
        shutil.rmtree(partial, ignore_errors=True)
        raise
