"""Automatic resync after a fault, in the cases that need no operator to choose the resync source. [C]

If only one replica can have data that the other lacks (¶31), the dirty regions are copied when the arrays reconnect. An
operator is needed if both replicas were written, if one was rolled back, or if a disk has lost writes.

Stretched pairs also retry with exponential backoff, even if the destination's disk has failed. No event signals that a
disk has been repaired or has free space again, and until the resync succeeds the pair cannot survive a site loss.
"""

import logging
from asyncio import create_task
from collections.abc import Awaitable, Callable, Mapping

from storage_model.pair.record import PairRefused
from storage_model.pair.replacement import can_rebuild_peer
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairState, PairVerb, Refusal, Side
from storage_model.pair.timeouts import (
    MAX_RESYNC_ATTEMPTS,
    RESYNC_MIN_BACKOFF_SECONDS,
    RESYNC_RETRY_SECONDS,
)
from storage_model.volume import VolumeError
from target.replication.control.pair import Pair
from target.replication.control.requests import Requests
from target.replication.control.resync_backoff import ResyncBackoff
from target.replication.replica.replica import Replica

log = logging.getLogger("pairvol.pair")

_TRANSIENT_REFUSALS = (Refusal.BUSY, Refusal.IN_DOUBT, Refusal.NO_VOTE, Refusal.EPOCH_CHANGED)


class AutoResync:
    """Automatic resync of one group. ``pairs`` is the live mapping of its pairs, by name."""

    def __init__(
        self, pairs: Mapping[str, Pair], requests: Requests, sleep: Callable[[float], Awaitable[None]]
    ) -> None:
        self._pairs = pairs
        self._requests = requests
        self._sleep = sleep
        self.backoff = ResyncBackoff(sleep)

    def start(self) -> None:
        """Start resyncing, in the background, the suspended pairs for which a resync discards no acknowledged write.

        Call this once both arrays agree on the state of the pairs.
        """
        self._requests.tasks.add(create_task(self._recover()))

    async def retry_forever(self) -> None:
        """Retry the resync of suspended stretched pairs with exponential backoff, until cancelled."""
        while True:
            await self._sleep(RESYNC_MIN_BACKOFF_SECONDS)
            if any(_needs_resync(pair.replica) for pair in self._pairs.values()):
                await self._recover(to_bad_disk=True)

    async def _recover(self, *, to_bad_disk: bool = False) -> None:
        def find_due() -> list[Replica]:
            pairs = self._pairs.values()
            return [
                pair.replica for pair in pairs if _needs_resync(pair.replica) and _can_auto_resync(pair, to_bad_disk)
            ]

        if not await self.backoff.wait(find_due, is_retry=to_bad_disk):
            return
        await self._resync_all(to_bad_disk)
        for pair in self._pairs.values():
            # Keep the flag in PAIR: that disk has only just failed, and its own recovery has not run yet.
            if not (_needs_resync(pair.replica) or pair.replica.is_active_active):
                pair.replica.disk_health.clear_fault()

    async def _resync_all(self, to_bad_disk: bool) -> None:
        """Resync the suspended pairs that need no operator decision, and retry after transient refusals.

        With ``to_bad_disk``, a pair is resynced even if the disk that would receive the copy has lost writes.
        """
        for _ in range(MAX_RESYNC_ATTEMPTS):
            suspended = [name for name, pair in self._pairs.items() if _needs_resync(pair.replica)]
            if not suspended:
                return
            # Resync a group in one commit, so that its S-VOLs stay mutually consistent until the copy starts.
            replicas = [pair.replica for pair in self._pairs.values()]
            as_group = any(self._pairs[name].replica.is_member for name in suspended) and all(
                replica.is_leader and replica.state is not PairState.PSUS
                for replica in replicas
                if replica.is_member or (replica.is_joining and replica.is_leader)
            )
            eligible = [name for name in suspended if _can_auto_resync(self._pairs[name], to_bad_disk)]
            due = ([] if len(eligible) < len(suspended) else eligible[:1]) if as_group else eligible
            refused = [
                each for name in due if name in self._pairs and (each := await self._resync(name, group=as_group))
            ]
            if not refused:
                return
            if not all(error.refusal in _TRANSIENT_REFUSALS for error in refused):
                log.warning(
                    "pair %s: automatic resync refused: %s; the pair stays suspended", ", ".join(due), refused[0]
                )
                return
            await self._sleep(RESYNC_RETRY_SECONDS)

    async def _resync(self, name: str, *, group: bool) -> PairRefused | None:
        """Request one resync of a pair or of its whole group. Return the refusal, or None on success."""
        pair = self._pairs[name]
        request = _make_request(pair.replica, group)
        log.info("pair %s: starting automatic resync: at most one replica was written since the suspension", name)
        try:
            await self._requests.request(
                name,
                request,
                lambda: _make_request(pair.replica, group) == request and _can_auto_resync(pair, to_bad_disk=True),
            )
        except PairRefused as refused:
            return refused
        except VolumeError as error:  # the metadata write failed, so the epoch may be in doubt
            return PairRefused(Refusal.NO_VOTE, str(error))
        return None


def _make_request(replica: Replica, group: bool) -> PairRequest:
    """Build the request for an automatic resync of the pair or, with ``group``, of its whole consistency group.

    If a local disk has failed and the peer has all data, the request hands the P-VOL over to the peer instead.
    """
    serial, epoch = replica.identity.serial, replica.record.committed.epoch
    if replica.group.is_yielding:
        return PairRequest(PairVerb.HAND_OVER, serial, epoch, group=group)
    # In a group request, a pair with an interrupted copy uses its complete side, whichever side is named.
    source = Side.P_VOL if group and not replica.is_fenced else _resync_source(replica)
    return PairRequest(PairVerb.RECOVER, serial, epoch, good_side=source, group=group)


def _resync_source(replica: Replica) -> Side:
    if replica.is_fenced:
        return Side.S_VOL  # its array won the tiebreak, even if it has not taken over
    return Side.P_VOL if replica.record.was_in_sync else replica.record.committed.source


def _needs_resync(replica: Replica) -> bool:
    """Return True if the pair is in PSUE or awaits a rebuild, this array is its leader, and the peer is connected."""
    is_due = replica.state is PairState.PSUE or replica.record.committed.should_rebuild
    return is_due and replica.is_leader and replica.is_connected


def _can_auto_resync(pair: Pair, to_bad_disk: bool) -> bool:
    """Return True if a resync would discard no acknowledged write of either replica."""
    if pair.handshake.may_peer_still_write:
        return False
    replica, record = pair.replica, pair.replica.record
    if record.committed.empty_at:
        return can_rebuild_peer(record, replica.identity.serial) and pair.handshake.has_peer_caught_up
    source = replica.identity.serial if _resync_source(replica) is Side.P_VOL else replica.identity.peer_serial
    bad = source in record.disk_failed if to_bad_disk else bool(record.disk_failed)
    return replica.group.is_yielding or not (record.rolled_back or bad or replica.peer.saw_split_brain)
