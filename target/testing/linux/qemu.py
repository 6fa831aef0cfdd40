"""An ordinary x86-64 kernel under QEMU: Debian's, or the user's own. [IO]

An initramfs loads the drivers of the disks and the file servers, and then runs the same ``init.sh`` as User-Mode Linux.
"""

import gzip
import lzma
import os
import stat
import subprocess
import tempfile
from collections.abc import Callable, Mapping
from compression import zstd
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from storage_model.errors import UserError
from storage_model.shell import format_command
from target.testing.linux.guest import DISK, LIBRARIES, load_program
from target.testing.linux.kernel import COMMON_OPTIONS, Hardware
from target.testing.linux.switch import MTU

_KVM = "/dev/kvm"
_PROCESSORS = 2
_MODELS = {"kvm": "host", "tcg": "Westmere"}
"""The processor for each accelerator. The emulation of later ones is slower, above all that of AVX."""
_TRIAL_SECONDS = 10.0
_DRIVERS = {
    "virtio_pci": "VIRTIO_PCI",
    "virtio_blk": "VIRTIO_BLK",
    "virtio_net": "VIRTIO_NET",
    "virtio_console": "VIRTIO_CONSOLE",
    "virtiofs": "VIRTIO_FS",
    "overlay": "OVERLAY_FS",
    "ext4": "EXT4_FS",
}
"""The modules that a host needs for its boot, with their options in the kernel's configuration."""
_OPTIONAL_DRIVERS = ("crc32c_generic",)  # before Linux 6.14, ext4 loads it at its first mount
_OPTIONS = (
    "console=ttyS0",
    "printk.time=0",
    "panic=-1",
    "mitigations=off",
    "no_timer_check",
    "net.ifnames=0",
    "init_on_alloc=0",
    "cryptomgr.notests",
    *COMMON_OPTIONS,
)
_DECOMPRESSORS: dict[str, Callable[[bytes], bytes]] = {
    ".ko": bytes,
    ".gz": gzip.decompress,
    ".xz": lzma.decompress,
    ".zst": zstd.decompress,
}
_FIRST_PROCESS = """#!/busybox sh
set -e
for module in /*.ko; do [ ! -e "$module" ] || /busybox insmod "$module"; done
/busybox mkdir -p /dev /live /root
/busybox mount -t devtmpfs none /dev
/busybox mount -t ext4 -o ro /dev/vda /root
/busybox mount -t virtiofs live /live
/busybox mount --bind /live"$directory" /root/media
/busybox mount --move /dev /root/dev
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin
exec /busybox switch_root /root /bin/sh -e /media/init.sh
"""


