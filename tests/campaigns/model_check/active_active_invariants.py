"""Additional invariants for active/active pairs."""

import itertools

from tests.campaigns.model_check.active_active_world import ActiveActiveWorld
from tests.campaigns.model_check.invariants import Checker
from tests.campaigns.model_check.outlook import LastingFaults, LivenessChecker
from tests.campaigns.model_check.scope import BUDGET_INDEX
from tests.campaigns.model_check.state import State
from tests.campaigns.model_check.world import InvariantViolated

_DEATHS = BUDGET_INDEX["crashes"], BUDGET_INDEX["darks"]


class ActiveActiveChecker(Checker):
    """Invariant checker for active/active pairs. ``ActiveActiveWorld`` checks command results for S2 as they arrive."""

    def __init__(self, world: ActiveActiveWorld) -> None:
        super().__init__(world)
        self._active_active = world
        self._outlook = LivenessChecker(world)
        self._states = itertools.count()
        self._looks_out = True

    def check_state(self, before: State, after: State) -> None:
        """Check the invariants on a newly found state. Raise ``InvariantViolated`` on a violation."""
        self._looks_out = next(self._states) % self._active_active.scope.outlooks == 0
        super().check_state(before, after)
        a, b = (self._active_active.active_active_view(after, site) for site in (0, 1))
        if a.alone and b.alone and not after.beyond.is_warned:
            raise InvariantViolated("S1: both arrays are standalone")
        if (a.alone and b.leased) or (b.alone and a.leased):
            raise InvariantViolated("S6: one array is standalone while its peer still serves reads under a lease")
        if after.beyond.faults != 1 or after.beyond.is_forced or not self._looks_out:
            return
        if any(before.budget[place] != after.budget[place] for place in _DEATHS):
            self._outlook.check_takeover(after, LastingFaults(dead=int(before.arrays[0] == after.arrays[0])))
        elif not all(after.ends):
            self._outlook.check_takeover(after, LastingFaults(cut=True))

    def _check_reads(self, state: State) -> None:
        """Check the content of each array that would serve a read: standalone, or mirroring with no frame in flight."""
        views = self._world.view(state, 0), self._world.view(state, 1)
        active_active_views = (
            self._active_active.active_active_view(state, 0),
            self._active_active.active_active_view(state, 1),
        )
        settled = all(active_active_view.whole for active_active_view in active_active_views) and not any(state.frames)
        for site in (0, 1):
            possible = self._active_active.histories.values(state.beyond.history)
            if (active_active_views[site].alone or settled) and views[site].content not in possible:
                how = "is standalone" if active_active_views[site].alone else "mirrors"
                raise InvariantViolated(
                    f"S2: array {'AB'[site]} {how} with {views[site].content}, but reads must be in {possible}"
                )

    def _check_rest(self, state: State) -> None:
        """Check liveness by running forward, because an array that polls the witness is never quiescent."""
        if self._looks_out and state.restored < 0:  # after a restore, an operator must choose the resync source
            self._outlook.check_recovery(state)
