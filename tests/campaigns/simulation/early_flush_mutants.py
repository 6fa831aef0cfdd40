"""Mutants of the early flush and of the write-through. Each breaks one rule, and the simulator must catch it."""

from collections.abc import Callable
from math import inf
from typing import Any

from storage_model.pair.states import PairState
from storage_model.protocol.link_frames import FlushFlag, Frame, FrameType
from target.replication.data_path import early_flush, p_vol, write_through
from target.replication.data_path.early_flush import EarlyFlush
from target.replication.data_path.s_vol import SecondaryVolume
from target.replication.replica.peer_state import PeerState
from tests.campaigns.simulation.features import Features, Twist
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.mutant import Method, Mutant, Search


def _keeps_reply(original: Method) -> Method:
    def keep(self: EarlyFlush, **named: bool) -> None:
        reply = self._replica.peer.early_reply
        original(self, **named)
        self._replica.peer.set_early_reply(reply or self._replica.peer.early_reply)

    return keep


def _reply_set_aside(original: Method) -> Method:
    def on_disconnected(self: PeerState) -> None:
        vars(self).setdefault("kept_reply", self.early_reply)
        original(self)

    return on_disconnected


def _takes_reply_set_aside(original: Method) -> Method:
    """Bypass the epoch, the expiry and the resync's checkpoint too, because each of them would discard the reply."""
    return lambda self: original(self) or vars(self._replica.peer).pop("kept_reply", None)


def _flush_does_not_wait(original: Method) -> Method:
    async def receive(self: SecondaryVolume, frame: Frame) -> Any:
        is_early = frame.type is FrameType.FLUSH and frame.flags & FlushFlag.EARLY
        return await (self._route(frame) if is_early else original(self, frame))

    return receive


def _never_was_s_vol(original: Method) -> Method:
    return lambda *arguments, was_s_vol: original(*arguments, was_s_vol=False)


def _search(is_relevant: Callable[[Features], object]) -> Search:
    """Return a search of the runs with a write cache, because in the others every survivor writes through."""
    return Search(Invariant.DURABLE_FLUSH, lambda run: run.has_write_cache and is_relevant(run))


def _only_while_suspended(original: Method) -> Method:
    return lambda replica: original(replica) and replica.state is not PairState.COPY


EARLY_FLUSH_MUTANTS = {
    "lone-site-does-not-write-through": Mutant(
        (p_vol, "must_write_through", lambda original: early_flush.may_peer_complete_flush),
        caught_by=Search(Invariant.DURABLE_WRITE, lambda run: not run.has_write_cache),
    ),
    "resync-source-does-not-write-through": Mutant(
        (p_vol, "must_write_through", _only_while_suspended),
        caught_by=Search(Invariant.DURABLE_WRITE, lambda run: not run.has_write_cache and run.copy_rate),
    ),
    "survivor-does-not-write-through": Mutant(
        (write_through, "may_peer_complete_flush", lambda original: lambda replica: False),
        caught_by=_search(lambda run: run.twist is Twist.NONE),
    ),
    "early-reply-used-after-later-write": Mutant(
        (EarlyFlush, "on_write_sent", _keeps_reply),
        caught_by=_search(lambda run: run.commit_share and run.is_active_active and not run.twist),
    ),
    "early-reply-kept-across-reconnection": Mutant(
        (PeerState, "on_disconnected", _reply_set_aside),
        (EarlyFlush, "take_reply", _takes_reply_set_aside),
        caught_by=_search(lambda run: run.twist is Twist.RECONNECTION),
    ),
    "early-flush-overtakes-write": Mutant(
        (SecondaryVolume, "receive", _flush_does_not_wait),
        caught_by=_search(lambda run: run.commit_share and run.is_active_active and not run.twist),
    ),
    "restart-forgets-early-reply": Mutant(
        (PeerState, "__init__", _never_was_s_vol),
        caught_by=_search(lambda run: run.twist is Twist.RESTART),
    ),
    "early-reply-never-expires": Mutant(
        (early_flush, "MAX_REPLY_AGE_SECONDS", lambda original: inf),
        caught_by=_search(lambda run: run.twist is Twist.DELETION),
    ),
    "cancelled-early-reply-kept": Mutant(
        (EarlyFlush, "cancel", _keeps_reply),
        (early_flush, "MAX_REPLY_AGE_SECONDS", lambda original: inf),  # an idle pair cancels later than that
        caught_by=_search(lambda run: run.twist is Twist.IDLE),
    ),
}
