"""Parsing of ``[[volumes]]`` and ``--volume``, which define the volumes and their backing stores."""

import re
from enum import Enum
from typing import Any

from msgspec import Struct

from storage_model.errors import UserError, did_you_mean
from storage_model.options.sizes import parse_size
from target.configuration.table import ConfigTable

MAX_VOLUMES = 4096
MAX_LUN = 16383
MAX_PHYSICAL_BLOCK_BYTES = 1 << 20
_INQUIRY_FIELD_LENGTHS = {"vendor": 8, "product": 16, "revision": 4}
# A pair name is also used in a file name, an MQTT topic and a pairctl column. The 31-character limit follows CCI.
_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,30}")
_IMAGE = re.compile(r"[^/@\0]+(/[^/@\0]+){1,2}")
_NBD = re.compile(r"nbds?(\+unix|\+vsock)?://[^\0]+")


class Pending(Enum):
    """The unfinished management command of a volume. Hosts cannot see the volume until it has finished."""

    CREATE = "create"
    """``volume add`` has created the file, which is therefore known to be empty."""
    IMPORT = "import"
    """``volume add`` was given an existing file or device."""
    REMOVE = "remove"

    @property
    def command(self) -> str:
        """The verb of the ``pairctl volume`` command."""
        return "remove" if self is Pending.REMOVE else "add"


class VolumeConfig(Struct, frozen=True, kw_only=True):
    """The configuration of one volume and its LUN.

    Without ``file``, ``rbd`` or ``nbd``, the volume is in memory and its data is lost when the array exits. ``memory``
    requests that explicitly, even if there is a state directory. If ``size_bytes`` is None, the size is that of the
    existing backing store.
    """

    name: str
    lun: int
    size_bytes: int | None
    file: str | None = None
    block_length: int = 512
    quorum: bool = False
    ldev: int = 0
    """The logical device (LDEV) number, which identifies the volume within the array, as on Hitachi arrays."""
    thin: bool = True
    """Whether the volume is thin provisioned. If False, all of its space is allocated at creation."""
    write_protected: bool = False
    removable: bool = False
    physical_block_length: int | None = None
    """The physical block length in bytes that is reported to hosts for alignment; None means ``block_length``."""
    encrypted: bool = False
    """Whether the data is encrypted at rest. The key is stored beside the volume's file; SANITIZE can replace it."""
    memory: bool = False
    rbd: str | None = None
    """The Ceph RBD image that backs the volume, as ``POOL/IMAGE``; opened with ``ceph_conf`` and ``ceph_user``."""
    ceph_conf: str | None = None
    ceph_user: str | None = None
    nbd: str | None = None
    """The URI of the NBD export that backs the volume."""
    pending: Pending | None = None
    vendor: str | None = None
    """With ``product`` and ``revision``, the text in the standard INQUIRY data; None means pairvol's own."""
    product: str | None = None
    revision: str | None = None

    @property
    def inquiry_fields(self) -> dict[str, str]:
        """The configured ones of ``vendor``, ``product`` and ``revision``."""
        return {key: value for key in _INQUIRY_FIELD_LENGTHS if (value := getattr(self, key)) is not None}

    @property
    def remote_url(self) -> str | None:
        """The URL of the NBD export or RBD image, or None if the backing store is local."""
        return self.nbd if self.rbd is None else f"rbd:{self.rbd}"


_VALUE_KEYS = (
    *("file", "block", "physical", "name", "rbd", "ceph-conf", "ceph-user", "nbd"),
    *_INQUIRY_FIELD_LENGTHS,
)
_VALUE_USAGE = (
    "file=PATH, block=512|4096, physical=SIZE, name=NAME, rbd=POOL/IMAGE, nbd=URI, vendor=TEXT,"
    " product=TEXT, revision=TEXT"
)
_FLAG_KEYS = ("memory", "thin", "full", "write-protected", "removable", "encrypted", "quorum")


