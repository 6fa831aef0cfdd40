"""The download and installation of a guest, into the user's cache. [IO]

dpkg installs the packages inside the guest's own kernel, where it is root, so that their scripts create users and
settings as on any Debian machine. The cache has these entries:

    kernel-KEY/                   User-Mode Linux, slirp4netns and virtiofsd, with their libraries
    SUITE-KEY/                    the base system: its image, and dpkg's status file
    SUITE-KEY/layer-KEY/          further packages, on top of the parent directory's

The kernel comes from Debian testing. Those up to 6.12 (Debian 13) panic on processors with AMX.
"""

import os
import platform
import re
import secrets
import shutil
import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from storage_model.quoting import quote
from storage_model.shell import format_command
from target.testing.linux import contain
from target.testing.linux.cache import (
    GuestUnavailable,
    Progress,
    build_once,
    cache_directory,
    name_entry,
    read_versions,
    write_versions,
)
from target.testing.linux.debian import DRIFT_FIX, STABLE_SUITE, extract, name_mirror, open_suite
from target.testing.linux.fetch_kernel import USER_MODE_PACKAGE, get_user_mode_kernel
from target.testing.linux.guest import DISK, LIBRARIES, LOADER, Guest, load_program
from target.testing.linux.limits import check_landlock, is_executable
from target.testing.linux.tools import ToolFailed, count_lines, run_tool

SUITE_VARIABLE = "PAIRVOL_DEBIAN_SUITE"
CLUSTER_PACKAGES = (
    *("corosync", "pacemaker", "pacemaker-cli-utils", "crmsh", "resource-agents", "psmisc"),
    *("fence-agents-mpath", "fence-agents-scsi"),
)
_STABLE_GLIBC = (2, 41)
_KERNEL_SUITE = "testing"
_PROGRAMS = ("slirp4netns", "virtiofsd", "patchelf")
_BOOTSTRAP_PACKAGES = ("?essential", "mawk", "mount", "e2fsprogs")
"""These are extracted on the machine, and then install the base system."""
_BASE_PACKAGES = (
    *(*_BOOTSTRAP_PACKAGES, "systemd", "systemd-sysv", "dbus", "udev", "kmod", "iproute2", "procps", "netbase"),
    *("open-iscsi", "multipath-tools", "sg3-utils"),
)
_PACKAGE = re.compile(r"[a-z0-9][a-z0-9+.-]*[a-z0-9+](=[0-9][A-Za-z0-9.+:~-]*)?")
_FIRST_PROCESS = """#!/bin/sh -e
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin
mount -n -t hostfs -o hostfs=/proc/self/cwd/ none /media 2>/dev/null ||
    mount -n -t hostfs -o /proc/self/cwd/ none /media
. /media/init.sh
"""
"""The file /init. It runs the script in the kernel's working directory, which is thus not part of the image.

Debian 12's mount has only the old system call, for which hostfs takes all options as the path.
"""
_INSTALL_SCRIPT = "install.sh"
_STARTED = "install.sh has started"
_LOST_WRITE = re.compile(r"(I/O|space allocation) error, dev ubd")


def print_progress(line: str) -> None:
    sys.stderr.write(f"pairvol: Linux guest: {line}\n")


def fetch_guest(packages: Iterable[str] = (), progress: Progress = print_progress) -> Guest:
    """Return a guest with further Debian ``packages``, each ``NAME`` or ``NAME=VERSION``. Raises GuestUnavailable.

    Only the parts that the cache lacks are downloaded. A cached part is never updated.
    """
    wanted = _check_packages(packages)
    kernel = next((word for word in wanted if word.startswith(f"{USER_MODE_PACKAGE}=")), USER_MODE_PACKAGE)
    wanted -= {kernel}
    cache, suite = cache_directory(), _choose_suite()
    guest = Guest(_fetch_programs(kernel, progress), suite, (), {})

    # Tests that add different packages to a cluster share the cluster's layer.
    shared = set(CLUSTER_PACKAGES) if wanted.issuperset(CLUSTER_PACKAGES) else set()
    recipe = (name_mirror(), _FIRST_PROCESS, Path(__file__).with_name(_INSTALL_SCRIPT).read_text())
    entry = cache
    for layer in filter(None, (_BASE_PACKAGES, sorted(shared), sorted(wanted - shared))):
        entry = name_entry(entry, "layer" if guest.images else suite, (*recipe, *layer))
        build_once(cache, entry, partial(_build_image, guest, layer, progress), progress)
        guest = replace(
            guest, images=(*guest.images, entry / DISK), versions={**guest.versions, **read_versions(entry)}
        )
    return replace(guest, packages=tuple(sorted(word.partition("=")[0] for word in wanted)))


def _fetch_programs(package: str, progress: Progress) -> Path:
    """Return the tree with User-Mode Linux, whose ``package`` may have a version. Raises UserError."""
    if (sys.platform, platform.machine()) != ("linux", "x86_64"):
        problem = f"a Linux host needs Linux on x86-64, but this machine has {sys.platform} on {platform.machine()}"
        raise GuestUnavailable(problem, fix="run these tests on such a machine")

    check_landlock()
    cache = cache_directory()
    if not is_executable(cache):
        fix = "set XDG_CACHE_HOME to a directory on another file system"
        raise GuestUnavailable(f"the guest's kernel cannot run from {cache}, which is mounted noexec", fix=fix)

    entry = name_entry(cache, "kernel", (cache, name_mirror(), package, *_PROGRAMS))  # the kernel names its loader
    return build_once(cache, entry, partial(_build_programs, package, entry, progress), progress)


