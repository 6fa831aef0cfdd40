"""The changes that an array makes to a pair record by itself, without a new epoch. [C]

Each passes a function to ``Replica.save``, which applies it to the record that is current once the save has its lock.
A change that must be durable raises VolumeError if the save fails. The others then apply in memory only.
"""

import logging
from collections.abc import Callable, Collection
from dataclasses import replace
from typing import TYPE_CHECKING

from storage_model.pair.extents import Extents
from storage_model.pair.record import (
    SUSPENDED_STATES,
    PairRecord,
    PendingRestore,
    fence_record,
    transition_in_epoch,
    with_disk_failed,
    with_quarantined,
    without_disk_failed,
)
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.pair_json import describe_lost_record
from target.replication.replica import failover_state

if TYPE_CHECKING:
    from target.replication.replica.replica import Replica

log = logging.getLogger("pairvol.pair")


async def persist(replica: Replica) -> None:
    """Save the pair record if it has a change that applies in memory only. Raises VolumeError."""
    await replica.save(lambda record: record)


async def save_copy_done(replica: Replica, epoch: int) -> bool:
    """Durably change COPY to PAIR if the pair is still in ``epoch``. Return True if it is in PAIR in that epoch."""
    await replica.save(lambda record: transition_in_epoch(record, epoch, (PairState.COPY,), PairState.PAIR))
    return replica.state is PairState.PAIR and replica.record.committed.epoch == epoch


async def save_quarantined(replica: Replica, serials: Collection[str], *, equal: bool | None = None) -> None:
    """Durably quarantine the replicas at the arrays ``serials``.

    If the peer is newly among them, all regions become dirty, because it may lack any of them. ``equal``, if given,
    sets whether the last copy reached PAIR (``PairRecord.was_in_sync``).
    """
    if replica.role is PairRole.SMPL or not serials:
        return

    before = replica.record.quarantined
    if replica.identity.peer_serial in serials and replica.identity.peer_serial not in before:
        await replica.dirty.reset(marked=True)  # first, so that a crash cannot leave the flag without the dirty bits

    quarantined = tuple(sorted({*before, *serials}))
    await replica.save(
        lambda record: replace(
            record, quarantined=quarantined, was_in_sync=record.was_in_sync if equal is None else equal
        )
    )


async def save_state_rollback(replica: Replica, *, equal: bool | None = None) -> None:
    """Durably record that this array's state was found to be older than before, so that its store may be too."""
    if not replica.is_quarantined:
        await replica.store.on_data_lost(
            "the array was rolled back to a backup from a time when it was running", is_suspected=True
        )
    await save_quarantined(replica, {replica.identity.serial}, equal=equal)


async def save_record_lost(replica: Replica, evidence: str, *, is_replacement: bool = False) -> None:
    """Stop serving the volume if its record is blank, because ``evidence`` shows that the pair was created.

    ``is_replacement`` means that the peer has accepted this array in place of a lost one, so no record is expected.
    """
    if replica.record.is_blank and not replica.is_quarantined:
        name, peer = replica.identity.name, replica.identity.peer_name
        if is_replacement:
            log.info("pair %s: this array replaces a lost one; host I/O is rejected until %s has copied it", name, peer)
        else:
            log.error("pair %s: %s", name, describe_lost_record(evidence, peer))
        await replica.store.on_data_lost("it was taken before this site had the data of the pair", is_suspected=False)
        lost = (replica.identity.serial,)
        await replica.save(
            lambda record: replace(record, quarantined=lost) if record.is_blank else record, must_be_durable=False
        )


async def yield_to_peer(replica: Replica, reason: str) -> None:
    """Stop serving hosts from a suspended P-VOL, because the peer has precedence. The data stays.

    If this array had taken over too, the replica is saved as quarantined, so it stays offline until an operator
    chooses the data to keep. Otherwise it is assumed stale. The caller holds ``change_lock``.
    """
    has_yielded = replica.is_quarantined or (replica.is_fenced and not failover_state.awaits_handshake(replica))
    if replica.role is not PairRole.P_VOL or has_yielded:
        return

    log.warning("pair %s: self-fencing: %s; this replica stops serving hosts", replica.identity.name, reason)
    if replica.record.committed.superseded:
        await replica.save(lambda record: with_quarantined(record, replica.identity.serial), must_be_durable=False)
    else:
        await replica.save(lambda record: fence_record(record, replica.identity.peer_serial), must_be_durable=False)


