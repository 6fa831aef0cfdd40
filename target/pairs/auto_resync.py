"""After a fault the pairs mirror again by themselves, where no operator is needed to say which data are good. [C]

That is where only one side was written, or can have what the other one lacks (¶31): the arrays meet again, and what
differs is copied. An operator is needed where both have data of their own, or a half is not good any more.

A stretched pair is tried again and again, also where the disk that is copied to has failed: nobody says when that has
room again, or is mended, and until then the pair survives no loss of a site.
"""

import logging
from asyncio import create_task
from collections.abc import Awaitable, Callable, Mapping

from storage_model.pair.record import PairRefused
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairState, PairVerb, Refusal, Side
from storage_model.pair.timeouts import (
    MAX_RESYNC_ATTEMPTS,
    RESYNC_MAX_BACKOFF_SECONDS,
    RESYNC_MIN_BACKOFF_SECONDS,
    RESYNC_RETRY_SECONDS,
)
from storage_model.volume import VolumeError
from target.pairs.pair import Pair
from target.pairs.requests import Requests
from target.remote_copy.replica import Replica

log = logging.getLogger("pairvol.pair")

_TRANSIENT_REFUSALS = (Refusal.BUSY, Refusal.IN_DOUBT, Refusal.NO_VOTE, Refusal.EPOCH_MOVED)


class AutoResync:
    """For the pairs of one group, by name; ``sleep`` waits for so many seconds."""

    def __init__(
        self, pairs: Mapping[str, Pair], requests: Requests, sleep: Callable[[float], Awaitable[None]]
    ) -> None:
        self._pairs = pairs
        self._requests = requests
        self._sleep = sleep

    def start(self) -> None:
        """The arrays have met, and agree."""
        self._requests.tasks.add(create_task(self._recover()))

    async def retry_forever(self) -> None:
        """Of stretched pairs, for as long as the array runs."""
        pause = RESYNC_MIN_BACKOFF_SECONDS
        while True:
            replicas = [pair.replica for pair in self._pairs.values()]
            if any(map(_needs_resync, replicas)):
                await self._sleep(pause)
                pause = min(2 * pause, RESYNC_MAX_BACKOFF_SECONDS)
                await self._recover(to_bad_disk=True)
            elif all(
                replica.state is PairState.PAIR for replica in replicas
            ):  # by and by: it may fail with the next write
                pause = max(pause - RESYNC_MIN_BACKOFF_SECONDS, RESYNC_MIN_BACKOFF_SECONDS)
            await self._sleep(RESYNC_MIN_BACKOFF_SECONDS)

    async def _recover(self, *, to_bad_disk: bool = False) -> None:
        await self._resync_all(to_bad_disk)
        for pair in self._pairs.values():
            # In PAIR it has failed only just now, and its own recovery is yet to come.
            if not (_needs_resync(pair.replica) or pair.replica.is_active_active):
                pair.replica.disk_health.clear_fault()

    async def _resync_all(self, to_bad_disk: bool) -> None:
        for _ in range(MAX_RESYNC_ATTEMPTS):
            broken = [name for name, pair in self._pairs.items() if _needs_resync(pair.replica)]
            if not broken:
                return
            # As one: the S-VOLs of a group stay an image of one moment until all of them are copied to.
            replicas = [pair.replica for pair in self._pairs.values()]
            whole = all(replica.is_leader and replica.state is not PairState.PSUS for replica in replicas)
            good = [name for name in broken if _can_auto_resync(self._pairs[name], to_bad_disk)]
            due = ([] if len(good) < len(broken) else good[:1]) if whole else good
            refused = [each for name in due if (each := await self._resync(name, group=whole))]
            if not refused:
                return
            if not all(error.refusal in _TRANSIENT_REFUSALS for error in refused):
                log.warning("pair %s stays suspended: %s", ", ".join(due), refused[0])
                return
            await self._sleep(RESYNC_RETRY_SECONDS)

    async def _resync(self, name: str, *, group: bool) -> PairRefused | None:
        pair = self._pairs[name]
        request = _make_request(pair.replica, group)
        log.info("pair %s: only one side was written since the mirror stopped: it is resynced", name)
        try:
            await self._requests.request(
                name,
                request,
                lambda: _make_request(pair.replica, group) == request and _can_auto_resync(pair, to_bad_disk=True),
            )
        except PairRefused as refused:
            return refused
        except VolumeError as error:  # the metadata cannot be written: it may be in doubt now
            return PairRefused(Refusal.NO_VOTE, str(error))
        return None


def _make_request(replica: Replica, group: bool) -> PairRequest:
    # Of a group's pairs whose copy broke off the complete side is good, whatever is named.
    good = Side.P_VOL if group and not replica.is_fenced else _resync_source(replica)
    verb, serial = PairVerb.RECOVER, replica.identity.serial
    if replica.group.is_yielding:
        verb, serial, good = PairVerb.SWAP_RECOVER, replica.identity.peer_serial, Side.S_VOL
    return PairRequest(verb, serial, replica.record.committed.epoch, good_side=good, group=group)


def _resync_source(replica: Replica) -> Side:
    if replica.is_fenced:
        return Side.S_VOL  # whose array was named to go on, though it may not have
    return Side.P_VOL if replica.record.was_in_sync else replica.record.committed.source


def _needs_resync(replica: Replica) -> bool:
    """Led here, and suspended by a fault that is over."""
    return replica.state is PairState.PSUE and replica.is_leader and replica.is_connected


def _can_auto_resync(pair: Pair, to_bad_disk: bool) -> bool:
    """True if nothing of what either half has would be given up."""
    if pair.handshake.may_peer_still_write:
        return False
    replica, record = pair.replica, pair.replica.record
    source = replica.identity.serial if _resync_source(replica) is Side.P_VOL else replica.identity.peer_serial
    bad = source in record.disk_failed if to_bad_disk else bool(record.disk_failed)
    return replica.group.is_yielding or not (record.rolled_back or bad or replica.peer.saw_split_brain)
