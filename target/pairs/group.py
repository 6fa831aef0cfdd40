"""The pairs that are changed, suspended and met again as one; a pair alone is a group of one (I9). [C]"""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Protocol

from storage_model.errors import RemoteProtocolError
from storage_model.pair.states import PairState
from storage_model.protocol.hello_frames import AdvertisedPair
from storage_model.protocol.link_frames import Frame, FrameType
from target.pairs.auto_resync import AutoResync
from target.pairs.messages import PeerStatus
from target.pairs.pair import Pair
from target.pairs.reconnection import Reconnection
from target.pairs.requests import Requests
from target.pairs.votes import Votes
from target.remote_copy.replica_group import RecordStore, ReplicaGroup, Tiebreaker
from target.runtime.background_tasks import WaitWithTimeout


class GroupTiebreak(Tiebreaker, Protocol):
    """The tiebreak of a stretched group (``target.failover.tiebreak``), as the group drives it."""

    @property
    def problem(self) -> str:
        """The progress or result of the tiebreak, for the operator; empty if there is nothing to report."""
        ...

    def on_connected(self) -> None:
        """Discard the last result, because the arrays have completed a handshake."""
        ...

    async def hand_over(self) -> None:
        """Concede the tiebreak to the peer before a planned shutdown."""
        ...

    async def stop(self) -> None:
        """Cancel a running tiebreak and start no new one."""
        ...


class PairGroup:
    """``name`` is that of the consistency group, "" for a pair alone. ``halves`` are made first, and join by
    themselves; :meth:`add` the pair of each. ``now`` tells seconds since 1970."""

    def __init__(
        self, name: str, store: RecordStore, within: WaitWithTimeout[Any], now: Callable[[], int] = lambda: 0
    ) -> None:
        self.name = name
        self.replicas = ReplicaGroup(store, now, self)
        self.wait_for = within
        self.pairs: dict[str, Pair] = {}
        self.votes = Votes(self.pairs, self.replicas)
        self.requests = Requests(name, self.pairs, self.replicas, self.votes, within, self.send_status)
        self._reconnection = Reconnection(name, self.pairs, self.replicas, self.votes)
        self.tiebreak: GroupTiebreak | None = None
        self.auto_resync: AutoResync | None = None

    def enable_auto_resync(self, sleep: Callable[[float], Awaitable[None]]) -> None:
        """Mirror again after a fault, without an operator where that gives up nothing; ``sleep`` waits for seconds."""
        self.auto_resync = AutoResync(self.pairs, self.requests, sleep)
        self._reconnection.on_connected = self._on_connected

    @property
    def problem(self) -> str:
        """See :attr:`Tiebreak.trouble`."""
        return "" if self.tiebreak is None else self.tiebreak.problem

    def _on_connected(self) -> None:
        if self.tiebreak is not None:
            self.tiebreak.on_connected()
        self.start_auto_resync()

    def start_auto_resync(self) -> None:
        """Start an automatic resync in the background, if that is enabled."""
        if self.auto_resync is not None:
            self.auto_resync.start()

    def attach_tiebreak(self, tiebreak: GroupTiebreak) -> None:
        """Let ``tiebreak`` decide which array continues after a link loss, instead of suspending the pairs."""
        self.tiebreak = self.replicas.tiebreak = tiebreak

    def add(self, pair: Pair) -> None:
        """Before the link opens."""
        self.pairs[pair.replica.identity.name] = pair
        self.requests.tasks.label = ", ".join(self.pairs)

    def on_disk_recovered(self) -> None:
        """It can be copied to, or go on where it was: either array may have waited for that."""
        self.send_status()
        self.start_auto_resync()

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
            if self.tiebreak and any(
                replica.is_leader and replica.state is PairState.PSUE for replica in self.replicas.values()
            ):
                self.start_auto_resync()  # the P-VOL has come here by a vote from before the fault
            return vote
        if frame.type is FrameType.REQUEST:
            return await self.requests.receive(name, frame)
        raise RemoteProtocolError(f"{frame.type.name} is no frame about a group", 0)

    async def hand_over(self) -> None:
        """The array is about to stop: see :meth:`Tiebreak.leave`."""
        if self.tiebreak is not None:
            await self.tiebreak.hand_over()

    async def stop(self) -> None:
        """End the requests under way."""
        if self.tiebreak is not None:
            await self.tiebreak.stop()
        await self.requests.tasks.stop()