async def save_ahead(replica: Replica, serial: str) -> None:
    """Record that the replica at the array ``serial`` has writes that the other replica lacks.

    For the local replica this must be durable before such a write is acknowledged, so it raises VolumeError.
    """
    is_local = serial == replica.identity.serial

    def change(record: PairRecord) -> PairRecord:
        ahead = tuple(sorted({*record.ahead, serial}))
        return replace(record, ahead=ahead, is_peer_ahead_assumed=record.is_peer_ahead_assumed and is_local)

    if change(replica.record) != replica.record:
        await replica.save(change, must_be_durable=is_local)


async def save_lost_writes(replica: Replica, serials: Collection[str]) -> bool:
    """Record that the disks of the arrays ``serials`` lost acknowledged writes. Return True if any loss is new."""
    added: list[str] = []

    def change(record: PairRecord) -> PairRecord:
        changed = with_disk_failed(record, serials)
        added.extend(sorted({*changed.disk_failed} - {*record.disk_failed}))
        return changed

    await replica.save(change, must_be_durable=False)

    for serial in added:
        log.error(
            "pair %s: the %s at %s has lost acknowledged writes; its data is invalid until a resync"
            " overwrites it or hosts rewrite the lost blocks",
            replica.identity.name,
            replica.record.committed.role_at(serial).label,
            replica.sites.of(serial),
        )
    return bool(added)


async def save_repaired(replica: Replica, serial: str) -> None:
    """Record that hosts have rewritten all blocks that the disk of the array ``serial`` had lost."""
    if serial in replica.record.disk_failed:
        log.info(
            "pair %s: hosts have rewritten all blocks that %s had lost", replica.identity.name, replica.sites.of(serial)
        )
        await replica.save(lambda record: without_disk_failed(record, serial), must_be_durable=False)


async def save_mismatches(
    replica: Replica,
    compute: Callable[[PairRecord], Extents],
    *,
    changed_stores: Collection[str] = (),
    must_be_durable: bool = True,
) -> None:
    """Replace the stored list of regions that differ with the result of ``compute`` for the current record.

    The arrays ``changed_stores`` are added to those that count as changed until no mismatch is left.
    """

    def change(record: PairRecord) -> PairRecord:
        mismatches = compute(record)
        changed = sorted({*record.changed_stores, *changed_stores}) if mismatches else ()
        return replace(record, mismatches=mismatches, changed_stores=tuple(changed))

    await replica.save(change, must_be_durable=must_be_durable)


async def resolve_half_copy(replica: Replica) -> None:
    """Durably allow snapshots and backups again, because an operator has accepted or restored the data."""
    if replica.record.kept_half_copy_at:
        await replica.save(lambda record: replace(record, kept_half_copy_at=""))
    if replica.record.is_half_copied:
        await replica.save(lambda record: replace(record, is_half_copy_resolved=True))


async def save_pending_restore(replica: Replica, pending: PendingRestore) -> None:
    """Durably set ``PairRecord.pending_restore`` of a suspended P-VOL. The caller holds ``change_lock``."""
    await replica.save(lambda record: replace(record, pending_restore=pending))


async def save_grown(replica: Replica, size_bytes: int, is_allowed: Callable[[], bool] = lambda: True) -> None:
    """Durably enlarge a suspended pair without an epoch, if ``is_allowed`` returns True when the save starts.

    The caller holds ``change_lock``.
    """

    def change(record: PairRecord) -> PairRecord:
        if record.state not in SUSPENDED_STATES or size_bytes <= record.size_bytes or not is_allowed():
            return record
        log.info("pair %s: size %d -> %d: standalone growth", replica.identity.name, record.size_bytes, size_bytes)
        return replace(record, grown_bytes=size_bytes)

    await replica.save(change)


async def save_withdrawn(replica: Replica, *, must_be_durable: bool = True) -> None:
    """Save the list of nexuses that have withdrawn their claim to own the quorum volume, if the list has changed.

    If it has not, return at once, without waiting for another save of the pair record.
    """
    if not replica.saving.are_withdrawals_saved(replica.record):
        await replica.save(lambda record: record, must_be_durable=must_be_durable)
