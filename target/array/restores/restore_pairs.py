"""The pairs' part in the restore of a snapshot: suspend them with their P-VOLs here, and resync them afterwards. [C]

The restore then equals unmirrored writes to a suspended P-VOL. The peer is durably stale and takes no writes, nothing
fails over, and the dirty bits select the regions to resync. While the volumes are being restored they report busy, so
that no epoch that mirrors can commit.
"""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace

from storage_model.errors import UserError
from storage_model.pair.dirty_bitmap import DirtyBitmap
from storage_model.pair.record import MIRRORED_STATES, PairRecord, PairRefused, PendingRestore
from storage_model.pair.replica_state import DataState
from storage_model.pair.request import PairRequest, needs_new_wwid_without
from storage_model.pair.resync_image import was_suspended_with
from storage_model.pair.states import PairRole, PairState, PairVerb, Refusal, Side
from storage_model.shell import format_command
from storage_model.volume import VolumeError
from target.replication.control.control import PairControl
from target.replication.data_path.host_access import AccessCase, classify_access
from target.replication.data_path.status_report import build_pair_status
from target.replication.replica import divergence, quorum_state, record_changes
from target.replication.replica.replica import Replica, is_busy
from target.replication.resync.images import describe_inconsistency

log = logging.getLogger("pairvol.pair")

POLL_SECONDS = 0.05
SETTLE_SECONDS = 10.0
"""How long a restore waits for a copy or a pair change to end, before it is refused."""
_RETRY_SECONDS = 0.5
_RESYNC_REFUSED = "pair %s: resync after the restore refused: %s; see pairvol health"
_TRANSIENT_REFUSALS = (Refusal.BUSY, Refusal.IN_DOUBT, Refusal.NO_VOTE, Refusal.EPOCH_CHANGED, Refusal.PEER_UNREACHABLE)


