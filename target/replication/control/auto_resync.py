"""Automatic resync after a fault, in the cases that need no operator to choose the resync source. [C]

If only one replica can have data that the other lacks (¶31), the dirty regions are copied when the arrays reconnect. An
operator is needed if both replicas were written, if one is quarantined, if the source has lost writes, or if the
resync would overwrite a mismatch. The other members of its group then wait too, because a resync would destroy their
part of the data that the operator may choose.

Every connected pair in PSUE also retries with exponential backoff, even if the destination's disk has lost writes,
because no event signals that a disk has been repaired or has free space again.

A long resync waits while its target has no room for the resync image, unless hosts or a cluster's quorum depend on it.

Groups take turns (``resync_queue``), unless they have a quorum volume or their hosts cannot write until the resync.
"""

import logging
from asyncio import Task, create_task
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress

from storage_model.event_marks import STEP, EventMarks
from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.record import PairRefused, Restart
from storage_model.pair.replacement import can_rebuild_peer
from storage_model.pair.replica_state import WriteMode
from storage_model.pair.request import PairRequest
from storage_model.pair.states import FenceLevel, PairRole, PairState, PairVerb, Refusal, Side
from storage_model.pair.timeouts import (
    MAX_RESYNC_ATTEMPTS,
    RESYNC_MAX_BACKOFF_SECONDS,
    RESYNC_MIN_BACKOFF_SECONDS,
    RESYNC_RECONNECT_BACKOFF_SECONDS,
    RESYNC_RETRY_SECONDS,
    RESYNC_STABLE_SECONDS,
)
from storage_model.protocol.link_frames import Answer, FrameType, ReadyFlag, WriteFlag
from storage_model.volume import VolumeError
from target.replication.control.pair import Pair, find_resync_objection
from target.replication.control.requests import Requests
from target.replication.control.unclean_stop import SourceChoice
from target.replication.link.interface import LinkDown
from target.replication.link.scheduler import Traffic
from target.replication.replica import divergence, failover_state, local_disk, peer_requests
from target.replication.replica.replica import Replica
from target.replication.replica.replica_group import ReplicaGroup
from target.replication.resync.resync_queue import ResyncQueue

log = logging.getLogger("pairvol.pair")

MAX_UNPROTECTED_BYTES = 256 << 20
"""The largest automatic resync that starts without room for its image.

It ends within seconds. A site loss in that time is much less likely than in the hours until an operator responds.
"""
_TRANSIENT_REFUSALS = (Refusal.BUSY, Refusal.IN_DOUBT, Refusal.NO_VOTE, Refusal.EPOCH_CHANGED)


