"""The roles, states and verbs of a pair, and its state transition table.

Figure 3 of the patent defines the states, Figure 4 the results of *pair resync* and *pair swap resync*, and ¶29-¶36
describe both. ``TRANSITIONS`` is the only definition of the effect of a verb in each state. The array, the conformance
test of Figure 4 and the documentation all use it.
"""

from enum import Enum, IntEnum

from storage_model.site_names import SiteNames


class PairRole(IntEnum):
    """The role of a volume in a pair: unpaired (SMPL), primary (P-VOL) or secondary (S-VOL)."""

    SMPL = 0
    P_VOL = 1
    S_VOL = 2

    @property
    def label(self) -> str:
        """The name of the role outside ``pairvol cci``."""
        return Side(self).label

    @property
    def cci_label(self) -> str:
        """The role as Hitachi CCI prints it, for example "P-VOL"."""
        return {PairRole.SMPL: "SMPL", PairRole.P_VOL: "P-VOL", PairRole.S_VOL: "S-VOL"}[self]


class PairState(IntEnum):
    """The state of a pair (Figure 3, ¶30-¶31)."""

    SMPL = 0
    """Simplex: the volume is not paired."""
    COPY = 1
    """An initial copy or a resync is running, so the replicas are not yet in sync."""
    PAIR = 2
    """The replicas are in sync, and every write is mirrored synchronously."""
    PSUS = 3
    """Suspended on request (split). Writes are recorded in the dirty bitmap instead of being mirrored."""
    PSUE = 4
    """Suspended by an error, such as a link loss or a disk failure."""

    @property
    def label(self) -> str:
        """The name of the state outside ``pairvol cci``."""
        return ("not paired", "copying", "in sync", "split", "suspended")[self]


class FenceLevel(IntEnum):
    """The result of a write to the P-VOL that a fault prevents from being mirrored."""

    NEVER = 1
    """The write succeeds. The pair changes to PSUE, and the region stays dirty."""
    DATA = 2
    """The write fails, as do all later writes until a resync, a forced takeover or the deletion of the pair."""
    STATUS = 3
    """The write fails only if the peer cannot be notified that the pair is suspended."""


class Arbiter(IntEnum):
    """The arbiter that selects the surviving array if a pair is partitioned while it is in PAIR."""

    NONE = 0
    P_VOL = 1
    """The P-VOL's array survives, because the witness was lost before the partition."""
    WITNESS = 2


class Side(IntEnum):
    """A side of the pair, for example the source of a resync."""

    NONE = 0
    P_VOL = 1
    S_VOL = 2

    @property
    def label(self) -> str:
        """The side as it appears in messages."""
        return ("none", "primary", "secondary")[self]


class PairVerb(Enum):
    """An operation that changes a pair, requested by pair-control software or by the array itself."""

    CREATE = "create"
    SPLIT = "split"
    RESYNC = "resync"
    SWAP_RESYNC = "swap_resync"
    RECOVER = "recover"
    SWAP_RECOVER = "swap_recover"
    DELETE = "delete"
    RELEASE = "release"
    TAKEOVER = "takeover"
    SELECT_ARBITER = "select_arbiter"
    HAND_OVER = "hand_over"
    GROW = "grow"
    CONFIGURE = "configure"

    def describe(self, sites: SiteNames) -> str:
        """Return the name of the operation for the log."""
        descriptions = {
            PairVerb.SWAP_RESYNC: "swap resync",
            PairVerb.RECOVER: "resync with a named source",
            PairVerb.SWAP_RECOVER: "swap resync with a named source",
            PairVerb.RELEASE: "release by the owner",
            PairVerb.TAKEOVER: "forced takeover",
            PairVerb.SELECT_ARBITER: "arbiter selection",
            PairVerb.HAND_OVER: f"handover to {sites.peer}",
            PairVerb.GROW: "growth",
            PairVerb.CONFIGURE: "change of settings",
        }
        return descriptions.get(self, self.value)