@dataclass(frozen=True)
class QemuKernel:
    """The kernel ``image``, under the QEMU in the tree ``programs``."""

    programs: Path
    image: Path
    modules: Path
    config: Path | None
    version: str

    boot_seconds = 600.0  # an emulated boot takes a minute on an idle machine
    file_servers = ("live", "cached")

    @property
    def settings(self) -> Mapping[str, str]:
        return {"DISK": "/dev/vd", "CACHED_TYPE": "virtiofs", "LINE": "/dev/vport*p1"}

    @property
    def devices(self) -> tuple[str, ...]:
        return (_KVM,) if self._uses_kvm else ()

    def build_command(self, hardware: Hardware) -> list[str]:
        """Also write the initramfs."""
        variable = format_command("directory={}\nset -e", str(hardware.directory))
        drivers = {f"{number:02}.ko": _read_module(path) for number, path in enumerate(self.list_drivers())}
        self._write_initramfs(hardware.directory, _FIRST_PROCESS.replace("set -e", variable, 1), drivers)

        command = self._build_basic_command("kvm" if self._uses_kvm else "tcg", hardware.memory_bytes)
        for file in hardware.disks.values():
            # The image needs no flush, because the machine's page cache outlives the host.
            access = "cache=unsafe,werror=report" if file == DISK else "readonly=on"
            command += ["-drive", f"if=virtio,format=raw,file={file},file.locking=off,{access}"]
        for tag in self.file_servers:
            command += ["-chardev", f"socket,id={tag},path={tag}.socket"]
            command += ["-device", f"vhost-user-fs-pci,chardev={tag},tag={tag}"]
        return [
            *command,
            *("-netdev", f"dgram,id=card,local.type=fd,local.str={hardware.card}"),
            *("-device", f"virtio-net-pci,netdev=card,mac={hardware.mac_address},host_mtu={MTU},romfile="),
            *("-chardev", "stdio,id=agent,signal=off"),
            *("-device", "virtio-serial-pci,max_ports=2", "-device", "virtserialport,chardev=agent,nr=1"),
        ]

    def list_drivers(self) -> list[Path]:
        """Return the modules that the boot needs, each after its dependencies. Raises UserError if one is missing."""
        built_in = {_name_module(line) for line in (self.modules / "modules.builtin").read_text().split()}
        lines = (line.replace(":", "").split() for line in (self.modules / "modules.dep").read_text().splitlines())
        modules = {_name_module(files[0]): files for files in lines}

        if missing := [f"CONFIG_{option}" for name, option in _DRIVERS.items() if name not in {*built_in, *modules}]:
            raise UserError(f"kernel {self.version} lacks {', '.join(missing)}", fix="build it with these options")
        files = (file for name in (*_OPTIONAL_DRIVERS, *_DRIVERS) for file in reversed(modules.get(name, ())))
        return [self.modules / file for file in dict.fromkeys(files)]

    @property
    def _uses_kvm(self) -> bool:
        """Nested KVM is often present but unusable."""
        return os.access(_KVM, os.R_OK | os.W_OK) and self.can_boot("kvm")

    @cache  # noqa: B019 - a process has few kernels
    def can_boot(self, accelerator: str, timeout: float = _TRIAL_SECONDS) -> bool:
        """Return True if the kernel runs a program within ``timeout`` seconds."""
        with tempfile.TemporaryDirectory(prefix="pairvol-linux-") as directory:
            self._write_initramfs(Path(directory), "#!/busybox sh\necho trial $((6 * 7)); /busybox reboot -f\n", {})
            command = self._build_basic_command(accelerator, 256 << 20)
            try:
                done = subprocess.run(  # noqa: S603 - our own program
                    command, cwd=directory, stdin=subprocess.DEVNULL, capture_output=True, timeout=timeout, check=False
                )
            except subprocess.TimeoutExpired:
                return False
        return b"trial 42" in done.stderr

    def _build_basic_command(self, accelerator: str, memory_bytes: int) -> list[str]:
        megabytes = memory_bytes >> 20
        return [
            *("env", f"QEMU_MODULE_DIR={self.programs / LIBRARIES}/qemu"),
            *load_program(self.programs, "usr/bin/qemu-system-x86_64"),
            *("-L", f"{self.programs}/usr/share/qemu", "-L", f"{self.programs}/usr/share/seabios"),
            *("-nodefaults", "-no-user-config", "-display", "none", "-no-reboot"),
            *("-accel", accelerator, "-cpu", _MODELS[accelerator], "-smp", str(_PROCESSORS), "-m", str(megabytes)),
            # The file servers read the host's memory.
            *(
                "-object",
                f"memory-backend-memfd,id=ram,size={megabytes}M,share=on",
                "-machine",
                "pc,memory-backend=ram",
            ),
            *("-kernel", str(self.image), "-initrd", "initramfs", "-append", " ".join(_OPTIONS)),
            *("-chardev", "file,id=console,path=/dev/stderr,append=on", "-serial", "chardev:console"),
        ]

    def _write_initramfs(self, directory: Path, script: str, modules: Mapping[str, bytes]) -> None:
        """Write the archive in cpio's format "newc". The kernel adds its own ``/dev/console``."""
        busybox = (self.programs / "usr/bin/busybox").read_bytes()
        files = {"init": os.fsencode(script), "busybox": busybox, **modules, "TRAILER!!!": b""}
        with (directory / "initramfs").open("wb") as archive:
            for inode, (name, data) in enumerate(files.items(), 1):
                fields = inode, stat.S_IFREG | 0o755, 0, 0, 1, 0, len(data), 0, 0, 0, 0, len(name) + 1, 0
                for part in f"070701{''.join(f'{field:08x}' for field in fields)}{name}\0".encode(), data:
                    archive.write(part + bytes(-len(part) % 4))


def _name_module(path: str) -> str:
    return Path(path).name.partition(".")[0].replace("-", "_")


def _read_module(path: Path) -> bytes:
    return _DECOMPRESSORS[path.suffix](path.read_bytes())
