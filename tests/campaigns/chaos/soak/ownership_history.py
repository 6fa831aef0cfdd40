"""Linearizability checker for ownership of the quorum volume.

The model's state is the owner and whether the pair is armed (PSUS). The checker explores every order in which in-flight
requests may have taken effect. A request takes effect between its start and its response. A request with an unknown
outcome may take effect at any time until :meth:`OwnershipHistory.settle`, or never.

Such *late* effects are optional, so a state with more of them left explains every history that the same state with
fewer explains. The search keeps only the former (an antichain). Otherwise each timeout would multiply the states.

If no order explains a response, there were two owners, or a non-owner wrote. Checking stops at the first violation.
"""

from collections import defaultdict, deque
from collections.abc import Iterator
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import NamedTuple

from storage_model.errors import PairvolError

_WORLDS_MAX = 50_000
_TAIL = 40


class Request(Enum):
    """Type of a request to the quorum pair."""

    RESERVE = auto()
    RELEASE = auto()
    WRITE = auto()
    FAILOVER = auto()
    """A fault of a group with automatic failover. While it lasts, the disk may lose its owner once."""


class Answer(Enum):
    """Outcome of a request, as seen by its sender."""

    DONE = auto()
    REFUSED = auto()
    UNKNOWN = auto()


class _Stage(Enum):
    OPEN = auto()
    DONE = auto()
    WITHDRAWN = auto()


@dataclass(frozen=True)
class _Pending:
    number: int
    request: Request
    who: str
    stage: _Stage = _Stage.OPEN

    def at(self, stage: _Stage) -> _Pending:
        return _Pending(self.number, self.request, self.who, stage)


class _Effect(Enum):
    WIN = auto()
    WITHDRAW = auto()
    RELEASE = auto()


class _Late(NamedTuple):
    """An effect that a request may still have, although no response is to come."""

    number: int
    who: str
    effect: _Effect


_REMAINING_EFFECTS = {
    (Request.RESERVE, _Stage.OPEN): (_Effect.WIN, _Effect.WITHDRAW),
    (Request.RESERVE, _Stage.DONE): (_Effect.WITHDRAW,),
    (Request.RELEASE, _Stage.OPEN): (_Effect.RELEASE,),
}


@dataclass(frozen=True)
class _World:
    """One possible model state. ``pending`` holds the requests that await their response."""

    owner: str | None
    armed: bool
    pending: frozenset[_Pending] = frozenset()
    late: frozenset[_Late] = frozenset()

    def find(self, number: int) -> _Pending:
        return next(each for each in self.pending if each.number == number)

    def without(self, number: int) -> _World:
        """Return the state in which a request has ended, and has no further effect."""
        return replace(self, pending=self.pending - {self.find(number)})

    def with_late_effects(self, number: int) -> _World:
        """Return the state in which a request has ended, and may still do what it has not done yet."""
        pending = self.find(number)
        effects = _REMAINING_EFFECTS.get((pending.request, pending.stage), ())
        late = {_Late(number, pending.who, effect) for effect in effects}
        return replace(self.without(number), late=self.late | late)

    def steps(self) -> Iterator[_World]:
        """Yield the successors."""
        for pending in self.pending:
            for stage, owner, armed in self._step(pending):
                yield _World(owner, armed, self.pending - {pending} | {pending.at(stage)}, self.late)
        for spent, owner, armed in self._late_steps():
            yield _World(owner, armed, self.pending, self.late - spent)

    def _step(self, pending: _Pending) -> Iterator[tuple[_Stage, str | None, bool]]:
        """Yield each next stage of a request, with the owner and the armed flag that result."""
        owner = self.owner
        armed = self.armed
        who = pending.who
        released = (None, True) if owner == who else (owner, armed)
        match pending.request, pending.stage:
            case Request.RESERVE, _Stage.OPEN:
                if armed or owner == who:
                    yield _Stage.DONE, who, False
                # Patent figure 5, step 116: the shim withdraws a claim that may already have committed.
                yield _Stage.WITHDRAWN, *released
            case Request.RESERVE, _Stage.DONE:
                yield _Stage.WITHDRAWN, *released
            case Request.RELEASE, _Stage.OPEN if pending.number > self._find_latest_win(who):
                yield _Stage.DONE, *released
            case Request.WRITE, _Stage.OPEN if owner in (None, who):
                yield _Stage.DONE, owner, armed
            case Request.FAILOVER, _Stage.OPEN:
                yield _Stage.DONE, None, True

    def _late_steps(self) -> Iterator[tuple[set[_Late], str | None, bool]]:
        """Yield the late effects that change the state, with the owner and the armed flag that result.

        Of a host's late wins, the oldest stands for all.
        """
        wins = sorted((each for each in self.late if each.effect is _Effect.WIN), key=_get_number, reverse=True)
        oldest = {each.who: each for each in wins}
        if self.armed:
            yield from (({late}, late.who, False) for late in oldest.values())
        if self.owner is not None and (spent := self._choose_release(self.owner)):
            yield spent, None, True

    def _choose_release(self, who: str) -> set[_Late]:
        """Return the late effects that a release by ``who`` uses up, chosen so that the most useful ones remain."""
        latest_win = self._find_latest_win(who)
        if releases := [number for number in self._list_late(who, _Effect.RELEASE) if number > latest_win]:
            return {_Late(min(releases), who, _Effect.RELEASE)}
        if claims := self._list_late_winners(who) or self._list_late(who, _Effect.WITHDRAW):
            return {_Late(max(claims), who, effect) for effect in (_Effect.WIN, _Effect.WITHDRAW)}
        return set()

    def _find_latest_win(self, who: str) -> int:
        """Return the number of the host's latest RESERVE that has won, or 0. It supersedes earlier releases."""
        won = (p.number for p in self.pending if (p.who, p.request, p.stage) == (who, Request.RESERVE, _Stage.DONE))
        return max((*won, *self._list_late_winners(who)), default=0)

    def _list_late_winners(self, who: str) -> set[int]:
        return self._list_late(who, _Effect.WITHDRAW) - self._list_late(who, _Effect.WIN)

    def _list_late(self, who: str, effect: _Effect) -> set[int]:
        return {each.number for each in self.late if each.effect is effect and each.who == who}


