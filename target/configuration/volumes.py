"""The ``[[volumes]]`` sections, which define the volumes and their backing stores."""

import re
from enum import Enum
from typing import Annotated

from msgspec import Meta, field

from storage_model.errors import UserError
from storage_model.health.facts import VolumeVerb
from target.configuration.schema import (
    FILE_ONLY,
    RELOADABLE,
    SIZE,
    Converted,
    Document,
    Metavar,
    RecordedAs,
    Table,
    one_of,
)

MAX_VOLUMES = 4096
MAX_LUN = 16383
MAX_PHYSICAL_BLOCK_BYTES = 1 << 20
# A pair name is also used in a file name, an MQTT topic and a pairvol column. The 31-character limit follows CCI.
_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,30}")
_IMAGE = re.compile(r"[^/@\0]+(/[^/@\0]+){1,2}")
_NBD = re.compile(r"nbds?(\+unix|\+vsock)?://[^\0]+")


class Pending(Enum):
    """The unfinished management command of a volume. Hosts cannot see the volume until it has finished."""

    CREATE = "create"
    """``volume add`` has created the file, which is therefore known to be empty."""
    IMPORT = "import"
    """``volume add`` was given an existing file or device."""
    REPLACE = "replace"
    """``volume set`` has deleted the pair of this S-VOL, and will overwrite it with a new one."""
    REMOVE = "remove"

    @property
    def command(self) -> VolumeVerb:
        return {Pending.REMOVE: VolumeVerb.REMOVE, Pending.REPLACE: VolumeVerb.SET}.get(self, VolumeVerb.ADD)


def check_name(text: str, where: str) -> str:
    """Return ``text`` if it is a valid name for a volume, pair or group; otherwise raise UserError."""
    if not _NAME.fullmatch(text):
        raise UserError(f"{where}: {text!r} is not a name (1 to 31 letters, digits, '_', '-', '.')")
    return text


def _parse_block_length(value: object, where: str) -> int:
    if str(value) not in ("512", "4096"):
        raise UserError(f"{where}: a block of {value!r} bytes is not supported (512 or 4096)")
    return int(str(value))


def _inquiry_text(length: int) -> Meta:
    """Return the constraint of an ASCII field of the INQUIRY data (SPC-4 4.4.1)."""
    return Meta(pattern=rf"\A[ -~]{{1,{length}}}\Z", description=f"1 to {length} printable ASCII characters")


NAME = Converted(check_name)
_BLOCK_LENGTH = Converted(_parse_block_length, int, int)
_PROVISIONING = one_of({"thin": True, "full": False})
_PENDING = one_of({each.value: each for each in Pending})


