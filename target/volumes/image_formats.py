"""The signatures of files that wrap a disk: image formats, compressed files and archives.

``qemu-img info`` cannot replace this table. It opens the files that an image names, it reports an archive as raw, and
an array must recognize these files without it.
"""

from dataclasses import dataclass
from pathlib import PurePath

from storage_model.errors import UserError
from storage_model.shell import format_command

SIGNATURE_BYTES = 512
"""The length of the start of a file that contains every signature."""


@dataclass(frozen=True, slots=True)
class Container:
    """An image format other than raw. ``driver`` is the name of QEMU's block driver."""

    name: str
    driver: str

    @property
    def can_import(self) -> bool:
        return self in (QCOW2, VMDK)

    def format_conversion(self, path: PurePath) -> str:
        """Return the command that converts the image. It names the driver, because QEMU takes a fixed VHD for raw."""
        return format_command("qemu-img convert -f {} -O raw {} FILE", self.driver, path)


QCOW2 = Container("qcow2", "qcow2")
VMDK = Container("VMDK", "vmdk")
_VHD = Container("VHD", "vpc")
_VHD_COOKIE = b"conectix"
_CONTAINERS = (
    (0, b"QFI\xfb\0\0\0\x01", Container("qcow", "qcow")),
    (0, b"QFI\xfb", QCOW2),
    (0, b"QED\0", Container("QED", "qed")),
    (0, b"KDMV", VMDK),
    (0, b"# Disk DescriptorFile", VMDK),
    (0, _VHD_COOKIE, _VHD),
    (0, b"vhdxfile", Container("VHDX", "vhdx")),
    (64, b"\x7f\x10\xda\xbe", Container("VDI", "vdi")),
    (0, b"WithoutFreeSpace", Container("Parallels", "parallels")),
    (0, b"WithouFreSpacExt", Container("Parallels", "parallels")),
)
"""The offset and the bytes of each signature, and its format."""
_ARCHIVES = (
    (0, b"\x1f\x8b\x08", "compressed with gzip", "gzip -dc {} >FILE"),
    (0, b"\xfd7zXZ\0", "compressed with xz", "xz -dc {} >FILE"),
    (0, b"\x28\xb5\x2f\xfd", "compressed with zstd", "zstd -dc {} >FILE"),
    (0, b"\x04\x22\x4d\x18", "compressed with lz4", "lz4 -dc {} >FILE"),
    (4, b"1AY&SY", "compressed with bzip2", "bzip2 -dc {} >FILE"),
    (0, b"PK\x03\x04", "a zip archive", "unzip {}"),
    (0, b"7z\xbc\xaf\x27\x1c", "a 7z archive", "7z x {}"),
    (257, b"ustar", "a tar archive or an OVA", "tar -xvf {}"),
)
"""The offset and the bytes of each signature, a description, and the command that unpacks the file."""


def identify_container(header: bytes, path: PurePath, label: str) -> Container | None:
    """Return the image format of the file that starts with ``header``, if any. Raises UserError for an archive."""
    for offset, signature, container in _CONTAINERS:
        if header.startswith(signature, offset):
            return container
    for offset, signature, description, command in _ARCHIVES:
        if header.startswith(signature, offset):
            fix = f"first unpack it with {format_command(command, path)}"
            raise UserError(f"{label}: it is {description}", fix=fix)
    return None


def identify_footer(last_sector: bytes) -> Container | None:
    """Return the format of an image without a header, if any. A fixed VHD is raw data, followed by one sector."""
    return _VHD if last_sector.startswith(_VHD_COOKIE) else None