class ResyncBackoff:
    """The history of the automatic resyncs of one group.

    A resync makes host writes synchronous again. If it fails, hosts wait for another timeout. It therefore starts only
    after the peer's disk has written real data, and after a backoff that outlives the connection.
    """

    def __init__(self, sleep: Callable[[float], Awaitable[None]]) -> None:
        self._sleep = sleep
        self._delay_seconds = 0.0
        self._last_wait_at = 0.0
        self._current_wait: object | None = None
        self._sleeping_waits: list[object] = []

    def on_link_up(self) -> None:
        """End the wait of the previous connection, and shorten a long backoff, because the peer may be repaired."""
        self._delay_seconds = min(self._delay_seconds, RESYNC_RECONNECT_BACKOFF_SECONDS)
        self._current_wait = None

    def skip_delay(self) -> bool:
        """Let the next wait begin without a delay. Return True if that has ended a wait, which was still sleeping.

        A wait that is already probing continues, because the peer would report a second probe as a stalled disk.
        """
        self._delay_seconds = 0.0
        if self._current_wait not in self._sleeping_waits:
            return False
        self._current_wait = None
        return True

    async def wait(self, find_due: Callable[[], Sequence[Replica]], *, is_retry: bool) -> bool:
        """Wait for the backoff and the disk probes before a resync of the pairs that ``find_due`` returns.

        Return False if the link has reconnected meanwhile, or if another caller is already waiting. A first attempt is
        delayed only if hosts can write to all these pairs in the meantime. A retry (``is_retry``) always waits.
        """
        due = find_due()
        if not due or not (is_retry or all(map(_serves_hosts_alone, due))):
            return True
        if self._current_wait is not None:
            return False

        # The token identifies this wait. A reconnection ends the wait by clearing it.
        self._current_wait = this_wait = object()
        clock = due[0].peer.clock
        if clock() - self._last_wait_at > RESYNC_STABLE_SECONDS:
            self._delay_seconds = 0.0
        self._last_wait_at = clock()

        await self._wait_until_probed(lambda: find_due() if self._current_wait is this_wait else ())
        if self._current_wait is not this_wait:
            return False

        self._current_wait = None
        self._last_wait_at = clock()
        # A resync follows, so the next one backs off for longer.
        if find_due():
            doubled = max(2 * self._delay_seconds, RESYNC_MIN_BACKOFF_SECONDS)
            self._delay_seconds = min(doubled, RESYNC_MAX_BACKOFF_SECONDS)
        return True

    async def _wait_until_probed(self, find_due: Callable[[], Sequence[Replica]]) -> None:
        """Sleep for the backoff, then probe until the peer's disks pass. A failed probe costs hosts nothing."""
        if self._delay_seconds:
            names = ", ".join(replica.identity.name for replica in find_due())
            log.info("pair %s: the next automatic resync waits for %g s", names, self._delay_seconds, extra=STEP)
            this_wait = self._current_wait
            self._sleeping_waits.append(this_wait)
            await self._sleep(self._delay_seconds)
            self._sleeping_waits.remove(this_wait)

        level = logging.WARNING
        while True:
            due = find_due()
            for replica in filter(_is_serving_source, due):
                failure = await _check_image_room(replica, due) or await _probe_peer(replica)
                if failure:
                    _log_postponed(replica, failure, level)
                    break
            else:
                return

            level = logging.DEBUG  # warn only once
            await self._sleep(RESYNC_MIN_BACKOFF_SECONDS)


def _log_postponed(replica: Replica, cause: str, level: int = logging.WARNING) -> None:
    name = replica.identity.name
    marks = EventMarks(object_type="pair", object_name=name, brief=f"automatic resync postponed: {cause}")
    log.log(level, "pair %s: automatic resync postponed: %s", name, cause, extra=marks)


def _is_serving_source(replica: Replica) -> bool:
    """Return True for a suspended P-VOL that keeps its role, and whose resync writes to the peer's disk."""
    return (
        replica.role is PairRole.P_VOL
        and replica.current.write is WriteMode.LOCAL
        and not (replica.is_fetching or replica.group.is_yielding)
    )


def _serves_hosts_alone(replica: Replica) -> bool:
    """Return True for a suspended P-VOL whose hosts can write without the peer, and so lose nothing by a delay."""
    return _is_serving_source(replica) and replica.record.effective_fence is not FenceLevel.DATA


def _can_wait(due: Sequence[Replica]) -> bool:
    """Return True if neither hosts nor a cluster's quorum are waiting for the resync of ``due``."""
    return all(_serves_hosts_alone(each) and not each.identity.is_quorum for each in due)


async def _check_image_room(replica: Replica, due: Sequence[Replica]) -> str:
    """Return the reason why the resync of ``due`` must wait for space at the peer's replica, or ""."""
    needed_bytes = REGION_BYTES * sum(len(each.dirty) for each in due)  # they usually share a file system
    is_lacking = False
    if len(replica.dirty) and needed_bytes > MAX_UNPROTECTED_BYTES and _can_wait(due):
        try:
            reply = await replica.link.request(replica.make_frame(FrameType.READY, flags=ReadyFlag.REPORT_ROOM))
        except LinkDown as error:
            return f"the link failed: {error}"
        is_lacking = reply.flags == Answer.DONE and reply.offset_bytes < needed_bytes
    replica.peer.note_image_room(is_lacking=is_lacking and _needs_resync(replica))
    return f"{replica.sites.peer} has no room for a resync image; see pairvol health" if is_lacking else ""


