"""The kernel and the disk images of a Linux host, and the arguments that boot them. [IO]

The host's root is an overlay of these layers, from the top:

1. the host's own disk, which gets all writes;
2. a read-only image for each set of further packages, and one for the base system;
3. the mask: whiteouts that hide the machine's own services and their settings;
4. the machine's files.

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
_KERNEL_OPTIONS = ("ro", "init=/init", "seccomp=auto", "uml_dir=.", "security=none", "audit=0", "quiet", "noreboot")
_DISK_BYTES = 8 << 30  # sparse
_REPORTED_PACKAGES = ("user-mode-linux", "systemd", "open-iscsi", "multipath-tools")


@dataclass(frozen=True)
class Guest:
    """A kernel, and a Debian system for it. Any number of hosts can boot it at the same time."""

    programs: Path
    """The tree with the programs that run on the machine, and their libraries."""
    suite: str
    images: tuple[Path, ...]
    """The base system, and then its layers."""
    versions: Mapping[str, str]
    """The version of each package, by its name."""
    packages: tuple[str, ...] = ()
    """The names of the further packages."""

    @property
    def kernel(self) -> Path:
        return self.programs / "usr/bin/linux.uml"

    @property
    def modules(self) -> Path:
        return self.programs / "usr/lib/uml/modules"

    @property
    def slirp(self) -> tuple[str, ...]:
        """The command that runs slirp4netns on the machine."""
        return load_program(self.programs, "slirp4netns")

    @property
    def summary(self) -> str:
        """The suite and the main versions, in the form that pins them."""
        names = dict.fromkeys((*_REPORTED_PACKAGES, *self.packages))
        pins = (f"{name}={self.versions[name]}" for name in names if name in self.versions)  # or it is virtual
        return f"Debian {self.suite}: {' '.join(pins)}"

    def prepare_boot(self, directory: Path, script: str) -> list[str]:
        """Return the start of the kernel's command, which must run in ``directory``.

        The host's files stay there for the next boot. The host runs the shell ``script`` before it starts systemd.
        """
        (directory / "boot.sh").write_text(script)

        base = Path(sys.base_prefix).resolve()
        sites = [path for path in map(Path, sys.path) if path.name in ("site-packages", "dist-packages")]
        imported = dict.fromkeys(str(path.resolve()) for path in (ROOT, *sites) if path.is_dir())
        settings = {"PYTHON_HOME": str(base), "PYTHON": f"python{sysconfig.get_config_var('LDVERSION')}"}
        return self.prepare_script(directory, "init.sh", settings, list(imported))

    def prepare_script(
        self, directory: Path, name: str, settings: Mapping[str, str], arguments: Sequence[str]
    ) -> list[str]:
        """Like :meth:`prepare_boot`, but the first process is this folder's script ``name``.

        All paths on the command line are relative, because the kernel splits it at spaces, commas and colons.
        """
        layers = " ".join(f"ubd{letter}" for letter in "cdefgh"[: len(self.images[1:])])
        variables = {"MODULES": self.modules, "LAYERS": layers, **settings}
        lines = [format_command("{}={}", key, value) for key, value in variables.items()]
        lines += [format_command("set -- {}", list(arguments)), Path(__file__).with_name(name).read_text()]
        (directory / "init.sh").write_text("\n".join(lines), errors="surrogateescape")

        with (directory / DISK).open("ab") as disk:
            disk.truncate(_DISK_BYTES)
        disks = [f"ubdb={DISK}"]
        for letter, image in zip("acdefgh", self.images, strict=False):
            link = directory / f"ubd{letter}.img"
            link.unlink(missing_ok=True)
            link.symlink_to(image)
            disks.append(f"ubd{letter}r={link.name}")

        root = ("root=/dev/ubda", "rootfstype=ext4")
        if not self.images:
            root = ("rootflags=/proc/self/cwd/bootstrap", "rootfstype=hostfs")
        return [str(self.kernel), *disks, *root, *_KERNEL_OPTIONS]


def load_program(tree: Path, name: str) -> tuple[str, ...]:
    """Return the command that runs a program of ``tree`` with the libraries of that tree."""
    return str(tree / LOADER), "--library-path", str(tree / LIBRARIES), str(tree / "usr/bin" / name)
