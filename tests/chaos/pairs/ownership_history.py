"""Linearizability checker for ownership of the quorum volume.

The model's state is the owner and whether the pair is armed (PSUS). The checker explores every order in which in-flight
requests may have taken effect. A request takes effect between its start and its response. A request with an unknown
outcome may take effect at any time until :meth:`OwnershipHistory.settle`, or never.

If no order explains a response, there were two owners, or a non-owner wrote. Checking stops at the first violation.
"""

from collections import deque
from collections.abc import Container, Iterable
from dataclasses import dataclass
from enum import Enum, auto

from storage_model.errors import PairvolError

_WORLDS_MAX = 50_000
_TAIL = 40


class Request(Enum):
    """Type of a request to the quorum pair."""

    RESERVE = auto()
    RELEASE = auto()
    WRITE = auto()
    SPLIT = auto()
    RESYNC = auto()
    """A resync by the operator, which claims no ownership."""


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

    def at(self, stage: _Stage) -> "_Pending":
        return _Pending(self.number, self.request, self.who, stage)


@dataclass(frozen=True)
class _World:
    """One possible model state. ``pending`` holds requests that may still take effect or await their response."""

    owner: str | None
    armed: bool
    pending: frozenset[_Pending] = frozenset()

    def after(self, old: _Pending, new: _Pending | None, owner: str | None, armed: bool) -> "_World":
        pending = self.pending - {old}
        return _World(owner, armed, pending if new is None else pending | {new})

    def _overtaken(self, release: _Pending) -> bool:
        """Return True if a later RESERVE from the same I_T nexus has won and so supersedes this RELEASE."""
        won = (p for p in self.pending if p.request is Request.RESERVE and p.stage is _Stage.DONE)
        return any(p.who == release.who and p.number > release.number for p in won)

    def steps(self, in_flight: Container[int]) -> "Iterable[_World]":
        """Yield the successors. ``in_flight`` has the numbers of the requests whose response is still to come.

        The other requests need never take effect, so a step of theirs that changes nothing is left out. Of the
        operator's, which are interchangeable, only the oldest of each type takes a step. Otherwise each timeout would
        double the number of states.
        """
        operator_requests: set[Request] = set()
        for pending in sorted(self.pending, key=lambda pending: pending.number):
            if pending.number in in_flight or pending.stage is not _Stage.OPEN:
                yield from self._step(pending)
            elif pending.request not in operator_requests:
                operator_requests |= {pending.request} & {Request.SPLIT, Request.RESYNC}
                for world in self._step(pending):
                    has_won = pending.request is Request.RESERVE and pending.at(_Stage.DONE) in world.pending
                    if has_won or (world.owner, world.armed) != (self.owner, self.armed):
                        yield world

    def _step(self, pending: _Pending) -> "Iterable[_World]":
        owner = self.owner
        armed = self.armed
        who = pending.who
        done = pending.at(_Stage.DONE)
        released = (None, True) if owner == who else (owner, armed)
        match pending.request, pending.stage:
            case Request.RESERVE, _Stage.OPEN:
                if armed or owner == who:
                    yield self.after(pending, done, who, False)
                # Patent figure 5, step 116: the shim withdraws a claim that may already have committed.
                yield self.after(pending, pending.at(_Stage.WITHDRAWN), *released)
            case Request.RESERVE, _Stage.DONE:
                yield self.after(pending, pending.at(_Stage.WITHDRAWN), *released)
            case Request.RELEASE, _Stage.OPEN if not self._overtaken(pending):
                yield self.after(pending, done, *released)
            case Request.WRITE, _Stage.OPEN if owner in (None, who):
                yield self.after(pending, done, owner, armed)
            case Request.SPLIT, _Stage.OPEN:
                yield self.after(pending, done, owner, True)
            case Request.RESYNC, _Stage.OPEN:
                yield self.after(pending, done, owner, False)
                if owner is None:  # the disk arms itself again
                    yield self.after(pending, done, owner, True)


class TooUncertain(PairvolError):
    """The number of possible states exceeds the checker's limit."""


