"""The pairs that are changed, suspended and met again as one; a pair alone is a group of one (I9). [C]"""

from asyncio import create_task
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Protocol

from storage_model.errors import RemoteProtocolError
from storage_model.pair_state import PairState
from storage_model.protocol.copy_frames import Frame, FrameType
from storage_model.protocol.hello_frames import PairOffer
from target.link.background_tasks import Within
from target.link.beats import Beats
from target.pairs.appointment import Appointment, WitnessInSight
from target.pairs.arbitration import Arbitration, Witness
from target.pairs.messages import PairTold
from target.pairs.operators_word import OperatorsWord, WitnessOfTakeovers
from target.pairs.pair import Pair
from target.pairs.reconnection import Reconnection
from target.pairs.recovery import Recovery
from target.pairs.requests import Requests
from target.pairs.votes import Votes
from target.remote_copy.half import PairHalf
from target.remote_copy.halves import HalfGroup, RecordStore


class StretchedWitness(Witness, WitnessInSight, WitnessOfTakeovers, Protocol):
    """The third one, as a stretched group needs it."""


class PairGroup:
    """``name`` is that of the consistency group, "" for a pair alone. ``halves`` are made first, and join by
    themselves; :meth:`add` the pair of each. ``now`` tells seconds since 1970."""

    def __init__(self, name: str, store: RecordStore, within: Within[Any], now: Callable[[], int] = lambda: 0) -> None:
        self.name = name
        self.halves = HalfGroup(store, now)
        self.within = within
        self._pairs: dict[str, Pair] = {}
        self.votes = Votes(self._pairs, self.halves)
        self.requests = Requests(name, self._pairs, self.halves, self.votes, within, self.tell)
        self._reconnection = Reconnection(name, self._pairs, self.halves, self.votes)
        self._arbitration: Arbitration | None = None
        self._recovery: Recovery | None = None

    def recover_by_itself(self, sleep: Callable[[float], Awaitable[None]]) -> None:
        """Mirror again after a fault, without an operator where that gives up nothing; ``sleep`` waits for seconds."""
        self._recovery = Recovery(self._pairs, self.requests, sleep)
        self._reconnection.met = self._met

    @property
    def trouble(self) -> str:
        """See :attr:`Arbitration.trouble`."""
        return "" if self._arbitration is None else self._arbitration.trouble

    def _met(self) -> None:
        if self._arbitration is not None:
            self._arbitration.met()
        self._recover()

    def _recover(self) -> None:
        if self._recovery is not None:
            self._recovery.begin()

    def stretch(
        self,
        witness: StretchedWitness,
        beats: Beats,
        sleep: Callable[[float], Awaitable[None]],
        away: Callable[[], bool] = lambda: False,
    ) -> None:
        """Hosts write at both arrays; where these lose each other, the witness says who goes on. After :meth:`add`.

        ``away``: this array has left the other one alone, and does not ask.
        """
        for pair in self._pairs.values():
            pair.half.beats = beats
        leased = any(half.identity.leased for half in self.halves.values())
        self._arbitration = Arbitration(
            self.halves,
            self.votes,
            witness,
            sleep,
            self.within,
            self._recover,
            promises=lambda: (
                (leased and beats.promises) or away() or any(pair.s_vol.hangs for pair in self._pairs.values())
            ),
        )
        self.halves.arbiters = self._arbitration
        Appointment(self.halves, self.requests, witness, sleep).begin()
        self.requests.tasks.keep(create_task(OperatorsWord(self.halves, witness, sleep).watch()))
        if self._recovery is not None:
            self.requests.tasks.keep(create_task(self._recovery.persist()))

    def add(self, pair: Pair) -> None:
        """Before the link opens."""
        self._pairs[pair.half.identity.name] = pair
        self.requests.tasks.about = ", ".join(self._pairs)
        pair.half.tell = self.tell
        pair.half.medium.answers = partial(self._disk_answers, pair.half)

    def _disk_answers(self, half: PairHalf) -> None:
        """It can be copied to, or go on where it was: either array may have waited for that."""
        half.failing = False
        self.tell()
        self._recover()

    def link_opened(self, offers: Mapping[str, PairOffer]) -> None:
        """The link is up; ``offers`` are all that the other array has."""
        self.halves.empty()  # to meet is a change, too
        self._reconnection.link_opened(offers)

    def tell(self) -> None:
        """What this array knows of all its pairs, if the other one is there."""
        self._reconnection.tell()

    async def told(self, name: str, frame: Frame) -> None:
        """PAIR_STATUS of one pair. Raises RemoteProtocolError."""
        await self._reconnection.told(name, PairTold.decode(frame))

    async def receive(self, name: str, frame: Frame) -> Frame:
        """Answer a PROPOSE or a REQUEST. Raises RemoteProtocolError."""
        if frame.type is FrameType.PROPOSE:
            vote = await self.votes.give_vote(frame)
            if self._arbitration and any(half.leads and half.state is PairState.PSUE for half in self.halves.values()):
                self._recover()  # the P-VOL has come here by a vote from before the fault
            return vote
        if frame.type is FrameType.REQUEST:
            return await self.requests.receive(name, frame)
        raise RemoteProtocolError(f"{frame.type.name} is no frame about a group", 0)

    async def leave(self) -> None:
        """The array is about to stop: see :meth:`Arbitration.leave`."""
        if self._arbitration is not None:
            await self._arbitration.leave()

    async def stop(self) -> None:
        """End the requests under way."""
        if self._arbitration is not None:
            await self._arbitration.stop()
        await self.requests.tasks.stop()
