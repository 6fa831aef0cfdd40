"""Who would be asked if the arrays of a stretched group lost each other: agreed by both while its pairs mirror. [C]"""

import logging
from asyncio import create_task
from collections.abc import Awaitable, Callable
from typing import Protocol

from storage_model.arbitration import names_p_vol, p_vol_goes_on
from storage_model.pair import PairRefused
from storage_model.pair_request import PairRequest
from storage_model.pair_state import PairState, PairVerb
from storage_model.volume import VolumeError
from target.pairs.requests import Requests
from target.remote_copy.halves import HalfGroup

log = logging.getLogger("pairvol.pair")

LOOK_SECONDS = 0.5
LOOKS_IN_VAIN = 10
"""So long arrays that have just met may take to find the witness."""


class WitnessInSight(Protocol):
    """The witness, as both arrays see it."""

    @property
    def here(self) -> bool:
        """True while this array reaches it, and it has forgotten nothing."""
        ...

    @property
    def there(self) -> bool:
        """The same of the other array, by its own word."""
        ...

    def new_register(self) -> str:
        """A name that no register has had."""
        ...


class Appointment:
    """For the pairs of one group; ``sleep`` waits for seconds."""

    def __init__(
        self,
        halves: HalfGroup,
        requests: Requests,
        witness: WitnessInSight,
        sleep: Callable[[float], Awaitable[None]],
    ) -> None:
        self._halves = halves
        self._requests = requests
        self._witness = witness
        self._sleep = sleep
        self._in_vain = 0

    def begin(self) -> None:
        """Until the group's requests are stopped."""
        self._requests.tasks.keep(create_task(self._watch()))

    async def _watch(self) -> None:
        while True:
            arbiter = self._wanted()
            if arbiter:
                await self._appoint(arbiter)
            await self._sleep(LOOK_SECONDS)

    def _wanted(self) -> str:
        """The arbiter to be appointed; "": none, for now."""
        halves = list(self._halves.values())
        ready = (half.leads and half.state is PairState.PAIR and half.connected for half in halves)
        if self._halves.parted or not all(ready):
            return ""
        now = halves[0].record.decided.arbiter
        alike = all(half.record.decided.arbiter == now for half in halves)
        here, there = self._witness.here, self._witness.there
        if not now and not (here and there) and self._in_vain < LOOKS_IN_VAIN:
            # Who has not found it yet could not ask it when the other array is lost.
            self._in_vain += 1
            return ""
        self._in_vain = 0
        # The witness becomes the arbiter when both reach it, and stays that until neither does.
        if now and alike and (not (here and there) if names_p_vol(now) else here or there):
            return ""
        register = self._witness.new_register()
        return register if here and there else p_vol_goes_on(register)

    async def _appoint(self, arbiter: str) -> None:
        half = next(iter(self._halves.values()))
        request = PairRequest(PairVerb.APPOINT, half.identity.serial, arbiter=arbiter, group=len(self._halves) > 1)
        try:
            await self._requests.request(half.identity.name, request)
        except (PairRefused, VolumeError) as error:
            log.debug("pair %s: no arbiter yet: %s", half.identity.name, error)
