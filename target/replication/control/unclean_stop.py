"""The choice of the resync source after a primary has stopped uncleanly, but its machine has not rebooted. [C]

The primary cannot distinguish a killed process from a file system that has dropped its cache, so it distrusts its
P-VOLs (``Restart.UNCLEAN_STOP``). That doubt must never need an operator. The cases, once the arrays are connected:

- The peer has kept running, has every acknowledged write, and can flush them. The P-VOLs stay fenced until the resync
  from the S-VOLs starts, as after a power loss.
- The peer has stopped too, its disk fails, or that resync would wait for an operator. The P-VOLs continue as after a
  clean stop.

The choice is not stored, and is made again before each attempt, because the peer can restart until the resync starts.
"""

import logging
from asyncio import Lock, gather
from collections.abc import Callable, Mapping, Sequence

from storage_model.event_marks import STEP
from storage_model.pair.record import Restart
from storage_model.pair.restart import has_peer_all_writes
from storage_model.pair.timeouts import RESYNC_RETRY_SECONDS
from storage_model.protocol.link_frames import Answer, FrameType, WriteFlag
from storage_model.protocol.proposal_frames import Proposal
from target.replication.control.pair import Pair
from target.replication.control.restart import save_restart
from target.replication.link.interface import LinkDown
from target.replication.replica import failover_state
from target.replication.replica.replica import Replica
from target.replication.replica.replica_group import ReplicaGroup
from target.replication.replica.throttle import Sleep

log = logging.getLogger("pairvol.pair")

MAX_FLUSH_ATTEMPTS = 4
"""The number of requests to flush an S-VOL that is still executing an earlier frame. Hosts wait meanwhile."""


class SourceChoice:
    """The choice for one group. ``pairs`` is the live mapping of its pairs, by name.

    ``on_lifted`` is called once the P-VOLs serve hosts again, so that their resync gets the usual backoff and probes.
    """

    def __init__(
        self, pairs: Mapping[str, Pair], replicas: ReplicaGroup, sleep: Sleep, on_lifted: Callable[[], None]
    ) -> None:
        self._pairs = pairs
        self._replicas = replicas
        self._sleep = sleep
        self._on_lifted = on_lifted
        self._lock = Lock()  # the peer would report a second flush as a stalled disk

    async def make(self, *, needs_operator: bool) -> bool:
        """Choose the source of the doubted P-VOLs, if any. Return True if the caller's resync may start.

        ``needs_operator`` is True if no automatic resync of the group can start.
        """
        if not self._list_doubted():
            return True

        async with self._lock:
            if not (doubted := self._list_doubted()):
                return False  # an earlier attempt has chosen

            p_vols = [pair.replica for pair in doubted]
            names = [each.identity.name for each in p_vols]
            for each in p_vols:
                each.peer.start_grace_period()  # a tiebreak may only just have suspended the pair
            is_peer_source = not needs_operator and self._can_resync(p_vols) and await self._is_peer_intact(p_vols)

            # After a change of the connection, or while the peer is saving an epoch, the next handshake decides.
            if self._list_doubted() != doubted:
                return False
            if is_peer_source:
                log.info(
                    "pair %s: unclean stop: unflushed writes may be missing; resyncing from %s, which has kept running",
                    ", ".join(names),
                    self._replicas.sites.peer,
                    extra=STEP,
                )
            elif all(pair.handshake.has_confirmed_epoch for pair in doubted):
                await save_restart(self._replicas, names, Restart.NONE)
                self._on_lifted()
            return is_peer_source

    def _list_doubted(self) -> list[Pair]:
        return [pair for pair in self._pairs.values() if _awaits_choice(pair.replica)]

    def _can_resync(self, p_vols: Sequence[Replica]) -> bool:
        """Return True if the records allow a resync from the S-VOLs, and no lasting obstacle would delay it."""
        is_busy = any(each.unit.is_busy() for each in p_vols)
        is_connected = all(each.is_connected for each in self._replicas.members)
        is_complete = has_peer_all_writes([each.record for each in p_vols], p_vols[0].identity.serial)
        return is_connected and is_complete and not is_busy

    async def _is_peer_intact(self, p_vols: Sequence[Replica]) -> bool:
        """Return True if the S-VOLs have all writes that they have acknowledged, and have now flushed them."""
        for attempt in range(MAX_FLUSH_ATTEMPTS):
            if attempt:
                await self._sleep(RESYNC_RETRY_SECONDS)
            answers = set(await gather(*map(_flush_intact_s_vol, p_vols)))
            if Answer.DISK_STALLED not in answers:
                break
        return answers == {Answer.DONE}


def _awaits_choice(replica: Replica) -> bool:
    record = replica.record
    is_doubted = record.restart is Restart.UNCLEAN_STOP and failover_state.awaits_handshake(replica)
    return is_doubted and replica.is_connected and not record.is_source_in_doubt


async def _flush_intact_s_vol(p_vol: Replica) -> int:
    """Flush the S-VOL, unless it has restarted or lost writes since its last resync. Return the ``Answer``.

    Each vote reports whether the voter has kept its cache, so this proposes the committed epoch again. The peer takes
    that for a retry, and changes nothing.
    """
    name = p_vol.identity.name
    epochs = {name: p_vol.record.committed}
    proposal = Proposal(epochs, epochs, {name: b""})
    try:
        vote = await p_vol.link.request(p_vol.make_frame(FrameType.PROPOSE, payload=proposal.encode()))
        if vote.flags != Answer.DONE or not vote.has_kept_cache:
            return Answer.REFUSED
        return (await p_vol.link.request(p_vol.make_frame(FrameType.DISK_PROBE, flags=WriteFlag.FUA))).flags
    except LinkDown:
        return Answer.REFUSED


async def clear_doubt(replicas: ReplicaGroup, winners: Sequence[Replica]) -> None:
    """Let the P-VOLs ``winners`` continue alone, because they have won the tiebreak without reaching the peer."""
    if names := [each.identity.name for each in winners if each.record.restart is Restart.UNCLEAN_STOP]:
        await save_restart(replicas, names, Restart.NONE)