class RestoredPairs:
    """The pairs ``restored``, which are of one group and may be none, during one restore.

    ``controls`` also has the other members of an active/active group, because its P-VOLs move and fail over together.
    Those of an active/passive group keep mirroring, because a split would let a rival win its quorum disk.
    """

    def __init__(self, restored: Sequence[PairControl], group: Sequence[PairControl]) -> None:
        self._restored = restored
        paired = [each for each in restored if each.replica.role is not PairRole.SMPL]
        is_active_active = any(each.replica.identity.is_active_active for each in paired)
        others = [each for each in group if each.replica.is_member and each not in paired]
        self.paired = paired
        self.controls = paired + others if is_active_active else paired

        self._armed = [each for each in self.controls if _should_arm(each.replica)]
        """The quorum disks that the resync arms again."""
        self._is_whole_group = is_active_active or not others
        self.to_resync: Sequence[PairControl] = ()
        """The pairs to resync if the restore is refused. Those that were split before stay split."""

    def check_usable(self) -> None:
        """Raise UserError if the state of a pair rules out a restore."""
        for each in self.controls:
            _check_usable(each.replica, can_swap=self._is_whole_group)

    async def suspend(self, sleep: Callable[[float], Awaitable[None]], clock: Callable[[], float]) -> None:
        """Move the P-VOLs to this array, and split the pairs that are mirroring. Raises UserError."""
        self.check_usable()
        self.to_resync = [each for each in self.controls if each.replica.state is not PairState.PSUS]

        deadline = clock() + SETTLE_SECONDS
        while control := next((each for each in self.controls if not _is_suspended_p_vol(each.replica)), None):
            if problem := await self._try_swap_or_split(control):
                if clock() > deadline:
                    raise UserError(problem, fix="repeat the command when it is in sync (see pairvol status --watch)")
                await sleep(POLL_SECONDS)

    async def _try_swap_or_split(self, control: PairControl) -> str:
        """Swap an S-VOL, or split a P-VOL. Return "" or a temporary problem. Raises UserError for a lasting one."""
        replica = control.replica
        states = {each.replica.state for each in self.controls}
        if PairState.COPY in states:
            return f"pair {replica.identity.name} is resyncing"

        _check_usable(replica, can_swap=self._is_whole_group)
        verb = PairVerb.SPLIT if replica.role is PairRole.P_VOL else PairVerb.SWAP_RESYNC
        try:
            await self._request(control, verb, as_group=PairState.PSUE not in states)
        except PairRefused as refused:
            if _is_suspended_p_vol(replica):  # a fault has suspended it meanwhile
                return ""
            reason = refused.describe(replica.sites)
            problem = f"pair {replica.identity.name} cannot be suspended for the restore: {reason}"
            if refused.refusal in _TRANSIENT_REFUSALS:
                return problem
            raise UserError(problem, fix="see pairvol health") from None
        return ""

    async def _request(self, control: PairControl, verb: PairVerb, *, as_group: bool) -> None:
        epoch = control.replica.record.committed.epoch
        await control.request(PairRequest(verb, control.serial, epoch, group=as_group and self._is_whole_group))

    @asynccontextmanager
    async def locked(self) -> AsyncIterator[None]:
        """Exclude pair changes and host writes during the block. Raises UserError unless the pairs can be restored."""
        if not self._restored:
            yield
            return

        names = [each.replica.identity.name for each in self._restored]
        async with self._restored[0].group.replicas.lock_and_quiesce(names):
            for name, control in zip(names, self._restored, strict=True):
                replica = control.replica
                is_settled = replica.role is PairRole.SMPL or _is_suspended_p_vol(replica)
                if not (is_settled and replica.has_nothing_prepared) or replica.group.is_partitioned:
                    raise UserError(f"pair {name} is changing", fix="see pairvol health, and repeat the command")
                if control.growth.target_bytes > replica.size_bytes:
                    raise UserError(
                        f"pair {name} is growing", fix="repeat the command when pairvol volume grow has ended"
                    )
                _check_usable(replica, can_swap=False)
            yield

    async def mark_changes(
        self, list_changes: Callable[[str], Awaitable[Iterable[tuple[int, int]]]], *, is_coarse: bool = False
    ) -> None:
        """Durably record that the peer is stale, and mark the byte ranges that ``list_changes`` returns for a volume.

        With ``is_coarse``, the resync compares those ranges, and copies only the differences. Raises VolumeError, or
        UserError if a pair has changed since it was suspended, such as by a takeover.
        """
        async with self.locked():
            for control in self._restored:
                replica = control.replica
                if replica.role is PairRole.SMPL:
                    continue
                ranges = await list_changes(replica.identity.volume_name)

                # An abort must know whether the peer was stale already, so save that before it becomes so.
                pending = replica.record.pending_restore or PendingRestore(should_arm=control in self._armed)
                pending = replace(pending, was_peer_stale=control.serial in replica.record.ahead, is_aborted=False)
                await record_changes.save_pending_restore(replica, pending)

                await control.pair.p_vol.admit_unmirrored_write()
                await replica.dirty.merge(DirtyBitmap.from_ranges(replica.size_bytes, ranges), is_coarse=is_coarse)

    async def resync(self, selected: Sequence[PairControl], sleep: Callable[[float], Awaitable[None]]) -> None:
        """Resync the pairs ``selected``, which were suspended for a restore of volumes, once the peer is connected.

        They are some or all of ``self.controls``. A pair that an operator changes in the meantime is left alone.
        """
        split_epochs = {each: each.replica.record.committed.epoch for each in selected if _is_split_p_vol(each.replica)}
        if any(each.replica.state is PairState.PSUE for each in selected):
            # Pairs that a fault has suspended are left to the automatic resync, which the restore has blocked.
            self.controls[0].group.start_auto_resync()

        # A split pair is due until its epoch changes, either through this resync or through an operator's command.
        while due := [each for each, epoch in split_epochs.items() if each.replica.record.committed.epoch == epoch]:
            replica = due[0].replica
            try:
                if replica.is_connected and not any(is_busy(each.replica) for each in due):
                    are_all_due = len(due) == len(self.controls)
                    await self._request(due[0], PairVerb.RESYNC, as_group=are_all_due)
                    continue
            except PairRefused as refused:
                if refused.refusal not in _TRANSIENT_REFUSALS:
                    log.warning(_RESYNC_REFUSED, replica.identity.name, refused.describe(replica.sites))
                    return
            except VolumeError as error:
                log.warning(_RESYNC_REFUSED, replica.identity.name, error)
                return
            await sleep(_RETRY_SECONDS)

    def list_reverted(self) -> list[PairControl]:
        """Return the pairs that get a new WWID, because an abort takes them back further than the restore's start."""
        return [each for each in self.paired if needs_new_wwid_without(_as_aborted(each.replica.record), each.serial)]

    async def mark_damaged(self) -> None:
        """Durably mark the replicas as quarantined, so that a half-restored one is neither served nor copied."""
        for control in self._restored:
            async with control.replica.change_lock:
                if (pending := _as_aborted(control.replica.record).pending_restore) is not None:
                    await record_changes.save_pending_restore(control.replica, pending)
                await record_changes.save_quarantined(control.replica, {control.serial})

    def check_peer_usable(self) -> None:
        """Raise UserError unless the peer's replicas can replace the half-restored ones now."""
        for replica in (each.replica for each in self.paired):
            name = replica.identity.name
            peer = replica.identity.peer_serial
            record = replica.record
            if not replica.is_connected:
                raise UserError(f"pair {name}: {replica.sites.peer} is not connected", fix="see pairvol health")
            if not record.is_complete(peer) or peer in (*record.quarantined, *record.disk_failed):
                raise UserError(
                    f"pair {name}: the replica at {replica.sites.peer} is incomplete", fix="complete the restore"
                )

    async def copy_from_peer(self, sleep: Callable[[float], Awaitable[None]]) -> None:
        """After an aborted restore, start to resync the half-restored replicas from the peer. Raises UserError.

        This covers the connected replicas that :meth:`mark_damaged` has quarantined. The peer does not learn of that
        quarantine, and so copies only the dirty regions. If a whole active/active group is affected, its P-VOLs also
        move to the peer, so that its hosts do not depend on the local disk.
        """
        is_whole = self._is_whole_group and self.paired == self.controls
        for control in self.paired:
            replica = control.replica
            deadline = control.replica.peer.clock() + SETTLE_SECONDS
            while replica.is_quarantined and replica.is_connected:
                is_p_vol = replica.role is PairRole.P_VOL
                epoch = replica.record.committed.epoch
                should_swap = is_p_vol and is_whole and replica.identity.is_active_active
                request = PairRequest(
                    PairVerb.SWAP_RECOVER if should_swap else PairVerb.RECOVER,
                    replica.identity.peer_serial if should_swap else control.serial,
                    epoch,
                    good_side=Side.S_VOL if is_p_vol else Side.P_VOL,
                    group=is_whole,
                )

                try:
                    await control.request(request)
                except PairRefused as refused:
                    if refused.refusal not in _TRANSIENT_REFUSALS or replica.peer.clock() > deadline:
                        reason = refused.describe(replica.sites)
                        problem = f"pair {replica.identity.name}: the resync did not start: {reason}"
                        raise UserError(problem, fix="see pairvol health") from None
                    await sleep(POLL_SECONDS)

    def send_status(self) -> None:
        """Send the state of the pairs to the peer."""
        if self.paired:
            self.paired[0].replica.group.send_status()