async def _probe_peer(replica: Replica) -> str:
    """Send a region's worth of data, and have the peer write and flush its disk. Return the failure, or ""."""
    if replica.record.effective_fence is FenceLevel.DATA and not replica.peer.is_suspended:
        # The S-VOL ignores probes until it knows that the pair is suspended. It normally learns that with the first
        # unmirrored write, but this fence level allows none.
        await peer_requests.send_suspended(replica)

    # After a handover from a failed disk, only the peer may have dirty regions. The flush then tests that disk.
    reply = None
    try:
        if (region := replica.dirty.next_out_of_sync(0)) is not None:
            with replica.link.scheduler.transfer(replica.identity.name, Traffic.COPY) as transfer:
                await transfer.admit(REGION_BYTES)
                write = replica.make_frame(FrameType.DISK_PROBE, region * REGION_BYTES, payload=bytes(REGION_BYTES))
                reply = await replica.link.request(write)
        if reply is None or reply.flags == Answer.DONE:
            reply = await replica.link.request(replica.make_frame(FrameType.DISK_PROBE, flags=WriteFlag.FUA))
    except LinkDown as error:
        return f"the link failed during a test write: {error}"

    is_failed = reply.flags in (Answer.DISK_STALLED, Answer.MEDIUM_FAILURE, Answer.SPACE_EXHAUSTED)
    return f"{replica.sites.peer}'s disk failed a test write ({reply.answer_name})" if is_failed else ""


async def _probe_source(replica: Replica) -> bool:
    """Return False if the local disk still fails after an error. One bad block does not count: the copy skips it."""
    if not replica.disk_health.needs_probe:
        return True

    block_length = replica.volume.block_length
    for offset_bytes in (0, replica.size_bytes - block_length):
        with suppress(VolumeError):
            await replica.volume.read(offset_bytes, block_length)
            await local_disk.flush(replica)
            replica.disk_health.on_probe_passed()
            return True

    _log_postponed(replica, "the local disk still fails")
    return False


