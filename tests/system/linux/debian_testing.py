"""Cached files of guests that run only Debian testing, for current versions of the host software.

The root file system consists of unpacked packages; no maintainer script runs. It boots with User-Mode Linux, or with
Debian's regular kernel in QEMU. Only the latter has the ALUA device handler (``scsi_dh_alua``).
"""

import shutil
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from tests.system.linux.guest_files import GuestFiles, apt_of, cached, guest_files, run_tool, unpack, with_dependencies

_BASE_PACKAGES = (
    *("base-files", "base-passwd", "bash", "dash", "coreutils", "debianutils", "diffutils", "findutils", "grep", "sed"),
    *("gawk", "hostname", "libc-bin", "util-linux", "mount", "busybox-static", "python3", "procps", "iproute2"),
    *("kmod", "udev", "e2fsprogs", "open-iscsi", "sg3-utils", "multipath-tools", "qemu-system-x86"),
)
_LIBRARIES = "usr/lib/x86_64-linux-gnu"
_BOOT_MODULES = ("virtio_pci", "virtio_net", "9pnet_virtio", "9p", "overlay", "scsi_dh_alua")
"""Loaded by the initramfs. As on a real host, the ALUA handler is there before the first disk."""
_KEPT_DRIVERS = ("block", "md", "net", "scsi", "virtio")
_CONFIGURE = """
cp /usr/share/base-passwd/passwd.master /etc/passwd
cp /usr/share/base-passwd/group.master /etc/group
printf '%s\\n' '127.0.0.1 localhost' '10.99.0.11 guest1' '10.99.0.12 guest2' >/etc/hosts
ln -s gawk /usr/bin/awk
ln -s which.debianutils /usr/bin/which
ldconfig
python3 -m compileall -q /usr/lib/python3* /usr/share/fence
"""
"""The necessary part of what installation would do."""
_MAKE_INITRAMFS = """
version=$(ls /lib/modules)
depmod "$version"
mkdir -p /tmp/initramfs/host
cd /tmp/initramfs
cp /usr/bin/busybox .
echo '#!/busybox sh' >init
for module in $(modprobe -S "$version" --show-depends -a "$@" | awk '/^insmod/ && !seen[$2]++ {print $2}'); do
    busybox xzcat "$module" >"$(basename "$module" .xz)"
    echo "/busybox insmod /$(basename "$module" .xz)" >>init
done
echo '/busybox mount -t 9p -o ro,trans=virtio,cache=loose,msize=512000 host /host' >>init
echo 'exec /busybox switch_root /host "$PAIRVOL_GUEST/init.sh"' >>init
chmod +x init
find . | busybox cpio -o -H newc >/boot/initramfs
"""


@contextmanager
def debian_testing(packages: Sequence[str], name: str = "testing-guest", *, in_qemu: bool) -> Iterator[GuestFiles]:
    """Yield the files of a guest with these additional packages, downloading them (250 MB) if needed."""
    wanted = (*_BASE_PACKAGES, *packages)
    with cached(name, wanted, lambda home: _fetch(home, wanted)) as root:
        if in_qemu:
            yield GuestFiles(root / "boot/vmlinuz", root / "usr/lib/modules", root, is_complete=True, qemu=_qemu(root))
            return
        with guest_files() as uml:
            yield replace(uml, layer=root, is_complete=True)


def _qemu(root: Path) -> tuple[str, ...]:
    """Return the command that runs the root's QEMU on the host, with the root's libraries and firmware."""
    return (
        *(f"{root}/{_LIBRARIES}/ld-linux-x86-64.so.2", "--library-path", f"{root}/{_LIBRARIES}"),
        *(f"{root}/usr/bin/qemu-system-x86_64", "-L", f"{root}/usr/share/qemu", "-L", f"{root}/usr/share/seabios"),
        *("-initrd", f"{root}/boot/initramfs"),
    )


def _fetch(home: Path, packages: Sequence[str]) -> None:
    """Download and unpack the root file system and the kernel, and create ``home`` atomically."""
    with tempfile.TemporaryDirectory(dir=home.parent, prefix="fetch-") as scratch:
        work = Path(scratch)
        apt = apt_of("testing", work)
        root = work / "root"
        kernel = [name for name in with_dependencies(apt, ["linux-image-amd64"]) if name.startswith("linux-")]
        unpack(apt, sorted({*with_dependencies(apt, packages), *kernel}), root)
        (modules,) = (root / "usr/lib/modules").iterdir()
        next(path for path in root.rglob("vmlinuz*") if not path.is_symlink()).rename(root / "boot/vmlinuz")
        for drivers in (modules / "kernel/drivers").iterdir():
            if drivers.is_dir() and drivers.name not in _KEPT_DRIVERS:
                shutil.rmtree(drivers)  # depmod would decompress them all
        run_tool("chroot", str(root), "sh", "-ec", _CONFIGURE + _MAKE_INITRAMFS, "sh", *_BOOT_MODULES)
        root.rename(home)