def _as_aborted(record: PairRecord) -> PairRecord:
    pending = record.pending_restore
    return replace(record, pending_restore=pending and replace(pending, is_aborted=True))


def _is_suspended_p_vol(replica: Replica) -> bool:
    return replica.role is PairRole.P_VOL and replica.state not in MIRRORED_STATES


def _should_arm(replica: Replica) -> bool:
    pending = replica.record.pending_restore
    return quorum_state.is_armed(replica) if pending is None else pending.should_arm


def _is_split_p_vol(replica: Replica) -> bool:
    return replica.role is PairRole.P_VOL and replica.state is PairState.PSUS


def _check_usable(replica: Replica, *, can_swap: bool) -> None:
    """Raise UserError if the state of ``replica`` rules out a restore at this site.

    A restore writes without mirroring, so it needs an unpaired replica, or a current P-VOL that accepts writes while it
    is split. An S-VOL qualifies if it is in sync and ``can_swap`` allows it to become the P-VOL.
    """
    name = replica.identity.name
    peer = replica.sites.peer
    case = classify_access(replica)
    if replica.state is PairState.COPY:
        return  # RestoredPairs.suspend waits for the copy, and checks again

    if replica.role is PairRole.S_VOL:
        is_armed_in_sync = quorum_state.is_armed(replica) and divergence.can_verify(replica)
        if replica.state is not PairState.PAIR and not is_armed_in_sync:
            command = format_command("pairvol pair takeover {}", name)
            raise UserError(
                f"pair {name} is suspended, and this site has its secondary",
                fix=f"first resync it (see pairvol health) or, if {peer} is lost, run {command}",
            )
        if not can_swap:
            raise UserError(
                f"this site has the secondary of pair {name}",
                fix=format_command("first run pairvol pair swap {} here", name),
            )
    elif replica.record.is_s_vol_writable:
        raise UserError(
            f"pair {name} has a writable secondary, whose changes would be lost",
            fix=format_command("first run pairvol pair resync {}", name),
        )
    elif case is AccessCase.P_VOL_FENCE_LEVEL:
        command = format_command("pairvol pair takeover {}", name)
        raise UserError(
            f"pair {name} is suspended, and its fence level blocks writes",
            fix=f"first resync it or, if {peer} is lost, run {command}",
        )
    elif case not in (AccessCase.P_VOL, AccessCase.SMPL) or replica.current.data is not DataState.UP_TO_DATE:
        raise UserError(
            f"the replica of pair {name} at this site is not current", fix="first repair it (see pairvol health)"
        )


def is_left_behind(replica: Replica) -> bool:
    """Return True if ``replica`` does not receive the writes of the P-VOL's hosts, because its pair is suspended."""
    return replica.is_fenced or (replica.role is PairRole.S_VOL and replica.state not in MIRRORED_STATES)


def check_snapshot_point(replicas: Sequence[Replica]) -> None:
    """Raise UserError unless each replica is consistent, and either all are current or all were suspended together."""
    for replica in replicas:
        if reason := describe_inconsistency(replica):
            wait = "wait until it is in sync, or take the snapshot at the other site with --site"
            raise UserError(
                f"the replica of pair {replica.identity.name} at this site is inconsistent: {reason}",
                fix="restore or accept it (see pairvol health)" if divergence.is_half_copied(replica) else wait,
            )

    # A quorum disk is armed without its group, and no data volume depends on the order of its writes.
    replicas = [each for each in replicas if not build_pair_status(each).is_armed]
    if first := next(filter(is_left_behind, replicas), None):
        for other in replicas:
            if other is not first and not (is_left_behind(other) and was_suspended_with(first.record, other.record)):
                raise UserError(
                    f"pair {first.identity.name} was suspended without pair {other.identity.name}, so their replicas"
                    " at this site are from different times",
                    fix="resync the group first, or take a snapshot of each pair",
                )
