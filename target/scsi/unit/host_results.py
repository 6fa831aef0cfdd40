"""The record from which health learns whether the hosts of a logical unit can read and write."""

from collections import Counter
from dataclasses import dataclass, field
from typing import NamedTuple

from storage_model.standards.scsi_sense import SenseData


class HostIo(NamedTuple):
    """The reads or the writes of the initiator ``host``."""

    host: str
    is_write: bool


@dataclass(slots=True)
class HostResults:
    """The results since the health monitor's last sample. That empties all fields, so the data path needs no clock."""

    admitted: set[str] = field(default_factory=set)
    """The hosts that have started a write, or have confirmed their right to write with a persistent RESERVE."""
    rejected: set[str] = field(default_factory=set)
    """The hosts of which a write has failed because the replica is not the primary."""
    outages: dict[HostIo, SenseData] = field(default_factory=dict)
    """The latest failure of a valid command that the host can neither avoid nor cure by a retry."""
    failed_counts: Counter[HostIo] = field(default_factory=Counter)
    """The commands in the I/O statistics that have failed for any reason. All others there have succeeded."""
