"""The liveness invariants for an active/passive group with automatic failover.

Each state is run forward with its faults repaired, and also while they last. At the end of the second run, each host
tries to win the quorum disk and to write, so every scope tests the arbitration of a standalone array.
"""

from storage_model.pair.record import PairRecord
from storage_model.pair.states import PairState
from tests.campaigns.model_check.array_machine import SERIALS
from tests.campaigns.model_check.failover_world import FailoverWorld
from tests.campaigns.model_check.invariants import Checker
from tests.campaigns.model_check.outlook import LastingFaults, LivenessChecker
from tests.campaigns.model_check.state import State
from tests.campaigns.model_check.world import InvariantViolated


def _is_sure_primary(record: PairRecord, site: int) -> bool:
    """Return True for a P-VOL that has all data, and that no change in doubt would demote."""
    serial = SERIALS[site]
    return record.committed.p_serial == serial and record.is_complete(serial) and not record.is_role_in_doubt


class _FailoverLiveness(LivenessChecker):
    _world: FailoverWorld

    def _is_recovered(self, state: State) -> bool:
        world = self._world
        a, b = (world.view(state, site) for site in (0, 1))
        if any(view.busy or view.waiting for view in (a, b)):
            return False
        if state.beyond.is_forced and any(record.committed.superseded for record in (*a.records, *b.records)):
            return True  # both replicas may have changed, so an operator must choose the resync source

        agree = [each.committed for each in a.records] == [each.committed for each in b.records]
        return agree and all(world.active_active_view(state, site).whole for site in (0, 1))

    def _check_owner(self, end: State) -> None:
        for site in () if end.beyond.is_forced else (0, 1):
            self._check_withdrawals(end, site)
            image = self._world.view(end, site).image.pairs[self._world.scope.written_lun]
            if image.record.state is PairState.PAIR and image.content not in end.possible:
                raise InvariantViolated(f"I4: the resync has lost an acknowledged write: {self._words(end)}")

    def _check_withdrawals(self, end: State, site: int) -> None:
        record = self._world.view(end, site).records[0]
        if record.committed.owner is None and not record.committed.should_arm:
            raise InvariantViolated(f"A1: the disk has no owner, but is not armed: {self._words(end)}")

        for number, host in enumerate(end.hosts):
            has_withdrawn = host.heard in ("CONFLICT", "RELEASE") and number not in end.beyond.cluster.entitled
            if has_withdrawn and self._world.is_owner(record.committed, number):
                raise InvariantViolated(f"F4: host {number + 1} stays the owner after {host.heard}: {self._words(end)}")

    def check_service(self, state: State, lasting: LastingFaults) -> None:
        """Raise ``InvariantViolated`` unless the cluster gets the promised service, and no more, during a fault."""
        world = self._world
        end = self._new_end(state, lasting)
        if end is None:
            return

        alive = [site for site in (0, 1) if site != lasting.dead]
        serving = [site for site in alive if all(world.active_active_view(end, site).serves)]
        is_promised = self._is_service_promised(end)
        if is_promised and not serving:
            raise InvariantViolated(f"F7: no array continues during {lasting}: {self._words(end)}")

        can_arbitrate = (is_promised and world.scope.stays_failover_ready) or end.beyond.is_forced
        for site in serving if can_arbitrate else ():
            self._check_withdrawals(end, site)

        # The loser's hosts come last, and a dead array returns for them without its link.
        for host in sorted(world.scope.hosts, key=lambda each: world.scope.sites[each] not in serving):
            is_served = world.scope.sites[host] in serving
            must_win = is_served and (can_arbitrate or host in end.beyond.cluster.entitled)
            end = self._compete(end, host, lasting if is_served else LastingFaults(cut=True), must_win=must_win)

    def _is_service_promised(self, end: State) -> bool:
        world = self._world
        if end.beyond.faults > 1:
            return False
        if world.scope.stays_failover_ready and (world.scope.has_witness or not end.beyond.faults):
            return True

        running = {0, 1} - end.beyond.cluster.restarted
        return any(all(_is_sure_primary(each, site) for each in world.view(end, site).records) for site in running)

    def _compete(self, state: State, host: int, lasting: LastingFaults, *, must_win: bool) -> State:
        """Let the host challenge any other owner, reserve and write. It stops at a command that the array holds."""
        world = self._world
        state = self.end(state, lasting)
        committed = world.view(state, world.scope.sites[host]).records[0].committed
        has_rival = committed.owner is not None and not world.is_owner(committed, host)
        for command in ("reset", "reserve", "write") if has_rival else ("reserve", "write"):
            if world.can_act(state, (command, host)):
                state = self.end(world.act(state, (command, host)), lasting)

        if must_win and state.hosts[host].heard != "GOOD":
            raise InvariantViolated(f"F7: host {host + 1} cannot reserve at the surviving array: {self._words(state)}")
        return state


class FailoverChecker(Checker):
    """Invariant checker for the scopes with automatic failover. ``FailoverWorld`` checks the safety of each step."""

    _world: FailoverWorld

    def __init__(self, world: FailoverWorld) -> None:
        super().__init__(world)
        self._liveness = _FailoverLiveness(world)

    def check_state(self, before: State, after: State) -> None:
        super().check_state(before, after)
        for site in after.beyond.cluster.restarted - before.beyond.cluster.restarted:
            is_blind = self._world.scope.has_witness and not after.beyond.faults  # a planned stop needs no witness
            self._liveness.check_service(after, LastingFaults(dead=site, blind=is_blind))
        if not all(after.ends):
            self._liveness.check_service(after, LastingFaults(cut=True))

    def _check_reads(self, state: State) -> None:
        """Do nothing, because an array that is cut off may have old data until it has lost the tiebreak."""

    def _check_rest(self, state: State) -> None:
        self._liveness.check_recovery(state)
