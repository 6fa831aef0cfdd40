"""How one array takes part in deciding the next epochs of one or several pairs: one ballot, one transaction. [C]

``storage_model.agreement`` says who votes for what. Here votes and decisions are made durable, and what is decided
becomes what host I/O obeys. Every call but :meth:`Votes.give_vote` is made inside ``HalfGroup.changing`` for the pairs
that it is about: nobody writes to them meanwhile.
"""

import logging
from asyncio import Task, current_task
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from storage_model.agreement import Records, Reply, Values, may_vote, reply_to
from storage_model.errors import LocalProtocolError
from storage_model.pair import PairEpoch, PairRefused
from storage_model.pair_record import MIRRORED, decided_record
from storage_model.pair_state import PairRole, PairState, Refusal
from storage_model.protocol.ballot_frames import Proposal, decode_marks, encode_marks
from storage_model.protocol.copy_frames import Answer, Frame, FrameType
from target.link.background_tasks import all_of
from target.link.copy_link import LinkDown
from target.pairs.pair import Pair
from target.remote_copy.halves import Closed, HalfGroup

log = logging.getLogger("pairvol.pair")


class Votes:
    """For the pairs of one group, by name; ``halves`` are theirs."""

    def __init__(self, pairs: Mapping[str, Pair], halves: HalfGroup) -> None:
        self._pairs = pairs
        self._halves = halves
        self._voting: dict[Task[Any] | None, None] = {}

    @contextmanager
    def irrevocable(self) -> Iterator[None]:
        """This task's vote may be out from here on: whoever waits for it may give up, it does not."""
        task = current_task()
        self._voting[task] = None
        try:
            yield
        finally:
            del self._voting[task]

    def is_irrevocable(self, task: Task[Any]) -> bool:
        """True while something may yet come of what the task asks for."""
        return task in self._voting

    async def decide(self, values: Values, check_wanted: Callable[[], None]) -> None:
        """Have all ``values`` decided by both arrays, or none. Raises PairRefused; then they may be in doubt.

        ``check_wanted`` raises PairRefused when nobody wants them any more; asked last before the vote.
        """
        pairs = [self._pairs[name] for name in values]
        states = [pair.half.state for pair in pairs]
        mirroring = [pair for pair in pairs if pair.half.state is PairState.PAIR and pair.half.role is PairRole.P_VOL]
        await all_of(pair.p_vol.forget_equal() for pair in mirroring)
        if [pair.half.state for pair in pairs] != states:
            raise PairRefused(Refusal.BUSY, "a fault came first")
        check_wanted()
        with self.irrevocable():
            await self.vote(values)
            await self.propose(values)

    async def vote(self, values: Values) -> None:
        """Give this array's vote, as the leader; durable on return."""
        records = self._halves.records(values)
        if not may_vote(records, values):
            raise LocalProtocolError(f"no vote to give for {', '.join(values)}")

        def voted(records: Records) -> Records:
            return {name: replace(record, accepted=values[name]) for name, record in records.items()}

        with self._coming(values):
            await self._halves.save(voted, values)

    async def propose(self, values: Values) -> None:
        """Ask the other array for its vote, which decides; this array's is durable. Raises PairRefused."""
        halves = [self._halves[name] for name in values]
        peer = halves[0].peer
        if peer is None:
            raise PairRefused(Refusal.NO_VOTE, "the link went down")
        follows = {name: self._halves[name].record.decided for name in values}
        proposal = Proposal(values, follows, self._packed_marks(values))
        epoch = max(value.epoch for value in values.values())
        try:
            reply = await halves[0].link.request(
                Frame(FrameType.PROPOSE, peer.ldev, epoch=epoch, payload=proposal.encode())
            )
        except LinkDown as error:
            raise PairRefused(Refusal.NO_VOTE, str(error)) from None
        if reply.flags != Answer.DONE:
            raise PairRefused(Refusal.NO_VOTE, "the other array refuses")
        await self.enter(values, decode_marks(reply.payload, values))

    async def ask_again(self, values: Values) -> None:
        """Propose once more what is in doubt although the link is up. Raises PairRefused when it stays so."""
        with self.irrevocable():
            try:
                await self.propose(values)
            except PairRefused as refused:
                raise PairRefused(Refusal.IN_DOUBT, str(refused)) from None

    async def enter(self, values: Values, marks: Mapping[str, bytes], void: Collection[str] = ()) -> None:
        """Act on decided epochs: marks of all pairs first, then one transaction, then their copies.

        ``marks`` are the other array's differing regions; ``void`` names the pairs whose vote can never be decided.
        """
        if not values:
            return

        def decided(records: Records) -> Records:
            dropped = {name: replace(records[name], accepted=None) for name in void}
            return dropped | {name: decided_record(records[name], value) for name, value in values.items()}

        pairs = {name: self._pairs[name] for name in values}
        with self._coming(values):
            for pair in pairs.values():
                pair.resync.stop()
            # Nor may a write of the epoch before, late on this medium, land in this one.
            async with Closed([pair.half.replicated for pair in pairs.values()]):
                await all_of(pair.resync.prepare(values[name], marks.get(name)) for name, pair in pairs.items())
                await self._halves.save(decided, [*values, *void])
                await self._begin(values)
        if group := next(iter(values.values())).group:
            log.info("group %s: decided as one: %s", group, ", ".join(values))
        for name, pair in pairs.items():
            pair.entered(values[name])

    async def _begin(self, values: Values) -> None:
        halves = [self._halves[name] for name in values]
        for half in halves:
            half.peer_suspended = half.state in (PairState.PSUS, PairState.PSUE)
        # Not earlier: a crash would leave a pair without its marks.
        await all_of(half.marks.reset(marked=False) for half in halves if half.state is PairState.SMPL)
        for half in halves:
            if not half.link.up:
                await half.part("the link went down while the pair changed")

    async def give_vote(self, frame: Frame) -> Frame:
        """Answer a PROPOSE. Raises RemoteProtocolError."""
        proposal = Proposal.decode(frame.payload)
        refused = Frame(FrameType.ANSWER, flags=Answer.REFUSED)
        if not proposal.values.keys() <= self._pairs.keys():
            return refused
        async with self._halves.changing(() if self._is_past(proposal.values) else proposal.values):
            mine = self._packed_marks(proposal.values)
            voted = await self._vote_for(proposal)
            for name in proposal.values:
                half = self._halves[name]
                if half.peer is None:  # what was entered may have outlasted its connection, though there is one again
                    await half.part("the link went down while the pair changed")
        return Frame(FrameType.ANSWER, epoch=frame.epoch, payload=encode_marks(mine)) if voted else refused

    def _is_past(self, values: Values) -> bool:
        """True if this array leads by now, unknown to the other one. Nothing can come of that, and it must wait for no
        lock: who has that may be waiting for the other array, which holds its own."""
        halves = [(self._halves[name], value) for name, value in values.items()]
        return any(half.leads and value.epoch <= half.record.decided.epoch for half, value in halves)

    async def _vote_for(self, proposal: Proposal) -> bool:
        values, halves = proposal.values, [self._halves[name] for name in proposal.values]
        if any(half.peer is None for half in halves):
            return False  # what has not met stays apart: it is made on an epoch that is none of this half's
        if any(self._pairs[name].s_vol.hangs or half.medium.hangs for name, half in zip(values, halves, strict=True)):
            return False  # it would wait for a write of the epoch before, or that might land in the new one
        identity, records = halves[0].identity, self._halves.records(values)
        serials = identity.serial, identity.peer_serial
        reply = reply_to(records, values, proposal.follows, identity.peer_serial, serials)
        if reply is Reply.VOTE:
            mirrored = [pair for name, pair in self._pairs.items() if name in values and values[name].state in MIRRORED]
            if any(pair.half.busy() or pair.meeting.difference for pair in mirrored):
                return False
            await self.enter(values, proposal.marks)
        return reply is not Reply.REFUSED

    def _packed_marks(self, names: Collection[str]) -> dict[str, bytes]:
        return {name: self._pairs[name].resync.packed_marks() for name in names}

    @contextmanager
    def _coming(self, values: Mapping[str, PairEpoch]) -> Iterator[None]:
        """They are being made durable."""
        for name, value in values.items():
            self._halves[name].coming = value
        try:
            yield
        finally:
            for name in values:
                self._halves[name].coming = None