class Refusal(Enum):
    """The reason for rejecting a pair-control command: sense key, ASC/ASCQ and message.

    ASC 80h is the first vendor-specific code (SPC-4 4.5.2.1). Transient refusals have the sense key NOT READY. Refusals
    that persist until the pair is changed have ILLEGAL REQUEST.
    """

    # The member names are part of the link protocol (target/replication/control/messages.py).
    NOT_PAIRED = (0x5, 0x8001, "the volume is not paired")
    IS_P_VOL = (0x5, 0x8002, "the local volume is the primary")
    IS_S_VOL = (0x5, 0x8003, "the local volume is the secondary")
    COPYING = (0x5, 0x8004, "the pair is copying")
    MIRRORING = (0x5, 0x8005, "the pair is in sync")
    SUSPENDED_BY_ERROR = (0x5, 0x8006, "the pair is suspended, so a resync needs a source")
    EPOCH_CHANGED = (0x5, 0x8007, "the pair changed since its epoch was read")
    ALREADY_PAIRED = (0x5, 0x8008, "the volume is already paired")
    ALREADY_SUSPENDED = (0x5, 0x8009, "the pair is already split")
    NOT_CONFIGURED = (0x5, 0x800A, "the pair is not configured on this array or on {peer}")
    BOTH_WRITTEN = (0x5, 0x800B, "both replicas were written while suspended: specify the resync source")
    OWNED = (0x5, 0x800C, "the quorum volume has an owner")
    VOLUMES_DIFFER = (0x5, 0x800D, "the two volumes differ in size, block length, provisioning or kind")
    NOT_QUORUM = (0x5, 0x800E, "only a quorum volume can have an owner")
    STALE = (0x5, 0x800F, "the replica to be promoted is superseded, stale or inconsistent")
    PEER_REACHABLE = (0x5, 0x8014, "a forced takeover is not allowed while {peer} is reachable")
    GROUP_DIVIDED = (0x5, 0x8015, "the group has primaries at both sites: change its pairs one by one")
    RESERVED = (0x5, 0x8016, "the volume has persistent registrations or is reserved by a host")
    INCONSISTENT = (0x5, 0x8018, "the resync source is inconsistent, and the other replica is complete")
    ROLLED_BACK = (0x5, 0x8019, "the resync source was rolled back to an earlier state")
    """The source is quarantined, for any cause."""
    FENCES_DIFFER = (0x5, 0x801A, "the fence level differs from the one that an array has configured")
    DISK_FAILED = (0x5, 0x801B, "the disk of the copy source has failed and lost writes")
    RECORD_LOST = (0x5, 0x801C, "the copy source is at an array that has lost its record of the pair")
    OFFLINE = (0x5, 0x801D, "the volume is offline")
    NOT_ADMIN = (0x5, 0x8028, "the initiator's access rule lacks admin = true")
    HAS_DATA = (0x5, 0x8030, "the volume that would become the secondary has data, which the copy would overwrite")
    HAS_HOSTS = (0x5, 0x8031, "hosts are using the volume that would become the secondary, and would lose it")
    WRONG_DIRECTION = (0x5, 0x8032, "an empty volume would overwrite one that has data or hosts")
    WRITABLE_SPLIT = (0x5, 0x8034, "a volume of the quorum disk's group is split with a writable secondary")
    MISMATCHED = (0x5, 0x8036, "the resync would overwrite regions in which a verify has found different data")
    MAY_HAVE_DATA = (0x5, 0x8039, "the volume that would become the secondary is too large to check, and may have data")
    HALF_COPIED = (0x5, 0x803B, "the data of the volume is from a copy that never finished")
    STORE_GONE = (0x5, 0x803C, "the file system or device of a replica's store is gone")
    PEER_UNREACHABLE = (0x2, 0x8010, "{peer} is unreachable")
    IN_DOUBT = (0x2, 0x8011, "an earlier change of this pair is in doubt")
    NO_VOTE = (0x2, 0x8012, "{peer} did not confirm the change in time")
    BUSY = (0x2, 0x8013, "another change of this pair is in progress")
    RESTORING = (0x2, 0x8033, "the restore of the resync image has not finished")
    NO_SNAPSHOT = (0x2, 0x803A, "the snapshot of the data that the repair would overwrite has failed")
    ISOLATED = (0x2, 0x8029, "the array cannot write to its state directory")

    def __init__(self, sense_key: int, asc_ascq: int, template: str) -> None:
        self.sense_key = sense_key
        self.asc_ascq = asc_ascq
        self._template = template

    @property
    def text(self) -> str:
        """The message for a reader that does not know the names of the sites."""
        return self.describe(SiteNames())

    def describe(self, sites: SiteNames) -> str:
        """Return the message."""
        return self._template.format(peer=sites.peer)


REFUSALS_BY_SENSE = {(refusal.sense_key, refusal.asc_ascq): refusal for refusal in Refusal}
"""Each refusal by its sense key and its ASC/ASCQ."""

