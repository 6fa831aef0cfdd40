"""The rules for the pair records of an array that restarts. A restart proves nothing.

While the array was down, its peer may have taken over, and a power loss may have removed acknowledged writes that the
peer still has. The cases, for one consistency group:

- The witness is the arbiter. The tiebreak decides, but an array that has lost unflushed writes does not compete.
- The peer has all acknowledged writes. The P-VOLs are fenced until the handshake or a forced takeover, even if this
  array is the arbiter. After a power loss, they stay fenced until the resync from the S-VOLs starts.
- The group has continued alone, or is split or copying. Only the P-VOLs have its data, so they serve hosts.

A file system can also drop its cache without a reboot, so any other unclean stop is a *possible* loss of that cache. It
changes none of these cases, and decides only the source of the resync (``target.replication.control.unclean_stop``).
"""

from collections.abc import Collection
from dataclasses import replace

from storage_model.pair.agreement import RecordsByPair
from storage_model.pair.record import MIRRORED_STATES, PairRecord, Restart, fence_record, suspend_record
from storage_model.pair.states import PairRole, PairState
from storage_model.pair.tiebreak import is_failover_ready, registers_to_win

_DOUBTS_BY_SEVERITY = (Restart.NONE, Restart.RESTARTED, Restart.UNCLEAN_STOP, Restart.LOST_POWER)


def restart_records(
    records: RecordsByPair, serials: tuple[str, str], now: int, restart: Restart, *, is_active_active: bool
) -> dict[str, PairRecord]:
    """Return the records with which a consistency group starts, given all its stored ``records``.

    While the array was down, the peer may have taken over. A P-VOL that the peer could replace is therefore fenced
    until the handshake, unless a tiebreak at the witness decides. An array that has lost unflushed writes concedes that
    tiebreak.

    ``serials`` is (this array, peer), and ``now`` is the Unix time, or 0 if it is unknown. ``restart`` is the way in
    which the previous run has ended.
    """
    serial, peer_serial = serials
    members = {name: record for name, record in records.items() if _is_member(record)}
    p_vols = [record for record in members.values() if record.committed.p_serial == serial]

    # The group fails over as a whole, so the state of one member counts for all.
    has_lost_power = restart is Restart.LOST_POWER
    doubt = Restart.RESTARTED if all(record.is_clean for record in members.values()) else restart
    must_concede = has_lost_power and any(is_failover_ready(each) and not each.is_clean for each in members.values())
    is_standalone = any(_is_standalone(record, is_active_active=is_active_active) for record in p_vols)
    is_replaceable = has_peer_all_writes(p_vols, serial) and not is_standalone

    def change(record: PairRecord) -> PairRecord:
        is_p_vol = record.committed.role_at(serial) is PairRole.P_VOL
        has_witness = is_failover_ready(record) and bool(registers_to_win(record, serial))
        if is_p_vol and is_replaceable and not record.is_stale(serial):
            if not has_witness:
                # Fence a P-VOL from which the peer may have taken over. An earlier start may have found a worse doubt.
                suspended = suspend_record(record, now) if record.state in MIRRORED_STATES else record
                return replace(suspended, restart=max(doubt, record.restart, key=_DOUBTS_BY_SEVERITY.index))
            if doubt is Restart.UNCLEAN_STOP:
                return replace(record, restart=doubt)  # it stays in PAIR, and so competes in the tiebreak

        if doubt is Restart.LOST_POWER and not is_p_vol:
            record = replace(record, restart=Restart.LOST_POWER)  # an S-VOL only reports the loss to the peer
        return fence_record(record, peer_serial) if must_concede and is_failover_ready(record) else record

    return {name: change(record) if name in members else record for name, record in records.items()}


def has_peer_all_writes(p_vols: Collection[PairRecord], serial: str) -> bool:
    """Return True if the records of the P-VOLs at the array ``serial`` show that their S-VOLs could replace them."""
    return all(
        record.state in (PairState.PAIR, PairState.PSUE)
        and record.can_hand_over(serial)
        and not (record.pending_restore or record.grown_bytes)
        for record in p_vols
    )


def _is_member(record: PairRecord) -> bool:
    is_joining = record.committed.is_joining and not is_failover_ready(record)
    return record.state is not PairState.SMPL and not is_joining


def _is_standalone(p_vol: PairRecord, *, is_active_active: bool) -> bool:
    """Return True if automatic failover has left the pair to this P-VOL, even if no host has written to it since."""
    has_auto_failover = is_active_active or (p_vol.settings is not None and p_vol.settings.has_auto_failover)
    return has_auto_failover and p_vol.state is PairState.PSUE and p_vol.restart is Restart.NONE
