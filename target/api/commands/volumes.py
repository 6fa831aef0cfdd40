"""The declarations of ``volume add``, ``set``, ``list`` and their like. Sizes are text, such as "4GiB"."""

from typing import Annotated, Literal

from msgspec import field
from msgspec.structs import asdict

from storage_model.formats import Message, Request
from storage_model.options.sizes import format_exact_size
from target.api.command import CommandSpec
from target.api.commands.hosts import WwidChanges
from target.api.local_fields import LocalOnly
from target.catalog.settings import Fence, Mode, ReadMode, VolumeSettings
from target.catalog.tuning import NO_TUNING, Tuning


class SettingsRequest(Request, frozen=True, kw_only=True):
    """The settings that ``volume add`` and ``volume set`` share. Each also has ``mode``, with its own default."""

    group: str | None = None
    fence: Fence | None = None
    reads: ReadMode | None = None
    tuning: dict[str, str] = field(default_factory=dict)
    """The text of each option that is a field of ``Tuning``, such as {"copy_rate": "20M"}."""


class VolumeAddRequest(SettingsRequest, frozen=True):
    """A new volume, or a local one to replicate. All paths are absolute."""

    name: str
    size: str | None = None
    """By default, that of the existing volume or backing store."""
    mode: Mode | None = None
    """Local at a single site. Joined sites require it for a new volume, unless ``group`` or an option implies it."""
    lun: int | None = None
    block: int | str | None = None
    """By default 512."""
    physical: int | str | None = None
    """Like ``block``, a number of bytes or the text of the option."""
    full: bool = False
    quorum: bool = False
    file: Annotated[str | None, LocalOnly("--file")] = None
    nbd: Annotated[str | None, LocalOnly("--nbd")] = None
    rbd: Annotated[str | None, LocalOnly("--rbd")] = None
    ceph_conf: Annotated[str | None, LocalOnly("--ceph-conf")] = None
    ceph_user: str | None = None
    write_protected: bool = False
    wwid: str | None = None
    """The WWID that the data in ``file`` had at another target, as ``multipath -ll`` shows it."""
    identity: str | None = None
    """In place of ``wwid``, the disk's whole identity, as the CLI encodes it from the file of ``--identity``."""


class VolumeSetRequest(SettingsRequest, frozen=True):
    """New settings of a volume. A setting that is None keeps its value.

    ``fence`` applies to the whole group. For ``fence``, ``reads`` and ``tuning``, ``name`` may also be that of a group.
    """

    name: str
    mode: Mode | None = None
    new_wwid: bool = False
    """True to give a local volume another WWID. It excludes the other settings."""


class VolumeSummary(Message, frozen=True, kw_only=True):
    """The settings of a volume. A local volume has no ``fence``, and may have no ``group``."""

    name: str
    size: str
    block: int
    physical: int | None
    provisioning: Literal["thin", "full"]
    quorum: bool
    mode: Mode
    group: str | None
    fence: str | None
    reads: ReadMode | None = None
    """The read mode of a volume with automatic failover; otherwise None."""
    lun: int
    wwid: str
    size_bytes: int = 0
    tuning: Tuning = NO_TUNING

    @staticmethod
    def of(name: str, wwid: str, settings: VolumeSettings) -> VolumeSummary:
        """Return ``settings`` in the form of the API, which has two other keys, and None for one that does not apply.

        The settings are passed whole, so that this class cannot lack one.
        """
        values = asdict(settings)
        values["provisioning"] = "thin" if values.pop("is_thin") else "full"
        values["quorum"] = values.pop("is_quorum")

        values["group"] = settings.group or None
        if settings.mode is Mode.LOCAL:
            values["fence"] = None
        if not settings.needs_arbiter:
            values["reads"] = None
        return VolumeSummary(name=name, wwid=wwid, size=format_exact_size(settings.size_bytes), **values)


class VolumeAtSite(Message, frozen=True):
    site: str
    lun: int
    file: str
    urls: tuple[str, ...]