class VolumeConfig(Table, frozen=True, kw_only=True):
    """One volume and its LUN. A key is also a setting of ``--volume``, unless it is ``FILE_ONLY``.

    If the hosts of a pair can see a new key, or safety depends on it, either make it ``RecordedAs`` and compare it in
    the handshake, or reject it in ``pairs.py``.
    """

    name: Annotated[str, NAME, Metavar("NAME")]
    """The volume's name."""
    lun: Annotated[int, Meta(ge=0, le=MAX_LUN), FILE_ONLY]
    """The LUN, 0 to 16383. Use the same LUN for both replicas of a pair. Default: position, from 0."""
    ldev: Annotated[int, Meta(ge=1, le=65535), FILE_ONLY] = 0
    """The volume number that `pairvol` shows, 1 to 65535. Default: position, from 1."""
    size_bytes: Annotated[int | None, SIZE, RELOADABLE, RecordedAs("size_bytes")] = field(name="size", default=None)
    """Required unless `file` exists. Not allowed with `rbd` or `nbd`. Default: size of the backing store."""
    file: Annotated[str | None, Metavar("PATH")] = None
    """A file or block device. Without any backing store and without `state_dir`, the volume is in memory.
    Default: `NAME.img` in `state_dir`."""
    memory: bool = False
    """Whether to keep the volume in memory even with a `state_dir`."""
    nbd: Annotated[str | None, Metavar("URI")] = None
    """An NBD URI: `nbd://HOST/NAME` or `nbd+unix://?socket=PATH`."""
    rbd: Annotated[str | None, Metavar("POOL/IMAGE")] = None
    """A [Ceph image](ceph.md): `POOL/IMAGE` or `POOL/NAMESPACE/IMAGE`."""
    ceph_conf: Annotated[str | None, Metavar("FILE")] = None
    """The Ceph configuration file. Default: Ceph's default."""
    ceph_user: Annotated[str | None, Metavar("NAME")] = None
    """The Ceph user. Default: Ceph's default."""
    block_length: Annotated[int, _BLOCK_LENGTH, Metavar("512|4096"), RecordedAs("block_length")] = field(
        name="block", default=512
    )
    """The logical block length in bytes: 512 or 4096."""
    physical_block_length: Annotated[int | None, Metavar("SIZE"), RecordedAs("physical")] = field(
        name="physical", default=None
    )
    """The reported physical block length in bytes: a power of two, at most 1 MiB. Default: same as `block`."""
    thin: Annotated[bool, _PROVISIONING, RecordedAs("provisioning")] = field(name="provisioning", default=True)
    """`"thin"` is sparse and supports UNMAP. `"full"` allocates all space at creation."""
    write_protected: bool = False
    """Whether the volume is read-only. Several arrays can then serve the same file."""
    removable: bool = False
    """Whether hosts can eject and load the medium."""
    encrypted: bool = False
    """Whether to encrypt with AES-XTS, under the key in `FILE.key`."""
    quorum: Annotated[bool, RecordedAs("quorum")] = False
    """Whether the volume is a [quorum disk](quorum-disk.md)."""
    pending: Annotated[Pending | None, _PENDING, RELOADABLE, FILE_ONLY] = None
    """Set by an unfinished `pairvol volume add`, `set` or `remove`. Hosts cannot see the volume."""
    vendor: Annotated[str | None, _inquiry_text(8), Metavar("TEXT")] = None
    """The vendor in the INQUIRY data: 1 to 8 printable ASCII characters. Default: PAIRVOL."""
    product: Annotated[str | None, _inquiry_text(16), Metavar("TEXT")] = None
    """The product in the INQUIRY data: 1 to 16 printable ASCII characters. Default: VIRTUAL DISK."""
    revision: Annotated[str | None, _inquiry_text(4), Metavar("TEXT")] = None
    """The revision in the INQUIRY data: 1 to 4 printable ASCII characters. Default: 0001."""

    @property
    def inquiry_fields(self) -> dict[str, str]:
        """The configured ones of ``vendor``, ``product`` and ``revision``."""
        return {key: value for key in ("vendor", "product", "revision") if (value := getattr(self, key)) is not None}

    @property
    def remote_url(self) -> str | None:
        """The URL of the NBD export or RBD image, or None if the backing store is local."""
        return self.nbd if self.rbd is None else f"rbd:{self.rbd}"

    @classmethod
    def implicit_values(cls, values: Document, position: int) -> Document:
        return {"lun": position, "ldev": position + 1}

    def check(self) -> None:
        label, block, physical = self.origin.label, self.block_length, self.physical_block_length
        # READ CAPACITY(16) reports the physical block length as an exponent (SBC-3 5.16.2).
        if physical is not None and (physical & (physical - 1) or not block <= physical <= MAX_PHYSICAL_BLOCK_BYTES):
            raise UserError(
                f"{label('physical')}: a physical block of {physical} bytes is not possible"
                f" (a power of two from {block} to {MAX_PHYSICAL_BLOCK_BYTES})"
            )
        if self.memory and self.file is not None:
            raise UserError(f"{label('memory')} = true, but file = {self.file!r}", fix="set only one of them")
        if self.size_bytes is None and self.file is None and self.remote_url is None:
            raise UserError(f"{label('size')} is missing", fix="it is required unless file, rbd or nbd is set")
        if self.size_bytes is not None and self.size_bytes % block:
            raise UserError(f"{label('size')}: {self.size_bytes} bytes are not a whole number of {block}-byte blocks")
        self._check_remote_store(label("rbd" if self.nbd is None else "nbd"))

    def _check_remote_store(self, where: str) -> None:
        if self.rbd is None and (self.ceph_conf or self.ceph_user):
            raise UserError(f"{where}: the Ceph configuration file and user require rbd=POOL/IMAGE")
        if self.remote_url is None:
            return
        if self.file or self.memory or (self.rbd and self.nbd):
            raise UserError(f"{where}: set only one of file, memory, rbd and nbd")
        if self.rbd is not None and not _IMAGE.fullmatch(self.rbd):
            raise UserError(f"{where}: rbd must be POOL/IMAGE or POOL/NAMESPACE/IMAGE")
        if self.nbd is not None and not _NBD.fullmatch(self.nbd):
            raise UserError(f"{where}: nbd must be a URI such as nbd://HOST/NAME or nbd+unix://?socket=PATH")
        if self.size_bytes is not None:
            raise UserError(f"{where}: the server determines the size of an RBD or NBD volume", fix="omit the size")
        if self.encrypted:
            raise UserError(
                f"{where}: an RBD or NBD volume cannot be encrypted (it has no key file)",
                fix="encrypt it on the server",
            )
        if not self.thin:
            raise UserError(
                f"{where}: an RBD or NBD volume cannot be fully provisioned, because the server reserves no space"
            )
        if self.removable and self.rbd:
            raise UserError(f"{where}: an RBD image is not removable, because other gateways may serve it")
