"""The system model and the safety invariants for an active/passive group with automatic failover.

Hosts and operators follow ``Scope.script``, and the budget has only faults. The invariants are checked in each step, so
they also cover the runs of the liveness checks.
"""

from collections.abc import Iterator
from typing import Any

from storage_model.pair.record import PairEpoch
from storage_model.pair.states import PairRole, PairState
from storage_model.pair.tiebreak import is_p_vol_arbiter
from storage_model.reservations.persistent import ReservationType
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_task import ScsiStatus
from tests.campaigns.model_check.array_machine import LUN, SERIALS, Command, DiskImage, Output, View, is_host
from tests.campaigns.model_check.automaton import Automaton
from tests.campaigns.model_check.failover_array import FailoverArray
from tests.campaigns.model_check.host_machine import ReserveResult
from tests.campaigns.model_check.operated_world import OperatedWorld
from tests.campaigns.model_check.outlook import LastingFaults, LivenessChecker
from tests.campaigns.model_check.scope import BUDGET_INDEX
from tests.campaigns.model_check.state import State
from tests.campaigns.model_check.wording import describe_epoch
from tests.campaigns.model_check.world import FIN, OPERATOR, Event, InvariantViolated, World
from tests.support.cdbs import pr_out_cdb

_RIVAL = 1
"""The host that preempts. In scopes with persistent reservations, all other hosts are paths of the owner's node."""
_OWNER_KEY = 1
_RIVAL_KEY = 2
_OF_OPERATORS = "operate", "configure"


