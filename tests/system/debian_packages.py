"""Debian packages that are downloaded and unpacked into a cache directory, and never installed.

This module needs only the standard library, because ``scripts/verify debian`` runs without a virtual environment.
"""

import fcntl
import hashlib
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

_INSTALLED = Path("/var/lib/dpkg/status")
_FETCH_SECONDS = 300
_APT = ("apt-get", "-o", "APT::Sandbox::User=root", "-o", "Acquire::Retries=3", "-q")


class PackagesMissing(Exception):
    """The packages could not be downloaded or unpacked. The message gives the cause."""


def cache_directory(name: str) -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "pairvol" / name


def unpacked(packages: Sequence[str], name: str) -> AbstractContextManager[Path]:
    """Return a context with a cached tree of these packages and the dependencies that the host lacks."""

    def fetch(home: Path) -> None:
        with tempfile.TemporaryDirectory(dir=home.parent, prefix="fetch-") as scratch:
            unpack(_APT, sorted({*packages, *with_dependencies(_APT, packages)}), Path(scratch, "tree"))
            Path(scratch, "tree").rename(home)

    return cached(name, packages, fetch)


@contextmanager
def cached(
    name: str, contents: Sequence[str], fetch: Callable[[Path], None], *, is_self_contained: bool = False
) -> Iterator[Path]:
    """Yield the cache directory for ``contents``. If it is missing, ``fetch`` must create it atomically.

    Unless it ``is_self_contained``, the directory is valid only for the packages that the host has installed now.
    """
    cache = cache_directory(name)
    cache.mkdir(parents=True, exist_ok=True)
    wanted = " ".join(contents)
    installed = b"" if is_self_contained else _INSTALLED.read_bytes()
    version = hashlib.sha256(installed + wanted.encode()).hexdigest()[:16]
    with (cache / f"{version}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
        home = cache / version
        if not home.is_dir():
            fcntl.flock(lock, fcntl.LOCK_EX)  # only when missing, because this waits for all other users
            if not home.is_dir():
                _remove_others(cache, version)
                fetch(home)
            fcntl.flock(lock, fcntl.LOCK_SH)
        yield home


def _remove_others(cache: Path, version: str) -> None:
    """Remove other cached versions that are not in use."""
    for other in cache.glob("*.lock"):
        if other.stem == version:
            continue
        with other.open("w") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                continue
            shutil.rmtree(cache / other.stem, ignore_errors=True)
            other.unlink()


def with_dependencies(apt: Sequence[str], packages: Sequence[str]) -> list[str]:
    """Return the packages, including dependencies, that this apt command would have to install."""
    wanted = ("install", "--simulate", "--no-install-recommends", *packages)
    return re.findall(r"^Inst (\S+)", _run_with_fresh_lists(apt, *wanted), re.MULTILINE)


def debian_mirror() -> str:
    """Return the URL of the host's Debian mirror. Raises PackagesMissing."""
    chosen = ("Created-By: Packages", "Origin: Debian", "Label: Debian")
    query = ("apt-get", "indextargets", "--format", "$(REPO_URI)", *chosen)
    if not run_tool(*query).strip():  # a container image has no package lists
        _update_lists(_APT)
    mirrors = run_tool(*query).split()
    if not mirrors:
        raise PackagesMissing("apt's sources name no mirror of Debian")
    return mirrors[0]


def apt_of(suite: str, work: Path) -> Sequence[str]:
    """Return an apt-get command for another suite of the host's mirror, with private lists and package state."""
    (work / "sources.list").write_text(f"deb {debian_mirror()} {suite} main\n")
    settings = {
        "Dir::Etc::sourcelist": work / "sources.list",
        "Dir::Etc::sourceparts": "/dev/null",
        "Dir::State": work,
        "Dir::State::status": "/dev/null",
        "Dir::Cache": work,
        "Acquire::Languages": "none",
        "APT::Update::Error-Mode": "any",
    }
    return (*_APT, *(word for name, value in settings.items() for word in ("-o", f"{name}={value}")))


def unpack(apt: Sequence[str], packages: Sequence[str], tree: Path) -> None:
    tree.mkdir(parents=True)
    if not packages:
        return
    with tempfile.TemporaryDirectory(dir=tree.parent) as folder:
        _run_with_fresh_lists(apt, "download", *packages, cwd=Path(folder))
        for package in sorted(Path(folder).glob("*.deb")):
            run_tool("dpkg", "-x", str(package), str(tree))
    _merge_usr(tree)


def _run_with_fresh_lists(apt: Sequence[str], *arguments: str, cwd: Path | None = None) -> str:
    """Run an apt command. If it fails, update the package lists, which may be missing or stale, and retry once."""
    try:
        return run_tool(*apt, *arguments, cwd=cwd)
    except PackagesMissing:
        _update_lists(apt)
        return run_tool(*apt, *arguments, cwd=cwd)


def _update_lists(apt: Sequence[str]) -> None:
    """Update the package lists, one process at a time, because apt does not wait for its lock on them."""
    directory = cache_directory("apt")
    directory.mkdir(parents=True, exist_ok=True)
    with (directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        run_tool(*apt, "update")


def run_tool(*command: str, cwd: Path | None = None) -> str:
    try:
        done = subprocess.run(
            command, cwd=cwd, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=_FETCH_SECONDS
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise PackagesMissing(f"{' '.join(command)}: {error}") from None
    if done.returncode:
        output = done.stdout[-2000:] + done.stderr[-2000:]
        raise PackagesMissing(f"{' '.join(command)}: status {done.returncode}\n{output}")
    return done.stdout


def _merge_usr(tree: Path) -> None:
    """Move /bin, /sbin, /lib and /lib64 into /usr, as on an installed system."""
    for name in ("bin", "sbin", "lib", "lib64"):
        if (tree / name).is_dir() and not (tree / name).is_symlink():
            shutil.copytree(tree / name, tree / "usr" / name, symlinks=True, dirs_exist_ok=True)
            shutil.rmtree(tree / name)
