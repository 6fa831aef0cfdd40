"""What must hold in every state of a system with a stretched pair, beside what holds for any pair."""

import itertools

from tests.model_check.invariants import Checker
from tests.model_check.outlook import Lasting, Outlook
from tests.model_check.scope import PLACES
from tests.model_check.state import State
from tests.model_check.stretched_world import StretchedWorld
from tests.model_check.world import Broken

_DEATHS = PLACES["crashes"], PLACES["darks"]


class StretchedChecker(Checker):
    """S2, what hosts are told, is judged as they are told it (``StretchedWorld``)."""

    def __init__(self, world: StretchedWorld) -> None:
        super().__init__(world)
        self._stretched = world
        self._outlook = Outlook(world)
        self._states = itertools.count()
        self._looks_out = True

    def check_state(self, before: State, after: State) -> None:
        """What must hold in a state that was not seen yet. Raises Broken."""
        self._looks_out = next(self._states) % self._stretched.scope.outlooks == 0
        super().check_state(before, after)
        a, b = (self._stretched.sight(after, site) for site in (0, 1))
        if a.alone and b.alone:
            raise Broken("S1: both arrays go on alone")
        if (a.alone and b.leased) or (b.alone and a.leased):
            raise Broken("S6: one array goes on alone, and the other one reads by its lease")
        if not after.beyond.faults and len({host for _, host in after.good}) > 1:
            raise Broken("S5: two hosts were told GOOD, and nothing has failed")
        if after.beyond.faults != 1 or not self._looks_out:
            return
        if any(before.budget[place] != after.budget[place] for place in _DEATHS):
            self._outlook.check_served(after, Lasting(dead=int(before.arrays[0] == after.arrays[0])))
        elif not all(after.ends):
            self._outlook.check_served(after, Lasting(cut=True))

    def _check_reads(self, state: State) -> None:
        """Who goes on alone would answer a read at once; so would both, if nothing is on its way between them."""
        views = self._world.view(state, 0), self._world.view(state, 1)
        sights = self._stretched.sight(state, 0), self._stretched.sight(state, 1)
        settled = all(sight.whole for sight in sights) and not any(state.frames)
        for site in (0, 1):
            possible = self._stretched.histories.values(state.beyond.history)
            if (sights[site].alone or settled) and views[site].content not in possible:
                how = "goes on alone" if sights[site].alone else "mirrors"
                raise Broken(f"S2: array {'AB'[site]} {how} with {views[site].content}, and a read may find {possible}")

    def _check_rest(self, state: State) -> None:
        """An array is never idle: it looks for the witness. So what becomes of the state is gone through."""
        if self._looks_out and state.restored < 0:  # else an operator has to say which half is good
            self._outlook.check_whole(state)
