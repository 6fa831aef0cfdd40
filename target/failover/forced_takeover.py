"""A takeover by force is told to the witness, too: so the other array hears of it also while the link is down. [C]

The operator does not wait for that, nor for a witness that is out of reach. Behind the register of a parting there are
others for each pair, numbered from 1. Each takeover takes the next, and the last one counts: whoever serves hosts alone
looks there now and then, and stops when an operator has put the other array in its place.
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
    """The registers; each keeps the first value that it is given."""

    async def set_if_absent(self, register: str, value: str) -> str | None:
        """What it has: ``value``, unless there was another one. None: nobody knows, ask again."""
        ...

    async def read(self, register: str) -> str | None:
        """What it has, "" if nothing. None: nobody knows."""
        ...


class ForcedTakeover:
    """For the pairs of one group, all of which are stretched; ``sleep`` waits for seconds."""

    def __init__(
        self, replicas: ReplicaGroup, witness: TakeoverRegisters, sleep: Callable[[float], Awaitable[None]]
    ) -> None:
        self._replicas = replicas
        self._witness = witness
        self._sleep = sleep

    async def watch(self) -> None:
        """For as long as the group is there."""
        for tries in count():
            for replica in list(self._replicas.values()):
                if replica.is_standalone and not replica.is_rolled_back:
                    await self._publish(replica)
                    if tries % TAKEOVER_RETRIES_PER_POLL == 0:
                        await self._poll(replica)
            await self._sleep(TAKEOVER_PUBLISH_RETRY_SECONDS)

    async def _publish(self, replica: Replica) -> None:
        """That an operator has decided the epoch in which this array serves hosts alone; again, until it is there."""
        name, decided = replica.identity.name, replica.record.committed
        if not decided.is_forced or replica.peer.published_epoch == decided.epoch:
            return
        for arbiter in possible_arbiters(replica.record):
            # The other array, if it has yet to ask, does not even begin.
            if (
                not is_p_vol_arbiter(arbiter)
                and await self._witness.set_if_absent(arbiter, replica.identity.serial) is None
            ):
                return
            if not await self._append(_takeover_keys(arbiter, name), f"{replica.identity.serial} {decided.epoch}"):
                return
        replica.peer.on_takeover_published(decided.epoch)

    async def _append(self, registers: Callable[[int], str], word: str) -> bool:
        for number in count(1):
            found = await self._witness.set_if_absent(registers(number), word)
            if found in (None, word):
                return found == word
        raise AssertionError("there is always a next number")

    async def _poll(self, replica: Replica) -> None:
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
        """Durable on return, or tried again. An array that had itself been put in the place of the other one stays out
        until an operator says whose data are good."""
        log.warning(
            "pair %s: an operator has put array %s in the place of this one, which serves no hosts any more",
            replica.identity.name,
            replica.identity.peer_serial,
        )
        try:
            if replica.record.committed.superseded:
                await replica.save_rolled_back({replica.identity.serial})
            else:
                await replica.save_ahead(replica.identity.peer_serial)
        except VolumeError as error:
            log.warning("pair %s: %s", replica.identity.name, error)


def _takeover_keys(arbiter: str, pair: str) -> Callable[[int], str]:
    return lambda number: f"{arbiter}/{pair}/{number}"
