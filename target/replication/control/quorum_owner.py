"""Ownership of an active/passive quorum volume: claims by hosts, their withdrawal, and release. [C]

A claim can commit after its host has been refused or has released the volume. Withdrawn claims are therefore persisted,
and the volume is released as soon as a nexus with a withdrawn claim turns out to be the owner.
"""

import logging
from asyncio import create_task
from contextlib import suppress
from dataclasses import replace

from storage_model.nexus import ITNexus
from storage_model.pair.record import PairRefused
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairState, PairVerb, Refusal
from storage_model.pair.timeouts import COMMIT_TIMEOUT_SECONDS
from target.replication.control.arming import Arming
from target.replication.control.pair import Pair
from target.replication.control.requests import PairRequester
from target.runtime.background_tasks import WaitWithTimeout

log = logging.getLogger("pairvol.pair")


class QuorumOwner:
    """Claims and releases one quorum volume on behalf of this array's hosts."""

    def __init__(self, pair: Pair, submit: PairRequester, wait_for: WaitWithTimeout[None]) -> None:
        self._pair = pair
        self._replica = pair.replica
        self._submit = submit
        self._wait_for = wait_for
        self.arming = Arming(pair, submit)
        pair.update_quorum = self._update

    async def claim(self, request: PairRequest) -> int:
        """Execute a resync, swap resync or takeover that makes ``request.claim`` the owner.

        Returns the resulting epoch. Raises PairRefused, also on timeout.
        """
        replica = self._replica
        name = request.claim
        assert name is not None
        if request.verb is not PairVerb.TAKEOVER:  # a takeover may name an owner that is not logged in
            name = replica.owner.resolve(name)
            if name is None:
                raise PairRefused(Refusal.OWNED, "the owner's host now uses another I_T nexus")
            request = replace(request, claim=name)
        is_renewal = self._is_owner(name)
        if is_renewal:
            self.arming.on_renewed()  # first, to stop a split that is not prepared yet
        epoch = await self._request(request)
        if is_renewal:
            self.arming.on_renewed()  # on an armed disk, the owner has won a new epoch
        await replica.save_withdrawn()  # a stale withdrawal on disk would revoke the ownership after a restart
        return epoch

    def is_acting_owner(self, nexus: ITNexus) -> bool:
        """Return True if ``nexus`` is the one session that acts for the owner, or succeeds its ended session now."""
        name = self._replica.owner.resolve(nexus)
        return name is not None and self._is_owner(name)

    async def on_released(self, nexus: ITNexus) -> None:
        """Handle a successful SCSI RELEASE from ``nexus`` by ending its ownership of the quorum volume.

        If a pair change is in doubt, its claim is withdrawn too, because that change could still make it the owner.
        """
        name = self._replica.owner.resolve(nexus)
        if name is not None and (self._is_owner(name) or self._replica.is_in_doubt):
            await self._withdraw(name)
            await self._wait_until_armed()

    async def _wait_until_armed(self) -> None:
        """Wait briefly for the end of a copy, so that a RESERVE right after a RELEASE can win."""
        replica = self._replica
        if not (replica.record.committed.should_arm and replica.record.committed.state is PairState.COPY):
            return
        waiting = create_task(self._wait_for_copy())
        try:
            with suppress(TimeoutError):
                await self._wait_for(waiting, COMMIT_TIMEOUT_SECONDS)
        finally:
            waiting.cancel()

    async def _wait_for_copy(self) -> None:
        replica = self._replica
        await replica.group.changes.wait_until(lambda: not replica.awaits_arming)
        async with replica.change_lock:
            pass  # the copy holds the lock until the peer is in PAIR too

    async def withdraw(self, nexus: ITNexus) -> None:
        """Withdraw the claim of ``nexus`` to own the quorum volume, because its RESERVE failed or timed out.

        If the claim has committed, or commits later, the volume is released. The withdrawal is durable on return, or
        held in memory if it cannot be saved.
        """
        name = self._replica.owner.resolve(nexus)
        if name is not None:  # None: the nexus belongs to an earlier session of the owner
            await self._withdraw(name)

    def on_restart(self) -> None:
        """Withdraw a local claim that was in doubt when the array stopped, because its host never received GOOD.

        Also challenge the owner, because the array may have lost an earlier challenge.
        """
        self.arming.challenge()
        replica = self._replica
        prepared = replica.record.prepared
        committed = replica.record.committed
        claimant = prepared.owner if prepared is not None else None
        if claimant is not None and claimant != committed.owner and claimant.serial == replica.identity.serial:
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
                    continue  # a fault suspended the pair first; retry in the new state
                if self._is_owner(nexus):  # retried after the next handshake
                    log.warning(
                        "pair %s: cannot release ownership of the quorum volume, so host %s remains the owner: %s;"
                        " retrying after the next handshake with %s",
                        replica.identity.name,
                        nexus.initiator_name,
                        error,
                        replica.sites.peer,
                    )
                return

    def _update(self) -> None:
        self._release_if_withdrawn()
        self.arming.update()

    def _release_if_withdrawn(self) -> None:
        owner = self._replica.record.committed.owner
        if owner is not None and owner.nexus in self._replica.saving.withdrawn_claims and self._is_owner(owner.nexus):
            self._pair.tasks.add(create_task(self._release(owner.nexus)))

    def _is_owner(self, nexus: ITNexus) -> bool:
        return self._replica.record.committed.is_owned_by(self._replica.identity.serial, nexus)

    async def _request(self, request: PairRequest) -> int:
        return await self._submit(request)