def parse_volume_option(text: str, lun: int) -> VolumeConfig:
    """Parse an option such as ``--volume 64MiB,file=PATH,block=4096,full``. Raises UserError.

    The size may be omitted for an existing file, and must be omitted for an RBD image or an NBD export.
    """
    where = f"--volume {text}"
    items = text.split(",")
    size = items.pop(0) if items[0].partition("=")[0] not in _VALUE_KEYS else None
    options: dict[str, str] = {}
    for item in items:
        key, _, value = item.partition("=")
        if key not in _VALUE_KEYS + _FLAG_KEYS or bool(value) == (key in _FLAG_KEYS):
            known = ", ".join((_VALUE_USAGE, *_FLAG_KEYS))
            guess = did_you_mean(key, _VALUE_KEYS + _FLAG_KEYS) if key not in _VALUE_KEYS + _FLAG_KEYS else ""
            raise UserError(f"{where}: {item!r} is not one of {known}{guess}")
        if key in options:
            raise UserError(f"{where}: {key} is given twice")
        options[key] = value
    if "thin" in options and "full" in options:
        raise UserError(f"{where}: a volume is thin or full, not both")
    if "memory" in options and "file" in options:
        raise UserError(f"{where}: a volume is in memory or in a file, not both")
    if size is None and options.keys().isdisjoint(("file", "rbd", "nbd")):
        raise UserError(
            f"{where}: the size is missing", fix="give it first (such as 1GiB), or name an existing file=PATH"
        )
    block_length = _parse_block_length(options.get("block", "512"), where)
    size_bytes = None if size is None else parse_size(size, where)
    if size_bytes is not None:
        _check_whole_blocks(size_bytes, block_length, where)
    physical = parse_size(options["physical"], where) if "physical" in options else None
    volume = VolumeConfig(
        name=check_name(options.get("name", f"volume{lun}"), where),
        lun=lun,
        size_bytes=size_bytes,
        file=options.get("file"),
        block_length=block_length,
        quorum="quorum" in options,
        ldev=lun + 1,
        thin="full" not in options,
        write_protected="write-protected" in options,
        removable="removable" in options,
        encrypted="encrypted" in options,
        physical_block_length=_check_physical_length(physical, block_length, where),
        memory="memory" in options,
        rbd=options.get("rbd"),
        ceph_conf=options.get("ceph-conf"),
        ceph_user=options.get("ceph-user"),
        nbd=options.get("nbd"),
        **{key: _check_inquiry_field(key, options.get(key), f"{where}: {key}") for key in _INQUIRY_FIELD_LENGTHS},
    )
    return _check_remote(volume, where)


def parse_volumes(source: str, entries: list[Any]) -> tuple[VolumeConfig, ...]:
    """Parse the ``[[volumes]]`` tables of the file ``source``. Raises UserError."""
    if len(entries) > MAX_VOLUMES:
        raise UserError(f"{source}: {len(entries)} volumes, at most {MAX_VOLUMES} are possible")
    volumes: dict[str, VolumeConfig] = {}
    luns: dict[int, str] = {}
    ldevs: dict[int, str] = {}
    files: dict[str | None, str] = {}
    for number, entry in enumerate(entries):
        volume = _parse_volume(ConfigTable(source, f"volumes[{number}]", entry), number)
        for key, value, used in (
            ("name", volume.name, volumes),
            ("lun", volume.lun, luns),
            ("ldev", volume.ldev, ldevs),
            ("file", volume.file, files),
        ):
            if value is not None and value in used:
                raise UserError(f"{source}: volumes[{number}].{key} = {value!r} is used twice")
        volumes[volume.name] = volume
        luns[volume.lun] = ldevs[volume.ldev] = files[volume.file] = volume.name
    return tuple(volumes.values())


def _parse_volume(table: ConfigTable, number: int) -> VolumeConfig:
    name = check_name(table.take("name", str, required=True), table.key_location("name"))
    lun = table.take("lun", int, number)
    if not 0 <= lun <= MAX_LUN:
        raise UserError(f"{table.key_location('lun')} = {lun} must be 0 to {MAX_LUN}")
    ldev = table.take("ldev", int, number + 1)
    if not 1 <= ldev <= 65535:
        raise UserError(f"{table.key_location('ldev')} = {ldev} must be 1 to 65535")
    block_length = _parse_block_length(table.take("block", int, 512), table.key_location("block"))
    size = table.take("size", str)
    file = table.take("file", str)
    quorum = table.take("quorum", bool, False)
    provisioning = table.take("provisioning", str, "thin")
    if provisioning not in ("thin", "full"):
        raise UserError(f"{table.key_location('provisioning')} = {provisioning!r} must be thin or full")
    write_protected = table.take("write_protected", bool, False)
    removable = table.take("removable", bool, False)
    encrypted = table.take("encrypted", bool, False)
    memory = table.take("memory", bool, False)
    remote = {key: table.take(key, str) for key in ("rbd", "ceph_conf", "ceph_user", "nbd")}
    physical = _check_physical_length(table.take("physical", int), block_length, table.key_location("physical"))
    pending = _parse_pending(table)
    inquiry = {
        key: _check_inquiry_field(key, table.take(key, str), table.key_location(key)) for key in _INQUIRY_FIELD_LENGTHS
    }
    table.reject_unknown_keys()
    if memory and file is not None:
        raise UserError(f"{table.key_location('memory')} = true, but file = {file!r}", fix="set only one of them")
    if size is None and file is None and remote["rbd"] is None and remote["nbd"] is None:
        raise UserError(f"{table.key_location('size')} is missing; it is required unless file, rbd or nbd is set")
    size_bytes = None if size is None else parse_size(size, table.key_location("size"))
    if size_bytes is not None:
        _check_whole_blocks(size_bytes, block_length, table.key_location("size"))
    volume = VolumeConfig(
        name=name,
        lun=lun,
        size_bytes=size_bytes,
        file=file,
        block_length=block_length,
        quorum=quorum,
        ldev=ldev,
        thin=provisioning == "thin",
        write_protected=write_protected,
        removable=removable,
        encrypted=encrypted,
        physical_block_length=physical,
        memory=memory,
        pending=pending,
        **remote,
        **inquiry,
    )
    return _check_remote(volume, table.key_location("rbd" if volume.nbd is None else "nbd"))