def _check_packages(packages: Iterable[str]) -> set[str]:
    wanted = {packages} if isinstance(packages, str) else set(packages)
    pins: dict[str, str] = {}
    for word in sorted(wanted):
        if not _PACKAGE.fullmatch(word):
            raise GuestUnavailable(f"{quote(word)} is not a Debian package", fix="write NAME or NAME=VERSION")
        name, _, version = word.partition("=")
        if version and pins.setdefault(name, word) != word:
            raise GuestUnavailable(f"{pins[name]} and {word} conflict", fix="give one version")
    return wanted


def _choose_suite() -> str:
    """Return the guest's suite. The machine's programs run with its C library, which must not be older than theirs."""
    if suite := os.environ.get(SUITE_VARIABLE):
        if not re.fullmatch("[a-z]+", suite):
            fix = "use bookworm, trixie or testing"
            raise GuestUnavailable(f"{SUITE_VARIABLE}: {quote(suite)} is not a suite", fix=fix)
        return suite
    glibc = tuple(map(int, re.findall(r"\d+", platform.libc_ver()[1])[:2]))
    return STABLE_SUITE if glibc <= _STABLE_GLIBC else "testing"


def _build_programs(kernel: str, entry: Path, progress: Progress, tree: Path) -> None:
    """Extract the kernel and the programs into ``tree``, which will become ``entry``."""
    apt = open_suite(_KERNEL_SUITE, cache_directory() / "apt", progress)
    version = {USER_MODE_PACKAGE: apt.resolve([kernel])[USER_MODE_PACKAGE]}  # its dependencies are for other uses
    apt.unpack(version | apt.resolve(_PROGRAMS), tree, progress)
    write_versions(tree, version)

    # The kernel executes itself again, so it cannot be an argument of the loader.
    own_libraries = ("--set-interpreter", entry / LOADER, "--set-rpath", entry / LIBRARIES)
    run_tool([*load_program(tree, "usr/bin/patchelf"), *own_libraries, tree / "usr/bin/linux.uml"])


def _build_image(lower: Guest, packages: Sequence[str], progress: Progress, entry: Path) -> None:
    """Install ``packages`` on top of the images of ``lower``, into a new image in ``entry``."""
    apt = open_suite(lower.suite, cache_directory() / "apt", progress)
    versions = apt.resolve(packages, lower.images[-1].with_name("status") if lower.images else None)
    work = entry / "work"
    work.mkdir()
    files = dict(zip(versions, apt.download(versions, work / "packages", progress), strict=True))

    what = f"installing {len(files)} packages"
    progress(what)
    if not lower.images:
        _extract_bootstrap([files[name] for name in apt.resolve(_BOOTSTRAP_PACKAGES)], work / "bootstrap")

    on_line = count_lines(("Unpacking ", "Setting up "), 2 * len(files) + 1, what, progress)
    _install(lower, work, [file.name for file in files.values()], on_line)

    os.truncate(work / DISK, int((work / "size").read_text()))  # an archiver would fill the holes
    (work / DISK).chmod(0o444)
    for name in (DISK, "status"):
        (work / name).rename(entry / name)
    write_versions(entry, versions)
    shutil.rmtree(work)


def _extract_bootstrap(packages: Sequence[Path], tree: Path) -> None:
    """Create the root file system of the boot that installs the base system."""
    extract(packages, tree)
    for name in "bin", "lib", "lib64", "sbin":
        if not (tree / name).is_symlink():  # Debian 12 leaves the merge of /usr to its installer
            run_tool(["cp", "-alT", tree / name, tree / "usr" / name])
            shutil.rmtree(tree / name)
            (tree / name).symlink_to(f"usr/{name}")
    run_tool(["chmod", "-R", "ug-s", tree])  # the files belong to this user, so mount would lose its privileges
    (tree / "media").mkdir(exist_ok=True)
    (tree / "init").write_text(_FIRST_PROCESS)
    (tree / "init").chmod(0o755)


def _install(lower: Guest, work: Path, files: Sequence[str], on_line: Callable[[str], None]) -> None:
    """Boot ``lower`` in ``work`` with install.sh. Raises GuestUnavailable."""
    kernel = get_user_mode_kernel(lower)
    lower.write_boot_files(work, _INSTALL_SCRIPT, {"MODULES": kernel.modules}, format_command("set -- {}", list(files)))
    command = [*kernel.build_basic_command(lower.disks, 1 << 30), "con=null", "con0=null,fd:1", "ssl=null"]
    processor = secrets.choice(list(os.sched_getaffinity(0)))  # the kernel is much faster if it stays on one
    command = contain.build_command(command, processor, [str(work)] if check_landlock() else [])

    try:
        # The kernel keeps its memory in a file in TMPDIR. The default, /dev/shm, is too small in a container.
        console = run_tool(command, cwd=work, env={"TMPDIR": str(work)}, on_line=on_line)
    except ToolFailed as error:
        console = error.output

    # If the cache runs full, the script still ends well, because umount does not report the writes that have failed.
    status = work / "status"
    if status.exists() and status.read_bytes().endswith(b"\n\n") and not _LOST_WRITE.search(console):
        return

    log = cache_directory() / "install.log"
    log.write_text(console)
    problem, fix = "cannot install the guest's packages", f"see {log}, and check the free space there; {DRIFT_FIX}"
    if _STARTED not in console:
        problem, fix = "User-Mode Linux does not run on this machine", f"allow ptrace or seccomp filters; see {log}"
    cause = ToolFailed(kernel.executable.name, console.partition("\nCPU: ")[0])  # without the stack of a panic
    raise GuestUnavailable(f"{problem}: {cause.problem}", fix=fix)
