"""The kernel that a user names: its download, or the search for its modules. [IO]

The cache has these entries for a kernel under QEMU:

    qemu-KEY/        QEMU, busybox and depmod of Debian's stable suite, with their libraries
    linux-KEY/       Debian's kernel
    modules-KEY/     the index of the modules in a user's build directory
"""

import os
import shutil
from functools import partial
from pathlib import Path

from storage_model.errors import UserError
from target.testing.linux.cache import Progress, build_once, cache_directory, name_entry, read_versions
from target.testing.linux.debian import STABLE_SUITE, name_mirror, open_suite
from target.testing.linux.guest import Guest, load_program
from target.testing.linux.kernel import Kernel, UserModeKernel
from target.testing.linux.qemu import QemuKernel
from target.testing.linux.tools import run_tool

USER_MODE, DEBIAN = "user-mode", "debian"
USER_MODE_PACKAGE = "user-mode-linux"
_DEBIAN_PACKAGE = "linux-image-amd64"
_QEMU_PACKAGES = ("qemu-system-x86", "busybox-static", "kmod")
_BUILT_IMAGE = "arch/x86/boot/bzImage"
# The header of a bzImage, from Documentation/arch/x86/boot.rst.
_MAGIC, _VERSION_POINTER, _SETUP_OFFSET = slice(0x202, 0x206), slice(0x20E, 0x210), 0x200
_MAX_SETUP_BYTES = 0x10000 + _SETUP_OFFSET

type KernelName = str | os.PathLike[str]


def check_kernel(name: KernelName) -> None:
    """Raise UserError if ``name`` is no kernel, so that a mistake is reported before a download."""
    if name not in (USER_MODE, DEBIAN):
        _read_release(_find_image(name))


def fetch_kernel(name: KernelName, guest: Guest, progress: Progress) -> Kernel:
    """Return the kernel ``name`` for ``guest``, and download what the cache lacks. Raises UserError."""
    if name == USER_MODE:
        return get_user_mode_kernel(guest)

    cache = cache_directory()
    programs = name_entry(cache, "qemu", (name_mirror(), STABLE_SUITE, *_QEMU_PACKAGES))
    build_once(cache, programs, partial(_build_qemu, progress), progress)
    if name != DEBIAN:
        return _open_image(_find_image(name), programs, progress)

    tree = name_entry(cache, "linux", (name_mirror(), guest.suite, _DEBIAN_PACKAGE))
    build_once(cache, tree, partial(_build_debian_kernel, guest.suite, programs, progress), progress)
    return _open_image(next(tree.glob("boot/vmlinuz-*")), programs, progress)


def get_user_mode_kernel(guest: Guest) -> UserModeKernel:
    return UserModeKernel(guest.programs, f"{USER_MODE_PACKAGE}={read_versions(guest.programs)[USER_MODE_PACKAGE]}")


def _find_image(name: KernelName) -> Path:
    path = Path(os.path.expanduser(str(name))).resolve()
    image = path / _BUILT_IMAGE if path.is_dir() else path
    if not image.is_file():
        fix = f"give {USER_MODE}, {DEBIAN}, the path of a vmlinuz or a bzImage, or the directory of a finished build"
        raise UserError(f"kernel {name}: there is no file {image}", fix=fix)
    return image


def _read_release(image: Path) -> str:
    try:
        with image.open("rb") as file:
            setup = file.read(_MAX_SETUP_BYTES)
    except OSError as error:
        raise UserError(f"kernel {image}: {error.strerror}", fix="give a copy that you can read") from None
    if setup[_MAGIC] != b"HdrS":
        raise UserError(f"kernel {image} is no bzImage for x86", fix=f"give a vmlinuz, or a build's {_BUILT_IMAGE}")
    start = _SETUP_OFFSET + int.from_bytes(setup[_VERSION_POINTER], "little")
    return os.fsdecode(setup[start:].partition(b" ")[0])


def _open_image(image: Path, programs: Path, progress: Progress) -> QemuKernel:
    """Find the modules and the configuration: in the image's build directory, or else as an installation has them."""
    release = _read_release(image)
    build = Path(str(image).removesuffix(_BUILT_IMAGE))
    if (build / "modules.builtin").exists():
        modules, config = _index_build(build, release, programs, progress), build / ".config"
    else:
        modules, config = _find_installed_modules(image, release), image.with_name(f"config-{release}")

    kernel = QemuKernel(programs, image, modules, config if config.exists() else None, f"Linux {release}")
    kernel.list_drivers()
    return kernel


def _find_installed_modules(image: Path, release: str) -> Path:
    for parent in image.parents:
        for modules in parent / "lib/modules" / release, parent / "usr/lib/modules" / release:
            if (modules / "modules.dep").exists():
                return modules.resolve()
    fix = f"give the directory of its build, or run make modules_install INSTALL_MOD_PATH={image.parent}"
    raise UserError(f"kernel {image}: no directory above it has lib/modules/{release}/modules.dep", fix=fix)


def _index_build(build: Path, release: str, programs: Path, progress: Progress) -> Path:
    """Return a directory with links to the modules of ``build``, in the layout of ``make modules_install``."""
    order = build / "modules.order"
    names = [Path(line).with_suffix(".ko") for line in order.read_text().split()] if order.exists() else []
    if missing := [name for name in names if not (build / name).exists()]:
        raise UserError(f"kernel {build}: {missing[0]} has not been built", fix="run make modules")

    def index(tree: Path) -> None:
        modules = tree / "lib/modules" / release
        modules.mkdir(parents=True)
        for name in names:
            (modules / "kernel" / name).parent.mkdir(parents=True, exist_ok=True)
            (modules / "kernel" / name).symlink_to(build / name)
        for file in build.glob("modules.builtin*"):
            shutil.copyfile(file, modules / file.name)
        _run_depmod(programs, tree, release)

    times = ((build / name).stat().st_mtime_ns for name in (Path(_BUILT_IMAGE), *names))
    entry = name_entry(cache_directory(), "modules", (build, *times))
    return build_once(cache_directory(), entry, index, progress) / "lib/modules" / release


def _build_qemu(progress: Progress, tree: Path) -> None:
    apt = open_suite(STABLE_SUITE, cache_directory() / "apt", progress)
    apt.unpack(apt.resolve(_QEMU_PACKAGES), tree, progress)
    for unused in "usr/share/doc", "usr/share/locale", "usr/share/man":
        shutil.rmtree(tree / unused, ignore_errors=True)


def _build_debian_kernel(suite: str, programs: Path, progress: Progress, tree: Path) -> None:
    apt = open_suite(suite, cache_directory() / "apt", progress)
    # The other dependencies build an initramfs.
    versions = {name: each for name, each in apt.resolve([_DEBIAN_PACKAGE]).items() if name.startswith("linux-")}
    apt.unpack(versions, tree, progress)

    # These steps replace the package's installation script.
    (modules,) = (tree / "usr/lib/modules").iterdir()
    (tree / "lib").symlink_to("usr/lib")
    (tree / "boot").mkdir(exist_ok=True)
    for name in "vmlinuz", "config":
        if not (file := tree / f"boot/{name}-{modules.name}").exists():
            shutil.copyfile(modules / name, file)
    _run_depmod(programs, tree, modules.name)


def _run_depmod(programs: Path, root: Path, release: str) -> None:
    loader, *words = load_program(programs, "usr/bin/kmod")
    run_tool([loader, "--argv0", "depmod", *words, "--basedir", root, release])
