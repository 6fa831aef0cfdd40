"""The change of a pair record when an array accepts an empty replacement for its lost peer.

This is a membership change of the two-phase commit: the replacement lacks the votes of its predecessor. The survivor
therefore first retires the predecessor for good, and then commits one epoch alone that settles whatever was in doubt.
The replacement adopts that epoch in the handshake, like any array that has missed a commit.

The epoch keeps the roles, the WWID, the fence level and the quorum owner. It gives the survivor's hosts no access that
they lacked; only a resync or a takeover does.
"""

from dataclasses import replace

from storage_model.pair.record import PairRecord, fence_record, next_unused_epoch, with_quarantined
from storage_model.pair.states import PairState, Side
from storage_model.pair.tiebreak import is_failover_ready


def with_empty_peer(record: PairRecord, serials: tuple[str, str], *, rebuild: bool) -> PairRecord:
    """Return this array's record after its lost peer has been replaced by an array without data.

    ``serials`` is (this array, peer). This array, the survivor, commits one suspended epoch alone, which replaces any
    epoch in doubt and marks the peer as empty. With ``rebuild``, the resync to the peer starts automatically.
    """
    serial, peer_serial = serials
    committed = record.basis
    if record.state is PairState.SMPL:
        return replace(record, prepared=None)

    is_split = record.state is PairState.PSUS  # before fencing changes the state

    # If the lost peer has or may have continued alone, the local replica may lack its writes and must serve no host.
    may_have_failed_over = is_failover_ready(record) or record.is_role_in_doubt
    if committed.superseded == serial:
        # The lost peer had taken over. Record the local replica as stale instead of superseded, because a superseded
        # replica would adopt the empty peer's reservations.
        record = replace(record, ahead=tuple(sorted({*record.ahead, peer_serial})), is_peer_ahead_assumed=False)
    elif may_have_failed_over:
        record = fence_record(record, peer_serial)

    own_side = Side.P_VOL if committed.p_serial == serial else Side.S_VOL
    value = replace(
        committed,
        epoch=next_unused_epoch(record),
        state=PairState.PSUS if is_split else PairState.PSUE,
        source=own_side if record.was_in_sync else committed.source,  # the target of a copy stays incomplete
        superseded=peer_serial if committed.superseded == peer_serial and not may_have_failed_over else "",
        group="",
        is_forced=False,
        rejects_rollback=False,
        is_restored=False,  # an empty P-VOL would wait for the restore of an image
        is_half_copied=record.has_half_copy(serial),
        arbiter="",
        empty_at=peer_serial,
        should_rebuild=rebuild,
        is_survivor_stale=record.is_known_stale(serial) and is_known_to_lack_data(record, serial),
        size_bytes=record.required_bytes,
        write_cache=None,  # the new array may run the previous release
    )

    # Open votes, mismatches and a failure of the peer's disk all concerned the lost array.
    return replace(
        with_quarantined(record, peer_serial),
        committed=value,
        state=value.state,
        prepared=None,
        swap_in_doubt=False,
        is_clean=False,
        disk_failed=tuple(each for each in record.disk_failed if each == serial),
        mismatches=(),
        changed_stores=(),
    )


def can_rebuild_peer(record: PairRecord, serial: str) -> bool:
    """Return True if an operator has ordered a rebuild of the peer, and the array ``serial`` has a current P-VOL."""
    committed = record.committed
    is_current = not record.may_lack_data(serial) and serial not in record.disk_failed
    return committed.should_rebuild and committed.p_serial == serial and is_current


def is_known_to_lack_data(record: PairRecord, serial: str) -> bool:
    """Return True if the survivor ``serial`` certainly lacks acknowledged writes, which a rebuild would discard."""
    known = replace(record, ahead=()) if record.is_peer_ahead_assumed else record
    return record.state is not PairState.SMPL and (known.may_lack_data(serial) or serial in record.disk_failed)
