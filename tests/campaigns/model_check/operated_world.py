"""The system model and the invariants for active/active pairs and groups that operators change or stop."""

from collections.abc import Iterator
from itertools import combinations

from storage_model.pair.record import PairEpoch, PairRecord
from storage_model.pair.states import PairState
from tests.campaigns.model_check.active_active_invariants import ActiveActiveChecker
from tests.campaigns.model_check.active_active_world import ActiveActiveWorld
from tests.campaigns.model_check.array_machine import SERIALS, Output
from tests.campaigns.model_check.operated_array import HANG_UP, WITNESS_ENTRY, OperatedArray
from tests.campaigns.model_check.outlook import LastingFaults, LivenessChecker
from tests.campaigns.model_check.scope import BUDGET_INDEX, volume_id
from tests.campaigns.model_check.state import State
from tests.campaigns.model_check.world import Event, InvariantViolated

_TAKEOVERS = "takeover", "opening"
_FORCED = *_TAKEOVERS, "forced delete"
_WWID = volume_id(0, 0)
"""The WWID of the pair that hosts use."""


class OperatedWorld(ActiveActiveWorld):
    """A ``ActiveActiveWorld`` with operators. They use force only at an array whose link is down."""

    array_type = OperatedArray

    def _of_all(self, state: State) -> Iterator[Event]:
        for event in super()._of_all(state):
            if not (event[0] == "operate" and event[1] in _FORCED and self.view(state, event[2]).link_up):
                yield event
        yield from self.periodic_events(state, LastingFaults())
        left = state.budget
        for site in (0, 1):
            # A failing state directory has no effect before the next save, of a pair record or of a write's dirty bit.
            is_saving = self.view(state, site).pending_save or left[BUDGET_INDEX["writes"]]
            if left[BUDGET_INDEX["bad_saves"]] and is_saving:
                yield ("fail_saves", site)
            if left[BUDGET_INDEX["stops"]] and not self.view(state, site).starting:
                yield ("stop", site)

    def _of_arrays(self, state: State) -> Iterator[Event]:
        for site in (0, 1):
            if self.active_active_view(state, site).has_stopped:
                yield ("exit", site)
        yield from super()._of_arrays(state)

    def periodic_events(self, state: State, lasting: LastingFaults) -> Iterator[Event]:
        for site in (0, 1):
            view = self.view(state, site)
            is_idle = not (view.link_up or view.starting or view.pending_save)
            if state.beyond.is_forced and state.beyond.reached[site] and is_idle:
                yield ("exchange", site)
            if view.image.saves_fail and view.pending_save is None and lasting == LastingFaults():
                yield ("repair", site)
            # No event of the handshake starts the resync after a handover that was in doubt.
            epoch = view.records[0].committed
            is_quiet = not (any(state.frames) or view.pending_save or view.waiting)
            is_handed_over = epoch.state is PairState.PSUE and epoch.p_serial == SERIALS[site] and not epoch.superseded
            if is_handed_over and view.link_up and is_quiet:
                yield ("retry_resync", site)

    def _of_host(self, state: State, number: int) -> Iterator[Event]:
        if self._has_wwid(state, self.scope.sites[number]):
            yield from super()._of_host(state, number)

    def _has_wwid(self, state: State, site: int) -> bool:
        return self.active_active_view(state, site).wwids[0] == _WWID

    def _operate(self, state: State, name: str, site: int) -> State:
        if name in _FORCED:
            # pairvol warns that the replica may be stale. That is no excuse if the array knows that it is.
            is_warned = name in _TAKEOVERS and not self.view(state, site).records[0].is_known_stale(SERIALS[site])
            state = self._beyond(state, is_forced=True, is_warned=state.beyond.is_warned or is_warned)
        return super()._operate(state, name, site)

    def names_group(self, operation: str) -> bool:
        """Return False for a forced takeover, which must change the whole group even if it is sent to one pair."""
        return operation not in _TAKEOVERS

    def _exchange(self, state: State, site: int) -> State:
        return self._array_step(state, site, ("exchange", *state.beyond.names))

    def _fail_saves(self, state: State, site: int) -> State:
        return self._array_step(self._spend(state, "bad_saves"), site, ("fail_saves",))

    def _repair(self, state: State, site: int) -> State:
        return self._array_step(state, site, ("repair",))

    def _retry_resync(self, state: State, site: int) -> State:
        return self._array_step(state, site, ("retry_resync",))

    def _stop(self, state: State, site: int) -> State:
        state = self._beyond(state, faults=2 if state.beyond.faults else 0)  # after a fault, it counts as another
        return self._array_step(self._spend(state, "stops"), site, ("stop",))

    def _exit(self, state: State, site: int) -> State:
        state = self._hang_up(state, site, len(state.frames[1 - site]))
        return self._start_again(state, site, self.view(state, site).image)

    def _heard(self, state: State, output: Output) -> State:
        if output.to == HANG_UP:
            site = int(output.what)
            return self._lose_end(self._hang_up(state, site, len(state.frames[1 - site])), site)
        if output.to == WITNESS_ENTRY:
            is_set = output.what in dict(state.beyond.names)
            return state if is_set else self._put(state, output.what, output.data.decode())
        if output.to >= 0 and (state.beyond.is_warned or not self._has_wwid(state, self.scope.sites[output.to])):
            return self._session_lost(state, output.to)  # the result is not part of the WWID's history
        return super()._heard(state, output)


