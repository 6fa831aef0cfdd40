"""A takeover by force is told to the witness, too: so the other array hears of it also while the link is down. [C]

The operator does not wait for that, nor for a witness that is out of reach. Behind the register of a parting there are
others for each pair, numbered from 1. Each takeover takes the next, and the last one counts: whoever serves hosts alone
looks there now and then, and stops when an operator has put the other array in its place.
"""

import logging
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Protocol

from storage_model.arbitration import arbiters, names_p_vol
from storage_model.volume import VolumeError
from target.remote_copy.half import PairHalf
from target.remote_copy.halves import HalfGroup

log = logging.getLogger("pairvol.pair")

RETRY_SECONDS = 0.5
TRIES_PER_LOOK = 10
"""Every so many times it is looked whether there is a later word."""


class WitnessOfTakeovers(Protocol):
    """The registers; each keeps the first value that it is given."""

    async def named(self, register: str, value: str) -> str | None:
        """What it has: ``value``, unless there was another one. None: nobody knows, ask again."""
        ...

    async def read(self, register: str) -> str | None:
        """What it has, "" if nothing. None: nobody knows."""
        ...


class OperatorsWord:
    """For the pairs of one group, all of which are stretched; ``sleep`` waits for seconds."""

    def __init__(
        self, halves: HalfGroup, witness: WitnessOfTakeovers, sleep: Callable[[float], Awaitable[None]]
    ) -> None:
        self._halves = halves
        self._witness = witness
        self._sleep = sleep

    async def watch(self) -> None:
        """For as long as the group is there."""
        for tries in count():
            for half in list(self._halves.values()):
                if half.stands_alone and not half.turned_back:
                    await self._tell(half)
                    if tries % TRIES_PER_LOOK == 0:
                        await self._look(half)
            await self._sleep(RETRY_SECONDS)

    async def _tell(self, half: PairHalf) -> None:
        """That an operator has decided the epoch in which this array serves hosts alone; again, until it is there."""
        name, decided = half.identity.name, half.record.decided
        if not decided.forced or half.witnessed == decided.epoch:
            return
        for arbiter in arbiters(half.record):
            # The other array, if it has yet to ask, does not even begin.
            if not names_p_vol(arbiter) and await self._witness.named(arbiter, half.identity.serial) is None:
                return
            if not await self._append(_behind(arbiter, name), f"{half.identity.serial} {decided.epoch}"):
                return
        half.witnessed = decided.epoch

    async def _append(self, registers: Callable[[int], str], word: str) -> bool:
        for number in count(1):
            found = await self._witness.named(registers(number), word)
            if found in (None, word):
                return found == word
        raise AssertionError("there is always a next number")

    async def _look(self, half: PairHalf) -> None:
        for arbiter in arbiters(half.record):
            registers, last = _behind(arbiter, half.identity.name), ""
            for number in count(1):
                found = await self._witness.read(registers(number))
                if found is None:
                    return
                if not found:
                    break
                last = found
            if last.partition(" ")[0] == half.identity.peer_serial and half.stands_alone:
                await self._give_way(half)
                return

    async def _give_way(self, half: PairHalf) -> None:
        """Durable on return, or tried again. An array that had itself been put in the place of the other one stays out
        until an operator says whose data are good."""
        log.warning(
            "pair %s: an operator has put array %s in the place of this one, which serves no hosts any more",
            half.identity.name,
            half.identity.peer_serial,
        )
        try:
            if half.record.decided.outdated:
                await half.save_turned_back({half.identity.serial})
            else:
                await half.save_ahead(half.identity.peer_serial)
        except VolumeError as error:
            log.warning("pair %s: %s", half.identity.name, error)


def _behind(arbiter: str, pair: str) -> Callable[[int], str]:
    return lambda number: f"{arbiter}/{pair}/{number}"