_COPY = PairState.COPY
_PAIR = PairState.PAIR
_PSUS = PairState.PSUS
_PSUE = PairState.PSUE
_P = PairRole.P_VOL
_S = PairRole.S_VOL
_SMPL = (PairRole.SMPL, PairState.SMPL)

type RoleState = tuple[PairRole, PairState]
"""The role and pair state of one replica, which select a row of the transition table. Unpaired is (SMPL, SMPL)."""

TRANSITIONS: dict[tuple[RoleState, PairVerb], RoleState | Refusal] = {
    # paircreate: SMPL -> COPY. The role is the caller's choice; here the local volume becomes the P-VOL.
    (_SMPL, PairVerb.CREATE): (_P, _COPY),
    ((_P, _COPY), PairVerb.CREATE): Refusal.ALREADY_PAIRED,
    ((_P, _PAIR), PairVerb.CREATE): Refusal.ALREADY_PAIRED,
    ((_P, _PSUS), PairVerb.CREATE): Refusal.ALREADY_PAIRED,
    ((_P, _PSUE), PairVerb.CREATE): Refusal.ALREADY_PAIRED,
    ((_S, _COPY), PairVerb.CREATE): Refusal.ALREADY_PAIRED,
    ((_S, _PAIR), PairVerb.CREATE): Refusal.ALREADY_PAIRED,
    ((_S, _PSUS), PairVerb.CREATE): Refusal.ALREADY_PAIRED,
    ((_S, _PSUE), PairVerb.CREATE): Refusal.ALREADY_PAIRED,
    # pairsplit: PAIR, COPY -> PSUS, from either array (¶31).
    (_SMPL, PairVerb.SPLIT): Refusal.NOT_PAIRED,
    ((_P, _COPY), PairVerb.SPLIT): (_P, _PSUS),
    ((_P, _PAIR), PairVerb.SPLIT): (_P, _PSUS),
    ((_P, _PSUS), PairVerb.SPLIT): Refusal.ALREADY_SUSPENDED,
    ((_P, _PSUE), PairVerb.SPLIT): Refusal.SUSPENDED_BY_ERROR,
    ((_S, _COPY), PairVerb.SPLIT): (_S, _PSUS),
    ((_S, _PAIR), PairVerb.SPLIT): (_S, _PSUS),
    ((_S, _PSUS), PairVerb.SPLIT): Refusal.ALREADY_SUSPENDED,
    ((_S, _PSUE), PairVerb.SPLIT): Refusal.SUSPENDED_BY_ERROR,
    # Figure 4, upper part: pair resync succeeds only at a P-VOL in PSUS (130).
    (_SMPL, PairVerb.RESYNC): Refusal.NOT_PAIRED,
    ((_P, _COPY), PairVerb.RESYNC): Refusal.COPYING,
    ((_P, _PAIR), PairVerb.RESYNC): Refusal.MIRRORING,
    ((_P, _PSUS), PairVerb.RESYNC): (_P, _COPY),
    ((_P, _PSUE), PairVerb.RESYNC): Refusal.SUSPENDED_BY_ERROR,
    ((_S, _COPY), PairVerb.RESYNC): Refusal.COPYING,
    ((_S, _PAIR), PairVerb.RESYNC): Refusal.MIRRORING,
    ((_S, _PSUS), PairVerb.RESYNC): Refusal.IS_S_VOL,
    ((_S, _PSUE), PairVerb.RESYNC): Refusal.SUSPENDED_BY_ERROR,
    # Figure 4, lower part: pair swap resync succeeds only at an S-VOL in PSUS (131), which becomes the P-VOL.
    (_SMPL, PairVerb.SWAP_RESYNC): Refusal.NOT_PAIRED,
    ((_P, _COPY), PairVerb.SWAP_RESYNC): Refusal.COPYING,
    ((_P, _PAIR), PairVerb.SWAP_RESYNC): Refusal.MIRRORING,
    ((_P, _PSUS), PairVerb.SWAP_RESYNC): Refusal.IS_P_VOL,
    ((_P, _PSUE), PairVerb.SWAP_RESYNC): Refusal.SUSPENDED_BY_ERROR,
    ((_S, _COPY), PairVerb.SWAP_RESYNC): Refusal.COPYING,
    ((_S, _PAIR), PairVerb.SWAP_RESYNC): Refusal.MIRRORING,
    ((_S, _PSUS), PairVerb.SWAP_RESYNC): (_P, _COPY),
    ((_S, _PSUE), PairVerb.SWAP_RESYNC): Refusal.SUSPENDED_BY_ERROR,
    # A resync that names its source is allowed at either array, and also in PSUE.
    (_SMPL, PairVerb.RECOVER): Refusal.NOT_PAIRED,
    ((_P, _COPY), PairVerb.RECOVER): Refusal.COPYING,
    ((_P, _PAIR), PairVerb.RECOVER): Refusal.MIRRORING,
    ((_P, _PSUS), PairVerb.RECOVER): (_P, _COPY),
    ((_P, _PSUE), PairVerb.RECOVER): (_P, _COPY),
    ((_S, _COPY), PairVerb.RECOVER): Refusal.COPYING,
    ((_S, _PAIR), PairVerb.RECOVER): Refusal.MIRRORING,
    ((_S, _PSUS), PairVerb.RECOVER): (_S, _COPY),
    ((_S, _PSUE), PairVerb.RECOVER): (_S, _COPY),
    (_SMPL, PairVerb.SWAP_RECOVER): Refusal.NOT_PAIRED,
    ((_P, _COPY), PairVerb.SWAP_RECOVER): Refusal.COPYING,
    ((_P, _PAIR), PairVerb.SWAP_RECOVER): Refusal.MIRRORING,
    ((_P, _PSUS), PairVerb.SWAP_RECOVER): Refusal.IS_P_VOL,
    ((_P, _PSUE), PairVerb.SWAP_RECOVER): Refusal.IS_P_VOL,
    ((_S, _COPY), PairVerb.SWAP_RECOVER): Refusal.COPYING,
    ((_S, _PAIR), PairVerb.SWAP_RECOVER): Refusal.MIRRORING,
    ((_S, _PSUS), PairVerb.SWAP_RECOVER): (_P, _COPY),
    ((_S, _PSUE), PairVerb.SWAP_RECOVER): (_P, _COPY),
    # pairsplit -S: from any state to SMPL.
    (_SMPL, PairVerb.DELETE): Refusal.NOT_PAIRED,
    ((_P, _COPY), PairVerb.DELETE): _SMPL,
    ((_P, _PAIR), PairVerb.DELETE): _SMPL,
    ((_P, _PSUS), PairVerb.DELETE): _SMPL,
    ((_P, _PSUE), PairVerb.DELETE): _SMPL,
    ((_S, _COPY), PairVerb.DELETE): _SMPL,
    ((_S, _PAIR), PairVerb.DELETE): _SMPL,
    ((_S, _PSUS), PairVerb.DELETE): _SMPL,
    ((_S, _PSUE), PairVerb.DELETE): _SMPL,
    # RELEASE by the owner keeps the state, and arms the disk as soon as it is in sync (PairRecord.visible_state).
    # Otherwise Figure 4 would reject every later RESERVE. The owner is always at the P-VOL's array.
    (_SMPL, PairVerb.RELEASE): Refusal.NOT_PAIRED,
    ((_P, _COPY), PairVerb.RELEASE): (_P, _COPY),
    ((_P, _PAIR), PairVerb.RELEASE): (_P, _PAIR),
    ((_P, _PSUS), PairVerb.RELEASE): (_P, _PSUS),
    ((_P, _PSUE), PairVerb.RELEASE): (_P, _PSUE),
    ((_S, _COPY), PairVerb.RELEASE): Refusal.IS_S_VOL,
    ((_S, _PAIR), PairVerb.RELEASE): Refusal.IS_S_VOL,
    ((_S, _PSUS), PairVerb.RELEASE): Refusal.IS_S_VOL,
    ((_S, _PSUE), PairVerb.RELEASE): Refusal.IS_S_VOL,
    # The P-VOL's array selects the arbiter for a later partition, and only while the replicas are in sync.
    (_SMPL, PairVerb.SELECT_ARBITER): Refusal.NOT_PAIRED,
    ((_P, _COPY), PairVerb.SELECT_ARBITER): Refusal.COPYING,
    ((_P, _PAIR), PairVerb.SELECT_ARBITER): (_P, _PAIR),
    ((_P, _PSUS), PairVerb.SELECT_ARBITER): Refusal.ALREADY_SUSPENDED,
    ((_P, _PSUE), PairVerb.SELECT_ARBITER): Refusal.SUSPENDED_BY_ERROR,
    ((_S, _COPY), PairVerb.SELECT_ARBITER): Refusal.IS_S_VOL,
    ((_S, _PAIR), PairVerb.SELECT_ARBITER): Refusal.IS_S_VOL,
    ((_S, _PSUS), PairVerb.SELECT_ARBITER): Refusal.IS_S_VOL,
    ((_S, _PSUE), PairVerb.SELECT_ARBITER): Refusal.IS_S_VOL,
    # An array that is stopping, or whose disk has failed, leaves the P-VOL to its peer and ends mirroring in one step.
    (_SMPL, PairVerb.HAND_OVER): Refusal.NOT_PAIRED,
    ((_P, _COPY), PairVerb.HAND_OVER): Refusal.COPYING,
    ((_P, _PAIR), PairVerb.HAND_OVER): (_S, _PSUE),
    ((_P, _PSUS), PairVerb.HAND_OVER): Refusal.ALREADY_SUSPENDED,
    ((_P, _PSUE), PairVerb.HAND_OVER): (_S, _PSUE),
    ((_S, _COPY), PairVerb.HAND_OVER): Refusal.COPYING,
    ((_S, _PAIR), PairVerb.HAND_OVER): (_S, _PSUE),
    ((_S, _PSUS), PairVerb.HAND_OVER): Refusal.ALREADY_SUSPENDED,
    ((_S, _PSUE), PairVerb.HAND_OVER): Refusal.SUSPENDED_BY_ERROR,
    # The P-VOL's array enlarges the pair once the added range is equal on both volumes. The state does not change.
    (_SMPL, PairVerb.GROW): Refusal.NOT_PAIRED,
    ((_P, _COPY), PairVerb.GROW): Refusal.COPYING,
    ((_P, _PAIR), PairVerb.GROW): (_P, _PAIR),
    ((_P, _PSUS), PairVerb.GROW): (_P, _PSUS),
    ((_P, _PSUE), PairVerb.GROW): Refusal.SUSPENDED_BY_ERROR,
    ((_S, _COPY), PairVerb.GROW): Refusal.IS_S_VOL,
    ((_S, _PAIR), PairVerb.GROW): Refusal.IS_S_VOL,
    ((_S, _PSUS), PairVerb.GROW): Refusal.IS_S_VOL,
    ((_S, _PSUE), PairVerb.GROW): Refusal.IS_S_VOL,
    # The P-VOL's array changes the group, the fence level or the read mode, and only while the replicas are in sync.
    (_SMPL, PairVerb.CONFIGURE): Refusal.NOT_PAIRED,
    ((_P, _COPY), PairVerb.CONFIGURE): Refusal.COPYING,
    ((_P, _PAIR), PairVerb.CONFIGURE): (_P, _PAIR),
    ((_P, _PSUS), PairVerb.CONFIGURE): Refusal.ALREADY_SUSPENDED,
    ((_P, _PSUE), PairVerb.CONFIGURE): Refusal.SUSPENDED_BY_ERROR,
    ((_S, _COPY), PairVerb.CONFIGURE): Refusal.IS_S_VOL,
    ((_S, _PAIR), PairVerb.CONFIGURE): Refusal.IS_S_VOL,
    ((_S, _PSUS), PairVerb.CONFIGURE): Refusal.IS_S_VOL,
    ((_S, _PSUE), PairVerb.CONFIGURE): Refusal.IS_S_VOL,
    # A forced takeover replaces the peer's vote, and is allowed only while the pair is suspended. At a P-VOL, it
    # unblocks the writes that the fence level rejects.
    (_SMPL, PairVerb.TAKEOVER): Refusal.NOT_PAIRED,
    ((_P, _COPY), PairVerb.TAKEOVER): Refusal.COPYING,
    ((_P, _PAIR), PairVerb.TAKEOVER): Refusal.MIRRORING,
    ((_P, _PSUS), PairVerb.TAKEOVER): Refusal.IS_P_VOL,
    ((_P, _PSUE), PairVerb.TAKEOVER): (_P, _PSUE),
    ((_S, _COPY), PairVerb.TAKEOVER): Refusal.COPYING,
    ((_S, _PAIR), PairVerb.TAKEOVER): Refusal.MIRRORING,
    ((_S, _PSUS), PairVerb.TAKEOVER): (_P, _PSUE),
    ((_S, _PSUE), PairVerb.TAKEOVER): (_P, _PSUE),
}
"""The new role and state, or the refusal, for each verb at a replica in each role and state."""

VERIFY_REFUSALS = {
    PairState.SMPL: Refusal.NOT_PAIRED,
    PairState.COPY: Refusal.COPYING,
    PairState.PSUS: Refusal.ALREADY_SUSPENDED,
    PairState.PSUE: Refusal.SUSPENDED_BY_ERROR,
}
"""The refusal of a verify request, for each state other than PAIR."""
