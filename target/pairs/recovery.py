"""After a fault the pairs mirror again by themselves, where no operator is needed to say which data are good. [C]

That is where only one side was written, or can have what the other one lacks (¶31): the arrays meet again, and what
differs is copied. An operator is needed where both have data of their own, or a half is not good any more.

A stretched pair is tried again and again, also where the disk that is copied to has failed: nobody says when that has
room again, or is mended, and until then the pair survives no loss of a site.
"""

import logging
from asyncio import create_task
from collections.abc import Awaitable, Callable, Mapping

from storage_model.pair import PairRefused
from storage_model.pair_request import PairRequest
from storage_model.pair_state import PairState, PairVerb, Refusal, Side
from storage_model.volume import VolumeError
from target.pairs.pair import Pair
from target.pairs.requests import Requests
from target.remote_copy.half import PairHalf

log = logging.getLogger("pairvol.pair")

ATTEMPTS = 30
RETRY_SECONDS = 1.0
"""A volume may have to be flushed first, or another change of the pair comes before."""
FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS = 2.0, 60.0
"""Between tries of a stretched pair; each pause is twice the one before."""
_PASSING = (Refusal.BUSY, Refusal.IN_DOUBT, Refusal.NO_VOTE, Refusal.EPOCH_MOVED)


class Recovery:
    """For the pairs of one group, by name; ``sleep`` waits for so many seconds."""

    def __init__(
        self, pairs: Mapping[str, Pair], requests: Requests, sleep: Callable[[float], Awaitable[None]]
    ) -> None:
        self._pairs = pairs
        self._requests = requests
        self._sleep = sleep

    def begin(self) -> None:
        """The arrays have met, and agree."""
        self._requests.tasks.keep(create_task(self._recover()))

    async def persist(self) -> None:
        """Of stretched pairs, for as long as the array runs."""
        pause = FIRST_PAUSE_SECONDS
        while True:
            halves = [pair.half for pair in self._pairs.values()]
            if any(map(_is_broken, halves)):
                await self._sleep(pause)
                pause = min(2 * pause, LONGEST_PAUSE_SECONDS)
                await self._recover(to_bad_disk=True)
            elif all(half.state is PairState.PAIR for half in halves):  # by and by: it may fail with the next write
                pause = max(pause - FIRST_PAUSE_SECONDS, FIRST_PAUSE_SECONDS)
            await self._sleep(FIRST_PAUSE_SECONDS)

    async def _recover(self, *, to_bad_disk: bool = False) -> None:
        await self._until_whole(to_bad_disk)
        for pair in self._pairs.values():
            # In PAIR it has failed only just now, and its own recovery is yet to come.
            pair.half.failing = pair.half.failing and (_is_broken(pair.half) or pair.half.shares)

    async def _until_whole(self, to_bad_disk: bool) -> None:
        for _ in range(ATTEMPTS):
            broken = [name for name, pair in self._pairs.items() if _is_broken(pair.half)]
            if not broken:
                return
            # As one: the S-VOLs of a group stay an image of one moment until all of them are copied to.
            halves = [pair.half for pair in self._pairs.values()]
            whole = all(half.leads and half.state is not PairState.PSUS for half in halves)
            good = [name for name in broken if _needs_nobody(self._pairs[name], to_bad_disk)]
            due = ([] if len(good) < len(broken) else good[:1]) if whole else good
            refused = [each for name in due if (each := await self._resync(name, group=whole))]
            if not refused:
                return
            if not all(error.refusal in _PASSING for error in refused):
                log.warning("pair %s stays suspended: %s", ", ".join(due), refused[0])
                return
            await self._sleep(RETRY_SECONDS)

    async def _resync(self, name: str, *, group: bool) -> PairRefused | None:
        pair = self._pairs[name]
        request = _request(pair.half, group)
        log.info("pair %s: only one side was written since the mirror stopped: it is resynced", name)
        try:
            await self._requests.request(
                name, request, lambda: _request(pair.half, group) == request and _needs_nobody(pair, to_bad_disk=True)
            )
        except PairRefused as refused:
            return refused
        except VolumeError as error:  # the metadata cannot be written: it may be in doubt now
            return PairRefused(Refusal.NO_VOTE, str(error))
        return None


def _request(half: PairHalf, group: bool) -> PairRequest:
    # Of a group's pairs whose copy broke off the complete side is good, whatever is named.
    good = Side.P_VOL if group and not half.passed_over else _good_side(half)
    verb, serial = PairVerb.RECOVER, half.identity.serial
    if half.gives_way:
        verb, serial, good = PairVerb.SWAP_RECOVER, half.identity.peer_serial, Side.S_VOL
    return PairRequest(verb, serial, half.record.decided.epoch, good_side=good, group=group)


def _good_side(half: PairHalf) -> Side:
    if half.passed_over:
        return Side.S_VOL  # whose array was named to go on, though it may not have
    return Side.P_VOL if half.record.equal else half.record.decided.source


def _is_broken(half: PairHalf) -> bool:
    """Led here, and suspended by a fault that is over."""
    return half.state is PairState.PSUE and half.leads and half.connected


def _needs_nobody(pair: Pair, to_bad_disk: bool) -> bool:
    """True if nothing of what either half has would be given up."""
    if pair.meeting.other_may_write:
        return False
    half, record = pair.half, pair.half.record
    source = half.identity.serial if _good_side(half) is Side.P_VOL else half.identity.peer_serial
    bad = source in record.lost if to_bad_disk else bool(record.lost)
    return half.gives_way or not (record.turned_back or bad or half.split_brain)
