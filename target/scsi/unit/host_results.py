"""The record from which health learns whether the hosts of a logical unit can write."""

from dataclasses import dataclass, field


@dataclass(slots=True)
class HostResults:
    """Initiator names, since the health monitor's last sample. It empties the sets, so the data path needs no clock."""

    admitted: set[str] = field(default_factory=set)
    """The hosts that have started a write, or have confirmed their right to write with a persistent RESERVE."""
    rejected: set[str] = field(default_factory=set)
    """The hosts of which a write has failed because the replica is not the primary."""
