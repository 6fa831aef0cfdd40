"""The local halves of a consistency group: locked, closed, saved and suspended together. A pair alone is one, too. [C]

Locks and gates are taken in one order, by pair name (``storage_model.agreement.lock_order``).
"""

import logging
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from dataclasses import replace
from typing import Protocol

from storage_model.agreement import Records, lock_order
from storage_model.arbitration import arbiters, is_armed
from storage_model.pair import PairRecord
from storage_model.pair_record import MIRRORED, suspended, swap_doubted
from storage_model.pair_state import PairRole, PairState
from storage_model.volume import MediumFailure, VolumeError
from target.remote_copy.half import PairHalf
from target.remote_copy.write_gate import WriteGate

log = logging.getLogger("pairvol.pair")


class RecordStore(Protocol):
    """Keeps pair records."""

    async def save_pairs(self, records: Records) -> None:
        """All or none; durable on return."""
        ...


class Arbiters(Protocol):
    """Finds out who goes on alone (``target.pairs.arbitration``)."""

    def begin(self, reason: str) -> None:
        """Unless it is being found out."""
        ...

    def empty(self) -> None:
        """What waits inside the gates for that ends, and is to be asked again: somebody needs them empty."""
        ...

    async def settled(self, *, inside: bool) -> None:
        """See ``half.Together``."""
        ...


def _has_nothing_alone(half: PairHalf) -> bool:
    """True at a P-VOL whose S-VOL is there, whole, and has all that hosts were told is written."""
    record, identity = half.record, half.identity
    whole = record.equal and not record.turned_back and identity.peer_serial not in record.lost
    suspended = half.role is PairRole.P_VOL and half.state is PairState.PSUE and half.connected
    return suspended and whole and identity.serial not in record.ahead


