"""Mutants of the automatic failover of a quorum disk. Each omits one safeguard, and the simulator must catch it."""

import target.replication.control.quorum_owner
from storage_model.pair.timeouts import QUORUM_DEFENCE_SECONDS
from storage_model.volume import MediumFailure
from target.replication.control.arming import Arming
from target.replication.control.quorum_owner import QuorumOwner
from target.replication.data_path.p_vol import PrimaryVolume
from target.replication.replica import quorum_state
from target.replication.replica.replica import Replica
from target.replication.replica.replica_group import ReplicaGroup
from target.replication.witness.registers import WitnessRegisters
from target.scsi.local_unit import LocalUnit
from tests.campaigns.chaos.quorum.nodes import QUORUM_LUN
from tests.campaigns.simulation.active_active_mutants import named_without_asking
from tests.campaigns.simulation.features import Schedule
from tests.campaigns.simulation.invariants import Invariant
from tests.campaigns.simulation.mutant import DirectedTest, Method, Mutant, Search

_FENCE_TESTS = "tests/integration/replication/test_write_fence.py"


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


def _only_the_disk_is_fenced(original: Method) -> Method:
    def set_winner(self: LocalUnit, initiator_name: str) -> None:
        original(self, initiator_name if self._lu.lun == QUORUM_LUN else "")

    return set_winner


QUORUM_MUTANTS = {
    "data-not-fenced": Mutant(
        (LocalUnit, "set_winner", _only_the_disk_is_fenced), caught_by=Search(Invariant.WINNER_ALONE)
    ),
    "paced-reserve-wins-back": Mutant(
        (QuorumOwner, "_limit_to_winner", lambda original: lambda self, request, claimant: request),
        caught_by=DirectedTest(
            _FENCE_TESTS,
            "test_paced_renewal_does_not_win_the_disk_back_from_another_host",
            "old.quorum.send(PACED_RESERVE_6).status is CONFLICT",
        ),
    ),
    "win-awaits-no-writes": Mutant(
        (ReplicaGroup, "_list_undrained", lambda original: lambda self: []),
        caught_by=DirectedTest(
            _FENCE_TESTS,
            "test_win_waits_for_the_write_that_the_former_owner_has_in_flight",
            "pytest.raises(TimeoutError)",
        ),
    ),
    "paced-owner-overdue-too-early": Mutant(
        (Arming, "_become_overdue", _overdue_after_half),
        caught_by=Search(Invariant.UNDISTURBED_OWNER, lambda run: run.schedule is Schedule.PERSISTENT),
    ),
    "in-flight-write-fails-at-link-loss": Mutant(
        (PrimaryVolume, "_apply", _failed_by_link_loss),
        caught_by=Search(Invariant.UNDISTURBED_OWNER, lambda run: not run.has_witness),
    ),
    "renewal-answered-locally": Mutant(
        (target.replication.control.quorum_owner, "check_up_to_date", _not_confirmed),
        caught_by=Search(Invariant.WINNER_ALONE, lambda run: run.has_witness),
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