class _OperatedLiveness(LivenessChecker):
    """Liveness if an operator may have ended mirroring on purpose."""

    def _is_recovered(self, state: State) -> bool:
        a, b = (self._world.view(state, site) for site in (0, 1))
        if any(view.busy or view.waiting for view in (a, b)):
            return False
        if state.beyond.is_warned and any(record.committed.superseded for record in (*a.records, *b.records)):
            return True  # both replicas may have been written, so an operator must choose the resync source
        one = a.records[0].committed
        other = b.records[0].committed
        if state.beyond.is_forced and one.epoch == other.epoch and one.state is not other.state:
            return True  # a forced delete has crossed a takeover, so an operator must delete the other replica too
        agree = not any(record.prepared for record in a.records) and all(
            (at_a.committed, at_a.state, at_a.prepared) == (at_b.committed, at_b.state, at_b.prepared)
            for at_a, at_b in zip(a.records, b.records, strict=True)
        )
        is_stopped = {record.state for record in a.records} <= {PairState.SMPL, PairState.PSUS}
        is_served = self._is_serving(state, 0) or self._is_serving(state, 1)
        return agree and (is_served if is_stopped else super()._is_recovered(state))

    def _is_serving(self, state: State, site: int) -> bool:
        return all(self._world.active_active_view(state, site).serves)

    def check_takeover(self, state: State, lasting: LastingFaults, invariant: str = "S3") -> None:
        """In a scope with several groups, each may continue at another array, because the model claims them apart."""
        if self._world.scope.change is None:
            super().check_takeover(state, lasting, invariant)
        elif (end := self._new_end(state, lasting)) is not None:
            alive = [self._world.active_active_view(end, site).serves for site in (0, 1) if site != lasting.dead]
            if not all(map(any, zip(*alive, strict=True))):
                raise InvariantViolated(f"{invariant}: no array takes over one of the pairs: {self._words(end)}")

    def check_force_is_published(self, state: State) -> None:
        """Raise ``InvariantViolated`` unless the witness ends a split brain while the link stays down."""
        end = self._new_end(state, LastingFaults(cut=True))
        if end is not None and _shared_wwid(self._world, end):
            raise InvariantViolated(f"W2: both arrays keep serving a WWID after a forced command: {self._words(end)}")


def _find_decided_epoch(own: PairRecord, peer: PairRecord) -> PairEpoch:
    """Return the committed epoch of ``own``, or its prepared change of settings if the peer has committed that.

    The peer's commit takes the pair out of its group. This array learns of it in a handshake of that pair alone.
    """
    if own.prepared is not None and own.prepared_settings is not None and own.prepared_settings == peer.settings:
        return own.prepared
    return own.committed


def _is_same_group(one: PairEpoch, other: PairEpoch) -> bool:
    return (one.settings and one.settings.group) == (other.settings and other.settings.group)


class OperatedChecker(ActiveActiveChecker):
    """Invariant checker that adds one history per WWID, and one site per group."""

    def __init__(self, world: OperatedWorld) -> None:
        super().__init__(world)
        self._outlook = self._liveness = _OperatedLiveness(world)

    def check_state(self, before: State, after: State) -> None:
        super().check_state(before, after)
        if not after.beyond.is_warned and _shared_wwid(self._active_active, after):
            raise InvariantViolated("W1: both arrays accept writes to one WWID without each other")
        self._check_groups(after)
        self._check_durable(after)
        self._check_planned_stop(after)
        if after.beyond.is_forced and not any(after.ends) and self._looks_out:
            self._liveness.check_force_is_published(after)

    def _check_groups(self, state: State) -> None:
        """Check that the members of a group have one role at each array, and that no two groups share an arbiter."""
        for site in (0, 1):
            own, peer = (self._world.view(state, each).image.records for each in (site, 1 - site))
            for one, other in combinations(map(_find_decided_epoch, own, peer, strict=False), 2):
                are_members = _is_same_group(one, other) and not (one.is_joining or other.is_joining)
                if are_members and one.role_at(SERIALS[site]) is not other.role_at(SERIALS[site]):
                    raise InvariantViolated(f"I9: the pairs of the group have different roles at array {'AB'[site]}")
            for one, other in combinations((record.committed for record in own), 2):
                is_shared = one.state is other.state is PairState.PAIR and one.arbiter == other.arbiter != ""
                if is_shared and not _is_same_group(one, other):
                    raise InvariantViolated(f"I9: two groups have the same arbiter at array {'AB'[site]}")

    def _check_durable(self, state: State) -> None:
        for site in (0, 1):
            view = self._world.view(state, site)
            if view.link_up and view.pending_save is None and view.records != view.image.records:
                raise InvariantViolated(f"S8: array {'AB'[site]} is connected, but has an unsaved pair record")

    def _check_planned_stop(self, state: State) -> None:
        for site in (0, 1) if not state.beyond.faults else ():
            if self._active_active.active_active_view(state, site).has_stopped:
                stopped = self._world.step(state, ("exit", site))
                self._liveness.check_takeover(stopped, LastingFaults(dead=site, blind=True), "S7")

    def _check_reads(self, state: State) -> None:
        if state.beyond.is_warned:
            return
        super()._check_reads(state)
        possible = self._active_active.histories.values(state.beyond.history)
        for site in (0, 1):
            view = self._world.view(state, site)
            if self._active_active.active_active_view(state, site).serves[0] == _WWID and view.content not in possible:
                raise InvariantViolated(
                    f"W1: array {'AB'[site]} serves the WWID with {view.content}, but reads must be in {possible}"
                )


def _shared_wwid(world: ActiveActiveWorld, state: State) -> bool:
    a, b = (world.active_active_view(state, site).serves for site in (0, 1))
    return any(one and one == other for one, other in zip(a, b, strict=True))
