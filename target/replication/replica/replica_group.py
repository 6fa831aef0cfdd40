"""The local replicas of a consistency group, which are locked, quiesced, saved and suspended together. [C]

A pair outside any consistency group forms a group of one. To avoid deadlock, locks and gates are always taken in the
order of pair names (``storage_model.pair.agreement.lock_order``).
"""

import logging
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from dataclasses import replace
from typing import Protocol

from storage_model.pair.agreement import EpochsByPair, RecordsByPair, lock_order
from storage_model.pair.protection import Protection
from storage_model.pair.record import (
    MIRRORED_STATES,
    PairRecord,
    fence_record,
    find_common_winner,
    suspend_record,
    with_swap_in_doubt,
)
from storage_model.pair.states import PairRole, PairState
from storage_model.pair.tiebreak import is_failover_ready, possible_arbiters
from storage_model.protocol.pair_status import ImageStatus
from storage_model.site_names import SiteNames
from storage_model.volume import MediumFailure, VolumeError
from target.replication.replica import local_disk
from target.replication.replica.configured_groups import ConfiguredGroups
from target.replication.replica.replica import Replica
from target.replication.replica.write_gate import WriteGate
from target.runtime.change_signal import ChangeSignal

log = logging.getLogger("pairvol.pair")


class RecordStore(Protocol):
    """Persistent storage for pair records."""

    async def save_pairs(self, records: RecordsByPair) -> None:
        """Save ``records`` atomically. They are durable on return."""
        ...


class GroupListener(Protocol):
    """The callbacks through which the replicas of a group notify its control plane (``PairGroup``)."""

    def send_status(self) -> None:
        """Send the status of all pairs of the group to the peer, if the link is up."""
        ...

    def on_suspended(self, replica: Replica) -> None:
        """Handle the suspension of ``replica`` by a fault."""
        ...

    def on_disk_recovered(self) -> None:
        """Notify the peer and start an automatic resync, because a stalled local disk is working again."""
        ...


class Tiebreaker(Protocol):
    """The tiebreak that selects the survivor of a group (``target.replication.failover.tiebreak``)."""

    def start(self, reason: str) -> None:
        """Start a tiebreak, unless one is running."""
        ...

    def wake_waiters(self) -> None:
        """Fail the host commands that are waiting for the tiebreak result while they hold the write gate.

        They get a retryable error, which lets a pair change close the gate.
        """
        ...

    async def wait_for_result(self, *, inside: bool) -> None:
        """Hold a host command until the running tiebreak, if any, is decided. Raises InTransition on a timeout.

        ``inside`` is True if the command holds the write gate. It then fails instead of waiting during a handshake.
        """
        ...


class GroupImages(Protocol):
    """The resync images of a group. ``target.replication.resync.images.ResyncImages`` documents the methods."""

    def start(self, replica: Replica) -> None: ...
    def describe(self, replica: Replica) -> ImageStatus | None: ...
    def list_holders(self, number: int) -> list[Replica]: ...
    def is_restorable(self, number: int) -> bool: ...
    def is_restore_running(self, replica: Replica) -> bool: ...
    async def measure_room(self, replica: Replica) -> int: ...
    async def keep_mismatch(self, replica: Replica) -> bool: ...
    def on_saved(self) -> None: ...
    async def commit(
        self, epochs: EpochsByPair, change: Callable[[RecordsByPair], RecordsByPair], pairs: Collection[str]
    ) -> None: ...


def _no_protection() -> Protection:
    return Protection.NONE


def _list_winners(replicas: Iterable[Replica]) -> list[str]:
    """Return the winner, or "", of each active/passive quorum disk among ``replicas``."""
    disks = (each for each in replicas if each.identity.is_won_by_claim)
    return [
        each.owner.find_returned(each.record) or each.record.find_sole_writer(each.identity.serial) for each in disks
    ]


def _can_yield(replica: Replica) -> bool:
    """Return True for a suspended P-VOL whose S-VOL is connected and has every acknowledged write."""
    is_suspended = replica.role is PairRole.P_VOL and replica.state is PairState.PSUE and replica.is_connected
    return is_suspended and replica.record.can_hand_over(replica.identity.serial)