class HalfGroup(dict[str, PairHalf]):
    """The local halves by pair name, in the order of locks (``half.Together``); ``now`` tells seconds since 1970."""

    def __init__(self, store: RecordStore, now: Callable[[], int]) -> None:
        self._store = store
        self._now = now
        self.arbiters: Arbiters | None = None
        """Of stretched pairs."""
        self.parted = False
        """See ``half.Together``; the arbiters say so."""

    def add(self, half: PairHalf) -> None:
        """From now on it is one of them."""
        halves = {**self, half.identity.name: half}
        self.clear()
        self.update((pair, halves[pair]) for pair in lock_order(halves))

    def records(self, pairs: Collection[str]) -> dict[str, PairRecord]:
        """The present records of these pairs, in the order of locks."""
        return {pair: half.record for pair, half in self.items() if pair in pairs}

    def locked(self, pairs: Collection[str]) -> "Entered":
        """Nobody else changes these pairs."""
        return Entered([half.changing for pair, half in self.items() if pair in pairs])

    def closed(self, pairs: Iterable[str]) -> "Closed":
        """None of their volumes is written, nor read where what is read may have to be written."""
        return Closed([self[pair].gate for pair in pairs])

    def changing(self, pairs: Collection[str]) -> "Entered":
        """Both, in this order."""
        return Entered([self.locked(pairs), self.closed(pairs)])

    async def save(
        self, change: Callable[[Records], Records], pairs: Collection[str], *, must_be_durable: bool = True
    ) -> Records:
        """Save the records that ``change`` gives for these pairs, in one transaction; returns what was saved.

        Not ``must_be_durable``: what cannot be saved holds in memory.
        """
        async with AsyncExitStack() as stack:
            before = self.records(pairs)
            for pair in before:
                await stack.enter_async_context(self[pair].saving)
            before = self.records(pairs)
            records = {}
            for pair, record in change(before).items():
                half = self[pair]
                record = replace(record, withdrawn=tuple(half.withdrawn))
                if not record == before[pair] == half.saved:
                    records[pair] = record
            if records:
                await self._save(before, records, must_be_durable)
            return records

    async def _save(self, before: Records, records: Records, must_be_durable: bool) -> None:
        for pair, record in records.items():
            self[pair].saved = record
        try:
            if any(self[pair].replaced for pair in records):
                raise MediumFailure("a reload has changed the pair")
            await self._store.save_pairs(records)
        except VolumeError as error:
            for pair in records:
                self[pair].saved = None
            if must_be_durable:
                raise
            news = any(record != before[pair] for pair, record in records.items())
            log.log(logging.ERROR if news else logging.DEBUG, "pair %s: %s", ", ".join(records), error)
        for pair, record in records.items():  # without a wait: nobody sees a part of it
            self[pair].put(record)

    async def save_swap_doubt(self, pairs: Collection[str]) -> None:
        """A swap of these pairs is about to be asked for; durable on return."""
        await self.save(lambda records: {pair: swap_doubted(record) for pair, record in records.items()}, pairs)

    async def save_no_swap_doubt(self, pairs: Collection[str]) -> None:
        """Nothing can come any more of what was asked for, and answered. If it cannot be saved it holds in memory."""

        def no_doubt(records: Records) -> Records:
            return {pair: self[pair].no_swap_doubted(record) for pair, record in records.items()}

        await self.save(no_doubt, pairs, must_be_durable=False)

    async def suspend(self, faulty: PairHalf, reason: str) -> None:
        """See :meth:`PairHalf.suspend`. An S-VOL may always step back: it is the P-VOL whose word is needed."""
        if self.arbiters is not None and faulty.armed and faulty.role is PairRole.P_VOL:
            self.arbiters.begin(reason)
        else:
            await self.stop(faulty, reason)

    @property
    def failing(self) -> bool:
        """See ``half.Together``."""
        return any(half.failing for half in self.values())

    @property
    def gives_way(self) -> bool:
        """See :attr:`PairHalf.gives_way`. The P-VOLs of a group stay at one array."""
        return self.failing and all(map(_has_nothing_alone, self.values()))

    async def part(self, half: PairHalf, reason: str) -> None:
        """See :meth:`PairHalf.part`."""
        if self.arbiters is not None and half.armed:
            self.arbiters.begin(reason)
        else:
            await self.stop(half, reason)

    async def settled(self, *, inside: bool = False) -> None:
        """See ``half.Together``."""
        if self.arbiters is not None:
            await self.arbiters.settled(inside=inside)

    def empty(self) -> None:
        """See :meth:`Arbiters.empty`."""
        if self.arbiters is not None:
            self.arbiters.empty()

    async def step_back(self, serial: str, register: str = "") -> None:
        """The array ``serial`` goes on without this one; durable on return. With ``register``, only if that still
        counts."""

        def behind(records: Records) -> Records:
            if register and not any(register in arbiters(record) for record in records.values()):
                return {}
            return {
                pair: replace(suspended(record, 0), ahead=(serial,))  # since when nobody knows here
                for pair, record in records.items()
                if is_armed(record)
            }

        for pair in await self.save(behind, self):
            self[pair].suspended(f"array {serial} goes on without this one")

    async def stop(self, faulty: PairHalf, reason: str) -> None:
        """Suspend every pair that is mirroring from here, if the faulty one still is.

        An S-VOL goes alone: its P-VOL hears of it with the next write, and takes the others along before that is
        acknowledged. Were they suspended here first, a P-VOL that nobody writes would not know. Those that have an
        arbiter stop on its word, also for one that has none; nothing is acknowledged alone before.
        """
        others_ask = not faulty.armed and any(half.armed and half.mirroring for half in self.values())
        if self.arbiters is not None and faulty.mirroring and others_ask:
            self.arbiters.begin(reason)
        name, epoch = faulty.identity.name, faulty.record.decided.epoch

        def broken(records: Records) -> Records:
            own = records[name]
            if own.decided.epoch != epoch or own.state not in MIRRORED:
                return {}
            alone, now = faulty.role is not PairRole.P_VOL, self._now()
            return {
                pair: suspended(record, now)
                for pair, record in records.items()
                if record.state in MIRRORED and (record is own if alone else self[pair].role is PairRole.P_VOL)
                if is_armed(own) or not is_armed(record)
            }

        for pair in await self.save(broken, self, must_be_durable=False):
            half = self[pair]
            half.suspended(reason if half is faulty else f"with pair {name} of its group: {reason}")


class Closed:
    """All shut first: they wait for those inside at the same time, and nothing gets in that was written later."""

    def __init__(self, gates: Sequence[WriteGate]) -> None:
        self._gates = gates

    async def __aenter__(self) -> None:
        for gate in self._gates:
            gate.shut()
        try:
            for gate in self._gates:
                await gate.idle()
        except BaseException:
            self._open()
            raise

    async def __aexit__(self, *_: object) -> None:
        self._open()

    def _open(self) -> None:
        for gate in self._gates:
            gate.open()


class Entered:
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
