"""The interface of a host's kernel, and the default one: User-Mode Linux, which is an ordinary process. [IO]"""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from target.testing.linux.guest import DISK
from target.testing.linux.switch import MTU

BOOT_SECONDS = 180.0
"""The limit for a boot of User-Mode Linux on a very busy machine."""
COMMON_OPTIONS = ("security=none", "audit=0", "quiet")
_USER_MODE_OPTIONS = ("ro", "init=/init", "seccomp=auto", "uml_dir=.", "noreboot", *COMMON_OPTIONS)
_NO_LEGACY_TERMINALS = "pty.legacy_count=0"  # as in Debian's kernel; udev would take seconds for the 512 devices
_VIRTIO_FS = 26  # the type of the device


@dataclass(frozen=True)
class Hardware:
    """The devices of one boot.

    The kernel runs in ``directory``. All other paths are relative to it, because a command line is split at spaces,
    commas and colons. The console is standard error, and the agent's serial line is standard input and output.
    """

    directory: Path
    disks: Mapping[str, str]
    memory_bytes: int
    card: int
    """The descriptor of the network card."""
    mac_address: str


class Kernel(Protocol):
    """A kernel with the means to run it."""

    @property
    def version(self) -> str: ...
    @property
    def boot_seconds(self) -> float: ...
    @property
    def modules(self) -> Path:
        """The directory that becomes ``/usr/lib/modules/RELEASE``."""

    @property
    def config(self) -> Path | None:
        """The file with its configuration, or None if only /proc/config.gz may have that."""

    @property
    def settings(self) -> Mapping[str, str]:
        """The variables with which ``init.sh`` finds this kernel's devices."""

    @property
    def file_servers(self) -> tuple[str, ...]:
        """The tags of the file servers that it needs. The socket of each is ``TAG.socket``."""

    @property
    def devices(self) -> tuple[str, ...]:
        """The machine's devices that its process writes to."""

    def build_command(self, hardware: Hardware) -> list[str]: ...


@dataclass(frozen=True)
class UserModeKernel:
    """The User-Mode Linux in the tree ``programs``. It reads cached files by itself, with hostfs."""

    programs: Path
    version: str

    boot_seconds = BOOT_SECONDS
    file_servers = ("live",)
    devices = ()
    config = None

    @property
    def executable(self) -> Path:
        return self.programs / "usr/bin/linux.uml"

    @property
    def modules(self) -> Path:
        return next((self.programs / "usr/lib/uml/modules").iterdir())

    @property
    def settings(self) -> Mapping[str, str]:
        return {"DISK": "/dev/ubd", "CACHED_TYPE": "hostfs", "LINE": "/dev/ttyS0"}

    def build_command(self, hardware: Hardware) -> list[str]:
        return [
            *self.build_basic_command(hardware.disks, hardware.memory_bytes),
            *(f"virtio_uml.device={tag}.socket:{_VIRTIO_FS}" for tag in self.file_servers),
            f"vec0:transport=fd,fd={hardware.card},mtu={MTU},mac={hardware.mac_address}",
            *("con=null", "con0=null,fd:2", "ssl=null", "ssl0=fd:0,fd:1"),
        ]

    def build_basic_command(self, disks: Mapping[str, str], memory_bytes: int) -> list[str]:
        """Return the command without a network or a console. Without a base system, it boots ``bootstrap``."""
        root = ("root=/dev/ubda", "rootfstype=ext4")
        if "a" not in disks:
            root = ("rootflags=/proc/self/cwd/bootstrap", "rootfstype=hostfs")
        devices = (f"ubd{letter}{'' if file == DISK else 'r'}={file}" for letter, file in disks.items())
        return [
            str(self.executable),
            *devices,
            *root,
            *_USER_MODE_OPTIONS,
            _NO_LEGACY_TERMINALS,
            f"mem={memory_bytes >> 20}M",
        ]
