"""The wait before an automatic resync, which keeps a half-broken link or disk from stalling hosts repeatedly. [C]

A resync makes host writes synchronous again. If it fails, hosts wait for another timeout. It therefore starts only
after the peer's disk has written real data, and after a backoff that outlives the connection.
"""

import logging
from collections.abc import Awaitable, Callable, Sequence

from storage_model.pair.dirty_bitmap import REGION_BYTES
from storage_model.pair.replica_state import WriteMode
from storage_model.pair.states import FenceLevel, PairRole
from storage_model.pair.timeouts import (
    RESYNC_MAX_BACKOFF_SECONDS,
    RESYNC_MIN_BACKOFF_SECONDS,
    RESYNC_RECONNECT_BACKOFF_SECONDS,
    RESYNC_STABLE_SECONDS,
)
from storage_model.protocol.link_frames import Answer, FrameType, WriteFlag
from target.replication.link.interface import LinkDown
from target.replication.link.scheduler import Traffic
from target.replication.replica.replica import Replica

log = logging.getLogger("pairvol.pair")


class ResyncBackoff:
    """The history of the automatic resyncs of one group."""

    def __init__(self, sleep: Callable[[float], Awaitable[None]]) -> None:
        self._sleep = sleep
        self._delay_seconds = 0.0
        self._last_wait_at = 0.0
        self._current_wait: object | None = None

    def on_link_up(self) -> None:
        """End the wait of the previous connection, and shorten a long backoff, because the peer may be repaired."""
        self._delay_seconds = min(self._delay_seconds, RESYNC_RECONNECT_BACKOFF_SECONDS)
        self._current_wait = None

    async def wait(self, find_due: Callable[[], Sequence[Replica]], *, is_retry: bool) -> bool:
        """Wait until the suspended pairs that ``find_due`` returns may be resynced, and count that as an attempt.

        Return False if the link has reconnected meanwhile, or if another caller is already waiting. Unless ``is_retry``
        is set, there is no wait if hosts cannot write until the resync starts.
        """
        due = find_due()
        if not due or not (is_retry or all(map(_serves_hosts_alone, due))):
            return True
        if self._current_wait is not None:
            return False
        self._current_wait = this_wait = object()
        clock = due[0].peer.clock
        if clock() - self._last_wait_at > RESYNC_STABLE_SECONDS:
            self._delay_seconds = 0.0
        self._last_wait_at = clock()
        await self._wait_until_probed(lambda: find_due() if self._current_wait is this_wait else ())
        if self._current_wait is not this_wait:
            return False
        self._current_wait, self._last_wait_at = None, clock()
        if find_due():
            doubled = max(2 * self._delay_seconds, RESYNC_MIN_BACKOFF_SECONDS)
            self._delay_seconds = min(doubled, RESYNC_MAX_BACKOFF_SECONDS)
        return True

    async def _wait_until_probed(self, find_due: Callable[[], Sequence[Replica]]) -> None:
        """Sleep for the backoff, then probe until the peer's disks pass. A failed probe costs hosts nothing."""
        if self._delay_seconds:
            names = ", ".join(replica.identity.name for replica in find_due())
            log.info("pair %s: backoff: the next automatic resync waits for %g s", names, self._delay_seconds)
            await self._sleep(self._delay_seconds)
        level = logging.WARNING
        while True:
            for replica in filter(_serves_hosts_alone, find_due()):
                if failure := await _probe_peer(replica):
                    log.log(level, "pair %s: automatic resync postponed: %s", replica.identity.name, failure)
                    break
            else:
                return
            level = logging.DEBUG
            await self._sleep(RESYNC_MIN_BACKOFF_SECONDS)


def _serves_hosts_alone(replica: Replica) -> bool:
    """Return True for a suspended P-VOL whose hosts can write without the peer, and so lose nothing by a delay."""
    return (
        replica.role is PairRole.P_VOL
        and replica.current.write is WriteMode.LOCAL
        and replica.record.committed.effective_fence is not FenceLevel.DATA
        and not (replica.is_fetching or replica.group.is_yielding)
    )


async def _probe_peer(replica: Replica) -> str:
    """Send a region's worth of data, and have the peer write and flush its disk. Return the failure, or ""."""
    region = replica.dirty.next_out_of_sync(0)
    if region is None:
        return ""  # a write that the link or the disk had failed would have left a dirty region
    try:
        with replica.link.scheduler.transfer(replica.identity.name, Traffic.COPY) as transfer:
            await transfer.admit(REGION_BYTES)
            write = replica.make_frame(FrameType.DISK_PROBE, region * REGION_BYTES, payload=bytes(REGION_BYTES))
            reply = await replica.link.request(write)
        if reply.flags == Answer.DONE:
            reply = await replica.link.request(replica.make_frame(FrameType.DISK_PROBE, flags=WriteFlag.FUA))
    except LinkDown as error:
        return f"the link failed during a test write: {error}"
    is_failed = reply.flags in (Answer.DISK_STALLED, Answer.MEDIUM_FAILURE, Answer.SPACE_EXHAUSTED)
    return f"the peer's disk failed a test write ({reply.answer_name})" if is_failed else ""
