"""Exchange of forced takeovers through the witness, so that the peer learns of one while the link is down. [C]

For each arbiter and pair, the witness holds an append-only log of write-once registers, ``ARBITER/PAIR/1``, ``/2`` and
so on. A forced takeover appends ``SERIAL EPOCH``, and the last entry wins. A standalone array polls the log and
self-fences if the last entry names its peer.

This is best effort: the takeover command does not wait for the witness, and both arrays may accept writes until the
poll.
"""

import logging
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Protocol

from storage_model.pair.tiebreak import is_p_vol_arbiter, possible_arbiters
from storage_model.pair.timeouts import TAKEOVER_PUBLISH_RETRY_SECONDS, TAKEOVER_RETRIES_PER_POLL
from storage_model.volume import VolumeError
from target.remote_copy.replica import Replica
from target.remote_copy.replica_group import ReplicaGroup

log = logging.getLogger("pairvol.pair")


class TakeoverRegisters(Protocol):
    """Write-once registers at the witness."""

    async def set_if_absent(self, register: str, value: str) -> str | None:
        """Write ``value`` if the register is empty. Return its content, or None if the outcome is unknown."""
        ...

    async def read(self, register: str) -> str | None:
        """Return the register's content, an empty string if it is unset, or None if the witness is unusable."""
        ...


class ForcedTakeover:
    """The loop that records a group's forced takeovers at the witness, and checks there for those of the peer."""

    def __init__(
        self, replicas: ReplicaGroup, witness: TakeoverRegisters, sleep: Callable[[float], Awaitable[None]]
    ) -> None:
        self._replicas = replicas
        self._witness = witness
        self._sleep = sleep

    async def watch(self) -> None:
        """Write this array's forced takeovers to the witness, and check there for the peer's, until cancelled.

        This covers each replica that is serving hosts without the peer.
        """
        for attempt in count():
            for replica in list(self._replicas.values()):
                if replica.is_standalone and not replica.is_rolled_back:
                    await self._publish(replica)
                    if attempt % TAKEOVER_RETRIES_PER_POLL == 0:
                        await self._poll(replica)
            await self._sleep(TAKEOVER_PUBLISH_RETRY_SECONDS)

    async def _publish(self, replica: Replica) -> None:
        """If an operator forced a takeover at this array, write it to the witness so that the peer stops serving hosts.

        Does nothing if it is already recorded. After a failure, the next call retries.
        """
        name, committed = replica.identity.name, replica.record.committed
        if not committed.is_forced or replica.peer.published_epoch == committed.epoch:
            return
        for arbiter in possible_arbiters(replica.record):
            # Claim the tiebreak register too, so that a peer that has not run its tiebreak yet loses it.
            if (
                not is_p_vol_arbiter(arbiter)
                and await self._witness.set_if_absent(arbiter, replica.identity.serial) is None
            ):
                return
            if not await self._append(_takeover_keys(arbiter, name), f"{replica.identity.serial} {committed.epoch}"):
                return
        replica.peer.on_takeover_published(committed.epoch)

    async def _append(self, registers: Callable[[int], str], entry: str) -> bool:
        """Append ``entry`` to a pair's log of forced takeovers at the witness, unless it is already there.

        ``registers`` maps a position in the log to its key. Return False if the outcome is unknown.
        """
        for number in count(1):
            found = await self._witness.set_if_absent(registers(number), entry)
            if found in (None, entry):
                return found == entry
        raise AssertionError("there is always a next number")

    async def _poll(self, replica: Replica) -> None:
        """Stop serving hosts if the pair's last forced takeover, as logged at the witness, is the peer's."""
        for arbiter in possible_arbiters(replica.record):
            registers, last = _takeover_keys(arbiter, replica.identity.name), ""
            for number in count(1):
                found = await self._witness.read(registers(number))
                if found is None:
                    return
                if not found:
                    break
                last = found
            if last.partition(" ")[0] == replica.identity.peer_serial and replica.is_standalone:
                await self._self_fence(replica)
                return

    async def _self_fence(self, replica: Replica) -> None:
        """Stop serving hosts from ``replica``, because an operator has forced a takeover at the peer.

        If this array had taken over too, the replica is saved as rolled back, so it stays offline until an operator
        names the resync source. Otherwise it is saved as stale. If the replica keeps serving because the save failed,
        the next poll of the witness retries.
        """
        log.warning(
            "pair %s: self-fencing: the witness shows a forced takeover by array %s; this replica stops serving hosts",
            replica.identity.name,
            replica.identity.peer_serial,
        )
        try:
            if replica.record.committed.superseded:
                await replica.save_rolled_back({replica.identity.serial})
            else:
                await replica.save_ahead(replica.identity.peer_serial)
        except VolumeError as error:
            log.warning("pair %s: self-fencing: cannot save the pair record: %s", replica.identity.name, error)


def _takeover_keys(arbiter: str, pair: str) -> Callable[[int], str]:
    return lambda number: f"{arbiter}/{pair}/{number}"
