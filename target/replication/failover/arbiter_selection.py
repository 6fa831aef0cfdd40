"""Arbiter selection: the arrays of a group with automatic failover agree in advance on how to break a tie. [C]

The arbiter is either a fresh register at the witness or the P-VOL's array. It is part of the pair's epoch, so it
changes only by two-phase commit while the pairs are in PAIR. An array never chooses the arbiter on its own during a
partition.

A pair that is added or moved to a group (``PairEpoch.is_joining``) adopts the group's arbiter once it is in PAIR. The
commits for that involve only the new pair, so the members' I/O does not pause.
"""

import logging
from asyncio import create_task
from collections.abc import Awaitable, Callable
from typing import Protocol

from storage_model.pair.record import PairRefused
from storage_model.pair.request import PairRequest
from storage_model.pair.states import PairState, PairVerb
from storage_model.pair.tiebreak import is_p_vol_arbiter, p_vol_arbiter
from storage_model.pair.timeouts import ARBITER_MAX_FAILED_POLLS, ARBITER_POLL_SECONDS
from storage_model.volume import VolumeError
from target.replication.control.requests import Requests
from target.replication.replica.replica import Replica
from target.replication.replica.replica_group import ReplicaGroup

log = logging.getLogger("pairvol.pair")


class WitnessHealth(Protocol):
    """The state of the witness as seen by each array."""

    @property
    def is_configured(self) -> bool:
        """True if this array has a witness, whether or not it responds."""
        ...

    @property
    def is_usable(self) -> bool:
        """True if this array reaches the witness and has not detected a rollback."""
        ...

    @property
    def is_usable_by_peer(self) -> bool:
        """True if the peer reported in its last heartbeat that it can use the witness."""
        ...

    def new_register(self) -> str:
        """Return a register name that has never been used."""
        ...