class AutoResync:
    """Automatic resync of one group. ``pairs`` is the live mapping of its pairs, by name."""

    def __init__(
        self,
        pairs: Mapping[str, Pair],
        replicas: ReplicaGroup,
        requests: Requests,
        queue: ResyncQueue,
        sleep: Callable[[float], Awaitable[None]],
    ) -> None:
        self._pairs = pairs
        self._changes = replicas.changes
        self._requests = requests
        self._queue = queue
        self._is_queued = False
        self._slot_keeper: Task[None] | None = None
        self._sleep = sleep
        self._source_choice = SourceChoice(pairs, replicas, sleep, lambda: self.start())
        self.backoff = ResyncBackoff(sleep)

    def start(self) -> None:
        """Start resyncing, in the background, the suspended pairs for which a resync discards no acknowledged write.

        Call this once both arrays agree on the state of the pairs.
        """
        self._requests.tasks.add(create_task(self._recover()))

    def skip_backoff(self) -> None:
        """Make the next attempt without its backoff, because this array is about to stop."""
        if self.backoff.skip_delay():
            self.start()

    async def retry_forever(self) -> None:
        """Retry the resync of suspended pairs with exponential backoff, until cancelled."""
        while True:
            await self._changes.wait_until(self._has_suspended_pair)
            await self._sleep(RESYNC_MIN_BACKOFF_SECONDS)
            if self._has_suspended_pair():
                await self._recover(is_retry=True)

    def _has_suspended_pair(self) -> bool:
        return any(_needs_resync(pair.replica) for pair in self._pairs.values())

    async def _recover(self, *, is_retry: bool = False) -> None:
        """Wait for the backoff, then resync the pairs that are due. Transient refusals are retried a few times."""
        if not is_retry and any(each.record.disk_failed and not each.group.is_yielding for each in self._find_due()):
            return  # each failure of that disk causes a handshake, so only the retries may start the next attempt
        if self._is_queued and self._must_queue():
            return  # the backoff must not count this as another attempt
        if not await self.backoff.wait(self._find_due, is_retry=is_retry):
            return

        for _ in range(MAX_RESYNC_ATTEMPTS):
            if not await self._resync_in_turn():
                break
            await self._sleep(RESYNC_RETRY_SECONDS)

        for pair in self._pairs.values():
            # Keep the flag in PAIR: that disk has only just failed, and its own recovery has not run yet.
            if not (_needs_resync(pair.replica) or pair.replica.is_failover_mirror):
                pair.replica.disk_health.clear_fault()

    def _find_due(self) -> list[Replica]:
        pairs = self._pairs.values()
        return [pair.replica for pair in pairs if _needs_resync(pair.replica) and _can_auto_resync(pair)]

    def _must_queue(self) -> bool:
        """Return True if a resync is due, and neither hosts nor a cluster's quorum are waiting for it."""
        due = self._find_due()
        return bool(due) and _can_wait(due)

    async def _resync_in_turn(self) -> bool:
        """Run :meth:`_resync_all` with a slot of the queue if it needs one. The slot is held until the copies end."""
        has_slot = self._slot_keeper is not None and not self._slot_keeper.done()
        if has_slot or not self._must_queue():
            return await self._resync_all()
        if self._is_queued:
            return False  # another task is waiting for this group's slot

        ticket = self._queue.enqueue()
        self._is_queued = True
        try:
            try:
                await ticket.wait()
            finally:
                self._is_queued = False
            should_retry = await self._resync_all()
        except BaseException:
            self._queue.release(ticket)
            raise

        # The copies continue in the background, so a task keeps the slot for them.
        self._slot_keeper = create_task(self._changes.wait_until(lambda: not self._is_copying()))
        self._slot_keeper.add_done_callback(lambda _: self._queue.release(ticket))
        self._requests.tasks.add(self._slot_keeper)
        return should_retry

    def _is_copying(self) -> bool:
        """Return True during a copy, and while the peer may still be working on a commit that has timed out here."""
        replicas = (pair.replica for pair in self._pairs.values())
        return any(each.state is PairState.COPY or (each.is_in_doubt and each.is_connected) for each in replicas)

    async def _resync_all(self) -> bool:
        """Resync the suspended pairs that need no operator decision. Return True after a transient refusal."""
        # A copy from a dead disk cannot finish, and would leave the only good replica inconsistent.
        for replica in filter(_is_serving_source, self._find_due()):
            if not await _probe_source(replica):
                return False

        # A P-VOL that has lost power is resynced from the peer. A host may have flushed only the suspended P-VOL, so
        # flush the peer too before its data replaces the flushed data.
        for replica in filter(_has_lost_power, self._find_due()):
            if not await peer_requests.flush_peer(replica):
                return True

        if not await self._source_choice.make(needs_operator=any(map(_awaits_choice, self._pairs.values()))):
            return False

        suspended = {name: pair for name, pair in self._pairs.items() if _needs_resync(pair.replica)}
        if not suspended:
            return False

        as_group = self._can_resync_as_group([pair.replica for pair in suspended.values()])
        due = [name for name, pair in suspended.items() if _can_auto_resync(pair)]
        if as_group:
            if len(due) < len(suspended):
                return False  # all or none
            due = due[:1]  # the request of any one pair covers the group
        elif any(map(_awaits_choice, self._pairs.values())):
            return False  # the operator may choose the other site as the source of the whole group

        refused: list[PairRefused] = []
        for name in due:
            if name not in self._pairs:  # it has left the group during an earlier request
                continue
            if refusal := await self._resync(name, group=as_group):
                refused.append(refusal)

        if all(error.refusal in _TRANSIENT_REFUSALS for error in refused):
            return bool(refused)
        reason = refused[0].describe(suspended[due[0]].replica.sites)
        log.warning("pair %s: automatic resync refused: %s; the pair stays suspended", ", ".join(due), reason)
        return False

    def _can_resync_as_group(self, suspended: list[Replica]) -> bool:
        """Return True if one commit can resync the group, which keeps its S-VOLs mutually consistent until the copy."""
        # A group request copies all pairs in one direction, so either all P-VOLs or none must have lost their cache.
        # They can differ if a pair is still joining the group.
        has_one_source = len(set(map(_has_lost_cache, suspended))) == 1

        replicas = [pair.replica for pair in self._pairs.values()]
        participants = [each for each in replicas if each.is_member or (each.is_joining and each.is_leader)]
        can_commit_together = all(each.is_leader and each.state is not PairState.PSUS for each in participants)
        return has_one_source and can_commit_together and any(each.is_member for each in suspended)

    async def _resync(self, name: str, *, group: bool) -> PairRefused | None:
        """Request one resync of a pair or of its whole group. Return the refusal, or None on success."""
        pair = self._pairs[name]
        request = _make_request(pair.replica, group)
        log.info(
            "pair %s: starting automatic resync: at most one replica was written since the suspension", name, extra=STEP
        )

        try:
            await self._requests.request(
                name,
                request,
                lambda: _make_request(pair.replica, group) == request and _can_auto_resync(pair),
            )
        except PairRefused as refused:
            return refused
        except VolumeError as error:  # the metadata write failed, so the epoch may be in doubt
            return PairRefused(Refusal.NO_VOTE, str(error))
        return None


