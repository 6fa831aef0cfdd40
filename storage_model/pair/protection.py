"""Whether a pair with automatic failover would survive the loss of a site, and the reason if it would not."""

from enum import IntEnum


class Protection(IntEnum):
    """The protection of a pair against a site loss. If several reasons apply, the first one listed is used."""

    NONE = 0
    """The pair has no automatic failover, or does not exist (SMPL)."""
    PROTECTED = 1
    DISCONNECTED = 2
    NOT_IN_SYNC = 3
    DISK_FAULT = 4
    WITNESS_UNUSABLE = 5
    WITNESS_UNUSABLE_AT_PEER = 6
    ARBITER_PENDING = 7

    def describe(self, peer: str, site: str = "this array") -> str:
        """Return the explanation for operators, given the names for the peer and for this array."""
        return _TEXTS[self].format(site=site, peer=peer)


_TEXTS = {
    Protection.NONE: "the pair has no automatic failover, or is not created",
    Protection.PROTECTED: "if either array is lost, the other takes over",
    Protection.DISCONNECTED: "the replicas are not connected",
    Protection.NOT_IN_SYNC: "the pair, or another pair of its group, is not in sync",
    Protection.DISK_FAULT: "a disk of the pair or of its group is stalled or has failed",
    Protection.WITNESS_UNUSABLE: "{site} cannot use the witness",
    Protection.WITNESS_UNUSABLE_AT_PEER: "{peer} cannot use the witness",
    Protection.ARBITER_PENDING: "the arrays have not yet committed the witness as the arbiter",
}
