"""The invariants that the simulator checks. ``test_mutants.py`` requires a mutant that violates each of them."""

from enum import Enum


class Invariant(Enum):
    """A rule that one or more checkers enforce. The value states the rule."""

    # Data
    LINEARIZABILITY = "each block has one linearizable history over all paths"
    NO_LOST_WRITE = "an active/passive pair loses no acknowledged write, and returns no stale data"
    SURVIVING_WRITES = "a lost page cache takes no acknowledged write with it, unless the write cache is on"
    ONE_CONTENT = "an S-VOL returns no other data than its P-VOL, unless it was split for that or is a quorum disk"
    DURABLE_WRITE = "unless the write cache is on, a write gets GOOD only if it is durable at each replica in sync"
    DURABLE_FLUSH = "a flush or a FUA write gets GOOD only if its writes are durable at both arrays, or at the survivor"
    EQUAL_REPLICAS = "the replicas of an idle pair in PAIR are equal"
    DIRTY_BITS = "every region that differs between the replicas is dirty"
    DISCARD = "a discarded region is a hole at each replica in PAIR"
    POINT_IN_TIME = "I12: a replica, or else its resync image, is of one point in time"
    STABLE_SNAPSHOTS = "an operator's snapshot never changes, and is not lost"

    # Pair states
    DURABLE_PROMISES = "a restart loads each vote and suspension that the array has confirmed to its peer"
    EPOCH_AGREEMENT = "each epoch has one value and both votes, and is never rolled back"
    PROMOTION = "only the operator promotes a superseded or inconsistent replica"
    RESYNC_SOURCE = "a resync discards acknowledged writes only if the operator has named its source"
    ATOMIC_GROUP = "a group commits and suspends atomically, so that its S-VOLs are crash-consistent"

    # Reservations
    ONE_OWNER = "only the owner of the quorum disk gets GOOD for a RESERVE or a write"
    WINNER_ALONE = "after a win of the quorum disk, no write of another node lands, and no paced RESERVE wins it back"
    RESERVATION_STATE = "both arrays have the same reservation state, and it explains the results that hosts saw"
    RESERVATION_ENFORCED = "no host writes to an active/active volume that another host has reserved"
    FENCING = "after PREEMPT AND ABORT, no write of the preempted host reaches the volume"

    # Service
    AVAILABILITY = "a healthy array serves its hosts and its operator in time"
    RECOVERY = "once all faults are repaired, the pairs mirror again"
    NO_FALSE_REJECTION = "no host gets an unfounded error after which it would not try another path"
    READINESS = "an array that passes TEST UNIT READY serves reads"
    FAIR_LINK = "on a full link, each site gets its share, and neither a write nor a command fails"
    UNDISTURBED_OWNER = "a cut heartbeat, or a fault of the link or the other site, causes no restart or I/O error"

    # Backups
    EXACT_POINTS = "a recovery point is a state that the group has had since its transfer began"
    STABLE_POINTS = "no recovery point changes or becomes unreadable"
    RETENTION = "the vault keeps the points that its retention selects, and no others"
    NO_LEFTOVERS = "backups leave neither a snapshot nor unused data behind"
    INCREMENTAL_BACKUPS = "once all faults are repaired, backups succeed and are incremental"
