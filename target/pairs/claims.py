"""Who may own a quorum pair: what a host has claimed, and what it has given up since. [C]

A claim may be decided after its host was refused, or has released: as long as it is remembered as withdrawn, the pair
is given up again as soon as that host turns out to own it.
"""

import logging
from asyncio import create_task
from contextlib import suppress
from dataclasses import replace

from storage_model.nexus import ITNexus
from storage_model.pair import PairEpoch, PairRefused
from storage_model.pair_request import PairRequest
from storage_model.pair_state import PairVerb, Refusal
from storage_model.volume import InTransition
from target.pairs.pair import Pair
from target.pairs.requests import Requests
from target.remote_copy.confirmed_reads import check_current

log = logging.getLogger("pairvol.pair")


class Claims:
    """Claims one quorum volume for hosts of this array, and gives it back."""

    def __init__(self, pair: Pair, requests: Requests) -> None:
        self._pair = pair
        self._half = pair.half
        self._requests = requests
        pair.unwanted = self._release_unwanted
        pair.mirrors = self._split_if_armed

    async def claim(self, request: PairRequest) -> int:
        """A RESYNC or SWAP RESYNC for a nexus, or a takeover in its name; see :meth:`Requests.request`."""
        half = self._half
        name = request.claim
        assert name is not None
        if request.verb is not PairVerb.TAKEOVER:  # there an operator names the owner, who need not be logged in
            name = half.owner.name_of(name)
            if name is None:
                raise PairRefused(Refusal.OWNED, "its host is there as another nexus")
            request = replace(request, claim=name)
        before = half.record.decided.epoch
        epoch = await self._claimed(request)
        if epoch == before and half.identity.stretched:
            await self._check_kept(name)
        await half.save_withdrawn()  # what a restart remembers must not take from it what it is told it has
        return epoch

    async def _claimed(self, request: PairRequest) -> int:
        """Where the arrays have just lost each other it is tried again when it is known who goes on."""
        half = self._half
        try:
            return await self._ask(request)
        except PairRefused as error:
            if error.refusal is not Refusal.PEER_UNREACHABLE or not half.together.parted:
                raise
            with suppress(InTransition):
                await half.together.settled()
            if request.claim in half.withdrawn:
                raise
        return await self._ask(request)

    async def _check_kept(self, nexus: ITNexus) -> None:
        """The owner has asked again, and nobody has voted. Raises PairRefused where it may have been left behind."""
        half = self._half
        try:
            await check_current(half)
        except InTransition as error:
            raise PairRefused(Refusal.PEER_UNREACHABLE, str(error)) from None
        if nexus in half.withdrawn or not self._owns(nexus):
            raise PairRefused(Refusal.EPOCH_MOVED, "the nexus is not the owner any more")

    async def released(self, nexus: ITNexus) -> None:
        """A RELEASE took effect; if it was the owner's, the pair has no owner any more."""
        name = self._half.owner.name_of(nexus)
        if name is not None and (self._owns(name) or self._half.in_doubt):
            await self._withdraw(name)

    async def withdraw(self, nexus: ITNexus) -> None:
        """The claim lost or ran out of time at its host: it must not own the pair, now or once a doubt is resolved.

        Durable on return. If it cannot be saved it holds in memory.
        """
        name = self._half.owner.name_of(nexus)
        if name is not None:  # else it is of a session that the owner had before
            await self._withdraw(name)

    def restarted(self) -> None:
        """The command that this array had voted for ended with the array, and not with GOOD."""
        half = self._half
        accepted, decided = half.record.accepted, half.record.decided
        claimant = accepted.owner if accepted is not None else None
        if claimant is not None and claimant != decided.owner and claimant.serial == half.identity.serial:
            half.withdraw(claimant.nexus)

    async def _withdraw(self, name: ITNexus) -> None:
        self._half.withdraw(name)
        await self._half.save_withdrawn(must_be_durable=False)
        await self._release(name)

    async def _release(self, nexus: ITNexus) -> None:
        half = self._half
        while self._owns(nexus) and nexus in half.withdrawn:
            state = half.state
            try:
                await self._ask(PairRequest(PairVerb.RELEASE, half.identity.serial, claim=nexus))
            except PairRefused as error:
                if half.state is not state:
                    continue  # a fault came first and suspended the pair: the release is wanted all the same
                if self._owns(nexus):  # tried again when the link is back
                    log.warning("pair %s: %s keeps the ownership: %s", half.identity.name, nexus.initiator_name, error)
                return

    def _release_unwanted(self) -> None:
        owner = self._half.record.decided.owner
        if owner is not None and owner.nexus in self._half.withdrawn and self._owns(owner.nexus):
            self._pair.tasks.keep(create_task(self._release(owner.nexus)))

    def _owns(self, nexus: ITNexus) -> bool:
        return self._half.record.decided.owned_by(self._half.identity.serial, nexus)

    def _split_if_armed(self, value: PairEpoch) -> None:
        """The owner released in mid-copy: now that the halves are equal the pair can be suspended for the next race."""
        if value.arm:
            self._pair.tasks.keep(create_task(self._split_armed(value.epoch)))

    async def _split_armed(self, epoch: int) -> None:
        try:
            await self._ask(PairRequest(PairVerb.SPLIT, self._half.identity.serial, expected_epoch=epoch))
        except PairRefused as error:
            log.warning("pair %s stays mirroring after the owner's RELEASE: %s", self._half.identity.name, error)

    async def _ask(self, request: PairRequest) -> int:
        return await self._requests.request(self._half.identity.name, request)
