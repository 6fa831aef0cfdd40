"""The rules that tie a resync image to the pair records of its consistency group (I12).

A resync image is a snapshot of the replicas that a resync is about to overwrite. A snapshot is an image only while pair
records name it (``PairRecord.image``). The name is saved in the transaction that commits the resync's epoch, so a
snapshot that a crash left behind earlier is never used. The pairs that name an image are its *holders*.
"""

from dataclasses import replace

from storage_model.pair.record import PairEpoch, PairRecord, commit_epoch
from storage_model.pair.states import PairRole, PairState, Side


def is_resync_target(value: PairEpoch, serial: str) -> bool:
    """Return True if the epoch ``value`` starts a copy to the replica at the array ``serial``."""
    return value.state is PairState.COPY and (value.p_serial == serial) is (value.source is Side.S_VOL)


def needs_image(record: PairRecord, value: PairEpoch, serial: str) -> bool:
    """Return True if the replica at the array ``serial`` counts as the target of a copy once ``value`` is committed.

    That is also so for the source of an interrupted copy that adopts the peer's takeover. It may be the only good copy.
    """
    is_demoted = value.superseded == serial and record.is_complete(serial)
    return is_resync_target(value, serial) or (is_demoted and not commit_epoch(record, value).is_complete(serial))


def is_partly_overwritten(record: PairRecord, serial: str) -> bool:
    """Return True if a copy to the local replica, or the restore of its image, has begun and has not finished."""
    return record.is_restoring or (record.state is not PairState.SMPL and not record.is_complete(serial))


def describe_damage(record: PairRecord, serial: str) -> str:
    """Return the reason, other than a copy, why the local replica's data is doubtful, or ""."""
    if serial in record.quarantined:
        return "the replica was rolled back or replaced"
    return "the disk has lost writes" if serial in record.disk_failed else ""


def was_suspended_with(record: PairRecord, other: PairRecord) -> bool:
    """Return True if two pairs of a group are suspended, and one fault or one split can have suspended both."""
    if record.state is other.state is PairState.PSUS:
        return bool(record.committed.group and other.committed.group)
    return record.state is other.state is PairState.PSUE


def carry_image(before: PairRecord, after: PairRecord, serial: str, *, is_resynced_with_holder: bool) -> PairRecord:
    """Return the record ``after`` with the resync image of ``before``, if the pair still needs that image.

    A resync image is a snapshot of the replicas of a group from before a resync began to overwrite them. ``after`` is
    the result of committing an epoch to ``before``; returning it unchanged gives up the image. ``serial`` is the local
    array. ``is_resynced_with_holder`` is True if the same commit starts a copy to another pair with that image.
    """
    value = after.committed

    # A takeover from the image needs it until the restore has finished.
    if value.is_restored and value.p_serial == serial and not before.has_restored(serial):
        return replace(after, image=before.image, is_restoring=True)

    # Hosts may now write the replica independently of the pair.
    is_s_vol = value.role_at(serial) is PairRole.S_VOL
    if value.state is PairState.SMPL or (is_s_vol and value.s_vol_writable):
        return after

    # While a copy to the replica is unfinished, the image is its only consistent data.
    if not after.is_complete(serial):
        return replace(after, image=before.image, image_problem=before.image_problem)
    if is_partly_overwritten(before, serial):
        return after  # the replica counts as complete only because an operator has accepted its data

    # This replica is complete, but the group restores its image as a whole, and another pair may still be copying.
    if value.state is PairState.COPY:
        is_kept = is_resynced_with_holder
    else:
        is_kept = is_s_vol or (value.state is PairState.PAIR and value.p_serial == before.committed.p_serial)
    return replace(after, image=before.image) if is_kept else after