class OwnershipHistory:
    """Online checker. Call :meth:`begin` and :meth:`end` for each request, in real-time order."""

    def __init__(self) -> None:
        self._worlds = {_World(None, False)}
        self._explained = True
        self._numbers = 0
        self._in_flight: set[int] = set()
        self._tail: deque[str] = deque(maxlen=_TAIL)

    def begin(self, request: Request, who: str) -> int:
        """Record the start of a request, and return its number for :meth:`end`."""
        self._numbers += 1
        if not self._explained:
            return self._numbers
        pending = _Pending(self._numbers, request, who)
        self._in_flight.add(self._numbers)
        self._tail.append(f"{self._numbers} {who} asks {request.name}")
        self._worlds = {_World(world.owner, world.armed, world.pending | {pending}) for world in self._worlds}
        return self._numbers

    def end(self, number: int, request: Request, who: str, answer: Answer) -> str:
        """Record a response. Return "" if some order explains it, else the violation. Raises TooUncertain."""
        if not self._explained:
            return ""
        self._tail.append(f"{number} {who} is told {answer.name}")
        pending = _Pending(number, request, who)
        if answer is Answer.UNKNOWN:  # the request stays pending, except a write, which cannot change the state
            self._in_flight.discard(number)
            if request is Request.WRITE:
                self._worlds = {_without(world, pending) for world in self._worlds}
            return ""
        done = pending.at(_Stage.DONE)
        worlds = self._reachable()
        self._in_flight.discard(number)
        if answer is Answer.DONE:
            left = {_without(world, done) for world in worlds if done in world.pending}
            if request is Request.RELEASE:
                # GOOD covers only the local reservation; the arrays commit the release afterwards.
                left |= {world for world in worlds if pending in world.pending}
        elif request is Request.RESERVE:
            # The shim keeps retrying the withdrawal until this host sends another RESERVE.
            left = {
                _World(
                    world.owner,
                    world.armed,
                    world.pending - {pending, done, pending.at(_Stage.WITHDRAWN)} | {_owed(number, who)},
                )
                for world in worlds
            }
        else:
            left = {_without(world, pending) for world in worlds if pending in world.pending}
        if request is Request.RESERVE:
            left = {_forget_releases(world, who, number) for world in left}
        return self._keep(left, f"{who}: {request.name} answered {answer.name}")

    def allow_arming(self) -> None:
        """Record that the disk may have armed itself, because its owner has not renewed. Raises TooUncertain."""
        worlds = self._reachable()
        self._worlds = worlds | {_World(world.owner, True, world.pending) for world in worlds}

    def settle(self, owner: str | None, armed: bool | None) -> str:
        """Check the state that both arrays report while hosts and operator are idle.

        Returns the violation, or "". Withdrawals that a shim still owes stay pending. ``armed`` is None if unknown.
        Raises TooUncertain.
        """
        if not self._explained:
            return ""
        self._tail.append(f"settled: owner {owner}, armed {armed}")
        fitting = (w for w in self._reachable() if w.owner == owner and armed in (None, w.armed))
        left = {_World(owner, world.armed, _still_owed(world)) for world in fitting}
        return self._keep(left, f"the arrays say that {owner or 'nobody'} is the owner")

    def _keep(self, worlds: set[_World], what: str) -> str:
        if worlds:
            self._worlds = worlds
            return ""
        self._explained = False
        possible = {f"owner {world.owner}, {'armed' if world.armed else 'not armed'}" for world in self._reachable()}
        return f"{what}, but: {'; or '.join(sorted(possible))}. Before: " + ", ".join(self._tail)

    def _reachable(self) -> set[_World]:
        seen = set(self._worlds)
        stack = list(seen)
        while stack:
            for world in stack.pop().steps(self._in_flight):
                if world not in seen:
                    seen.add(world)
                    stack.append(world)
                    if len(seen) > _WORLDS_MAX:
                        raise TooUncertain(f"more than {_WORLDS_MAX} states of the quorum pair are possible")
        return seen


def _without(world: _World, pending: _Pending) -> _World:
    return _World(world.owner, world.armed, world.pending - {pending})


def _owed(number: int, who: str) -> _Pending:
    return _Pending(number, Request.RELEASE, who)


def _still_owed(world: _World) -> frozenset[_Pending]:
    claims = (Request.RESERVE, Request.RELEASE)
    open_ones = (p for p in world.pending if p.request in claims and p.stage is not _Stage.WITHDRAWN)
    return frozenset(
        _owed(p.number, p.who) for p in open_ones if (p.request, p.stage) != (Request.RELEASE, _Stage.DONE)
    )


def _forget_releases(world: _World, who: str, before: int) -> _World:
    """Drop the host's earlier pending releases, which a new RESERVE from the same I_T nexus supersedes."""
    remaining = (p for p in world.pending if p.request is not Request.RELEASE or p.who != who or p.number >= before)
    return _World(world.owner, world.armed, frozenset(remaining))
