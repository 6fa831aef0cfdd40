"""Checker for read results, which models each block as a register.

A read may return the last acknowledged write, or any concurrent or later write whose outcome is unknown. Both replicas
share one register until a split makes the S-VOL writable or a forced takeover separates them. A resync merges them
again, with the values of the resync source.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum

from storage_model.pair.record import PairEpoch
from storage_model.pair.states import PairState, Side
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.journal import Journal

NAMED_SECONDS = 30.0
"""Seconds for which an operator's choice of resync source may still take effect."""


class Outcome(Enum):
    """The outcome of a write, as seen by its host."""

    ACKNOWLEDGED = "acknowledged"
    REFUSED = "refused before it touched the medium"
    UNKNOWN = "unknown"


@dataclass
class _Block:
    allowed: dict[int, None] = field(default_factory=lambda: {0: None})
    anything: bool = False
    writing: dict[int, None] = field(default_factory=dict)
    readers: dict[int, Read] = field(default_factory=dict)
    volatile: dict[int, None] = field(default_factory=dict)
    """Overwritten values that a power loss can bring back, because there has been no flush since."""
    volatile_anything: bool = False
    acknowledged_at: int = 0

    def allow(self, value: int) -> None:
        self.allowed[value] = None
        for reader in self.readers.values():
            reader.seen[value] = None

    def acknowledged(self, value: int, overlapping: dict[int, None], now: int) -> None:
        self.volatile_anything |= self.anything
        self.anything = False
        self.acknowledged_at = now
        self.volatile.update(self.allowed)
        self.allowed = {
            other: None for other in self.allowed if other == value or other in self.writing or other in overlapping
        }

    def flushed(self, since: int) -> None:
        if self.acknowledged_at < since and not self.writing:
            self.volatile.clear()
            self.volatile_anything = False

    def lost_power(self) -> None:
        self.anything |= self.volatile_anything
        for value in self.volatile:
            self.allow(value)

    def copy(self) -> _Block:
        return _Block(
            dict(self.allowed),
            self.anything,
            volatile=dict(self.volatile),
            volatile_anything=self.volatile_anything,
        )


class _Register:
    """The allowed values of all blocks of one replica, or of both."""

    def __init__(self, anything: bool = False) -> None:
        self._anything = anything
        self._blocks: dict[int, _Block] = {}

    def block(self, lba: int) -> _Block:
        block = self._blocks.get(lba)
        if block is None:
            block = self._blocks[lba] = _Block(anything=self._anything)
        return block

    def copy(self) -> _Register:
        other = _Register(self._anything)
        other._blocks = {lba: block.copy() for lba, block in self._blocks.items()}
        return other

    def blocks(self) -> list[_Block]:
        return list(self._blocks.values())

    def lost_power(self, kept: set[int]) -> None:
        """Allow the pre-flush values again in all blocks except those in ``kept``."""
        for lba, block in self._blocks.items():
            if lba not in kept:
                block.lost_power()

    def unite(self, other: _Register) -> None:
        for lba in sorted({*self._blocks, *other._blocks}):
            block = self.block(lba)
            block.anything |= other.block(lba).anything
            for value in other.block(lba).allowed:
                block.allow(value)


@dataclass
class Write:
    """An in-flight write of ``value`` to ``lbas``."""

    pair: str
    serial: str
    lbas: range
    value: int
    register: _Register
    overlapping: list[dict[int, None]]
    decisions: int
    """Number of epochs of the pair that had been committed when the write began."""
    power_lost: bool = False
    """Whether the array lost power during the write, so that its acknowledgement may predate the loss."""
    moved: bool = False
    """Whether the array's register was replaced during the write, even if it was later restored."""
    image_lost: bool = False
    """Whether the S-VOL's array lost power during the write."""
    landed: set[str] = field(default_factory=set)
    """Serial numbers of the arrays that have the write in their page cache."""


@dataclass
class Read:
    """An in-flight read of one block. ``seen`` holds the values that it may return."""

    pair: str
    serial: str
    lba: int
    number: int
    register: _Register
    where: object
    anything: bool
    seen: dict[int, None]
    s_vol_epoch: int | None