class ReplicaGroup(dict[str, Replica]):
    """The local replicas of a group by pair name, in lock order. ``now`` returns the Unix time in seconds."""

    def __init__(
        self,
        name: str,
        store: RecordStore,
        now: Callable[[], int],
        listener: GroupListener,
        configured: ConfiguredGroups,
    ) -> None:
        self.name = name
        self._configured = configured
        self._listener = listener
        self._store = store
        self.now = now
        self.sites = SiteNames()
        """The names of both sites, which all replicas share."""

        self.tiebreak: Tiebreaker | None = None
        """The group's tiebreak, once its failover tasks have started."""
        self.images: GroupImages | None = None
        """The group's resync images; None in a group from :meth:`make_detached`, and in the model checker."""
        self.get_protection: Callable[[], Protection] = _no_protection
        """Returns whether a failover would succeed now (``target.replication.failover.monitor``)."""
        self.on_saved: Callable[[], None] | None = None
        """Called after changed records have been applied."""

        self.changes = ChangeSignal()
        """Notified after a change of a record, of a pair's connection, or of the set of replicas."""
        self.has_sole_quorum_disk = False
        """True if the group has exactly one active/passive quorum disk, whose winner then fences all its volumes."""
        self.winner = ""
        """The initiator name of the host that has last won the group's quorum disk, or "" if there is none."""
        self._has_quorum_disk = False
        self.is_partitioned = False
        """True while a tiebreak is deciding which array continues. The tiebreak sets and clears it."""
        self.is_isolated = False
        """True while the array cannot write to its state directory (``target.replication.failover.self_fencing``)."""

    def set_isolated(self, is_isolated: bool) -> None:
        """Start or end the isolation. Host commands that are waiting for a tiebreak fail when it starts."""
        self.is_isolated = is_isolated
        if is_isolated:
            self.wake_waiters()

    def add(self, replica: Replica) -> None:
        """Add ``replica`` to the group, replacing any replica of the same pair."""
        self.sites = replica.sites
        replicas = {**self, replica.identity.name: replica}
        self.clear()
        self.update((pair, replicas[pair]) for pair in lock_order(replicas))
        self._configured.add(replica)
        self.update_fence()
        self.changes.notify()

    def remove(self, pair: str, *, is_moving: bool) -> None:
        """Remove the replica of ``pair``. A quorum disk that ``is_moving`` to its configured group keeps fencing."""
        replica = self.pop(pair)
        if not is_moving:
            self._configured.remove(pair)
        self.update_fence()
        self._apply_fences(self._configured.select(replica.identity.group))
        self.changes.notify()

    def on_configured(self, replica: Replica, old_group: str) -> None:
        """Update the fences, because the configured group of ``replica`` may no longer be ``old_group``."""
        if replica.identity.group != old_group and self.get(replica.identity.name) is replica:
            self._configured.add(replica)
            self._apply_fences((*self._configured.select(old_group), *self._configured.select(replica.identity.group)))

    def update_fence(self) -> None:
        """Let only the latest winner of the group's active/passive quorum disk write to the group's volumes.

        A hand-written group may have several such disks. If they have different winners, each fences only itself.
        """
        winners = _list_winners(self.values())
        self._has_quorum_disk = bool(winners)
        self.has_sole_quorum_disk = len(winners) == 1
        self.winner = find_common_winner(winners)
        self._apply_fences(self.list_fenced())

    def find_winner(self, replica: Replica) -> str:
        """Return the initiator name of the only host that may write to ``replica``, or "" if all hosts may."""
        if replica.identity.is_won_by_claim:
            return _list_winners([replica])[0]
        if self._has_quorum_disk:
            return self.winner
        return find_common_winner(_list_winners(self._configured.select_disks(replica.identity.group)))

    def list_fenced(self) -> list[Replica]:
        """Return the replicas of this group, and those of others that are configured to be with its quorum disk."""
        groups = {each.identity.group for each in self.values() if each.identity.is_won_by_claim}
        configured = (each for group in groups for each in self._configured.select(group))
        return [*self.values(), *(each for each in configured if each.group is not self)]

    @staticmethod
    def _apply_fences(replicas: Iterable[Replica]) -> None:
        for replica in replicas:
            replica.unit.set_winner(replica.group.find_winner(replica))

    @property
    def has_losers_writes(self) -> bool:
        """True while a write that the last win has aborted can still change a local replica."""
        return bool(self._list_undrained())

    async def drain_losers(self) -> None:
        """Wait until :attr:`has_losers_writes` is False. The caller holds no lock or gate, which they may await."""
        while undrained := self._list_undrained():
            await undrained[0].unit.losers_drained.wait()

    def _list_undrained(self) -> list[Replica]:
        # A read-only S-VOL got its role behind the write gate, so no write of a host reaches it.
        writable = (
            each for each in self.list_fenced() if each.role is not PairRole.S_VOL or each.record.is_s_vol_writable
        )
        return [each for each in writable if not each.unit.losers_drained.is_set()]

    @property
    def members(self) -> list[Replica]:
        """The replicas that fail over together: all except those that are unpaired (SMPL), joining or leaving."""
        return [replica for replica in self.values() if replica.is_member]

    @property
    def shared_arbiter(self) -> str:
        """The arbiter of all members if they are failover-ready and none is changing; otherwise ""."""
        members = self.members
        arbiters = {each.record.committed.arbiter for each in members}
        is_settled = all(each.is_failover_ready and each.has_nothing_prepared for each in members)
        return arbiters.pop() if is_settled and len(arbiters) == 1 and not self.is_partitioned else ""

    def describe_image(self, replica: Replica) -> ImageStatus | None:
        """Return the status of the resync image of ``replica``, if it has one or has lost one."""
        return None if self.images is None else self.images.describe(replica)

    def make_detached(self, replica: Replica) -> ReplicaGroup:
        """Return a group without a tiebreak that has only ``replica``, which a successor is about to replace here."""
        group = ReplicaGroup(self.name, self._store, self.now, self._listener, self._configured)
        group.sites = self.sites
        group[replica.identity.name] = replica  # not with add, which would lift the fence of the LU
        return group

    def records(self, pairs: Collection[str]) -> dict[str, PairRecord]:
        """Return the current records of ``pairs``, in lock order."""
        return {pair: replica.record for pair, replica in self.items() if pair in pairs}

    def lock(self, pairs: Collection[str]) -> NestedContexts:
        """Return a context manager that locks ``pairs`` against other pair changes, by holding their change locks."""
        return NestedContexts([replica.change_lock for pair, replica in self.items() if pair in pairs])

    def quiesce(self, pairs: Iterable[str]) -> ClosedGates:
        """Return a context manager that blocks new host writes to ``pairs`` and waits for those in flight to end.

        It closes the host write gates, which also pauses the copy between the replicas.
        """
        return ClosedGates([self[pair].host_gate for pair in pairs if pair in self])

    def lock_and_quiesce(self, pairs: Collection[str]) -> NestedContexts:
        """Return a context manager that locks ``pairs`` against other pair changes, then quiesces their host writes."""
        return NestedContexts([self.lock(pairs), self.quiesce(pairs)])

    async def save(
        self,
        change: Callable[[RecordsByPair], RecordsByPair],
        pairs: Collection[str],
        *,
        must_be_durable: bool = True,
        faults: Mapping[str, str] | None = None,
    ) -> RecordsByPair:
        """Apply ``change`` to the records of ``pairs``, save them in one transaction, and return the saved records.

        If the save fails, VolumeError is raised. Without ``must_be_durable``, the change takes effect in memory
        instead, and is saved before the array reconnects. If the change suspends pairs, ``faults`` gives the cause to
        log for each.
        """
        async with AsyncExitStack() as stack:
            replicas = {pair: replica for pair, replica in self.items() if pair in pairs}
            for replica in replicas.values():
                await stack.enter_async_context(replica.saving.lock)

            # Compute the change under the locks, so that it builds on every earlier save.
            before = {pair: replica.record for pair, replica in replicas.items()}
            records = {}
            for pair, record in change(before).items():
                replica = replicas[pair]
                record = replace(record, withdrawn=tuple(replica.saving.withdrawn_claims))

                # Skip a record only if both memory and the store have it. They differ after a failed save.
                if not record == before[pair] == replica.saving.last_record:
                    records[pair] = record

            if records:
                await self._save(replicas, records, must_be_durable, faults or {})
            return records

    async def _save(
        self, replicas: Mapping[str, Replica], records: RecordsByPair, must_be_durable: bool, faults: Mapping[str, str]
    ) -> None:
        """Store ``records`` in one transaction, then make them current. The caller holds the save locks."""
        for pair, record in records.items():
            replicas[pair].saving.on_save_started(record)

        try:
            if any(replicas[pair].saving.is_retired for pair in records):
                raise MediumFailure("pair state not saved: a configuration reload has replaced the pair")
            await self._store.save_pairs(records)
        except VolumeError as error:
            for pair in records:
                replicas[pair].saving.on_save_failed()
            if must_be_durable:
                raise

            # The retry of a record that is already in memory is no new error.
            has_changed = any(record != replicas[pair].record for pair, record in records.items())
            log.log(
                logging.ERROR if has_changed else logging.DEBUG,
                "pair %s: cannot save the pair record: %s; the change applies in memory only",
                ", ".join(records),
                error,
            )

        for pair, record in records.items():  # no await, so that no task sees a partial update
            replicas[pair].apply_record(record, faults.get(pair, ""))
        if any(replicas[pair].identity.is_won_by_claim for pair in records):
            self.update_fence()
        if self.on_saved is not None:
            self.on_saved()
        if self.images is not None:
            self.images.on_saved()

    async def save_swap_doubt(self, pairs: Collection[str]) -> None:
        """Durably block host writes to the writable S-VOLs among ``pairs``, before a swap is requested from the peer.

        This sets ``swap_in_doubt``. The request states which S-VOLs were written, and a later write would falsify that.
        """
        await self.save(lambda records: {pair: with_swap_in_doubt(record) for pair, record in records.items()}, pairs)

    async def clear_swap_doubt(self, pairs: Collection[str]) -> None:
        """Let the writable S-VOLs among ``pairs`` accept writes again, because their swap request can no longer commit.

        This clears ``swap_in_doubt``, except on pairs that have another request to the peer in flight.
        """
        replicas = dict(self)  # a pair may leave the group while the save waits

        def cleared(records: RecordsByPair) -> RecordsByPair:
            return {
                pair: record if replicas[pair].peer.pending_requests else replace(record, swap_in_doubt=False)
                for pair, record in records.items()
            }

        await self.save(cleared, pairs, must_be_durable=False)

    async def suspend(self, faulty: Replica, reason: str) -> None:
        """Stop mirroring after a fault of ``faulty``: COPY or PAIR becomes PSUE (¶31).

        The change is durable on return, so an unmirrored write may then be acknowledged. If the save fails, the change
        applies in memory, which is safe because a restart suspends a mirroring pair anyway. The change lock is not
        taken, because its holder may be waiting for the failed write to leave the gate.

        A failover-ready P-VOL only starts a tiebreak and is not yet suspended on return; use :meth:`wait_for_tiebreak`.
        An S-VOL can always suspend itself.
        """
        if self.tiebreak is not None and faulty.is_failover_ready and faulty.role is PairRole.P_VOL:
            self.tiebreak.start(reason)
        else:
            await self.stop_mirroring(faulty, reason)

    @property
    def has_disk_fault(self) -> bool:
        """True if the disk of any P-VOL in the group failed while the peer could take over, and has not recovered."""
        return any(replica.disk_health.has_fault and replica.is_member for replica in self.values())

    @property
    def is_yielding(self) -> bool:
        """True if a local disk has failed and the peer, which has all acknowledged writes, is about to take over.

        The whole group yields, so that its P-VOLs stay at one array. Until the swap, they must not serve reads or
        acknowledge unmirrored writes.
        """
        return self.has_disk_fault and all(map(_can_yield, self.members))

    async def handle_link_loss(self, replica: Replica, reason: str) -> None:
        """Start a tiebreak if ``replica`` is failover-ready; otherwise stop mirroring."""
        if self.tiebreak is not None and replica.is_failover_ready:
            self.tiebreak.start(reason)
        else:
            await self.stop_mirroring(replica, reason)

    async def wait_for_tiebreak(self, *, inside: bool = False) -> None:
        """Hold a host command until the running tiebreak, if any, is decided. Raises InTransition on a timeout.

        ``inside`` is True if the command holds the host write gate. It then does not wait during a handshake with the
        peer, which must close that gate. It also gets InTransition whenever the pairs are still failover-ready, because
        this array may not act alone in that state.
        """
        if self.tiebreak is not None:
            await self.tiebreak.wait_for_result(inside=inside)

    def send_status(self) -> None:
        """Send the status of all pairs of the group to the peer, if the link is up."""
        self._listener.send_status()

    async def on_disk_stalled(self, replica: Replica, error: VolumeError) -> None:
        """Treat a timeout of the disk watchdog of ``replica`` as a disk error."""
        await local_disk.handle_disk_error(replica, error)

    def on_disk_recovered(self, replica: Replica) -> None:
        """Clear the disk fault of ``replica``, whose stalled I/O has completed, and notify the control plane."""
        replica.disk_health.clear_fault()
        self._listener.on_disk_recovered()

    def wake_waiters(self) -> None:
        """Fail the host commands that are waiting for the tiebreak result while they hold the write gate.

        They get a retryable error, which lets a pair change close the gate.
        """
        if self.tiebreak is not None:
            self.tiebreak.wake_waiters()

    async def self_fence(self, serial: str, register: str = "") -> None:
        """Stop serving hosts from the failover-ready pairs, because the peer, array ``serial``, may continue alone.

        The pairs are durably suspended and their local replicas assumed to be stale. ``register`` optionally names the
        witness register at which this array lost the tiebreak. If the group no longer uses that register, the result is
        obsolete and no pair is changed.
        """

        def fenced(records: RecordsByPair) -> RecordsByPair:
            if register and not any(register in possible_arbiters(record) for record in records.values()):
                return {}
            return {pair: fence_record(record, serial) for pair, record in records.items() if is_failover_ready(record)}

        fault = f"self-fencing, because only {self.sites.of(serial)} may continue alone; this replica may be stale"
        await self._save_suspension(fenced, dict.fromkeys(self, fault), must_be_durable=True)

    async def stop_mirroring(self, faulty: Replica, reason: str) -> None:
        """Suspend the pair of ``faulty`` if it is still mirroring. For a P-VOL, suspend the group's other P-VOLs too.

        Suspending the P-VOLs together keeps their S-VOLs a consistent image of one point in time.

        An S-VOL is suspended alone. Its P-VOL notices at the next write, and suspends the rest of the group before it
        acknowledges that write. If this array suspended the other S-VOLs first, an idle P-VOL would not notice.

        If ``faulty`` is not failover-ready but other pairs of the group are, those pairs start a tiebreak instead of
        being suspended. No unmirrored write is acknowledged until it is decided.

        A pair that is still joining the group is suspended alone.
        """
        if faulty.role is PairRole.SMPL:
            return

        others_need_tiebreak = not (faulty.is_failover_ready or faulty.is_joining) and any(
            replica.is_failover_ready and replica.is_mirror_source for replica in self.values()
        )
        if self.tiebreak is not None and faulty.is_mirror_source and others_need_tiebreak:
            self.tiebreak.start(reason)

        name = faulty.identity.name
        epoch = faulty.record.committed.epoch
        replicas = dict(self)  # a pair may leave the group while the save waits

        def suspended(records: RecordsByPair) -> RecordsByPair:
            own = records[name]
            if own.committed.epoch != epoch or own.state not in MIRRORED_STATES:
                return {}  # the fault is obsolete, because the pair has changed while the save waited

            if faulty.role is not PairRole.P_VOL or faulty.is_joining:
                affected = {pair: record for pair, record in records.items() if record is own}
            else:
                affected = {pair: record for pair, record in records.items() if replicas[pair].role is PairRole.P_VOL}

            # Failover-ready pairs are left to the tiebreak, unless the faulty pair is itself failover-ready.
            now = self.now()
            return {
                pair: suspend_record(record, now)
                for pair, record in affected.items()
                if record.state in MIRRORED_STATES and (is_failover_ready(own) or not is_failover_ready(record))
            }

        # Without a link, the first pair to notice has failed no more than the others.
        is_link_loss = not any(each.is_connected for each in self.values())
        shared = reason if is_link_loss else f"pair {name} in the same consistency group failed: {reason}"
        faults = dict.fromkeys(self, shared) | {name: reason}
        await self._save_suspension(suspended, faults, must_be_durable=False)

    async def _save_suspension(
        self, change: Callable[[RecordsByPair], RecordsByPair], faults: Mapping[str, str], *, must_be_durable: bool
    ) -> None:
        """Save ``change``, and notify the control plane of each pair that it has suspended."""
        # A pair whose creation is being saved will be mirroring by the time that this save has its locks.
        paired = [
            pair for pair, each in self.items() if each.role is not PairRole.SMPL or not each.has_nothing_prepared
        ]
        replicas = dict(self)  # a pair may leave the group while the save waits
        for pair in await self.save(change, paired, must_be_durable=must_be_durable, faults=faults):
            replicas[pair].peer.on_local_suspend(is_connected=replicas[pair].is_connected)
            self._listener.on_suspended(replicas[pair])


class ClosedGates:
    """A context manager that keeps several write gates closed, and waits on entry until their I/O has ended.

    It closes all gates before it waits for any, so that writes to all the volumes stop at the same point in time.
    """

    def __init__(self, gates: Sequence[WriteGate]) -> None:
        self._gates = gates

    async def __aenter__(self) -> None:
        for gate in self._gates:
            gate.close_nowait()
        try:
            for gate in self._gates:
                await gate.drain()
        except BaseException:
            self._open()
            raise

    async def __aexit__(self, *_: object) -> None:
        self._open()

    def _open(self) -> None:
        for gate in self._gates:
            gate.open()


class NestedContexts:
    """A context manager that enters several others in order and exits them in reverse.

    It is not a generator, because a generator would outlive a task that dies inside it.
    """

    def __init__(self, managers: Sequence[AbstractAsyncContextManager[object]]) -> None:
        self._managers = managers
        self._held = AsyncExitStack()

    async def __aenter__(self) -> None:
        async with AsyncExitStack() as stack:
            for manager in self._managers:
                await stack.enter_async_context(manager)
            self._held = stack.pop_all()

    async def __aexit__(self, *_: object) -> None:
        await self._held.aclose()