class FailoverWorld(OperatedWorld):
    """An ``OperatedWorld`` whose hosts reserve through their shims."""

    def _array(self, site: int) -> Automaton[DiskImage, Output, View]:
        hosts = (*(host for host in self.scope.hosts if self.scope.sites[host] == site), OPERATOR)
        return Automaton(lambda image: FailoverArray(site, image, hosts, self.scope))

    def first(self) -> State:
        """Return the initial state: connected and mirroring, after ``Scope.prelude``."""
        state = super().first()
        for action in self.scope.prelude:
            state = LivenessChecker(self).end(self.act(state, action), LastingFaults())
        return state

    def names_group(self, operation: str) -> bool:
        return False

    def is_owner(self, value: PairEpoch, host: int) -> bool:
        return value.owner is not None and is_host(value.owner.nexus, host, self.scope.sites[host])

    # Events

    def _all_events(self, state: State) -> Iterator[Event]:
        yield from super()._all_events(state)

        late = self._list_late_detections(state)
        yield from late

        is_quiet = all(event[0] == "connect" or event in late for event in self.spontaneous_events(state))
        for action in self.scope.script[state.beyond.cluster.position :][:1]:
            if (is_quiet or self.scope.is_eager) and self.can_act(state, action):
                yield ("script", action)

    def _of_all(self, state: State) -> Iterator[Event]:
        excluded = self._list_late_detections(state)
        if not self.scope.has_reconnects:
            excluded.append(("connect",))
        return (event for event in super()._of_all(state) if event not in excluded)

    def periodic_events(self, state: State, lasting: LastingFaults) -> Iterator[Event]:
        # The timing assumption: an array that has handed over exits before its peer's resync backoff ends.
        has_begun_stop = state.budget[BUDGET_INDEX["stops"]] < self.scope.budget.stops
        if state.beyond.cluster.restarted or not has_begun_stop:
            yield from super().periodic_events(state, lasting)

    def _list_late_detections(self, state: State) -> list[Event]:
        """Return the deliveries of a connection's end, if the scope takes them out of the fixed order."""
        return [("deliver", site) for site in (0, 1) if self.scope.is_silent and state.frames[site] == (FIN,)]

    def _of_host(self, state: State, number: int) -> Iterator[Event]:
        return World._of_host(self, state, number)

    def can_act(self, state: State, action: Event) -> bool:
        """Return True if the host or the operator is free to start ``action``."""
        if action[0] not in _OF_OPERATORS:
            site = self.scope.sites[action[1]]
            local = [host for host in self.scope.hosts if self.scope.sites[host] == site]
            affected = local if action[0] == "reset" else [action[1]]  # no host would time out an aborted command
            return not (self.view(state, site).starting or any(state.hosts[host].does for host in affected))
        if any(self.view(state, site).starting for site in (0, 1)):
            return False
        return action[:2] != ("operate", "takeover") or not self.view(state, action[2]).link_up

    def act(self, state: State, action: Event) -> State:
        """Return the state after ``action``, which costs nothing of the budget."""
        return self.step(state, action)._replace(budget=state.budget)

    def _script(self, state: State, action: Event) -> State:
        return self.act(self._cluster(state, position=state.beyond.cluster.position + 1), action)

    def _configure(self, state: State) -> State:
        for site in (0, 1):
            state = self._array_step(state, site, ("configure", self.scope.change))
        return state

    def _start_again(self, state: State, site: int, image: DiskImage) -> State:
        entitled = frozenset(host for host in state.beyond.cluster.entitled if self.scope.sites[host] != site)
        restarted = state.beyond.cluster.restarted | {site}
        return super()._start_again(self._cluster(state, entitled=entitled, restarted=restarted), site, image)

    def _cluster(self, state: State, **changes: Any) -> State:
        return self._beyond(state, cluster=state.beyond.cluster._replace(**changes))

    # Hosts

    def _reserve(self, state: State, number: int) -> State:
        return World._reserve(self, state, number)

    def _write(self, state: State, number: int) -> State:
        return World._write(self, state, number)

    def _release(self, state: State, number: int) -> State:
        return super()._release(self._cluster(state, entitled=state.beyond.cluster.entitled - {number}), number)

    def _register(self, state: State, number: int) -> State:
        return self._pr_out(state, number, PrOutAction.REGISTER, 0, _RIVAL_KEY if number == _RIVAL else _OWNER_KEY)

    def _protect(self, state: State, number: int) -> State:
        return self._pr_out(state, number, PrOutAction.RESERVE, _OWNER_KEY, 0)

    def _preempt(self, state: State, number: int) -> State:
        return self._pr_out(state, number, PrOutAction.PREEMPT, _RIVAL_KEY, _OWNER_KEY)

    def _pr_out(self, state: State, number: int, action: PrOutAction, key: int, action_key: int) -> State:
        data = key.to_bytes(8) + action_key.to_bytes(8) + bytes(8)
        cdb = pr_out_cdb(action, ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY)
        return self._asks(state, number, "writes", Command(f"PR {action.name}", 0, cdb, data))

    def _asks(self, state: State, number: int, kind: str, command: Command) -> State:
        """Send a command. Only the results that hosts have received by now can forbid its success."""
        if kind == "writes":
            command = command._replace(lun=self.scope.written_lun)
        rival_epoch = max((epoch for epoch, host in state.good if host != number), default=0)
        is_preempted = state.beyond.cluster.has_preempted and number != _RIVAL
        state = self._host(state, number, rival_epoch=rival_epoch, is_preempted=is_preempted)
        return super()._asks(state, number, kind, command)

    def _heard(self, state: State, output: Output) -> State:
        if output.to < 0:
            return super()._heard(state, output)

        if (output.what, output.data[1]) == ("WRITE", ScsiStatus.GOOD):
            self._check_write(state, output.to)
        if (output.what, output.data[1]) == ("PR PREEMPT", ScsiStatus.GOOD):
            state = self._cluster(state, has_preempted=True)
        return World._heard(self, state, output)

    def _record_result(self, state: State, number: int, result: ReserveResult) -> State:
        site = self.scope.sites[number]
        if state.beyond.is_forced:  # each site may now have an owner, but only one
            state = state._replace(good=tuple(each for each in state.good if self.scope.sites[each[1]] == site))
        elif result.won and result.epoch <= state.hosts[number].rival_epoch:
            raise InvariantViolated(f"F3: host {number + 1} got GOOD for a RESERVE after another host's win")

        if result.won and self.is_owner(self.view(state, site).records[0].committed, number):
            state = self._cluster(state, entitled=state.beyond.cluster.entitled | {number})
        return super()._record_result(state, number, result)

    # Invariants

    def _check_write(self, state: State, number: int) -> None:
        host = state.hosts[number]
        if host.is_preempted:
            raise InvariantViolated(f"F8: host {number + 1} got GOOD for a write after it was preempted")
        if self._is_fenced(state, number, host.rival_epoch):
            invariant = "F3" if self.scope.written_lun == LUN else "F9"
            raise InvariantViolated(f"{invariant}: host {number + 1} got GOOD for a write after another host's win")

    def _is_fenced(self, state: State, number: int, rival_epoch: int) -> bool:
        """Return True if another host has won ``rival_epoch``, and no claim of this host can have committed since.

        A claim can commit although its host gets RESERVATION CONFLICT.
        """
        own_epoch = max((epoch for epoch, each in state.beyond.cluster.wins if each == number), default=0)
        return rival_epoch > own_epoch and not state.beyond.is_forced

    def _check_landing(self, before: State, after: State, site: int) -> None:
        """Check a host's write that has reached the primary at ``site`` against the wins that hosts there know of."""
        lun = self.scope.written_lun
        view = self.view(after, site)
        content = view.image.pairs[lun].content
        if content == self.view(before, site).image.pairs[lun].content or view.role is not PairRole.P_VOL:
            return

        for number, host in enumerate(before.hosts):
            wins = (epoch for epoch, each in before.good if each != number and self.scope.sites[each] == site)
            if host.writing == content and self._is_fenced(after, number, max(wins, default=0)):
                raise InvariantViolated(f"F9: a write of host {number + 1} has landed after another host's win")

    def _array_step(self, state: State, site: int, step: Event) -> State:
        after = super()._array_step(state, site, step)
        view = self.view(after, site)
        if view.errors:
            raise InvariantViolated(f"rest: array {'AB'[site]}: {view.errors[0]}")
        if len({record.committed.p_serial for record in view.records}) > 1:
            raise InvariantViolated(f"F6: the primaries of the group are at different sites for array {'AB'[site]}")
        if not after.beyond.is_forced:
            after = self._accept_lost_cache(after)
            self._check_alone(after)

        old = self.view(state, site).records[0].committed
        new = view.records[0].committed
        if old.owner != new.owner:
            after = self._change_owner(after, site, old, new)
        self._check_landing(state, after, site)
        return after

    def _accept_lost_cache(self, state: State) -> State:
        """Allow the older data of a remounted array that has won at the witness, because it did not reach its peer."""
        site = self.scope.remounted
        is_remounted = state.budget[BUDGET_INDEX["remounts"]] < self.scope.budget.remounts
        if not (is_remounted and any(self.active_active_view(state, site).serves)):
            return state

        content = self.view(state, site).image.pairs[self.scope.written_lun].content
        if content in state.possible or SERIALS[site] not in dict(state.beyond.names).values():
            return state
        return state._replace(possible=(*state.possible, content))

    def _check_alone(self, state: State) -> None:
        serves = [self.active_active_view(state, site).serves for site in (0, 1)]
        if all(map(any, serves)):
            raise InvariantViolated("F1: both arrays act alone")

        lun = self.scope.written_lun
        for site in (0, 1):
            view = self.view(state, site)
            if serves[site][lun] and not view.starting and view.image.pairs[lun].content not in state.possible:
                raise InvariantViolated(f"F1: array {'AB'[site]} acts alone, but lacks an acknowledged write")

    def _change_owner(self, state: State, site: int, old: PairEpoch, new: PairEpoch) -> State:
        if not (state.beyond.is_forced or self._has_second_vote(state, site, new)):
            raise InvariantViolated(f"F2: array {'AB'[site]} commits {describe_epoch(new)} with only its own vote")

        entitled = state.beyond.cluster.entitled
        deposed = {host for host in entitled if self.scope.sites[host] == site and self.is_owner(old, host)}
        was_armed = old.should_arm or old.state is PairState.PSUS
        if deposed and new.p_serial == SERIALS[site] and not was_armed:
            raise InvariantViolated(f"F5: host {min(deposed) + 1} loses a disk that is not armed, at a surviving array")
        wins = {(new.epoch, host) for host in self.scope.hosts if self.is_owner(new, host)}
        return self._cluster(state, entitled=entitled - deposed, wins=state.beyond.cluster.wins | wins)

    def _has_second_vote(self, state: State, site: int, value: PairEpoch) -> bool:
        """Return True if the peer's durable record, or the arbiter that it names, lets the array commit ``value``."""
        peer = self.view(state, 1 - site).image.record
        if value in (peer.committed, peer.prepared) or value.epoch < peer.committed.epoch:
            return True

        latest = peer.prepared or peer.committed
        registers = dict(state.beyond.names)
        if any(registers.get(each.arbiter) == SERIALS[site] for each in (peer.committed, latest)):
            return True

        # The primary is the arbiter, or the peer has left the group to it by a handover or a suspension.
        has_register = bool(latest.arbiter) and not is_p_vol_arbiter(latest.arbiter)
        return latest.p_serial == SERIALS[site] and not (has_register and peer.state is PairState.PAIR)
