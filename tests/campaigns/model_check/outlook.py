"""Liveness checks for an active/active pair: from any state, the system must recover once faults stop.

The arrays of an active/active pair are never idle, so no state is terminal. Each checked state is therefore run forward
under one fair schedule. These runs soon reach states whose outcome is already known.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, NamedTuple

from tests.campaigns.model_check.array_machine import is_host
from tests.campaigns.model_check.state import State
from tests.campaigns.model_check.wording import describe_record
from tests.campaigns.model_check.world import InvariantViolated

if TYPE_CHECKING:
    from tests.campaigns.model_check.active_active_world import ActiveActiveWorld

_ROUNDS = 40
"""Maximum number of rounds in which sleeping tasks are woken."""
_EVENTS = 2_000
"""Maximum number of events in a run. The longest correct run has about 200."""
_TASKS = 8
"""Maximum number of sleeping tasks per array: for two groups, tiebreak, arbiter selection, resync and one more."""


class LastingFaults(NamedTuple):
    """The faults that persist during a run: link loss, a dead array (by site), or a witness unreachable for both."""

    cut: bool = False
    dead: int = -1
    blind: bool = False


class LivenessChecker:
    """Liveness checker, with a cache of the states that are known to recover."""

    def __init__(self, world: ActiveActiveWorld) -> None:
        self._world = world
        self._known_good: dict[LastingFaults, set[int]] = {}

    def end(self, state: State, lasting: LastingFaults) -> State:
        """Run forward from ``state`` and return the final state."""
        for after in self._run_forward(state, lasting):
            state = after
        return state

    def check_recovery(self, state: State) -> None:
        """Raise ``InvariantViolated`` unless mirroring resumes and no command waits once all faults are repaired."""
        end = self._new_end(state, LastingFaults())
        if end is None:
            return
        if not self._is_recovered(end):
            raise InvariantViolated(f"S4: mirroring does not resume after all faults are repaired: {self._words(end)}")
        self._check_owner(end)

    def _check_owner(self, end: State) -> None:
        """Check S5: both arrays enforce the reservation of a host that is entitled to keep the quorum volume."""
        holders = [self._world.view(end, site).holder for site in (0, 1)]
        for number in end.beyond.ownership.secure:
            if not all(is_host(holder, number, self._world.scope.sites[number]) for holder in holders):
                raise InvariantViolated(f"S5: host {number + 1} got GOOD but no longer owns the volume")
        if len({holder and holder.initiator_name for holder in holders}) > 1:
            raise InvariantViolated("S5: the arrays mirror, but disagree on the owner")

    def check_takeover(self, state: State, lasting: LastingFaults, invariant: str = "S3") -> None:
        """Raise ``InvariantViolated`` unless an array takes over."""
        end = self._new_end(state, lasting)
        if end is not None and not any(self._is_serving(end, site) for site in (0, 1) if site != lasting.dead):
            raise InvariantViolated(f"{invariant}: no array takes over: {self._words(end)}")

    def _is_serving(self, state: State, site: int) -> bool:
        return self._world.active_active_view(state, site).alone

    def _new_end(self, state: State, lasting: LastingFaults) -> State | None:
        """Return the final state, or None if the run reaches a state that is known to recover."""
        known_good = self._known_good.setdefault(lasting, set())
        passed: list[int] = []
        for after in self._run_forward(state, lasting):
            key = hash((after[:4], after.good, after.beyond._replace(history=0, faults=0)))
            if key in known_good:
                known_good.update(passed)
                return None
            passed.append(key)
            state = after
            if len(passed) > _EVENTS:
                raise InvariantViolated(
                    f"S4: livelock, the arrays never stop exchanging messages: {self._words(state)}"
                )
        known_good.update(passed)  # if the caller's check fails, the search ends anyway
        return state

    def _is_recovered(self, state: State) -> bool:
        views = self._world.view(state, 0), self._world.view(state, 1)
        same = views[0].content == views[1].content and not any(view.busy or view.waiting for view in views)
        return same and all(self._world.active_active_view(state, site).whole for site in (0, 1))

    def _words(self, state: State) -> str:
        replicas = []
        for site, name in enumerate("AB"):
            view = self._world.view(state, site)
            waits = f", {len(view.busy)} hosts wait" if view.busy else ""
            replicas.append(f"{name} has {view.content} in {describe_record(view.records[0])}{waits}")
        return "; ".join(replicas)

    def _run_forward(self, state: State, lasting: LastingFaults) -> Iterator[State]:
        """Yield the states of a fair schedule until waking the sleeping tasks changes nothing."""
        world = self._world
        state = state._replace(beyond=state.beyond._replace(reached=(not lasting.blind,) * 2, paused=()))
        yield state
        for _ in range(_ROUNDS):
            before = state
            for site in (0, 1):
                for number in range(_TASKS if site != lasting.dead else 0):
                    while (event := self._next(state, lasting)) is not None:
                        state = world.step(state, event)
                        yield state
                    if number < world.active_active_view(state, site).ticks:
                        state = world.step(state, ("tick", site, number))
                        yield state
            for event in list(world.periodic_events(state, lasting)):
                if world.site_of(event) != lasting.dead:
                    state = world.step(state, event)
            if not all(state.ends) and world.has_granted_lease(state):
                state = world.step(state, ("clocks",))
            if state == before:
                return

    def _next(self, state: State, lasting: LastingFaults) -> tuple[object, ...] | None:
        for event in self._world.spontaneous_events(state):
            if event[0] == "connect" and (lasting.cut or lasting.dead >= 0):
                continue
            if lasting.dead < 0 or self._world.site_of(event) != lasting.dead:
                return event
        return None
