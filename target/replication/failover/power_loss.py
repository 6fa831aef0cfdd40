"""Power loss: an array may take part in a tiebreak afterwards only if it had no unflushed writes. [C]

``target.replication.replica.clean_flag`` keeps the evidence for each replica.
"""

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress

from storage_model.pair.timeouts import IDLE_FLUSH_SECONDS
from storage_model.volume import VolumeError
from target.replication.replica.replica_group import ReplicaGroup

log = logging.getLogger("pairvol.pair")


async def fence_unless_clean(replicas: ReplicaGroup, peer_serial: str) -> None:
    """After a power loss or a machine crash, self-fence the group if any failover-ready replica had unflushed writes.

    Acknowledged writes that were in the page cache then exist only at the peer.
    """
    ready = [name for name, replica in replicas.items() if replica.is_failover_ready]
    if unclean := [name for name in ready if not replicas[name].record.is_clean]:
        log.warning("pair %s: the machine stopped with unflushed writes; waiting for the peer", ", ".join(unclean))
        await replicas.self_fence(peer_serial)
    elif ready:
        log.info("pair %s: the machine stopped with all writes flushed; this replica has lost none", ", ".join(ready))


async def flush_when_idle(replicas: ReplicaGroup, sleep: Callable[[float], Awaitable[None]]) -> None:
    """Until cancelled, flush each failover-ready replica whose writes have stopped, which records it as clean."""
    while True:
        await sleep(IDLE_FLUSH_SECONDS)
        for replica in [each for each in replicas.values() if each.saving.clean.poll_idle()]:
            replica.saving.clean.enable()
            if replica.is_failover_ready and not (replica.record.is_clean or replica.watched_disk.is_stalled):
                with suppress(VolumeError):  # the replica has handled it as a disk error
                    await replica.flush()
