"""The system of a Linux host, and the files from which a kernel boots it. [IO]

A host's files are overlays of these layers, from the top:

1. the host's own disk, which gets all writes;
2. a read-only image for each set of further packages, and one for the base system;
3. the mask: whiteouts that hide the machine's own services and their settings;
4. the machine's files.

The host reads the project and the temporary directories through a file server that forbids caching, so even a file
that is open has its present content. Each part of a path then costs two requests. The machine's other files are
therefore cached until the next command. Under QEMU, ``/usr`` and Python stay cached, because each request is slow.

``fetch.py`` builds the images, and ``init.sh`` mounts them.
"""

import sys
import sysconfig
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from storage_model.shell import format_command
from target.testing.harness.processes import ROOT

LIBRARIES = "usr/lib/x86_64-linux-gnu"
LOADER = f"{LIBRARIES}/ld-linux-x86-64.so.2"
DISK = "disk.img"
"""The name of the image that a boot writes to, in its directory."""
SYSTEM_DIRECTORIES = ("/", "/usr", "/etc", "/var", "/run", "/dev", "/proc", "/sys")
TEMPORARY_DIRECTORIES = ("/tmp", "/var/tmp")  # noqa: S108 - they are only mounted
PYTHON = "/run/pairvol-python/bin/python"
"""The test's Python in a host, at a path that every service can read."""
SCRIPTS = f"/run/pairvol-python/1/{Path(__file__).resolve().parent.relative_to(ROOT.resolve())}"
"""This folder in a host."""
_DISK_BYTES = 8 << 30  # sparse
_REPORTED_PACKAGES = ("systemd", "open-iscsi", "multipath-tools")


@dataclass(frozen=True)
class Guest:
    """A Debian system. Any number of hosts can boot it at the same time."""

    programs: Path
    """The tree with the programs that run on the machine, and their libraries."""
    suite: str
    images: tuple[Path, ...]
    """The base system, and then its layers."""
    versions: Mapping[str, str]
    """The version of each package, by its name."""
    packages: tuple[str, ...] = ()
    """The names of the further packages."""

    def summarize(self, kernel: str) -> str:
        """Return the suite, ``kernel`` and the main versions, in the form that pins them."""
        names = dict.fromkeys((*_REPORTED_PACKAGES, *self.packages))
        pins = (f"{name}={self.versions[name]}" for name in names if name in self.versions)  # or it is virtual
        return f"Debian {self.suite}: {kernel} {' '.join(pins)}"

    def write_boot_files(self, directory: Path, name: str, settings: Mapping[str, object], prologue: str = "") -> None:
        """Prepare ``directory`` for a boot whose first process is this folder's script ``name``.

        The script gets ``settings`` as variables, and follows the ``prologue``. The disk of an earlier boot stays.
        """
        variables = {"LAYERS": " ".join("cdefgh"[: len(self.images[1:])]), **settings}
        lines = [format_command("{}={}", key, str(value)) for key, value in variables.items()]
        lines += [prologue, Path(__file__).with_name(name).read_text()]
        (directory / "init.sh").write_text("\n".join(lines), errors="surrogateescape")

        with (directory / DISK).open("ab") as disk:
            disk.truncate(_DISK_BYTES)
        for letter, image in zip("acdefgh", self.images, strict=False):
            link = directory / f"{letter}.img"
            link.unlink(missing_ok=True)
            link.symlink_to(image)

    @property
    def disks(self) -> dict[str, str]:
        """The file of each disk in the directory of a boot, by the last letter of its device."""
        images = {letter: f"{letter}.img" for letter in "acdefgh"[: len(self.images)]}
        return dict(sorted({**images, "b": DISK}.items()))


def describe_python() -> tuple[str, list[str]]:
    """Return the name of this Python's executable, and its directories: its home, pairvol's, and those of packages."""
    sites = [path for path in map(Path, sys.path) if path.name in ("site-packages", "dist-packages")]
    imported = dict.fromkeys(str(path.resolve()) for path in (ROOT, *sites) if path.is_dir())
    return f"python{sysconfig.get_config_var('LDVERSION')}", [str(Path(sys.base_prefix).resolve()), *imported]


def format_loop(name: str, values: Sequence[str]) -> str:
    """Return a shell function that runs its arguments as a command, once with each value."""
    calls = "".join(format_command('"$@" {}; ', value) for value in values)
    return f"{name}() {{ {calls}:; }}\n"


def load_program(tree: Path, path: str) -> tuple[str, ...]:
    """Return the command that runs a program of ``tree`` with the libraries of that tree."""
    return str(tree / LOADER), "--library-path", str(tree / LIBRARIES), str(tree / path)
