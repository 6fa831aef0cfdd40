"""Who may own a quorum pair: what a host has claimed, and what it has given up since. [C]

A claim may be decided after its host was refused, or has released: as long as it is remembered as withdrawn, the pair
is given up again as soon as that host turns out to own it.
"""

import logging
from asyncio import create_task
from contextlib import suppress
from dataclasses import replace

from storage_model.nexus import ITNexus
from storage_model.pair.record import PairEpoch, PairRefused
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairVerb, Refusal
from storage_model.volume import InTransition
from target.pairs.pair import Pair
from target.pairs.requests import Requests
from target.remote_copy.confirmed_reads import check_up_to_date

log = logging.getLogger("pairvol.pair")


class QuorumOwner:
    """Claims one quorum volume for hosts of this array, and gives it back."""

    def __init__(self, pair: Pair, requests: Requests) -> None:
        self._pair = pair
        self._replica = pair.replica
        self._requests = requests
        pair.release_if_withdrawn = self._release_if_withdrawn
        pair.on_copy_done = self._split_if_armed

    async def claim(self, request: PairRequest) -> int:
        """A RESYNC or SWAP RESYNC for a nexus, or a takeover in its name; see :meth:`Requests.request`."""
        replica = self._replica
        name = request.claim
        assert name is not None
        if request.verb is not PairVerb.TAKEOVER:  # there an operator names the owner, who need not be logged in
            name = replica.owner.resolve(name)
            if name is None:
                raise PairRefused(Refusal.OWNED, "its host is there as another nexus")
            request = replace(request, claim=name)
        before = replica.record.committed.epoch
        epoch = await self._claim_with_retry(request)
        if epoch == before and replica.identity.is_stretched:
            await self._check_still_owner(name)
        await replica.save_withdrawn()  # what a restart remembers must not take from it what it is told it has
        return epoch

    async def _claim_with_retry(self, request: PairRequest) -> int:
        """Where the arrays have just lost each other it is tried again when it is known who goes on."""
        replica = self._replica
        try:
            return await self._request(request)
        except PairRefused as error:
            if error.refusal is not Refusal.PEER_UNREACHABLE or not replica.group.is_partitioned:
                raise
            with suppress(InTransition):
                await replica.group.wait_for_tiebreak()
            if request.claim in replica.saving.withdrawn_claims:
                raise
        return await self._request(request)

    async def _check_still_owner(self, nexus: ITNexus) -> None:
        """The owner has asked again, and nobody has voted. Raises PairRefused where it may have been left behind."""
        replica = self._replica
        try:
            await check_up_to_date(replica)
        except InTransition as error:
            raise PairRefused(Refusal.PEER_UNREACHABLE, str(error)) from None
        if nexus in replica.saving.withdrawn_claims or not self._is_owner(nexus):
            raise PairRefused(Refusal.EPOCH_MOVED, "the nexus is not the owner any more")

    async def on_released(self, nexus: ITNexus) -> None:
        """A RELEASE took effect; if it was the owner's, the pair has no owner any more."""
        name = self._replica.owner.resolve(nexus)
        if name is not None and (self._is_owner(name) or self._replica.is_in_doubt):
            await self._withdraw(name)

    async def withdraw(self, nexus: ITNexus) -> None:
        """The claim lost or ran out of time at its host: it must not own the pair, now or once a doubt is resolved.

        Durable on return. If it cannot be saved it holds in memory.
        """
        name = self._replica.owner.resolve(nexus)
        if name is not None:  # else it is of a session that the owner had before
            await self._withdraw(name)

    def on_restart(self) -> None:
        """The command that this array had voted for ended with the array, and not with GOOD."""
        replica = self._replica
        accepted, decided = replica.record.prepared, replica.record.committed
        claimant = accepted.owner if accepted is not None else None
        if claimant is not None and claimant != decided.owner and claimant.serial == replica.identity.serial:
            replica.saving.withdraw_claim(claimant.nexus)

    async def _withdraw(self, name: ITNexus) -> None:
        self._replica.saving.withdraw_claim(name)
        await self._replica.save_withdrawn(must_be_durable=False)
        await self._release(name)

    async def _release(self, nexus: ITNexus) -> None:
        replica = self._replica
        while self._is_owner(nexus) and nexus in replica.saving.withdrawn_claims:
            state = replica.state
            try:
                await self._request(PairRequest(PairVerb.RELEASE, replica.identity.serial, claim=nexus))
            except PairRefused as error:
                if replica.state is not state:
                    continue  # a fault came first and suspended the pair: the release is wanted all the same
                if self._is_owner(nexus):  # tried again when the link is back
                    log.warning(
                        "pair %s: %s keeps the ownership: %s", replica.identity.name, nexus.initiator_name, error
                    )
                return

    def _release_if_withdrawn(self) -> None:
        owner = self._replica.record.committed.owner
        if owner is not None and owner.nexus in self._replica.saving.withdrawn_claims and self._is_owner(owner.nexus):
            self._pair.tasks.add(create_task(self._release(owner.nexus)))

    def _is_owner(self, nexus: ITNexus) -> bool:
        return self._replica.record.committed.is_owned_by(self._replica.identity.serial, nexus)

    def _split_if_armed(self, value: PairEpoch) -> None:
        """The owner released in mid-copy: now that the halves are equal the pair can be suspended for the next race."""
        if value.should_arm:
            self._pair.tasks.add(create_task(self._split_armed(value.epoch)))

    async def _split_armed(self, epoch: int) -> None:
        try:
            await self._request(PairRequest(PairVerb.SPLIT, self._replica.identity.serial, expected_epoch=epoch))
        except PairRefused as error:
            log.warning("pair %s stays mirroring after the owner's RELEASE: %s", self._replica.identity.name, error)

    async def _request(self, request: PairRequest) -> int:
        return await self._requests.request(self._replica.identity.name, request)
