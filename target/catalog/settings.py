"""The settings of a volume."""

from dataclasses import replace
from enum import StrEnum
from typing import Final, Literal, TypeAlias

from storage_model.formats import Stored, Unsigned

Reads: TypeAlias = Literal["confirmed", "lease"]
"""The read mode of a volume with automatic failover."""
AUTO_FAILOVER: Final = "auto"
"""The value of ``fence`` for an active/passive volume that has automatic failover instead of a fence level."""


def describe_fence(fence: str) -> str:
    return "automatic failover" if fence == AUTO_FAILOVER else f"fence level {fence}"


def format_fence_option(fence: str) -> str:
    """Return the option of ``volume add`` and ``volume set`` that selects ``fence``."""
    return "--auto-failover" if fence == AUTO_FAILOVER else f"--fence {fence}"


class Mode(StrEnum):
    """The replication mode of a volume."""

    LOCAL = "local"
    ACTIVE_PASSIVE = "active/passive"
    ACTIVE_ACTIVE = "active/active"

    @property
    def option(self) -> str:
        """The option of ``volume add`` and ``volume set`` that selects the mode."""
        return f"--{self.replace('/', '-')}"


class VolumeSettings(Stored, frozen=True):
    """The settings that both replicas of a volume have. Sizes are in bytes. A local volume may have no group."""

    lun: Unsigned
    size_bytes: Unsigned
    block: Unsigned = 512
    physical: Unsigned | None = None
    is_thin: bool = True
    is_quorum: bool = False
    mode: Mode = Mode.LOCAL
    group: str = ""
    fence: str = "never"
    """A fence level, or AUTO_FAILOVER. Only an active/passive volume has a value other than "never"."""
    reads: Reads = "confirmed"

    @property
    def needs_arbiter(self) -> bool:
        """True if the volume has automatic failover, in either mode."""
        return self.mode is Mode.ACTIVE_ACTIVE or self.fence == AUTO_FAILOVER

    def with_pair_settings(self, other: "VolumeSettings") -> "VolumeSettings":
        """Return a copy with those settings of ``other`` that a pair can change while it is mirroring."""
        return replace(self, group=other.group, fence=other.fence, reads=other.reads)

    def format_set_command(self, name: str) -> str:
        """Return the command line that replicates the local volume ``name`` with these settings."""
        fence = f" {format_fence_option(self.fence)}" if self.mode is Mode.ACTIVE_PASSIVE else ""
        reads = " --reads lease" if self.reads == "lease" and self.needs_arbiter else ""
        return f"pairvol volume set {name} {self.mode.option} --group {self.group}{fence}{reads}"