def _make_request(replica: Replica, group: bool) -> PairRequest:
    """Build the request for an automatic resync of the pair or, with ``group``, of its whole consistency group.

    If a local disk has failed and the peer has all data, the request hands the P-VOL over to the peer instead.
    """
    serial = replica.identity.serial
    epoch = replica.record.committed.epoch
    if replica.group.is_yielding:
        return PairRequest(PairVerb.HAND_OVER, serial, epoch, group=group)
    # In a group request, a pair with an interrupted copy uses its complete side, whichever side is named.
    source = Side.P_VOL if group and not replica.is_fenced else _resync_source(replica)
    return PairRequest(PairVerb.RECOVER, serial, epoch, good_side=source, group=group)


def _has_lost_power(p_vol: Replica) -> bool:
    return p_vol.record.restart is Restart.LOST_POWER


def _has_lost_cache(p_vol: Replica) -> bool:
    """Return True if a power loss or an unclean stop has fenced ``p_vol`` until the resync from its S-VOL."""
    return failover_state.awaits_handshake(p_vol) and p_vol.record.restart is not Restart.RESTARTED


def _resync_source(replica: Replica) -> Side:
    if failover_state.awaits_handshake(replica):
        return Side.S_VOL if _has_lost_cache(replica) else Side.P_VOL
    if replica.is_fenced:
        return Side.S_VOL  # its array won the tiebreak, even if it has not taken over
    return Side.P_VOL if replica.record.was_in_sync else replica.record.committed.source


def _needs_resync(replica: Replica) -> bool:
    """Return True if the pair is in PSUE or awaits a rebuild, this array is its leader, and the peer is connected."""
    heartbeat = replica.peer.heartbeat
    if heartbeat is not None and heartbeat.is_peer_leaving:
        return False  # a resync would undo the handover, and the peer's exit would then need a tiebreak

    is_due = replica.state is PairState.PSUE or replica.record.committed.should_rebuild
    return is_due and replica.is_leader and replica.is_connected


def needs_operator(replica: Replica) -> bool:
    """Return True if the resync of a connected pair waits for a choice of its source, or for space at the peer."""
    if replica.state is not PairState.PSUE or not replica.is_connected:
        return False
    if replica.peer.lacks_image_room or replica.record.quarantined:
        return True
    return divergence.is_split_brain(replica) or divergence.has_superseded_writes(replica)


def _awaits_choice(pair: Pair) -> bool:
    """Return True if the pair is a suspended member of its group, and may need an operator to choose its source."""
    replica = pair.replica
    if not replica.is_member or replica.state is not PairState.PSUE:
        return False
    if _needs_resync(replica):
        return not _can_auto_resync(pair)
    return divergence.is_split_brain(replica) or divergence.has_superseded_writes(replica)


def _can_auto_resync(pair: Pair) -> bool:
    """Return True if a resync would discard no acknowledged write of either replica."""
    if pair.handshake.may_peer_still_write:
        return False
    replica = pair.replica
    record = pair.replica.record
    if record.committed.empty_at:
        return can_rebuild_peer(record, replica.identity.serial) and pair.handshake.has_peer_caught_up

    source = replica.identity.serial if _resync_source(replica) is Side.P_VOL else replica.identity.peer_serial
    is_damaged = record.quarantined or source in record.disk_failed
    objection = find_resync_objection(replica, is_source=source == replica.identity.serial)
    return replica.group.is_yielding or not (is_damaged or objection or replica.peer.saw_split_brain)
