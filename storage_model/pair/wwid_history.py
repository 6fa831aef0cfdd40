"""The WWIDs through which a replica has kept its data.

A pair gets a new WWID when either replica's writes are abandoned, and so does the replica that has lost nothing. The
history distinguishes the two. It is saved together with each epoch, so that it misses no resync, however short.
"""

from dataclasses import replace

from storage_model.pair.record import PairRecord
from storage_model.pair.resync_image import is_partly_overwritten
from storage_model.pair.states import PairRole, PairState

MAX_WWIDS = 16


def get_wwid_history(record: PairRecord, wwid: str) -> tuple[str, ...]:
    """Return the history of the replica that now has ``wwid``. It is empty if a restore has changed the WWID."""
    return record.wwid_history if record.wwid_history[-1:] == (wwid,) else ()


def with_wwid_history(before: PairRecord, after: PairRecord, serial: str, volume_id: str) -> PairRecord:
    """Return ``after``, which a commit has made of ``before``, with the history of the local array ``serial``."""
    if not _keeps_data(before, after, serial):
        return replace(after, wwid_history=())

    old = before.basis.wwid_at(serial, volume_id)
    new = after.basis.wwid_at(serial, volume_id)
    history = get_wwid_history(before, old)
    if new != old or after.committed.superseded == serial:
        history = history or (old,)
    if new != old:
        history = (*history, new)
    return replace(after, wwid_history=history[-MAX_WWIDS:])


def _keeps_data(before: PairRecord, after: PairRecord, serial: str) -> bool:
    """Return False if the replica was damaged before the commit, or gets other data because of it."""
    # A takeover that the peer has overruled quarantines an intact replica.
    has_taken_over = before.committed.superseded not in ("", serial)
    if serial in before.disk_failed or (serial in before.quarantined and not has_taken_over):
        return False

    is_new_s_vol = before.state is PairState.SMPL and after.committed.role_at(serial) is PairRole.S_VOL
    return not (is_new_s_vol or is_partly_overwritten(before, serial) or is_partly_overwritten(after, serial))