def _get_number(late: _Late) -> int:
    return late.number


class _Antichain:
    """A set of states without those that differ from another one only by having fewer late effects."""

    def __init__(self) -> None:
        self.worlds: set[_World] = set()
        self._similar: defaultdict[object, list[_World]] = defaultdict(list)

    def add(self, world: _World) -> bool:
        """Add ``world`` unless a member covers it, and return whether it was added. Raises TooUncertain."""
        similar = self._similar[world.owner, world.armed, world.pending]
        if any(world.late <= other.late for other in similar):
            return False
        for covered in [other for other in similar if other.late < world.late]:
            similar.remove(covered)
            self.worlds.remove(covered)
        similar.append(world)
        self.worlds.add(world)
        if len(self.worlds) > _WORLDS_MAX:
            raise TooUncertain(f"more than {_WORLDS_MAX} states of the quorum pair are possible")
        return True


class TooUncertain(PairvolError):
    """The number of possible states exceeds the checker's limit."""


class OwnershipHistory:
    """Online checker. Call :meth:`begin` and :meth:`end` for each request, in real-time order."""

    def __init__(self) -> None:
        self._worlds = {_World(None, armed=False)}
        self._explained = True
        self._numbers = 0
        self._tail: deque[str] = deque(maxlen=_TAIL)

    def begin(self, request: Request, who: str) -> int:
        """Record the start of a request, and return its number for :meth:`end`."""
        self._numbers += 1
        if not self._explained:
            return self._numbers
        pending = _Pending(self._numbers, request, who)
        self._tail.append(f"{self._numbers} {who} asks {request.name}")
        self._worlds = {replace(world, pending=world.pending | {pending}) for world in self._worlds}
        return self._numbers

    def end(self, number: int, request: Request, who: str, answer: Answer) -> str:
        """Record a response. Return "" if some order explains it, else the violation. Raises TooUncertain."""
        if not self._explained:
            return ""
        self._tail.append(f"{number} {who} is told {answer.name}")
        if answer is Answer.UNKNOWN:
            self._worlds = {world.with_late_effects(number) for world in self._worlds}
            return ""
        worlds = self._reachable()
        if answer is Answer.DONE and request is Request.RELEASE:
            # GOOD covers only the local reservation; the arrays commit the release afterwards.
            left = {world.with_late_effects(number) for world in worlds}
        elif answer is Answer.REFUSED and request is Request.RESERVE:
            # The shim keeps retrying the withdrawal until this host sends another RESERVE.
            owed = _Late(number, who, _Effect.RELEASE)
            left = {replace(world.without(number), late=world.late | {owed}) for world in worlds}
        else:
            stage = _Stage.DONE if answer is Answer.DONE else _Stage.OPEN
            left = {world.without(number) for world in worlds if world.find(number).stage is stage}
        if request is Request.RESERVE:
            left = {_forget_releases(world, who, number) for world in left}
        return self._keep(left, f"{who}: {request.name} answered {answer.name}")

    def allow_arming(self) -> None:
        """Record that the disk may have armed itself, because its owner has not renewed. Raises TooUncertain."""
        worlds = self._reachable()
        self._worlds = worlds | {replace(world, armed=True) for world in worlds}

    def settle(self, owner: str | None) -> str:
        """Check the owner that the arrays report while the hosts are idle.

        Returns the violation, or "". Withdrawals that a shim still owes stay pending. Raises TooUncertain.
        """
        if not self._explained:
            return ""
        self._tail.append(f"settled: owner {owner}")
        fitting = (world for world in self._reachable() if world.owner == owner)
        left = {replace(world, late=_still_owed(world)) for world in fitting}
        return self._keep(left, f"the arrays say that {owner or 'nobody'} is the owner")

    def _keep(self, worlds: set[_World], what: str) -> str:
        if worlds:
            self._worlds = worlds
            return ""
        self._explained = False
        possible = {f"owner {world.owner}, {'armed' if world.armed else 'not armed'}" for world in self._reachable()}
        return f"{what}, but: {'; or '.join(sorted(possible))}. Before: " + ", ".join(self._tail)

    def _reachable(self) -> set[_World]:
        """Return the states that the pending requests and the late effects can lead to, without the covered ones."""
        found = _Antichain()
        queue = deque(filter(found.add, self._worlds))
        while queue:
            world = queue.popleft()
            if world in found.worlds:
                queue.extend(filter(found.add, world.steps()))
        return found.worlds


def _still_owed(world: _World) -> frozenset[_Late]:
    owed = (each for each in world.late if each.effect in (_Effect.WITHDRAW, _Effect.RELEASE))
    return frozenset(each._replace(effect=_Effect.RELEASE) for each in owed)


def _forget_releases(world: _World, who: str, before: int) -> _World:
    """Drop the host's earlier late releases, which a new RESERVE from the same I_T nexus supersedes."""
    remaining = (p for p in world.late if p.effect is not _Effect.RELEASE or p.who != who or p.number >= before)
    return replace(world, late=frozenset(remaining))
