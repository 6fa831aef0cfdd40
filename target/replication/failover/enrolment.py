"""The check that lets an array enrol at a witness that is new, has lost data, or is ahead of the array. [C]

Such a witness may lack the result of a tiebreak that the peer has won. It must therefore not decide any tiebreak until
the peer has confirmed that it has not taken over. A pair that does not connect, for example because the peer cannot
open its volume, never gets that confirmation. It is fenced instead, so that the other pairs can use the witness.
"""

import logging
from asyncio import gather
from collections.abc import Callable, Mapping

from storage_model.pair.timeouts import WITNESS_MAX_BLOCKED_ENROLMENTS
from target.replication.control.control import PairControl
from target.replication.replica import peer_requests
from target.replication.replica.replica import Replica

log = logging.getLogger("pairvol.witness")


class EnrolmentCheck:
    """``controls`` is the live mapping of all pairs. ``is_linked`` returns True once their handshakes have started."""

    def __init__(self, controls: Mapping[str, PairControl], is_linked: Callable[[], bool]) -> None:
        self._controls = controls
        self._is_linked = is_linked
        self._blocked_attempts = 0

    async def confirm_mirroring(self) -> bool:
        """Return True if the peer confirms the epoch of every failover-ready pair. Raises VolumeError."""
        unconnected = [control for control in self._controls.values() if _is_blocking(control.replica)]
        self._blocked_attempts = self._blocked_attempts + 1 if unconnected and self._is_linked() else 0
        if self._blocked_attempts > WITNESS_MAX_BLOCKED_ENROLMENTS:
            await gather(*map(_fence, unconnected))

        ready = [control.replica for control in self._controls.values() if control.replica.is_failover_ready]
        return self._is_linked() and all(await gather(*(peer_requests.confirm_epoch(replica) for replica in ready)))


def _is_blocking(replica: Replica) -> bool:
    return replica.is_failover_ready and not replica.is_connected


async def _fence(control: PairControl) -> None:
    identity = control.replica.identity
    log.warning(
        "pair %s: not connected, and the witness cannot show whether %s has taken over;"
        " fencing this replica so that the other pairs can use the witness",
        identity.name,
        identity.peer_name,
    )
    await control.group.replicas.self_fence(identity.peer_serial)