class Registers:
    """The model of the values that hosts may read from each pair.

    ``where(pair, serial)`` returns a token for the replica's role or epoch, or None if its reads need not be current.
    ``s_vol_epoch(pair, serial)`` returns the epoch of an S-VOL that must return the P-VOL's data, or else None.
    ``mirrors(pair, serial)`` returns whether it is a mirroring P-VOL. With ``strict``, discarding a superseded
    replica's unmirrored writes requires the operator to name the resync source.
    """

    def __init__(
        self,
        journal: Journal,
        serials: tuple[str, str],
        pairs: tuple[str, ...],
        where: Callable[[str, str], object],
        mirrors: Callable[[str, str], bool],
        *,
        strict: bool = False,
        s_vol_epoch: Callable[[str, str], int | None] = lambda pair, serial: None,
    ) -> None:
        self._journal = journal
        self._serials = serials
        self._where = where
        self._s_vol_epoch = s_vol_epoch
        self._mirrors = mirrors
        self._strict = strict
        self._side = {(pair, serial): _Register() for pair in pairs for serial in serials}
        self._writes: dict[int, Write] = {}
        self._unknown: dict[int, Write] = {}
        """Writes that failed at the host but may still be pending at the array.

        An entry is removed when the host writes the block again, because a new session waits for the old one's
        commands.
        """
        self._acknowledged = {(pair, serial): 0 for pair in pairs for serial in serials}
        self._decisions = dict.fromkeys(pairs, 0)
        self._image = {pair: _Register() for pair in pairs}
        """The S-VOL's contents if mirroring stopped now: all acknowledged writes, and any of those in flight.

        Valid only while the S-VOL is consistent.
        """
        self._image_behind: set[str] = set()
        """Pairs whose S-VOL's array lost power in this epoch, possibly unnoticed by the P-VOL's array."""
        self._kept: dict[str, set[int]] = {}
        """During a swap's fetch, the blocks acknowledged by the new P-VOL, which are also durable at the source."""
        self._named: list[tuple[float, str, str]] = []
        self._split_brain_pairs: set[str] = set()
        """Pairs in split brain, until the operator names the resync source."""
        self._alone: set[tuple[str, str]] = set()
        """(pair, serial) of arrays that have acknowledged unmirrored writes since the pair last mirrored."""
        self._numbers = 0
        self.checked = 0
        self.last_written: dict[str, range] = {}
        """The blocks of each pair's latest acknowledged write, which are the most likely to be stale at the S-VOL."""

    # --------------------------------------------------------------------------------------------------------- host I/O

    def begin_write(self, pair: str, serial: str, lbas: range, value: int) -> Write:
        register = self._side[pair, serial]
        write = Write(
            pair,
            serial,
            lbas,
            value,
            register,
            [dict(register.block(lba).writing) for lba in lbas],
            self._decisions[pair],
        )
        for lba in lbas:
            block = register.block(lba)
            block.allow(value)
            block.writing[value] = None
            if self._mirrors(pair, serial):
                self._image[pair].block(lba).allow(value)
        self._writes[value] = write
        blocks = set(lbas)
        for late in [late for late in self._unknown.values() if late.pair == pair and not blocks.isdisjoint(late.lbas)]:
            del self._unknown[late.value]
        return write

    def landed(self, serial: str, pair: str, value: int) -> None:
        """Record that a host's write reached an array's page cache, possibly in a later epoch than it began in."""
        if value in self._writes:
            self._writes[value].landed.add(serial)
        late = self._unknown.get(value)
        register = self._side[pair, serial]
        if late is not None and late.register is not register:
            for lba in late.lbas:
                register.block(lba).allow(value)
                self._image[pair].block(lba).allow(value)

    def end_write(self, write: Write, outcome: Outcome) -> None:
        del self._writes[write.value]
        if outcome is Outcome.ACKNOWLEDGED:
            self.last_written[write.pair] = write.lbas
        if outcome is Outcome.UNKNOWN:
            self._unknown[write.value] = write
        changed = self._side[write.pair, write.serial] is not write.register or write.moved or write.power_lost
        for lba, overlapping in zip(write.lbas, write.overlapping, strict=True):
            block = write.register.block(lba)
            block.writing.pop(write.value, None)
            if outcome is Outcome.ACKNOWLEDGED and not changed:
                block.acknowledged(write.value, overlapping, self._next())
                if write.decisions == self._decisions[write.pair]:
                    self._kept.get(write.pair, set()).add(lba)
                if self._mirrors(write.pair, write.serial) and not write.image_lost:
                    image = self._image[write.pair].block(lba)
                    image.acknowledged(write.value, {**block.writing, **overlapping}, self._next())
            elif outcome is Outcome.REFUSED and not changed:
                block.allowed.pop(write.value, None)
        if outcome is Outcome.ACKNOWLEDGED and write.decisions == self._decisions[write.pair]:
            self._acknowledged[write.pair, write.serial] += 1
            if not self._mirrors(write.pair, write.serial) and write.landed != {*self._serials}:
                self._alone.add((write.pair, write.serial))

    def begin_flush(self, pair: str, serial: str) -> tuple[int, object]:
        """Return a token for :meth:`end_flush`."""
        return self._next(), self._where(pair, serial)

    def end_flush(self, pair: str, serial: str, begun: tuple[int, object]) -> None:
        """Mark the writes acknowledged before the flush began as durable. A flush at an S-VOL has no effect."""
        number, where = begun
        if where is not None and self._where(pair, serial) == where:
            for block in self._side[pair, serial].blocks():
                block.flushed(number)
            if self._mirrors(pair, serial):
                for block in self._image[pair].blocks():
                    block.flushed(number)

    def lost_power(
        self, serial: str, truth: Callable[[str], PairEpoch], whole: Callable[[str], bool], only: str | None = None
    ) -> None:
        """Account for the loss of an array's page cache, or of that of the volume ``only``.

        A loss at the S-VOL must not affect reads, unless it has the only copy of earlier writes. That is the case after
        a swap, until the new P-VOL is ``whole``.
        """
        for pair, side in self._side:
            if side != serial or only not in (None, pair):
                continue
            value = truth(pair)
            if value.p_serial != serial:
                self._image_behind.add(pair)
                for block in self._image[pair].blocks():
                    block.lost_power()
                for write in self._writes.values():
                    write.image_lost |= write.pair == pair
            register = self._side[pair, serial]
            diverged = len({id(self._side[pair, other]) for other in self._serials}) > 1
            fetched = value.source is Side.S_VOL and not whole(pair)
            alone = value.p_serial in ("", serial) or diverged
            if alone or fetched:
                register.lost_power(set() if alone else self._kept.get(pair, set()))
                for write in self._writes.values():
                    kept = not alone and pair in self._kept and write.decisions == self._decisions[pair]
                    write.power_lost |= write.register is register and not kept

    def _next(self) -> int:
        self._numbers += 1
        return self._numbers

    def begin_read(self, pair: str, serial: str, lbas: range) -> list[Read]:
        register = self._side[pair, serial]
        where = self._where(pair, serial)
        is_shared = all(self._side[pair, each] is register for each in self._serials)
        epoch = self._s_vol_epoch(pair, serial) if is_shared else None
        reads = []
        for lba in lbas:
            block = register.block(lba)
            read = Read(pair, serial, lba, self._next(), register, where, block.anything, dict(block.allowed), epoch)
            block.readers[read.number] = read
            reads.append(read)
        return reads

    def end_read(self, reads: list[Read], values: list[int] | None) -> None:
        """Check the values read, unless the read failed (None) or the replica changed its role during the read."""
        for read in reads:
            del read.register.block(read.lba).readers[read.number]
        first = reads[0]
        same = self._side[first.pair, first.serial] is first.register
        steady = first.where is not None and self._where(first.pair, first.serial) == first.where
        is_s_vol = first.s_vol_epoch is not None and self._s_vol_epoch(first.pair, first.serial) == first.s_vol_epoch
        if values is None or not same or not (steady or is_s_vol):
            return
        for read, value in zip(reads, values, strict=True):
            self.checked += 1
            if value not in read.seen and not read.anything:
                self._journal.violated(
                    Invariant.ONE_CONTENT if is_s_vol else Invariant.NO_LOST_WRITE,
                    f"{read.pair}: block {read.lba} at array {read.serial} read {value}, allowed: {sorted(read.seen)}",
                )

    # ----------------------------------------------------------------------------------------------- pair state changes

    def named(self, pair: str, serial: str) -> None:
        """Record that an operator named this array as the resync source."""
        self._named.append((self._journal.clock(), pair, serial))

    def on_split_brain(self, pair: str) -> None:
        """Record the start of a split brain."""
        self._split_brain_pairs.add(pair)

    def incomplete(self, pair: str, serial: str) -> None:
        """Allow any value at an inconsistent replica that was promoted."""
        self._side[pair, serial] = _Register(anything=True)

    def mirroring(self, pair: str, serial: str) -> None:
        """Record the transition from COPY to PAIR, after which the S-VOL has all data."""
        self._image[pair] = self._side[pair, serial].copy()
        if pair in self._image_behind:
            self._image[pair].lost_power(set())
        self._kept.pop(pair, None)

    def decided(self, pair: str, before: PairEpoch, value: PairEpoch) -> None:
        """Split, merge or reset the pair's registers for a newly committed epoch."""
        self._decisions[pair] += 1
        self._image_behind.discard(pair)
        old = dict(self._side)
        if value.superseded:  # earlier choices of a resync source do not apply to this takeover
            self._named = [entry for entry in self._named if entry[1] != pair]
        self._assign_registers(pair, before, value)
        if value.state in (PairState.COPY, PairState.PAIR):
            self._alone -= {(pair, serial) for serial in self._serials}
        fetches = value.state is PairState.COPY and value.source is Side.S_VOL
        if not fetches or before.p_serial != value.p_serial:
            self._kept.pop(pair, None)
        if fetches:
            self._kept.setdefault(pair, set())
        if value.state is not PairState.PSUS or before.state is not PairState.PSUS:
            for serial in self._serials:
                self._acknowledged[pair, serial] = 0
        for write in self._writes.values():  # these may be applied before or after the change
            register = self._side[write.pair, write.serial]
            if write.pair == pair and register is not old[write.pair, write.serial]:
                write.moved = True
                for lba in write.lbas:
                    register.block(lba).allow(write.value)
        if fetches:
            _, source = self._roles(value)
            self._image[pair] = self._side[pair, source].copy()  # the source is consistent from the start

    def _assign_registers(self, pair: str, before: PairEpoch, value: PairEpoch) -> None:
        """Give each replica the register that it has in the epoch ``value``. Mirrored replicas share one."""
        p_vol, s_vol = self._roles(before if before.state is not PairState.SMPL else value)
        if value.state is PairState.SMPL:
            if pair not in self._split_brain_pairs:  # in a split brain, each replica keeps its data
                self._side[pair, s_vol] = _Register(anything=True)
                if pair in self._kept:  # the P-VOL had not finished fetching either
                    self._side[pair, p_vol] = _Register(anything=True)
        elif before.state is PairState.SMPL and not value.superseded:
            # The pair was created. A superseding epoch would be a takeover by an array that missed the deletion.
            self._split_brain_pairs.discard(pair)
            self._side[pair, s_vol] = self._side[pair, p_vol]
        elif value.superseded and not before.superseded:
            if self._side[pair, p_vol] is self._side[pair, s_vol]:
                self._side[pair, s_vol] = self._image[pair].copy()
            if pair in self._kept and value.superseded == p_vol:  # the P-VOL's fetch will never finish
                self._side[pair, p_vol] = _Register(anything=True)
        elif value.state is PairState.COPY and self._side[pair, p_vol] is not self._side[pair, s_vol]:
            good = self._good(pair, before, value)
            self._split_brain_pairs.discard(pair)
            self._side[pair, p_vol] = self._side[pair, s_vol] = good
        elif value.state is PairState.COPY and self._gives_up(pair, p_vol, value):
            given_up = self._side[pair, p_vol]  # its writes since the suspension may or may not be discarded
            self._side[pair, p_vol] = self._side[pair, s_vol] = self._image[pair].copy()
            self._side[pair, p_vol].unite(given_up)
        elif value.state is PairState.PSUS and value.s_vol_writable and not before.s_vol_writable:
            self._side[pair, s_vol] = self._side[pair, p_vol].copy()
            if not self._mirrors(pair, p_vol):  # mirroring stopped after the vote; later writes are unmirrored
                self._side[pair, s_vol].unite(self._image[pair])

    def _roles(self, value: PairEpoch) -> tuple[str, str]:
        return value.p_serial, next(serial for serial in self._serials if serial != value.p_serial)

    def _gives_up(self, pair: str, p_vol: str, value: PairEpoch) -> bool:
        """Return True if the resync overwrites the P-VOL from the other replica, which an operator has named."""
        source = self._roles(value)[0 if value.source is Side.P_VOL else 1]
        return source != p_vol and bool(self._named_now(pair) - {p_vol})

    def _named_now(self, pair: str) -> set[str]:
        since = self._journal.clock() - NAMED_SECONDS
        return {serial for when, name, serial in self._named if name == pair and when >= since}

    def _good(self, pair: str, before: PairEpoch, value: PairEpoch) -> _Register:
        """Check the choice of resync source for diverged replicas, and return the register that is valid from now."""
        p_vol, s_vol = self._roles(before)
        new_p_vol, new_s_vol = self._roles(value)
        chosen = new_p_vol if value.source is Side.P_VOL else new_s_vol
        named = self._named_now(pair)
        allowed = {p_vol} | named
        if pair in self._split_brain_pairs or (before.superseded and self._strict):
            only_one = pair not in self._split_brain_pairs and (pair, before.superseded) not in self._alone
            allowed = named | ({before.p_serial} if only_one else set())
        elif before.superseded:
            allowed = {p_vol} | named
        elif new_p_vol != p_vol:
            written = {serial for serial in (p_vol, s_vol) if self._acknowledged[pair, serial]}
            allowed = named | (written if len(written) == 1 else set() if written else {p_vol, s_vol})
        if chosen not in allowed and pair in self._split_brain_pairs:
            self._journal.violated(
                Invariant.RESYNC_SOURCE, f"{pair}: epoch {value.epoch} ends a split brain without a named resync source"
            )
        elif chosen not in allowed:
            self._journal.violated(
                Invariant.RESYNC_SOURCE,
                f"{pair}: epoch {value.epoch} discards writes that were acknowledged at {p_vol}",
            )
        register = self._side[pair, chosen]
        if not before.superseded and not self._acknowledged[pair, p_vol] and not self._acknowledged[pair, s_vol]:
            register.unite(self._side[pair, p_vol if chosen == s_vol else s_vol])
        return register
