"""Mutants of the automatic failover of a quorum disk. Each omits one safeguard, and the simulator must catch it."""

import target.replication.control.quorum_owner
from storage_model.pair.timeouts import QUORUM_DEFENCE_SECONDS
from storage_model.volume import MediumFailure
from target.replication.control.arming import Arming
from target.replication.data_path.p_vol import PrimaryVolume
from target.replication.replica import quorum_state
from target.replication.replica.replica import Replica
from target.replication.witness.registers import WitnessRegisters
from tests.campaigns.simulation.active_active_mutants import named_without_asking
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.mutant import Method, Mutant, Search


def _not_confirmed(original: Method) -> Method:
    async def skip(replica: Replica) -> None:
        """Do not ask the peer."""

    return skip


def _failed_by_link_loss(original: Method) -> Method:
    async def write(self: PrimaryVolume, *arguments: object, **named: object) -> None:
        was_connected = self._replica.link.is_up
        await original(self, *arguments, **named)
        if was_connected and not self._replica.link.is_up:
            raise MediumFailure("the write was not mirrored")

    return write


def _overdue_after_half(original: Method) -> Method:
    async def become_overdue(self: Arming, epoch: int) -> None:
        await self._replica.copy.throttle.sleep(QUORUM_DEFENCE_SECONDS / 2)
        self._overdue_epoch = epoch
        self.update()

    return become_overdue


QUORUM_MUTANTS = {
    "paced-owner-overdue-too-early": Mutant(
        (Arming, "_become_overdue", _overdue_after_half), caught_by=Search(Invariant.UNDISTURBED_OWNER)
    ),
    "in-flight-write-fails-at-link-loss": Mutant(
        (PrimaryVolume, "_apply", _failed_by_link_loss),
        caught_by=Search(Invariant.UNDISTURBED_OWNER, lambda run: not run.has_witness),
    ),
    "renewal-answered-locally": Mutant(
        (target.replication.control.quorum_owner, "check_up_to_date", _not_confirmed),
        caught_by=Search(Invariant.ONE_OWNER, lambda run: run.has_witness),
    ),
    "survivor-does-not-arbitrate": Mutant(
        (quorum_state, "can_arbitrate_alone", lambda original: lambda replica: False),
        caught_by=Search(Invariant.AVAILABILITY),
    ),
    "both-sites-win": Mutant(
        (WitnessRegisters, "set_if_absent", named_without_asking),
        caught_by=Search(Invariant.ONE_OWNER, lambda run: run.has_witness),
    ),
}
