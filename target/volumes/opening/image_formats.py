"""The signatures of files that wrap a disk: image formats, compressed files and archives.

``qemu-img info`` cannot replace this table. It opens the files that an image names, it reports an archive as raw, and
an array must recognize these files without it.
"""

from pathlib import PurePath

from storage_model.errors import UserError
from storage_model.shell import format_command

SIGNATURE_BYTES = 512
"""The length of the start of a file that contains every signature."""
_CONTAINERS = (
    (0, b"QFI\xfb\0\0\0\x01", "qcow", "qcow"),
    (0, b"QFI\xfb", "qcow2", "qcow2"),
    (0, b"QED\0", "QED", "qed"),
    (0, b"KDMV", "VMDK", "vmdk"),
    (0, b"# Disk DescriptorFile", "VMDK", "vmdk"),
    (0, b"conectix", "VHD", "vpc"),
    (0, b"vhdxfile", "VHDX", "vhdx"),
    (64, b"\x7f\x10\xda\xbe", "VDI", "vdi"),
    (0, b"WithoutFreeSpace", "Parallels", "parallels"),
    (0, b"WithouFreSpacExt", "Parallels", "parallels"),
)
"""The offset and the bytes of each signature, the name of its format, and that of QEMU's block driver."""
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


def check_raw_header(header: bytes, path: PurePath) -> None:
    """Raise UserError if the volume file ``path``, which starts with ``header``, is an archive or not a raw image."""
    for offset, signature, name, driver in _CONTAINERS:
        if header.startswith(signature, offset):
            conversion = format_command("qemu-img convert -f {} -O raw -t writeback {} FILE", driver, path)
            raise UserError(
                f"volume file {path}: it is a {name} image, and hosts would see the container instead of its data",
                fix=f"check it (see importing.md), convert it with {conversion}, and use FILE in its place;"
                " or serve it with qemu-nbd",
            )

    for offset, signature, description, command in _ARCHIVES:
        if header.startswith(signature, offset):
            fix = f"first unpack it with {format_command(command, path)} (see importing.md)"
            raise UserError(f"volume file {path}: it is {description}", fix=fix)
