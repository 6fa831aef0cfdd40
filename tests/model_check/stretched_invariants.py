"""Additional invariants for stretched pairs."""

import itertools

from tests.model_check.invariants import Checker
from tests.model_check.outlook import LastingFaults, LivenessChecker
from tests.model_check.scope import BUDGET_INDEX
from tests.model_check.state import State
from tests.model_check.stretched_world import StretchedWorld
from tests.model_check.world import InvariantViolated

_DEATHS = BUDGET_INDEX["crashes"], BUDGET_INDEX["darks"]


class StretchedChecker(Checker):
    """Invariant checker for stretched pairs. ``StretchedWorld`` checks command results for S2 as they arrive."""

    def __init__(self, world: StretchedWorld) -> None:
        super().__init__(world)
        self._stretched = world
        self._outlook = LivenessChecker(world)
        self._states = itertools.count()
        self._looks_out = True

    def check_state(self, before: State, after: State) -> None:
        """Check the invariants on a newly found state. Raise ``InvariantViolated`` on a violation."""
        self._looks_out = next(self._states) % self._stretched.scope.outlooks == 0
        super().check_state(before, after)
        a, b = (self._stretched.stretched_view(after, site) for site in (0, 1))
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
        stretched_views = self._stretched.stretched_view(state, 0), self._stretched.stretched_view(state, 1)
        settled = all(stretched_view.whole for stretched_view in stretched_views) and not any(state.frames)
        for site in (0, 1):
            possible = self._stretched.histories.values(state.beyond.history)
            if (stretched_views[site].alone or settled) and views[site].content not in possible:
                how = "is standalone" if stretched_views[site].alone else "mirrors"
                raise InvariantViolated(
                    f"S2: array {'AB'[site]} {how} with {views[site].content}, but reads must be in {possible}"
                )

    def _check_rest(self, state: State) -> None:
        """Check liveness by running forward, because an array that polls the witness is never quiescent."""
        if self._looks_out and state.restored < 0:  # after a restore, an operator must choose the resync source
            self._outlook.check_recovery(state)
