"""The local halves of a consistency group: locked, closed, saved and suspended together. A pair alone is one, too. [C]

Locks and gates are taken in one order, by pair name (``storage_model.pair.agreement.lock_order``).
"""

import logging
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from dataclasses import replace
from typing import Protocol

from storage_model.pair.agreement import RecordsByPair, lock_order
from storage_model.pair.record import MIRRORED_STATES, PairRecord, suspend_record, with_swap_in_doubt
from storage_model.pair.states import PairRole, PairState
from storage_model.pair.tiebreak import is_failover_ready, possible_arbiters
from storage_model.volume import MediumFailure, VolumeError
from target.remote_copy.replica import Replica
from target.remote_copy.write_gate import WriteGate

log = logging.getLogger("pairvol.pair")


class RecordStore(Protocol):
    """Keeps pair records."""

    async def save_pairs(self, records: RecordsByPair) -> None:
        """All or none; durable on return."""
        ...


class GroupListener(Protocol):
    """The control plane of the group (``PairGroup``), as far as replicas call it."""

    def send_status(self) -> None:
        """Send the status of all pairs of the group to the peer, if the link is up."""
        ...

    def on_disk_recovered(self) -> None:
        """Resume the work that was waiting for a stalled local disk."""
        ...


class Tiebreaker(Protocol):
    """Finds out who goes on alone (``target.failover.tiebreak``)."""

    def start(self, reason: str) -> None:
        """Unless it is being found out."""
        ...

    def wake_waiters(self) -> None:
        """What waits inside the gates for that ends, and is to be asked again: somebody needs them empty."""
        ...

    async def wait_for_result(self, *, inside: bool) -> None:
        """See ``half.ConsistencyGroup``."""
        ...


def _can_yield(replica: Replica) -> bool:
    """True at a P-VOL whose S-VOL is there, whole, and has all that hosts were told is written."""
    record, identity = replica.record, replica.identity
    whole = record.was_in_sync and not record.rolled_back and identity.peer_serial not in record.disk_failed
    suspended = replica.role is PairRole.P_VOL and replica.state is PairState.PSUE and replica.is_connected
    return suspended and whole and identity.serial not in record.ahead


