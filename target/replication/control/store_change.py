"""The pair's part in the replacement of a replica's backing store: safety checks, suspension and resync. [C]"""

from asyncio import create_task
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import replace

from storage_model.errors import UserError
from storage_model.pair.record import PairRecord, PairRefused, with_new_store
from storage_model.pair.replica_state import is_copy_target
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairRole, PairState, PairVerb, Refusal, Side
from storage_model.pair.timeouts import COMMIT_TIMEOUT_SECONDS
from target.replication.control.control import PairControl
from target.replication.replica import divergence, record_changes
from target.replication.replica.replica import Replica

_RETRY_SECONDS = 0.05
_REBUILD_TIMEOUT_SECONDS = 15.0
"""The time for which the start of the resync is retried. A pair that was offline must connect first."""
_TRANSIENT_REFUSALS = (
    Refusal.BUSY,
    Refusal.IN_DOUBT,
    Refusal.NO_VOTE,
    Refusal.NOT_CONFIGURED,
    Refusal.MIRRORING,
    Refusal.PEER_UNREACHABLE,
    Refusal.COPYING,
    Refusal.EPOCH_CHANGED,
)


def find_source_problem(replica: Replica, *, accepts_stale: bool) -> str:
    """Return why ``replica`` cannot be the source for a new store at the peer, or "" if it can.

    The text completes a sentence about the replica, for example "is stale".
    """
    record = replica.record
    serial = replica.identity.serial
    prepared = replica.record.prepared
    if replica.role is PairRole.SMPL:
        return "is not paired"
    if replica.is_quarantined or is_copy_target(record, replica.role):
        return "is incomplete or rolled back"
    if replica.disk_health.has_lost_writes or serial in record.disk_failed or replica.watched_disk.is_stalled:
        return "has a failed disk too"
    if prepared is not None and prepared.state is PairState.COPY and prepared.source is Side.S_VOL:
        return "has a resync from this site in doubt"

    is_modified = (
        replica.role is PairRole.S_VOL and record.is_s_vol_writable and divergence.has_unmirrored_writes(replica)
    )
    if is_modified and not accepts_stale:
        return "was modified after the split"

    # While disconnected, a mere assumption that the peer has newer writes does not count.
    known = replace(record, ahead=()) if record.is_peer_ahead_assumed and not replica.is_connected else record
    return "is stale" if known.may_lack_data(serial) and not accepts_stale else ""


def has_own_writes(record: PairRecord, serial: str, replica: Replica | None) -> bool:
    """Return True if the local replica has acknowledged writes that the peer lacks. It is None while offline."""
    is_ahead = serial in record.ahead or (replica is not None and divergence.has_unmirrored_writes(replica))
    return is_ahead and not (is_copy_target(record, record.committed.role_at(serial)) or serial in record.quarantined)


async def suspend_failover(control: PairControl) -> None:
    """Suspend a group with automatic failover by agreement, if this array has its P-VOLs in PAIR. Raises UserError.

    An active/active group moves to the peer. An active/passive one stays here, with its hosts and its quorum's owner.
    """
    replica = control.replica
    if not (replica.is_failover_mirror and replica.role is PairRole.P_VOL):
        return

    if replica.identity.is_active_active:
        is_handed_over = await control.group.hand_over_gracefully()
    else:
        is_handed_over = await control.group.hand_over(to_peer=False)
    if not is_handed_over and replica.is_failover_mirror:  # a failed disk may just have caused a handover of its own
        problem = f"pair {replica.identity.name}: {replica.sites.peer} did not agree to suspend it"
        raise UserError(problem, fix="repeat the command")


@asynccontextmanager
async def locked_for_store_change(control: PairControl, *, force: bool, needs_peer: bool = True) -> AsyncIterator[None]:
    """Suspend the pair with the local replica marked as quarantined, and exclude pair changes during the block.

    The caller holds off the local hosts. Without ``needs_peer``, the data will come from elsewhere. Raises UserError,
    or VolumeError if the record cannot be saved.
    """
    replica = control.replica
    name = control.replica.identity.name

    # A pair change that waits for the old disk may hold the lock indefinitely.
    acquiring = create_task(replica.change_lock.acquire())
    try:
        await control.group.wait_for(acquiring, 2 * COMMIT_TIMEOUT_SECONDS)
    except BaseException as error:
        if not acquiring.cancel():  # the task has just acquired the lock
            replica.change_lock.release()
        if isinstance(error, TimeoutError):
            raise UserError(
                f"pair {name} is busy", fix="repeat the command, or restart the array without that disk"
            ) from None
        raise

    try:
        if needs_peer:
            check_settled(replica)
        if replica.is_failover_ready and replica.role is PairRole.P_VOL:
            raise UserError(f"pair {name}: it has resumed mirroring from this site", fix="repeat the command")
        if not force and has_own_writes(replica.record, replica.identity.serial, replica):
            raise UserError(
                f"pair {name}: this replica now has writes that the other lacks; nothing was changed",
                fix="see pairvol health",
            )

        for each in control.group.replicas.values():
            each.peer.start_grace_period()  # writes that the fence level blocks are retried
        await record_changes.save_quarantined(replica, {replica.identity.serial})
        await control.group.replicas.stop_mirroring(replica, "the backing store is being replaced")
        await record_changes.persist(replica)
        await replica.dirty.reset(marked=True)  # the peer may start a resync before it learns of the change
        yield
    finally:
        replica.change_lock.release()


def check_settled(replica: Replica) -> None:
    """Raise UserError unless the pair is connected and stable, and the local replica is not the source of a copy."""
    source = PairRole.P_VOL if replica.record.committed.source is Side.P_VOL else PairRole.S_VOL
    is_source = replica.role is source and not replica.record.was_in_sync
    is_changing = replica.is_in_doubt or replica.is_leaving_group
    if replica.role is PairRole.SMPL or is_changing or not replica.is_connected or is_source:
        raise UserError(
            f"pair {replica.identity.name} is disconnected or changing", fix="see pairvol health, then repeat"
        )


async def start_rebuild(control: PairControl, sleep: Callable[[float], Awaitable[None]], *, force: bool) -> None:
    """Start the full resync to the quarantined local replica, and resume the rest of its group. Raises UserError."""
    replica = control.replica
    name = replica.identity.name
    await replica.group.save(
        lambda records: {name: with_new_store(records[name], control.serial)}, (name,), must_be_durable=False
    )

    deadline = replica.peer.clock() + _REBUILD_TIMEOUT_SECONDS
    while replica.is_quarantined:
        source = Side.S_VOL if replica.role is PairRole.P_VOL else Side.P_VOL  # the peer's side
        epoch = replica.record.committed.epoch  # the source is valid for these roles only
        try:
            await control.request(PairRequest(PairVerb.RECOVER, control.serial, epoch, good_side=source, force=force))
        except PairRefused as refused:
            if refused.refusal not in _TRANSIENT_REFUSALS or replica.peer.clock() > deadline:
                raise UserError(
                    f"pair {name} has its new store, but the resync did not start: {refused.describe(replica.sites)}",
                    fix="see pairvol health, then repeat the command",
                ) from None
            await sleep(_RETRY_SECONDS)

    if len(control.group.replicas) > 1:
        control.group.send_status()  # makes the leader resync the other pairs
        control.group.start_auto_resync()
