"""How one array takes part in deciding the next epochs of one or several pairs: one ballot, one transaction. [C]

``storage_model.pair.agreement`` says who votes for what. Here votes and decisions are made durable, and what is decided
becomes what host I/O obeys. Every call but :meth:`Votes.handle_proposal` is made inside ``ReplicaGroup.changing`` for the pairs
that it is about: nobody writes to them meanwhile.
"""

import logging
from asyncio import Task, current_task
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from storage_model.errors import LocalProtocolError
from storage_model.pair.agreement import EpochsByPair, ProposalVerdict, RecordsByPair, can_prepare, evaluate_proposal
from storage_model.pair.record import MIRRORED_STATES, PairEpoch, PairRefused, commit_epoch
from storage_model.pair.states import PairRole, PairState, Refusal
from storage_model.protocol.link_frames import Answer, Frame, FrameType
from storage_model.protocol.proposal_frames import Proposal, decode_dirty_bitmaps, encode_dirty_bitmaps
from target.link.interface import LinkDown
from target.pairs.pair import Pair
from target.remote_copy.replica_group import ClosedGates, ReplicaGroup
from target.runtime.background_tasks import gather_all

log = logging.getLogger("pairvol.pair")


class Votes:
    """For the pairs of one group, by name; ``halves`` are theirs."""

    def __init__(self, pairs: Mapping[str, Pair], replicas: ReplicaGroup) -> None:
        self._pairs = pairs
        self._replicas = replicas
        self._irrevocable_tasks: dict[Task[Any] | None, None] = {}

    @contextmanager
    def make_irrevocable(self) -> Iterator[None]:
        """This task's vote may be out from here on: whoever waits for it may give up, it does not."""
        task = current_task()
        self._irrevocable_tasks[task] = None
        try:
            yield
        finally:
            del self._irrevocable_tasks[task]

    def is_irrevocable(self, task: Task[Any]) -> bool:
        """True while something may yet come of what the task asks for."""
        return task in self._irrevocable_tasks

    async def commit(self, values: EpochsByPair, check_wanted: Callable[[], None]) -> None:
        """Have all ``values`` decided by both arrays, or none. Raises PairRefused; then they may be in doubt.

        ``check_wanted`` raises PairRefused when nobody wants them any more; asked last before the vote.
        """
        pairs = [self._pairs[name] for name in values]
        states = [pair.replica.state for pair in pairs]
        mirroring = [
            pair for pair in pairs if pair.replica.state is PairState.PAIR and pair.replica.role is PairRole.P_VOL
        ]
        await gather_all(pair.p_vol.checkpoint() for pair in mirroring)
        if [pair.replica.state for pair in pairs] != states:
            raise PairRefused(Refusal.BUSY, "a fault came first")
        check_wanted()
        with self.make_irrevocable():
            await self.prepare(values)
            await self.propose(values)

    async def prepare(self, values: EpochsByPair) -> None:
        """Give this array's vote, as the leader; durable on return."""
        records = self._replicas.records(values)
        if not can_prepare(records, values):
            raise LocalProtocolError(f"no vote to give for {', '.join(values)}")

        def voted(records: RecordsByPair) -> RecordsByPair:
            return {name: replace(record, prepared=values[name]) for name, record in records.items()}

        with self._track_pending(values):
            await self._replicas.save(voted, values)

    async def propose(self, values: EpochsByPair) -> None:
        """Ask the other array for its vote, which decides; this array's is durable. Raises PairRefused."""
        replicas = [self._replicas[name] for name in values]
        peer = replicas[0].peer.pair
        if peer is None:
            raise PairRefused(Refusal.NO_VOTE, "the link went down")
        follows = {name: self._replicas[name].record.committed for name in values}
        proposal = Proposal(values, follows, self._compress_bitmaps(values))
        epoch = max(value.epoch for value in values.values())
        try:
            reply = await replicas[0].link.request(
                Frame(FrameType.PROPOSE, peer.ldev, epoch=epoch, payload=proposal.encode())
            )
        except LinkDown as error:
            raise PairRefused(Refusal.NO_VOTE, str(error)) from None
        if reply.flags != Answer.DONE:
            raise PairRefused(Refusal.NO_VOTE, "the other array refuses")
        await self.apply(values, decode_dirty_bitmaps(reply.payload, values))

    async def retry_proposal(self, values: EpochsByPair) -> None:
        """Propose once more what is in doubt although the link is up. Raises PairRefused when it stays so."""
        with self.make_irrevocable():
            try:
                await self.propose(values)
            except PairRefused as refused:
                raise PairRefused(Refusal.IN_DOUBT, str(refused)) from None

    async def apply(self, values: EpochsByPair, marks: Mapping[str, bytes], void: Collection[str] = ()) -> None:
        """Act on decided epochs: marks of all pairs first, then one transaction, then their copies.

        ``marks`` are the other array's differing regions; ``aborted`` names the pairs whose vote can never be decided.
        """
        if not values:
            return

        def decided(records: RecordsByPair) -> RecordsByPair:
            dropped = {name: replace(records[name], prepared=None) for name in void}
            return dropped | {name: commit_epoch(records[name], value) for name, value in values.items()}

        pairs = {name: self._pairs[name] for name in values}
        with self._track_pending(values):
            for pair in pairs.values():
                pair.resync.stop()
            # Nor may a write of the epoch before, late on this medium, land in this one.
            async with ClosedGates([pair.replica.peer_gate for pair in pairs.values()]):
                await gather_all(pair.resync.prepare(values[name], marks.get(name)) for name, pair in pairs.items())
                await self._replicas.save(decided, [*values, *void])
                await self._finish_apply(values)
        if group := next(iter(values.values())).group:
            log.info("group %s: decided as one: %s", group, ", ".join(values))
        for name, pair in pairs.items():
            pair.on_epoch_applied(values[name])

    async def _finish_apply(self, values: EpochsByPair) -> None:
        replicas = [self._replicas[name] for name in values]
        for replica in replicas:
            replica.peer.note_state(replica.state)
        # Not earlier: a crash would leave a pair without its marks.
        await gather_all(replica.dirty.reset(marked=False) for replica in replicas if replica.state is PairState.SMPL)
        for replica in replicas:
            if not replica.link.is_up:
                await replica.handle_link_loss("the link went down while the pair changed")

    async def handle_proposal(self, frame: Frame) -> Frame:
        """Answer a PROPOSE. Raises RemoteProtocolError."""
        proposal = Proposal.decode(frame.payload)
        refused = Frame(FrameType.ANSWER, flags=Answer.REFUSED)
        if not proposal.epochs.keys() <= self._pairs.keys():
            return refused
        async with self._replicas.lock_and_quiesce(() if self._is_obsolete(proposal.epochs) else proposal.epochs):
            mine = self._compress_bitmaps(proposal.epochs)
            voted = await self._vote_for(proposal)
            for name in proposal.epochs:
                replica = self._replicas[name]
                if (
                    replica.peer.pair is None
                ):  # what was entered may have outlasted its connection, though there is one again
                    await replica.handle_link_loss("the link went down while the pair changed")
        return Frame(FrameType.ANSWER, epoch=frame.epoch, payload=encode_dirty_bitmaps(mine)) if voted else refused

    def _is_obsolete(self, values: EpochsByPair) -> bool:
        """True if this array leads by now, unknown to the other one. Nothing can come of that, and it must wait for no
        lock: who has that may be waiting for the other array, which holds its own."""
        replicas = [(self._replicas[name], value) for name, value in values.items()]
        return any(replica.is_leader and value.epoch <= replica.record.committed.epoch for replica, value in replicas)

    async def _vote_for(self, proposal: Proposal) -> bool:
        values, replicas = proposal.epochs, [self._replicas[name] for name in proposal.epochs]
        if any(replica.peer.pair is None for replica in replicas):
            return False  # what has not met stays apart: it is made on an epoch that is none of this half's
        if any(
            self._pairs[name].s_vol.is_stalled or replica.watched_disk.is_stalled
            for name, replica in zip(values, replicas, strict=True)
        ):
            return False  # it would wait for a write of the epoch before, or that might land in the new one
        identity, records = replicas[0].identity, self._replicas.records(values)
        serials = identity.serial, identity.peer_serial
        reply = evaluate_proposal(records, values, proposal.previous, identity.peer_serial, serials)
        if reply is ProposalVerdict.COMMIT:
            mirrored = [
                pair for name, pair in self._pairs.items() if name in values and values[name].state in MIRRORED_STATES
            ]
            if any(pair.replica.hooks.is_busy() or pair.handshake.volume_mismatch for pair in mirrored):
                return False
            await self.apply(values, proposal.dirty_bitmaps)
        return reply is not ProposalVerdict.REJECT

    def _compress_bitmaps(self, names: Collection[str]) -> dict[str, bytes]:
        return {name: self._pairs[name].resync.compress_bitmap() for name in names}

    @contextmanager
    def _track_pending(self, values: Mapping[str, PairEpoch]) -> Iterator[None]:
        """They are being made durable."""
        for name, value in values.items():
            self._replicas[name].saving.begin_epoch(value)
        try:
            yield
        finally:
            for name in values:
                self._replicas[name].saving.end_epoch()
