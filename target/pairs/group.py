"""The pairs that are changed, suspended and met again as one; a pair alone is a group of one (I9). [C]"""

from asyncio import create_task
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Protocol

from storage_model.errors import RemoteProtocolError
from storage_model.pair.states import PairState
from storage_model.protocol.hello_frames import AdvertisedPair
from storage_model.protocol.link_frames import Frame, FrameType
from target.failover.arbiter_selection import ArbiterSelection, WitnessHealth
from target.failover.forced_takeover import ForcedTakeover, TakeoverRegisters
from target.failover.tiebreak import Tiebreak, Witness
from target.link.heartbeat import Heartbeat
from target.pairs.auto_resync import AutoResync
from target.pairs.messages import PeerStatus
from target.pairs.pair import Pair
from target.pairs.reconnection import Reconnection
from target.pairs.requests import Requests
from target.pairs.votes import Votes
from target.remote_copy.replica import Replica
from target.remote_copy.replica_group import RecordStore, ReplicaGroup
from target.runtime.background_tasks import WaitWithTimeout


class StretchedWitness(Witness, WitnessHealth, TakeoverRegisters, Protocol):
    """The third one, as a stretched group needs it."""


class PairGroup:
    """``name`` is that of the consistency group, "" for a pair alone. ``halves`` are made first, and join by
    themselves; :meth:`add` the pair of each. ``now`` tells seconds since 1970."""

    def __init__(
        self, name: str, store: RecordStore, within: WaitWithTimeout[Any], now: Callable[[], int] = lambda: 0
    ) -> None:
        self.name = name
        self.replicas = ReplicaGroup(store, now)
        self.wait_for = within
        self._pairs: dict[str, Pair] = {}
        self.votes = Votes(self._pairs, self.replicas)
        self.requests = Requests(name, self._pairs, self.replicas, self.votes, within, self.send_status)
        self._reconnection = Reconnection(name, self._pairs, self.replicas, self.votes)
        self._tiebreak: Tiebreak | None = None
        self._auto_resync: AutoResync | None = None

    def enable_auto_resync(self, sleep: Callable[[float], Awaitable[None]]) -> None:
        """Mirror again after a fault, without an operator where that gives up nothing; ``sleep`` waits for seconds."""
        self._auto_resync = AutoResync(self._pairs, self.requests, sleep)
        self._reconnection.on_connected = self._on_connected

    @property
    def problem(self) -> str:
        """See :attr:`Tiebreak.trouble`."""
        return "" if self._tiebreak is None else self._tiebreak.problem

    def _on_connected(self) -> None:
        if self._tiebreak is not None:
            self._tiebreak.on_connected()
        self._start_auto_resync()

    def _start_auto_resync(self) -> None:
        if self._auto_resync is not None:
            self._auto_resync.start()

    def enable_failover(
        self,
        witness: StretchedWitness,
        beats: Heartbeat,
        sleep: Callable[[float], Awaitable[None]],
        away: Callable[[], bool] = lambda: False,
    ) -> None:
        """Hosts write at both arrays; where these lose each other, the witness says who goes on. After :meth:`add`.

        ``is_isolated``: this array has left the other one alone, and does not ask.
        """
        for pair in self._pairs.values():
            pair.replica.heartbeat = beats
        leased = any(replica.identity.uses_leases for replica in self.replicas.values())
        self._tiebreak = Tiebreak(
            self.replicas,
            self.votes,
            witness,
            sleep,
            self.wait_for,
            self._start_auto_resync,
            promises=lambda: (
                (leased and beats.has_granted_lease)
                or away()
                or any(pair.s_vol.is_stalled for pair in self._pairs.values())
            ),
        )
        self.replicas.tiebreak = self._tiebreak
        ArbiterSelection(self.replicas, self.requests, witness, sleep).start()
        self.requests.tasks.add(create_task(ForcedTakeover(self.replicas, witness, sleep).watch()))
        if self._auto_resync is not None:
            self.requests.tasks.add(create_task(self._auto_resync.retry_forever()))

    def add(self, pair: Pair) -> None:
        """Before the link opens."""
        self._pairs[pair.replica.identity.name] = pair
        self.requests.tasks.label = ", ".join(self._pairs)
        pair.replica.send_status = self.send_status
        pair.replica.watched_disk.on_recovered = partial(self._on_disk_recovered, pair.replica)

    def _on_disk_recovered(self, replica: Replica) -> None:
        """It can be copied to, or go on where it was: either array may have waited for that."""
        replica.has_disk_fault = False
        self.send_status()
        self._start_auto_resync()

    def on_link_up(self, offers: Mapping[str, AdvertisedPair]) -> None:
        """The link is up; ``offers`` are all that the other array has."""
        self.replicas.wake_waiters()  # to meet is a change, too
        self._reconnection.on_link_up(offers)

    def send_status(self) -> None:
        """What this array knows of all its pairs, if the other one is there."""
        self._reconnection.send_status()

    async def handle_status(self, name: str, frame: Frame) -> None:
        """PAIR_STATUS of one pair. Raises RemoteProtocolError."""
        await self._reconnection.handle_status(name, PeerStatus.decode(frame))

    async def receive(self, name: str, frame: Frame) -> Frame:
        """Answer a PROPOSE or a REQUEST. Raises RemoteProtocolError."""
        if frame.type is FrameType.PROPOSE:
            vote = await self.votes.handle_proposal(frame)
            if self._tiebreak and any(
                replica.is_leader and replica.state is PairState.PSUE for replica in self.replicas.values()
            ):
                self._start_auto_resync()  # the P-VOL has come here by a vote from before the fault
            return vote
        if frame.type is FrameType.REQUEST:
            return await self.requests.receive(name, frame)
        raise RemoteProtocolError(f"{frame.type.name} is no frame about a group", 0)

    async def hand_over(self) -> None:
        """The array is about to stop: see :meth:`Tiebreak.leave`."""
        if self._tiebreak is not None:
            await self._tiebreak.hand_over()

    async def stop(self) -> None:
        """End the requests under way."""
        if self._tiebreak is not None:
            await self._tiebreak.stop()
        await self.requests.tasks.stop()
