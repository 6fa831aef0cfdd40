"""What becomes of a state of a stretched pair if nothing fails any more: it is well in the end, from wherever it is.

The arrays of a stretched pair are never idle, so that no state is an end by itself. From each one the way on is gone
in one order, in which everybody has his turn. Ways meet soon: from there on it is known how they end.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, NamedTuple

from tests.model_check.array_machine import SERIALS
from tests.model_check.state import State
from tests.model_check.wording import record_words
from tests.model_check.world import Broken

if TYPE_CHECKING:
    from tests.model_check.stretched_world import StretchedWorld

_ROUNDS = 40
"""So often time passes at most."""
_EVENTS = 2_000
"""The longest way has some 200."""
_TASKS = 3
"""No array has more that wait for time to pass: who goes on, who would be asked next, when the mirror begins anew."""


class Lasting(NamedTuple):
    """What is not mended on the way: the link stays cut, or an array dead, and its end of the link with it; or neither
    array reaches the witness."""

    cut: bool = False
    dead: int = -1
    blind: bool = False


class Outlook:
    """Remembers from which states all ended well."""

    def __init__(self, world: "StretchedWorld") -> None:
        self._world = world
        self._well: dict[Lasting, set[int]] = {}

    def end(self, state: State, lasting: Lasting) -> State:
        """What becomes of it."""
        for after in self._way_on(state, lasting):
            state = after
        return state

    def check_whole(self, state: State) -> None:
        """Raises Broken unless it mirrors again once all is mended, and nobody waits."""
        end = self._new_end(state, Lasting())
        if end is None:
            return
        if not self._is_whole(end):
            raise Broken(f"S4: when all is mended the pair does not mirror again: {self._words(end)}")
        self._check_owner(end)

    def _check_owner(self, end: State) -> None:
        """Where the P-VOL is not at its array any more, the other one has gone on without it: then anybody may win."""
        decided = self._world.view(end, 0).records[0].committed
        for _, number in end.good[-1:]:
            at_home = decided.p_serial == SERIALS[self._world.scope.sites[number]]
            if at_home and decided.owner is None and not self._world.scope.budget.releases:
                raise Broken(f"S5: host {number + 1} was told GOOD, and does not own the pair any more")

    def check_served(self, state: State, lasting: Lasting) -> None:
        """Raises Broken unless some array goes on."""
        end = self._new_end(state, lasting)
        if end is not None and not any(self._world.sight(end, site).alone for site in (0, 1) if site != lasting.dead):
            raise Broken(f"S3: one fault, and nobody serves hosts: {self._words(end)}")

    def _new_end(self, state: State, lasting: Lasting) -> State | None:
        """None: it is known to be good."""
        well = self._well.setdefault(lasting, set())
        passed: list[int] = []
        for after in self._way_on(state, lasting):
            key = hash((after[:4], after.good, after.beyond._replace(history=0, faults=0)))
            if key in well:
                well.update(passed)
                return None
            passed.append(key)
            state = after
            if len(passed) > _EVENTS:
                raise Broken(f"S4: the arrays tell each other the same for ever: {self._words(state)}")
        well.update(passed)  # else the search ends here
        return state

    def _is_whole(self, state: State) -> bool:
        views = self._world.view(state, 0), self._world.view(state, 1)
        same = views[0].content == views[1].content and not any(view.busy or view.waiting for view in views)
        return same and all(self._world.sight(state, site).whole for site in (0, 1))

    def _words(self, state: State) -> str:
        replicas = []
        for site, name in enumerate("AB"):
            view = self._world.view(state, site)
            waits = f", {len(view.busy)} hosts wait" if view.busy else ""
            replicas.append(f"{name} has {view.content} in {record_words(view.records[0])}{waits}")
        return "; ".join(replicas)

    def _way_on(self, state: State, lasting: Lasting) -> Iterator[State]:
        """State after state, until time changes nothing any more."""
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
                    if number < world.sight(state, site).ticks:
                        state = world.step(state, ("tick", site, number))
                        yield state
            if not all(state.ends) and world.promised(state):
                state = world.step(state, ("clocks",))
            if state == before:
                return

    def _next(self, state: State, lasting: Lasting) -> tuple[object, ...] | None:
        for event in self._world.under_way(state):
            if event[0] == "connect" and (lasting.cut or lasting.dead >= 0):
                continue
            if lasting.dead < 0 or self._world.site_of(event) != lasting.dead:
                return event
        return None
