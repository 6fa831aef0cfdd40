"""The properties in which a logical unit can differ from pairvol's own disk, for a device profile."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from struct import pack

from storage_model.standards.scsi_mode import DPOFUA, MODE_PAGES, WRITE_PROTECT, ModePageLayout
from target.scsi.unit.limits import BlockLimits

type CommandKey = tuple[int, int | None]
"""An operation code, and its service action if it has any."""


@dataclass(frozen=True, slots=True)
class ListedCommand:
    """A command as REPORT SUPPORTED OPERATION CODES describes it. ``usage`` has the length of the CDB."""

    operation_code: int
    service_action: int | None
    usage: bytes
    timeout_seconds: int = 0

    @property
    def key(self) -> CommandKey:
        return self.operation_code, self.service_action

    def encode(self, *, with_timeouts: bool = False) -> bytes:
        """Return the command descriptor (SPC-4 6.34.2)."""
        flags = (0x02 if with_timeouts else 0) | (0x01 if self.service_action is not None else 0)
        descriptor = pack(">BxHxBH", self.operation_code, self.service_action or 0, flags, len(self.usage))
        return descriptor + (self.encode_timeouts() if with_timeouts else b"")

    def encode_timeouts(self) -> bytes:
        """Return the command timeouts descriptor, with a recommended timeout but no nominal time (SPC-4 6.34.4)."""
        return pack(">H6xI", 10, self.timeout_seconds)


@dataclass(frozen=True, slots=True)
class UnitFeatures:
    """The limits, mode pages and command set of an LU. A field that is None follows from the LU's volume."""

    limits: BlockLimits | None = None
    max_transfer_bytes: int | None = None
    """The replacement for the maximum transfer length in ``limits``."""
    provisioning_field: int | None = None
    """Bytes 14 and 15 of READ CAPACITY(16): LBPME, LBPRZ and the lowest aligned LBA."""
    mode_layouts: Sequence[ModePageLayout] = MODE_PAGES
    device_specific: int = DPOFUA
    """The DEVICE-SPECIFIC PARAMETER of MODE SENSE. WP makes the LU read-only, and without DPOFUA it rejects FUA."""
    listed_commands: Sequence[ListedCommand] | None = None
    missing_commands: frozenset[CommandKey] = frozenset()
    """The commands of the command table that the LU rejects as unknown."""
    restricts_commands: bool = field(init=False)
    """True if the LU rejects a command or flag of the command table. Precomputed, because each command tests it."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "restricts_commands", bool(self.missing_commands) or not self.has_fua)

    @property
    def has_fua(self) -> bool:
        return bool(self.device_specific & DPOFUA)

    @property
    def is_write_protected(self) -> bool:
        return bool(self.device_specific & WRITE_PROTECT)


OWN_FEATURES = UnitFeatures()
