"""The settings of a volume, as commands, the catalog and the site record pass them.

The geometry is fixed at creation. The mode, the group, the fence and the read mode depend on each other, and the two
replicas change them together. Every other setting belongs in ``Tuning``.
"""

from dataclasses import replace
from enum import StrEnum

from msgspec.structs import force_setattr

from storage_model.formats import FrozenStruct, Stored, Unsigned
from storage_model.pair.record import PairSettings
from storage_model.pair.states import FenceLevel
from storage_model.shell import format_command
from target.catalog.tuning import NO_TUNING, Tuning


class Mode(StrEnum):
    """The replication mode of a volume."""

    LOCAL = "local"
    ACTIVE_PASSIVE = "active/passive"
    ACTIVE_ACTIVE = "active/active"

    @property
    def option(self) -> str:
        """The option of ``volume add`` and ``volume set`` that selects the mode."""
        return f"--{self.replace('/', '-')}"


class Fence(StrEnum):
    """The fence level of an active/passive group, or "auto" for automatic failover."""

    NEVER = "never"
    DATA = "data"
    STATUS = "status"
    AUTO = "auto"

    @classmethod
    def of(cls, pair: PairSettings) -> Fence:
        return cls.AUTO if pair.has_auto_failover else cls[pair.fence.name]

    @property
    def level(self) -> FenceLevel:
        return FenceLevel.NEVER if self is Fence.AUTO else FenceLevel[self.name]

    @property
    def option(self) -> str:
        """The option of ``volume add`` and ``volume set`` that selects this value."""
        return "--auto-failover" if self is Fence.AUTO else f"--fence {self}"

    def describe(self) -> str:
        return "automatic failover" if self is Fence.AUTO else f"fence level {self}"


class ReadMode(StrEnum):
    """The read mode of a volume with automatic failover."""

    CONFIRMED = "confirmed"
    LEASE = "lease"


class CommonSettings(FrozenStruct, frozen=True, kw_only=True):
    """The settings that a volume's records and the manifests of its backups both inherit, as flat keys."""

    physical: Unsigned | None = None
    is_thin: bool = True
    is_quorum: bool = False
    mode: Mode = Mode.LOCAL
    group: str = ""
    fence: Fence = Fence.NEVER
    """Only an active/passive volume has a value other than NEVER."""
    reads: ReadMode = ReadMode.CONFIRMED
    tuning: Tuning = NO_TUNING


class VolumeSettings(CommonSettings, Stored, frozen=True):
    """The settings that both replicas of a volume have. Sizes are in bytes. A local volume may have no group."""

    lun: Unsigned
    size_bytes: Unsigned
    block: Unsigned = 512

    def __post_init__(self) -> None:
        # msgspec omits a default only if it is the same object, and equal settings must have the same encoding.
        if self.tuning == NO_TUNING:
            force_setattr(self, "tuning", NO_TUNING)

    @property
    def needs_arbiter(self) -> bool:
        """True if the volume has automatic failover, in either mode."""
        return self.mode is Mode.ACTIVE_ACTIVE or self.fence is Fence.AUTO

    def with_live_settings(self, other: VolumeSettings) -> VolumeSettings:
        """Return a copy with those settings of ``other`` that can change without a new store or a new pair."""
        return replace(self, group=other.group, fence=other.fence, reads=other.reads, tuning=other.tuning)

    def with_pair(self, pair: PairSettings) -> VolumeSettings:
        """Return a copy with the settings that a pair has in its configuration or in an epoch."""
        reads = ReadMode.LEASE if pair.uses_leases else ReadMode.CONFIRMED
        return replace(self, group=pair.group, fence=Fence.of(pair), reads=reads)

    def without_pair(self, group: str) -> VolumeSettings:
        """Return the settings of the local volume in ``group`` that remains when the pair is deleted."""
        return replace(self, mode=Mode.LOCAL, group=group, fence=Fence.NEVER, reads=ReadMode.CONFIRMED)

    def format_set_command(self, name: str) -> str:
        """Return the command line that replicates the local volume ``name`` with these settings."""
        command = format_command("pairvol volume set {} {:option} --group {}", name, self.mode.option, self.group)
        fence = f" {self.fence.option}" if self.mode is Mode.ACTIVE_PASSIVE else ""
        reads = " --reads lease" if self.reads is ReadMode.LEASE and self.needs_arbiter else ""
        return command + fence + reads
