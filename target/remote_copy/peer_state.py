"""A replica's in-memory knowledge of the replica at the peer. [C]"""

from storage_model.pair.states import PairState
from storage_model.protocol.hello_frames import AdvertisedPair
from storage_model.protocol.link_frames import Answer, Frame
from target.link.heartbeat import Heartbeat
from target.remote_copy.throttle import Clock


class PeerState:
    """The connection to the peer's replica of one pair. Other modules read the attributes but do not assign them."""

    def __init__(self, clock: Clock, grace_seconds: float) -> None:
        self.clock = clock
        self.grace_seconds = grace_seconds
        """How long after a link loss a write that the fence level blocks fails with a retryable error."""
        self.pair: AdvertisedPair | None = None
        """The peer's description of its replica. None until the handshake completes, and after a link loss."""
        self.heartbeat: Heartbeat | None = None
        """Heartbeat state, used for leases and to reject stale forwarded commands. None unless stretched."""
        self.is_suspended = False
        """True if the peer is known to show the pair as suspended, which fence level *status* requires."""
        self.saw_split_brain = False
        """True if the peer's last status could not be reconciled with the local record."""
        self.diverged_epoch = 0
        """The highest epoch number of the peer that could not be reconciled. A forced epoch must exceed it."""
        self.published_epoch = 0
        """The last forced epoch of this array that was published at the witness, where the peer can find it."""
        self.pending_requests = 0
        """The number of swap requests that the peer has not answered. ``swap_in_doubt`` stays set until it is 0."""
        self._link_lost_at = float("-inf")

    def use_heartbeat(self, heartbeat: Heartbeat) -> None:
        """Attach the link's heartbeat when failover is enabled for the pair."""
        self.heartbeat = heartbeat

    def on_connected(self, pair: AdvertisedPair | None, state: PairState) -> None:
        """Record a completed handshake, in which the peer reported ``state``."""
        self.pair = pair
        self.note_state(state)

    def on_disconnected(self) -> None:
        """Record that the peer's replica is unreachable."""
        self.pair = None

    def note_state(self, state: PairState) -> None:
        """Record that the peer shows the pair in ``state``."""
        self.is_suspended = state in (PairState.PSUS, PairState.PSUE)

    def note_superseded_writes(self, *, has_any: bool) -> None:
        """Record whether the peer's superseded replica has writes of its own, which is a split brain."""
        self.saw_split_brain = has_any

    def on_diverged(self, epoch: int) -> None:
        """Record a split brain with the peer's ``epoch``, and undo any earlier handshake on this connection."""
        self.saw_split_brain, self.pair = True, None
        self.diverged_epoch = max(self.diverged_epoch, epoch)

    def on_takeover_published(self, epoch: int) -> None:
        """Record that the witness has stored the forced epoch ``epoch``."""
        self.published_epoch = epoch

    def on_local_suspend(self, *, is_connected: bool) -> None:
        """Record that a fault has suspended the local replica, which the peer may not know yet."""
        self.is_suspended = False
        if not is_connected:
            self.start_grace_period()

    def note_rejection(self, reply: Frame) -> None:
        """Start the grace period if the peer lacks the pair or is in another epoch, because both can be transient."""
        if reply.flags in (Answer.STALE_EPOCH, Answer.NO_SUCH_PAIR):
            self.start_grace_period()

    def start_grace_period(self) -> None:
        """Start or restart the grace period now."""
        self._link_lost_at = self.clock()

    def inherit_grace_period(self, before: "PeerState") -> None:
        """Continue the grace period of the replica that a reload has replaced."""
        self._link_lost_at = before._link_lost_at

    @property
    def is_in_grace_period(self) -> bool:
        """True for :attr:`grace_seconds` after a link loss, which may turn out to be a link flap."""
        return self.clock() - self._link_lost_at < self.grace_seconds

    def on_request_sent(self) -> None:
        """Count a request in :attr:`pending_requests`."""
        self.pending_requests += 1

    def on_request_ended(self) -> None:
        """Undo :meth:`on_request_sent` after the reply or a link loss."""
        self.pending_requests -= 1