class ArbiterSelection:
    """The loop that decides in advance whether the witness or the P-VOL's array breaks a tie for one group.

    Only the P-VOL's array proposes a change, and both arrays commit it.
    """

    def __init__(
        self,
        replicas: ReplicaGroup,
        requests: Requests,
        witness: WitnessHealth,
        sleep: Callable[[float], Awaitable[None]],
    ) -> None:
        self._replicas = replicas
        self._requests = requests
        self._witness = witness
        self._sleep = sleep
        self._failed_polls = 0
        self._is_selecting = False

    async def watch(self) -> None:
        """Switch the group's arbiter between the witness and the P-VOL's array as the witness comes and goes.

        Runs until cancelled. A settled group does not poll, so its ``changes`` must be notified regularly while either
        array cannot use the witness.
        """
        while True:
            await self._select()
            await self._sleep(ARBITER_POLL_SECONDS)
            await self._replicas.changes.wait_until(self._needs_polling)

    def _needs_polling(self) -> bool:
        """Return False if only a change of the pairs, or the loss of the witness, can make a selection due."""
        voters = self._find_voters()
        if not _can_select(voters):
            return bool(self._find_joining())

        current, *others = {each.record.committed.arbiter for each in voters}
        has_register = bool(current) and not others and not is_p_vol_arbiter(current)
        is_settled = has_register and self._witness.is_usable and self._witness.is_usable_by_peer
        return bool(self._find_joining()) or not is_settled

    def select_first_arbiter(self) -> None:
        """Select the arbiter without waiting for the next poll, if the pairs have just reached PAIR."""
        voters = self._find_voters()
        is_due = all(each.is_failover_mirror for each in voters) and not all(each.is_failover_ready for each in voters)
        is_due = is_due and not self._is_witness_awaited()
        if not self._is_selecting and (is_due or (self._find_joining() and self._find_shared_arbiter())):
            self._requests.tasks.add(create_task(self._select()))

    def _is_witness_awaited(self) -> bool:
        """Return True if there is a witness, but one of the arrays cannot use it."""
        return self._witness.is_configured and not (self._witness.is_usable and self._witness.is_usable_by_peer)

    async def _select(self) -> None:
        """Commit a new arbiter if one is due, then let the joining pairs adopt it. One selection runs at a time."""
        if self._is_selecting:
            return

        self._is_selecting = True
        try:
            if arbiter := self._choose_arbiter():
                voters = self._find_voters()
                await self._request(voters[0], PairVerb.SELECT_ARBITER, arbiter, is_for_group=len(self._replicas) > 1)

            for replica in self._find_joining():
                while replica in self._find_joining() and await self._advance_join(replica):
                    pass
        finally:
            self._is_selecting = False

    def _find_voters(self) -> list[Replica]:
        """Return the members of the group or, if all have been deleted, the first of the pairs that were joining."""
        return self._replicas.members or [each for each in self._replicas.values() if each.is_joining][:1]

    def _find_joining(self) -> list[Replica]:
        """Return the new pairs that are ready to become members."""
        joining = (each for each in self._replicas.values() if each.record.committed.is_joining)
        return [each for each in joining if each.state is PairState.PAIR and each.is_connected]

    def _find_shared_arbiter(self) -> str:
        """Return the arbiter of all members if this array has their P-VOLs and none is changing; otherwise ""."""
        return self._replicas.shared_arbiter if all(each.is_leader for each in self._replicas.members) else ""

    async def _advance_join(self, replica: Replica) -> bool:
        """Move the P-VOL of a joining pair to the members' array, or else give it their arbiter. True if committed."""
        arbiter = self._find_shared_arbiter()
        if not arbiter:
            return False
        if not replica.is_leader:
            return await self._request(replica, PairVerb.SWAP_RESYNC)
        return await self._request(
            replica, PairVerb.SELECT_ARBITER, arbiter, precondition=lambda: self._find_shared_arbiter() == arbiter
        )

    def _choose_arbiter(self) -> str:
        """Return the new arbiter for the group's tiebreaks, or "" if no change is due.

        The witness is chosen if both arrays can use it, and is kept until neither can. Otherwise the P-VOL's array is
        chosen.
        """
        replicas = self._find_voters()
        if self._replicas.is_partitioned or not _can_select(replicas):
            return ""

        current = replicas[0].record.committed.arbiter
        is_uniform = all(replica.record.committed.arbiter == current for replica in replicas)
        is_usable_by_both = self._witness.is_usable and self._witness.is_usable_by_peer
        is_usable_by_either = self._witness.is_usable or self._witness.is_usable_by_peer

        if not current and self._is_witness_awaited() and self._failed_polls < ARBITER_MAX_FAILED_POLLS:
            # Wait for both arrays to reach the witness: an array that has not could not win a tiebreak there.
            self._failed_polls += 1
            return ""
        self._failed_polls = 0

        # Hysteresis: the witness becomes the arbiter when both arrays reach it, and remains so until neither does.
        is_still_suitable = not is_usable_by_both if is_p_vol_arbiter(current) else is_usable_by_either
        if current and is_uniform and is_still_suitable:
            return ""

        # Even if the P-VOL's array is the arbiter, a unique name is needed to record forced takeovers at the witness.
        register = self._witness.new_register()
        return register if is_usable_by_both else p_vol_arbiter(register)

    async def _request(
        self,
        replica: Replica,
        verb: PairVerb,
        arbiter: str = "",
        *,
        is_for_group: bool = False,
        precondition: Callable[[], bool] | None = None,
    ) -> bool:
        """Commit an arbiter or a swap at both arrays. Return False if that fails; the next poll tries again."""
        is_swap = verb is PairVerb.SWAP_RESYNC
        request = PairRequest(verb, replica.identity.serial, no_copy=is_swap, arbiter=arbiter, group=is_for_group)

        try:
            await self._requests.request(replica.identity.name, request, precondition)
        except (PairRefused, VolumeError) as error:
            log.debug("pair %s: %s failed: %s; retrying", replica.identity.name, verb.describe(replica.sites), error)
            return False
        return True


def _can_select(voters: list[Replica]) -> bool:
    return bool(voters) and all(each.is_leader and each.is_failover_mirror and each.is_connected for each in voters)