class ReplicaGroup(dict[str, Replica]):
    """The local halves by pair name, in the order of locks (``half.ConsistencyGroup``); ``now`` tells seconds since 1970."""

    def __init__(self, store: RecordStore, now: Callable[[], int], listener: GroupListener) -> None:
        self._listener = listener
        self._store = store
        self._now = now
        self.tiebreak: Tiebreaker | None = None
        """Of stretched pairs."""
        self.is_partitioned = False
        """See ``half.ConsistencyGroup``; the arbiters say so."""

    def add(self, replica: Replica) -> None:
        """From now on it is one of them."""
        replicas = {**self, replica.identity.name: replica}
        self.clear()
        self.update((pair, replicas[pair]) for pair in lock_order(replicas))

    def records(self, pairs: Collection[str]) -> dict[str, PairRecord]:
        """The present records of these pairs, in the order of locks."""
        return {pair: replica.record for pair, replica in self.items() if pair in pairs}

    def lock(self, pairs: Collection[str]) -> "NestedContexts":
        """Nobody else changes these pairs."""
        return NestedContexts([replica.change_lock for pair, replica in self.items() if pair in pairs])

    def quiesce(self, pairs: Iterable[str]) -> "ClosedGates":
        """None of their volumes is written, nor read where what is read may have to be written."""
        return ClosedGates([self[pair].host_gate for pair in pairs])

    def lock_and_quiesce(self, pairs: Collection[str]) -> "NestedContexts":
        """Both, in this order."""
        return NestedContexts([self.lock(pairs), self.quiesce(pairs)])

    async def save(
        self, change: Callable[[RecordsByPair], RecordsByPair], pairs: Collection[str], *, must_be_durable: bool = True
    ) -> RecordsByPair:
        """Save the records that ``change`` gives for these pairs, in one transaction; returns what was saved.

        Not ``must_be_durable``: what cannot be saved holds in memory.
        """
        async with AsyncExitStack() as stack:
            before = self.records(pairs)
            for pair in before:
                await stack.enter_async_context(self[pair].saving.lock)
            before = self.records(pairs)
            records = {}
            for pair, record in change(before).items():
                replica = self[pair]
                record = replace(record, withdrawn=tuple(replica.saving.withdrawn_claims))
                if not record == before[pair] == replica.saving.last_record:
                    records[pair] = record
            if records:
                await self._save(before, records, must_be_durable)
            return records

    async def _save(self, before: RecordsByPair, records: RecordsByPair, must_be_durable: bool) -> None:
        for pair, record in records.items():
            self[pair].saving.on_save_started(record)
        try:
            if any(self[pair].saving.is_retired for pair in records):
                raise MediumFailure("a reload has changed the pair")
            await self._store.save_pairs(records)
        except VolumeError as error:
            for pair in records:
                self[pair].saving.on_save_failed()
            if must_be_durable:
                raise
            news = any(record != before[pair] for pair, record in records.items())
            log.log(logging.ERROR if news else logging.DEBUG, "pair %s: %s", ", ".join(records), error)
        for pair, record in records.items():  # without a wait: nobody sees a part of it
            self[pair].apply_record(record)

    async def save_swap_doubt(self, pairs: Collection[str]) -> None:
        """A swap of these pairs is about to be asked for; durable on return."""
        await self.save(lambda records: {pair: with_swap_in_doubt(record) for pair, record in records.items()}, pairs)

    async def clear_swap_doubt(self, pairs: Collection[str]) -> None:
        """Nothing can come any more of what was asked for, and answered. If it cannot be saved it holds in memory."""

        def no_doubt(records: RecordsByPair) -> RecordsByPair:
            return {
                pair: record if self[pair].peer.pending_requests else replace(record, swap_in_doubt=False)
                for pair, record in records.items()
            }

        await self.save(no_doubt, pairs, must_be_durable=False)

    async def suspend(self, faulty: Replica, reason: str) -> None:
        """See :meth:`Replica.suspend`. An S-VOL may always step back: it is the P-VOL whose word is needed."""
        if self.tiebreak is not None and faulty.is_failover_ready and faulty.role is PairRole.P_VOL:
            self.tiebreak.start(reason)
        else:
            await self.stop_mirroring(faulty, reason)

    @property
    def has_disk_fault(self) -> bool:
        """See ``half.ConsistencyGroup``."""
        return any(replica.disk_health.has_fault for replica in self.values())

    @property
    def is_yielding(self) -> bool:
        """See :attr:`Replica.is_yielding`. The P-VOLs of a group stay at one array."""
        return self.has_disk_fault and all(map(_can_yield, self.values()))

    async def handle_link_loss(self, replica: Replica, reason: str) -> None:
        """See :meth:`Replica.part`."""
        if self.tiebreak is not None and replica.is_failover_ready:
            self.tiebreak.start(reason)
        else:
            await self.stop_mirroring(replica, reason)

    async def wait_for_tiebreak(self, *, inside: bool = False) -> None:
        """See ``half.ConsistencyGroup``."""
        if self.tiebreak is not None:
            await self.tiebreak.wait_for_result(inside=inside)

    def send_status(self) -> None:
        """Send the status of all pairs of the group to the peer, if the link is up."""
        self._listener.send_status()

    def on_disk_recovered(self, replica: Replica) -> None:
        """Clear the disk fault of ``replica``, whose stalled I/O has completed, and notify the control plane."""
        replica.disk_health.clear_fault()
        self._listener.on_disk_recovered()

    def wake_waiters(self) -> None:
        """See :meth:`Tiebreaker.wake_waiters`."""
        if self.tiebreak is not None:
            self.tiebreak.wake_waiters()

    async def self_fence(self, serial: str, register: str = "") -> None:
        """The array ``serial`` goes on without this one; durable on return. With ``register``, only if that still
        counts."""

        def behind(records: RecordsByPair) -> RecordsByPair:
            if register and not any(register in possible_arbiters(record) for record in records.values()):
                return {}
            return {
                pair: replace(suspend_record(record, 0), ahead=(serial,))  # since when nobody knows here
                for pair, record in records.items()
                if is_failover_ready(record)
            }

        for pair in await self.save(behind, self):
            self[pair].on_suspended(f"array {serial} goes on without this one")

    async def stop_mirroring(self, faulty: Replica, reason: str) -> None:
        """Suspend every pair that is mirroring from here, if the faulty one still is.

        An S-VOL goes alone: its P-VOL hears of it with the next write, and takes the others along before that is
        acknowledged. Were they suspended here first, a P-VOL that nobody writes would not know. Those that have an
        arbiter stop on its word, also for one that has none; nothing is acknowledged alone before.
        """
        others_ask = not faulty.is_failover_ready and any(
            replica.is_failover_ready and replica.is_mirror_source for replica in self.values()
        )
        if self.tiebreak is not None and faulty.is_mirror_source and others_ask:
            self.tiebreak.start(reason)
        name, epoch = faulty.identity.name, faulty.record.committed.epoch

        def broken(records: RecordsByPair) -> RecordsByPair:
            own = records[name]
            if own.committed.epoch != epoch or own.state not in MIRRORED_STATES:
                return {}
            alone, now = faulty.role is not PairRole.P_VOL, self._now()
            return {
                pair: suspend_record(record, now)
                for pair, record in records.items()
                if record.state in MIRRORED_STATES and (record is own if alone else self[pair].role is PairRole.P_VOL)
                if is_failover_ready(own) or not is_failover_ready(record)
            }

        for pair in await self.save(broken, self, must_be_durable=False):
            replica = self[pair]
            replica.on_suspended(reason if replica is faulty else f"with pair {name} of its group: {reason}")


class ClosedGates:
    """All shut first: they wait for those inside at the same time, and nothing gets in that was written later."""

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
    """One after the other, and left in the reverse order. No generator: that would outlive a task that dies in it."""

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