class VolumeResult(VolumeSummary, frozen=True, kw_only=True):
    """A volume after a command. ``state`` is that of its pair, and ``warning`` a caveat, such as no failover."""

    is_changed: bool
    sites: tuple[VolumeAtSite, ...]
    state: str | None = None
    is_protected: bool = False
    warning: str = ""
    group_volumes: tuple[str, ...] = ()
    """All volumes of the group, if the command applied to them all. The other fields then describe one of them."""
    has_new_group: bool = False
    """True if the command has created ``group``, other than the default one with the volume's name."""
    read_delay_seconds: float | None = None
    """The round trip of the link, if ``volume add`` has found it long, and each read of the volume waits for it."""
    wwid_changes: WwidChanges = WwidChanges()
    new_hosts: tuple[str, ...] = ()
    """The hosts that have just got the volume, because they were given its group."""


class VolumeGrowRequest(Request, frozen=True):
    """The new total ``size``. By default, it is that of the backing stores.

    With ``keep_data``, hosts get any data that the added space of a block device or an NBD export has.
    """

    name: str
    size: str | None = None
    keep_data: bool = False


class VolumeGrowResult(Message, frozen=True):
    name: str
    sites: tuple[str, ...]
    old_size_bytes: int
    size_bytes: int
    is_changed: bool
    wwid: str
    absent_site: str | None = None
    """The site that was not connected, and follows when it is."""


class VolumeFlattenRequest(Request, frozen=True):
    name: str


class VolumeFlattenResult(Message, frozen=True):
    """A volume that depends on no recovery point. ``zeroed`` describes the damaged data that zeros have replaced."""

    name: str
    copied_bytes: int = 0
    zeroed: str = ""


class UnreserveRequest(Request, frozen=True):
    """``name`` is a volume or a group."""

    name: str


class UnreserveResult(Message, frozen=True):
    """``volumes`` are those of the volume or group ``name`` that had registrations."""

    name: str
    volumes: tuple[str, ...]


class VolumeRemoveRequest(Request, frozen=True):
    name: str
    erase: bool = False


class RemovedStore(Message, frozen=True):
    """The store of one site."""

    site: str
    file: str
    is_erased: bool


class VolumeRemoveResult(Message, frozen=True):
    name: str
    sites: tuple[RemovedStore, ...]
    absent_site: str | None
    """The peer, if it removes its replica only when it connects."""


class VolumeListRequest(Request, frozen=True):
    """The volumes of the group ``name``, or else the volume ``name``. The default is all volumes."""

    name: str | None = None


class ListedVolume(VolumeSummary, frozen=True, kw_only=True):
    """A volume of one site. ``pending`` is the mark of an unfinished command, and ``pair_state`` "" without a pair."""

    file: str
    urls: tuple[str, ...]
    pending: str
    is_offline: bool
    pair_state: str
    reserved_by: tuple[str, ...]
    used_bytes: int | None
    """The space that the backing store has allocated, or None if it cannot tell."""


class VolumeListResult(Message, frozen=True):
    site: str
    volumes: tuple[ListedVolume, ...]


VOLUME_ADD = CommandSpec("volume add", VolumeAddRequest, VolumeResult)
VOLUME_SET = CommandSpec("volume set", VolumeSetRequest, VolumeResult)
VOLUME_GROW = CommandSpec("volume grow", VolumeGrowRequest, VolumeGrowResult)
VOLUME_FLATTEN = CommandSpec("volume flatten", VolumeFlattenRequest, VolumeFlattenResult)
VOLUME_UNRESERVE = CommandSpec("volume unreserve", UnreserveRequest, UnreserveResult)
VOLUME_REMOVE = CommandSpec("volume remove", VolumeRemoveRequest, VolumeRemoveResult)
VOLUME_LIST = CommandSpec("volume list", VolumeListRequest, VolumeListResult, is_read_only=True)
