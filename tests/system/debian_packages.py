"""Cached files of a guest: a User-Mode Linux kernel, and a layer of packages overlaid on the host's root.

Debian packages are downloaded and unpacked into a cache directory, never installed. The layer contains only packages
that the host lacks, so it is rebuilt when the host's list of installed packages changes.

The kernel always comes from Debian testing. Kernels up to 6.12 (Debian 12 and 13) reserve too little space for the
registers of processors with AMX, and panic there when they start init.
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
from dataclasses import dataclass
from pathlib import Path

KERNEL_SUITE = "testing"
KERNEL_PACKAGES = ("user-mode-linux", "libc6")
"""The kernel gets a private C library, because it may need a newer one than the host has."""
GUEST_PACKAGES = (
    *("open-iscsi", "sg3-utils", "smartmontools", "fio", "lvm2", "kmod", "e2fsprogs", "xfsprogs", "iproute2", "procps"),
    *("multipath-tools", "udev", "thin-provisioning-tools"),
)
_INSTALLED = Path("/var/lib/dpkg/status")
_FETCH_SECONDS = 300
_APT = ("apt-get", "-o", "APT::Sandbox::User=root", "-o", "Acquire::Retries=3", "-q")
_KERNEL = "usr/bin/linux.uml"


class GuestFilesMissing(Exception):
    """The packages could not be downloaded or unpacked. The message gives the cause."""


@dataclass(frozen=True)
class GuestFiles:
    """Paths of the guest's kernel, its modules, and the layer of unpacked packages.

    The layer is overlaid on the host's root, unless it ``is_complete``. ``qemu`` is the command that boots the kernel,
    and is empty for User-Mode Linux.
    """

    kernel: Path
    modules: Path
    layer: Path
    is_complete: bool = False
    qemu: tuple[str, ...] = ()

    @property
    def kernel_version(self) -> str:
        return run_tool(str(self.kernel), "--version").strip()


def cache_directory(name: str) -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "pairvol" / name


@contextmanager
def guest_files(packages: Sequence[str] = GUEST_PACKAGES, name: str = "linux-guest") -> Iterator[GuestFiles]:
    """Yield the guest's files, downloading them (60 MB) if needed. A lock keeps other runs from removing them.

    ``name`` is the subdirectory in the cache.
    """
    with cached(name, (KERNEL_SUITE, *KERNEL_PACKAGES, *packages), lambda home: _fetch(home, packages)) as home:
        yield GuestFiles(home / "kernel" / _KERNEL, home / "kernel/usr/lib/uml/modules", home / "layer")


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


def _fetch(home: Path, packages: Sequence[str]) -> None:
    """Download and unpack the guest's files, and create ``home`` atomically."""
    with tempfile.TemporaryDirectory(dir=home.parent, prefix="fetch-") as scratch:
        work = Path(scratch)
        files = work / "files"
        unpack(_APT, with_dependencies(_APT, packages), files / "layer")
        _compile_python(files / "layer")
        unpack(_APT, ["patchelf"], work / "tools")
        unpack(apt_of(KERNEL_SUITE, work), KERNEL_PACKAGES, files / "kernel")
        libraries = home / "kernel/usr/lib/x86_64-linux-gnu"
        use_own_library = ("--set-rpath", str(libraries), "--set-interpreter", str(libraries / "ld-linux-x86-64.so.2"))
        run_tool(str(work / "tools/usr/bin/patchelf"), *use_own_library, str(files / "kernel" / _KERNEL))
        files.rename(home)


def with_dependencies(apt: Sequence[str], packages: Sequence[str]) -> list[str]:
    """Return the packages, including dependencies, that this apt command would have to install."""
    wanted = ("install", "--simulate", "--no-install-recommends", *packages)
    return re.findall(r"^Inst (\S+)", _run_with_fresh_lists(apt, *wanted), re.MULTILINE)


def debian_mirror() -> str:
    """Return the URL of the host's Debian mirror. Raises GuestFilesMissing."""
    chosen = ("Created-By: Packages", "Origin: Debian", "Label: Debian")
    query = ("apt-get", "indextargets", "--format", "$(REPO_URI)", *chosen)
    if not run_tool(*query).strip():  # a container image has no package lists
        _update_lists(_APT)
    mirrors = run_tool(*query).split()
    if not mirrors:
        raise GuestFilesMissing("apt's sources name no mirror of Debian")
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
    except GuestFilesMissing:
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
        raise GuestFilesMissing(f"{' '.join(command)}: {error}") from None
    if done.returncode:
        output = done.stdout[-2000:] + done.stderr[-2000:]
        raise GuestFilesMissing(f"{' '.join(command)}: status {done.returncode}\n{output}")
    return done.stdout


def _compile_python(tree: Path) -> None:
    """Precompile Python files, as installation would. Otherwise each start of a fence agent takes seconds."""
    if any(tree.rglob("*.py")):
        run_tool("/usr/bin/python3", "-m", "compileall", "-q", str(tree))


def _merge_usr(tree: Path) -> None:
    """Move /bin, /sbin, /lib and /lib64 into /usr, so that the layer does not hide the host's symbolic links."""
    for name in ("bin", "sbin", "lib", "lib64"):
        if (tree / name).is_dir() and not (tree / name).is_symlink():
            shutil.copytree(tree / name, tree / "usr" / name, symlinks=True, dirs_exist_ok=True)
            shutil.rmtree(tree / name)