def _parse_pending(table: ConfigTable) -> Pending | None:
    text = table.take("pending", str)
    try:
        return None if text is None else Pending(text)
    except ValueError:
        raise UserError(f"{table.key_location('pending')} = {text!r} must be create, import or remove") from None


def _check_inquiry_field(key: str, text: str | None, where: str) -> Any:
    """Return ``text`` if it is None or fits the INQUIRY field ``key`` (SPC-4 4.4.1); otherwise raise UserError."""
    length = _INQUIRY_FIELD_LENGTHS[key]
    if text is not None and not (text.isascii() and text.isprintable() and 1 <= len(text) <= length):
        raise UserError(f"{where} = {text!r} must be 1 to {length} printable ASCII characters")
    return text


def _check_remote(volume: VolumeConfig, where: str) -> VolumeConfig:
    """Validate the RBD or NBD settings of ``volume`` and return it.

    Raises UserError if they are malformed, or conflict with another setting such as a size or encryption.
    """
    if volume.rbd is None and (volume.ceph_conf or volume.ceph_user):
        raise UserError(f"{where}: the Ceph configuration file and user require rbd=POOL/IMAGE")
    if volume.remote_url is None:
        return volume
    for is_invalid, message in (
        (
            volume.file or volume.memory or (volume.rbd and volume.nbd),
            "set only one of file, memory, rbd and nbd",
        ),
        (
            volume.rbd is not None and not _IMAGE.fullmatch(volume.rbd),
            "rbd must be POOL/IMAGE or POOL/NAMESPACE/IMAGE",
        ),
        (
            volume.nbd is not None and not _NBD.fullmatch(volume.nbd),
            "nbd must be a URI such as nbd://HOST/NAME or nbd+unix://?socket=PATH",
        ),
        (volume.size_bytes is not None, "the server determines the size of an RBD or NBD volume; omit the size"),
        (volume.encrypted, "an RBD or NBD volume cannot be encrypted (it has no key file); encrypt it on the server"),
        (not volume.thin, "an RBD or NBD volume cannot be fully provisioned, because the server reserves no space"),
        (volume.removable and volume.rbd, "an RBD image is not removable, because other gateways may serve it"),
    ):
        if is_invalid:
            raise UserError(f"{where}: {message}")
    return volume


def _parse_block_length(value: object, where: str) -> int:
    if str(value) not in ("512", "4096"):
        raise UserError(f"{where}: a block of {value!r} bytes is not supported (512 or 4096)")
    return int(str(value))


def _check_physical_length(length: int | None, block_length: int, where: str) -> int | None:
    """Validate and return a physical block length in bytes. Raises UserError.

    It must be a power of two, because READ CAPACITY(16) reports it as an exponent (SBC-3 5.16.2).
    """
    if length is not None and (length & (length - 1) or not block_length <= length <= MAX_PHYSICAL_BLOCK_BYTES):
        valid_range = f"a power of two from {block_length} to {MAX_PHYSICAL_BLOCK_BYTES}"
        raise UserError(f"{where}: a physical block of {length} bytes is not possible ({valid_range})")
    return length


def _check_whole_blocks(size_bytes: int, block_length: int, where: str) -> None:
    if size_bytes % block_length:
        raise UserError(f"{where}: {size_bytes} bytes are not a whole number of {block_length}-byte blocks")


def check_name(text: str, where: str) -> str:
    """Return ``text`` if it is a valid name for a volume, pair or group; otherwise raise UserError."""
    if not _NAME.fullmatch(text):
        raise UserError(f"{where}: {text!r} is not a name (1 to 31 letters, digits, '_', '-', '.')")
    return text
