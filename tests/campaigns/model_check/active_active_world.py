"""The system model for an active/active pair: hosts at both arrays use one block, and a witness holds registers.

A witness request may be executed late, answered late, or time out with an unknown result. It may still reach the
witness after its array has timed out or crashed.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

from initiator_shim.named_commands import build_command
from storage_model.pair.record import Restart
from storage_model.protocol.link_frames import FrameType
from storage_model.standards.scsi_sense import SenseKey, decode_sense
from storage_model.standards.scsi_task import ScsiStatus
from target.replication.witness.store import GuardedResult
from target.scsi.unit.task import OUTCOME_UNKNOWN
from tests.campaigns.model_check.active_active_array import WITNESS, ActiveActiveArray, Kind
from tests.campaigns.model_check.array_machine import SERIALS, ActiveActiveView, Command, DiskImage, Output, View
from tests.campaigns.model_check.array_ports import BLOCK
from tests.campaigns.model_check.automaton import Automaton
from tests.campaigns.model_check.history import COMPARE, GOOD, MISCOMPARE, READ, WRITE, Histories, Operation
from tests.campaigns.model_check.marked_array import MARK, WITNESS_PUT, MarkedArray
from tests.campaigns.model_check.outlook import LastingFaults, LivenessChecker
from tests.campaigns.model_check.ownership import ClusterState, Ownership
from tests.campaigns.model_check.scope import BUDGET_INDEX
from tests.campaigns.model_check.state import Host, Messages, State
from tests.campaigns.model_check.wording import decoded
from tests.campaigns.model_check.world import FIN, HELLO, OPERATOR, Event, InvariantViolated, World
from tests.support.cdbs import read_cdb, write_cdb
from tests.support.witness_stores import FORGED

type Names = tuple[tuple[str, str], ...]
"""The contents of the witness, as sorted (key, value) pairs."""


class Request(NamedTuple):
    """An array's request to the witness. ``answer``, if set, is the reply in flight."""

    register: str
    serial: str
    guard: str = ""
    expected: str = ""
    """The value that the key ``guard`` must have; "" if it must be absent."""
    answer: GuardedResult | None = None


class ActiveActiveState(NamedTuple):
    """The additional state of an active/active system.

    ``names`` holds the contents of the witness, and ``late`` the requests that their arrays no longer wait for.
    """

    names: Names = ()
    requests: tuple[Request | None, Request | None] = (None, None)
    late: tuple[Request, ...] = ()
    reached: tuple[bool, bool] = (True, True)
    history: int = 0
    paused: tuple[int, ...] = ()
    """The sites whose arrays are paused."""
    in_line: tuple[Messages, Messages] = ((), ())
    """Forwarded frames for A and for B that are still held in the sender's queue."""
    faults: int = 0
    """Faults since the system was last healthy: 0, 1, or 2 for more than one."""
    is_forced: bool = False
    """Whether an operator has sent a forced command."""
    is_warned: bool = False
    """Whether an operator has forced a takeover of a replica that may be stale, which may fork the history."""
    detours: tuple[tuple[int, int], ...] = ()
    """(timed-out write, its retry) by write number. The retry is 0 until it has been sent."""
    ownership: Ownership = Ownership()
    cluster: ClusterState = ClusterState()
    unaware: int = -1
    """The site of a winner that has not polled the witness since that lost its registers, or -1."""


_READ_CDB = read_cdb(0)
_WRITE_CDB = write_cdb(0)
_COMPARE_CDB = build_command("COMPARE AND WRITE", blocks=1).cdb

_IN_TURN = frozenset("deliver rest saved command answer timer arrive hear unheard heartbeat look exit".split())
_FAULTS = frozenset("bad_saves cuts crashes remounts restores darks pauses blinds forgets rewinds forgeries".split())
_OF_RECORDS = "forgets", "forgeries"
"""The faults that change the records at the witness, and whose effects an array may not have seen yet."""
_COMMANDS = frozenset("reserve write reset".split())
_OF_HOSTS = frozenset("command answer timer reserve reset write read compare".split())
_FROM_OUTSIDE = frozenset("crash remount restore dark arrive stray".split())
"""Events that can occur even while the array is paused."""
_FORWARDED = FrameType.FORWARD, FrameType.FORWARD_WRITES
_BLIND = (False, False), (False, True), (True, False)


class ActiveActiveWorld(World):
    """A ``World`` with an active/active pair, a witness and a linearizability check."""

    array_type = ActiveActiveArray

    def __init__(self, scope: Any) -> None:
        budget = scope.budget
        self._marked = any((budget.forgets, budget.restores, budget.rewinds, budget.forgeries, budget.replays))
        super().__init__(scope)
        self.histories = Histories()
        self._backup: Names = ()

    def _array(self, site: int) -> Automaton[DiskImage, Output, View]:
        hosts = (*(host for host in self.scope.hosts if self.scope.sites[host] == site), OPERATOR)
        scope = self.scope
        budget = self.scope.budget
        kind = Kind(
            bool(budget.reserves),
            plain=scope.plain,
            marked=self._marked,
            leased=bool(budget.pings),
            slow=scope.slow,
            congested=scope.congested,
            grouped=scope.grouped,
        )
        make = MarkedArray if self._marked else self.array_type
        return Automaton(lambda image: make(site, image, hosts, kind))

    def first(self) -> State:
        """Return the initial state: connected and mirroring, with an arbiter, after the fault ``scope.before``."""
        arrays = tuple(self.arrays[site].start(self.scope.image(site)) for site in (0, 1))
        hosts = tuple(Host(self.shims[host].start(self.scope.sites[host])) for host in self.scope.hosts)
        state = State(
            (arrays[0], arrays[1]),
            ((), ()),
            (False, False),
            hosts,
            self.scope.budget.counts(),
            beyond=ActiveActiveState(),
        )
        outlook = LivenessChecker(self)
        state = outlook.end(state, LastingFaults())
        if self.scope.before == "blind":
            state = outlook.end(state, LastingFaults(blind=True))
        elif self.scope.before == "cut":
            state = outlook.end(outlook.end(self._cut(state, 0, 0), LastingFaults(cut=True)), LastingFaults())
        elif self.scope.before == "split":
            state = outlook.end(self._operate(state, "split", 0), LastingFaults())
        self._backup = state.beyond.names
        if self.scope.budget.forgets:  # advance both witness counters past the backup, as regular polls do
            state = outlook.end(self._look(self._look(state, 0), 1), LastingFaults())
        return state._replace(budget=self.scope.budget.counts(), beyond=ActiveActiveState(state.beyond.names))

    def active_active_view(self, state: State, site: int) -> ActiveActiveView:
        active_active_view = self.view(state, site).active_active
        assert active_active_view is not None
        return active_active_view

    # --------------------------------------------------------------------------------------------------- enabled events

    def _all_events(self, state: State) -> Iterator[Event]:
        if not self.scope.in_turn:
            yield from self._of_all(state)
            return
        paused = state.beyond.paused
        due: Event | None = None
        for event in self._of_all(state):
            if self.site_of(event) in paused and event[0] not in _FROM_OUTSIDE:
                continue
            if event[0] in _IN_TURN and not (event[0] == "unheard" and state.beyond.reached[event[1]]):
                due = due or event
            elif event[0] != "tick":
                yield event
        if due is not None:
            yield due
        else:
            yield from (event for event in self._ticks(state) if event[1] not in paused)
        yield from (("wake", site) for site in paused)
        if state.budget[BUDGET_INDEX["pauses"]]:
            yield from (("pause", site) for site in (0, 1))

    def site_of(self, event: Event) -> int:
        """Return the site of the array that the event concerns, or -1 for none."""
        if event[0] in _OF_HOSTS:
            return self.scope.sites[event[1]]
        if event[0] == "operate":
            return int(event[2])
        return event[1] if len(event) > 1 and isinstance(event[1], int) else -1

    def _ticks(self, state: State) -> Iterator[Event]:
        for site in (0, 1):
            yield from (("tick", site, number) for number in range(self.active_active_view(state, site).ticks))

    def _of_all(self, state: State) -> Iterator[Event]:
        yield from super()._all_events(state)
        yield from self._ticks(state)
        yield from self._of_witness(state)
        yield from self._in_line(state)
        if self.has_granted_lease(state):
            yield ("clocks",)
        if state.budget[BUDGET_INDEX["pings"]] and all(state.ends):
            yield from (("ping", site) for site in (0, 1))
        if state.budget[BUDGET_INDEX["holds"]]:
            yield from (("wait", site) for site in (0, 1) if _forwarded(state.frames[site]) is not None)
        is_whole = all(self.active_active_view(state, site).whole for site in (0, 1))
        if state.budget[BUDGET_INDEX["flushes"]] and is_whole:
            yield from (("flush", site) for site in (0, 1))
        if state.budget[BUDGET_INDEX["darks"]] and is_whole:
            yield from (("dark", site, kept) for site in (0, 1) for kept in self._kept(state, site))

    def has_granted_lease(self, state: State) -> bool:
        """Return True while a lease grant is outstanding, so that advancing the clocks has an effect."""
        return any(self.active_active_view(state, site).has_granted_lease for site in (0, 1))

    def _in_line(self, state: State) -> Iterator[Event]:
        return (("leave", site) for site in (0, 1) if state.beyond.in_line[site])

    def _of_witness(self, state: State) -> Iterator[Event]:
        beyond: ActiveActiveState = state.beyond
        for site, request in enumerate(beyond.requests):
            active_active_view = self.active_active_view(state, site)
            if active_active_view.news:
                yield ("heartbeat", site)
            # The timing assumption: a running winner polls at least once while its returning peer waits.
            is_too_early = active_active_view.awaits_winner and beyond.unaware == 1 - site
            is_due = active_active_view.looks if self._marked else active_active_view.here is not beyond.reached[site]
            if is_due and not is_too_early:
                yield ("look", site)
            if request is None:
                continue
            if request.answer:
                yield ("hear", site)
            elif beyond.reached[site]:
                yield ("arrive", site)
            if not beyond.reached[site] or state.budget[BUDGET_INDEX["unheard"]]:
                yield ("unheard", site)
        yield from (("stray", number) for number in range(len(beyond.late)))
        if not all(beyond.reached):
            yield ("reach",)
        elif state.budget[BUDGET_INDEX["blinds"]]:
            yield from (("blind", reached) for reached in _BLIND)
        if state.budget[BUDGET_INDEX["forgets"]]:
            yield ("forget",)
        if beyond.unaware >= 0:
            yield ("notice", beyond.unaware)
        yield from self._lies(state)

    def _lies(self, state: State) -> Iterator[Event]:
        views = [self.active_active_view(state, site) for site in (0, 1)]
        if any(self.view(state, site).starting or views[site].is_polling for site in (0, 1)):
            return
        if state.budget[BUDGET_INDEX["rewinds"]] and not any(state.ends):
            yield from (("rewind", site) for site in (0, 1) if views[1 - site].alone)
        if state.budget[BUDGET_INDEX["replays"]] and all(state.ends):
            yield from (("replay", site) for site in (0, 1))
        has_reconnected = all(state.ends) and not state.budget[BUDGET_INDEX["cuts"]]
        if state.budget[BUDGET_INDEX["forgeries"]] and not has_reconnected:
            for site, serial in enumerate(SERIALS):
                yield from (("forge", _mark_key(site), text) for text in ("99/9", _retirement(site)))
                yield from (("forge", key, serial) for key, _ in state.beyond.names if MARK not in key)

    def _of_host(self, state: State, number: int) -> Iterator[Event]:
        only = self.scope.only[number]
        yield from (event for event in super()._of_host(state, number) if event[0] not in _COMMANDS or event[0] == only)
        host = state.hosts[number]
        waits = host.does or "gone" in host.commands or self.view(state, self.scope.sites[number]).starting
        if not waits and only in ("read", "compare") and state.budget[BUDGET_INDEX[only + "s"]]:
            yield (only, number)
        if host.does == WRITE and state.budget[BUDGET_INDEX["detours"]]:
            yield ("detour", number)

    # --------------------------------------------------------------------------------------------------------- one step

    def _spend(self, state: State, kind: str) -> State:
        is_intact = all(state.budget[BUDGET_INDEX[each]] == getattr(self.scope.budget, each) for each in _OF_RECORDS)
        known = state.restored < 0 and is_intact
        state = super()._spend(state, kind)
        if kind not in _FAULTS:
            return state
        healthy = (
            known and all(state.beyond.reached) and all(self.active_active_view(state, site).ready for site in (0, 1))
        )
        return self._beyond(state, faults=1 if healthy else 2)

    def _wait(self, state: State, site: int) -> State:
        frames = state.frames[site]
        frame = _forwarded(frames)
        assert frame is not None
        index = frames.index(frame)
        state = self._spend(state, "holds").with_frames(site, (*frames[:index], *frames[index + 1 :]))
        return self._put_in_line(state, site, (*state.beyond.in_line[site], frame))

    def _leave(self, state: State, site: int) -> State:
        first, *rest = state.beyond.in_line[site]
        if all(state.ends) and FIN not in state.frames[site]:
            state = state.with_frames(site, (*state.frames[site], first))
        return self._put_in_line(state, site, tuple(rest))

    def _put_in_line(self, state: State, site: int, frames: Messages) -> State:
        a, b = state.beyond.in_line
        return self._beyond(state, in_line=(a, frames) if site else (frames, b))

    def _lose_end(self, state: State, site: int) -> State:
        return super()._lose_end(self._put_in_line(state, 1 - site, ()), site)

    def _pause(self, state: State, site: int) -> State:
        return self._beyond(self._spend(state, "pauses"), paused=tuple(sorted({*state.beyond.paused, site})))

    def _wake(self, state: State, site: int) -> State:
        return self._beyond(state, paused=tuple(other for other in state.beyond.paused if other != site))

    def _tick(self, state: State, site: int, number: int) -> State:
        return self._array_step(state, site, ("tick", number))

    def _heartbeat(self, state: State, site: int) -> State:
        return self._array_step(state, site, ("send_heartbeat",))

    def _ping(self, state: State, site: int) -> State:
        return self._heartbeat(self._spend(state, "pings"), site)

    def _clocks(self, state: State) -> State:
        return self._array_step(self._array_step(state, 0, ("clock",)), 1, ("clock",))

    def _look(self, state: State, site: int) -> State:
        return self._array_step(state, site, ("look", *state.beyond.names))

    def _blind(self, state: State, reached: tuple[bool, bool]) -> State:
        return self._beyond(self._spend(state, "blinds"), reached=reached)

    def _reach(self, state: State) -> State:
        return self._beyond(state, reached=(True, True))

    def _beyond(self, state: State, **changes: Any) -> State:
        return state._replace(beyond=state.beyond._replace(**changes))

    def _requests(self, state: State, site: int, request: Request | None) -> State:
        mine = request
        other = state.beyond.requests[1 - site]
        return self._beyond(state, requests=(other, mine) if site else (mine, other))

    def _forget(self, state: State) -> State:
        return self._beyond(self._spend(state, "forgets"), names=self._backup)

    def _rewind(self, state: State, site: int) -> State:
        marks = tuple(each for each in state.beyond.names if MARK in each[0])
        state = self._beyond(self._spend(state, "rewinds"), names=marks, unaware=1 - site)
        state = self._start_again(state, site, self.view(state, site).image)
        return self._beyond(state, late=())  # the witness has restarted, which has closed its connections

    def _notice(self, state: State, site: int) -> State:
        return self._look(self._beyond(state, unaware=-1), site)

    def _forge(self, state: State, key: str, text: str) -> State:
        if state.budget[BUDGET_INDEX["cuts"]]:  # a link loss at each point of the new enrolment is too many states
            state = World._spend(self, state, "cuts")
        state = self._put(self._spend(state, "forgeries"), key, FORGED + text)
        return self._look(self._look(state, 0), 1)

    def _replay(self, state: State, site: int) -> State:
        return self._look(self._put(self._spend(state, "replays"), _mark_key(site), _retirement(site)), site)

    def _put(self, state: State, key: str, value: str) -> State:
        return self._beyond(state, names=tuple(sorted((dict(state.beyond.names) | {key: value}).items())))

    def _named(self, state: State, request: Request) -> tuple[State, GuardedResult]:
        """Execute a request at the witness: set the register if it is empty and the guard matches."""
        names = dict(state.beyond.names)
        guard = names.get(request.guard, "")
        if guard == request.expected and request.register not in names:
            state = self._put(state, request.register, request.serial)
        return state, GuardedResult(guard, dict(state.beyond.names).get(request.register))

    def _arrive(self, state: State, site: int) -> State:
        request = state.beyond.requests[site]
        state, answer = self._named(state, request)
        return self._requests(state, site, request._replace(answer=answer))

    def _hear(self, state: State, site: int) -> State:
        answer = state.beyond.requests[site].answer
        return self._array_step(self._requests(state, site, None), site, ("witness_answers", answer))

    def _unheard(self, state: State, site: int) -> State:
        if state.beyond.reached[site]:
            state = self._spend(state, "unheard")
        return self._array_step(self._given_up(state, site), site, ("witness_answers", None))

    def _given_up(self, state: State, site: int) -> State:
        """Abandon the array's witness request. An undelivered request may still arrive later."""
        request = state.beyond.requests[site]
        if request is None:
            return state
        state = self._requests(state, site, None)
        if request.answer or request in state.beyond.late:
            return state
        return self._beyond(state, late=tuple(sorted((*state.beyond.late, request))))

    def _stray(self, state: State, number: int) -> State:
        late = state.beyond.late
        state, _ = self._named(state, late[number])
        return self._beyond(state, late=(*late[:number], *late[number + 1 :]))

    def _flush(self, state: State, site: int) -> State:
        return self._array_step(self._spend(state, "flushes"), site, ("flush",))

    def _dark(self, state: State, site: int, kept: int) -> State:
        state = self._hang_up(self._spend(state, "darks"), site, kept)
        return self._start_again(state, site, self.view(state, site).image.drop_caches(Restart.LOST_POWER))

    def _start_again(self, state: State, site: int, image: DiskImage) -> State:
        state = self._put_in_line(self._wake(self._given_up(state, site), site), 1 - site, ())
        return super()._start_again(self._expose(state, site), site, image)

    def _array_step(self, state: State, site: int, step: Event) -> State:
        state = super()._array_step(state, site, step)
        for each in (0, 1) if self.scope.budget.reserves else ():
            if self.active_active_view(state, each).alone:
                state = self._expose(state, 1 - each)
        return state

    def _expose(self, state: State, *sites: int) -> State:
        """Record that the hosts at ``sites`` may lose the quorum volume."""
        hosts = [host for host in self.scope.hosts if self.scope.sites[host] in sites]
        return self._beyond(state, ownership=state.beyond.ownership.expose(hosts))

    # ----------------------------------------------------------------------------------------------------- host actions

    def _reserve(self, state: State, number: int) -> State:
        return super()._reserve(self._beyond(state, ownership=state.beyond.ownership.on_sent(number)), number)

    def _reset(self, state: State, number: int) -> State:
        return super()._reset(self._expose(state, 0, 1), number)

    def _reserved(self, state: State, number: int, status: int) -> State:
        """Check the result of a RESERVE. The hosts use no shim, because it would only pass the result through."""
        ownership = state.beyond.ownership
        is_good = status == ScsiStatus.GOOD
        if is_good and (rivals := ownership.rivals(number)):
            raise InvariantViolated(f"S5: host {number + 1} got GOOD while host {min(rivals) + 1} owns the volume")
        state = self._beyond(state, ownership=ownership.on_answered(number, is_good=is_good))
        return self._host(state, number, does="", heard="GOOD" if is_good else "CONFLICT")

    def _read(self, state: State, number: int) -> State:
        return self._begins(state, number, "reads", Command(READ, 0, _READ_CDB))

    def _write(self, state: State, number: int) -> State:
        return self._begins(state, number, "writes", Command(WRITE, 0, _WRITE_CDB, bytes([state.written + 1]) * BLOCK))

    def _compare(self, state: State, number: int) -> State:
        return self._begins(
            state,
            number,
            "compares",
            Command(COMPARE, 0, _COMPARE_CDB, bytes(BLOCK) + bytes([state.written + 1]) * BLOCK),
        )

    def _detour(self, state: State, number: int) -> State:
        """Time out a host's write without informing its array, so that the write may still be applied late."""
        given_up = state.hosts[number].writing
        history = self.histories.give_up(state.beyond.history, given_up)
        detours = (*state.beyond.detours, (given_up, 0))
        state = self._beyond(self._spend(state, "detours"), history=history, detours=detours)
        state = self._host(state, number, does="nothing more", writing=0)
        state = self._array_step(state, self.scope.sites[number], ("abandon_path", number))
        for site in (0, 1):
            state = self._array_step(state, site, ("elapse",))
        return state

    def _begins(self, state: State, number: int, kind: str, command: Command) -> State:
        """Start a command. A write is identified by the unique value that it writes, a read by its host."""
        operation = Operation(-1 - number if command.what == READ else state.written + 1, command.what)
        state = self._host(state, number, writing=operation.number)
        state = state._replace(written=max(state.written, operation.number))
        detours = state.beyond.detours
        if command.what == WRITE:
            detours = tuple((given_up, again or operation.number) for given_up, again in detours)
        state = self._beyond(state, history=self.histories.begin(state.beyond.history, operation), detours=detours)
        return self._asks(state, number, kind, command)

    def _heard(self, state: State, output: Output) -> State:
        if output.to == WITNESS_PUT:
            return self._put(state, output.what, output.data.decode())
        if output.to == WITNESS:
            serial, guard, expected = output.data.decode().split("\0")
            request = Request(output.what, serial, guard, expected)
            return self._requests(state, SERIALS.index(request.serial), request)
        host = state.hosts[output.to]
        status = output.data[1]
        if output.what == "RESERVE":
            return self._reserved(state, output.to, status)
        if output.what == "LUN RESET":
            state = self._expose(state, 0, 1)
        if output.what not in (READ, WRITE, COMPARE) or host.does != output.what or "gone" in host.commands:
            return super()._heard(state, output)
        result: int | None = None
        if status == ScsiStatus.GOOD:
            result = output.data[3] if output.what == READ else GOOD
        elif status == ScsiStatus.CHECK_CONDITION and output.what == COMPARE:
            sense = decode_sense(output.data[3 : 3 + output.data[2]])
            result = MISCOMPARE if sense.sense_key == SenseKey.MISCOMPARE else None
        history = state.beyond.history
        if result is None and output.what == COMPARE and status != OUTCOME_UNKNOWN:
            after: int | None = self.histories.end(history, host.writing, None)  # the host will retry it
        elif result is None:
            after = self.histories.give_up(history, host.writing)
        else:
            for given_up, again in state.beyond.detours:
                if again == host.writing:
                    history = self.histories.forget(history, given_up)
            after = self.histories.end(history, host.writing, result)
        if after is None:
            raise InvariantViolated(
                f"S2: host {output.to + 1}'s {output.what} returned {result}, which is not linearizable"
            )
        return self._host(self._beyond(state, history=after), output.to, does="", writing=0)

    def _session_lost(self, state: State, number: int) -> State:
        host = state.hosts[number]
        if host.writing:
            state = self._beyond(state, history=self.histories.give_up(state.beyond.history, host.writing))
        return super()._session_lost(state, number)

    def periodic_events(self, state: State, lasting: LastingFaults) -> Iterator[Event]:
        """Yield the events that recur for ever, apart from waking array tasks. A fair run has each once per round."""
        yield from ()

    def spontaneous_events(self, state: State) -> Iterator[Event]:
        """Yield the events that occur by themselves, which excludes faults, new commands and waking array tasks."""
        yield from (event for event in self._of_arrays(state) if event[0] != "cut")
        spontaneous = "heartbeat", "look", "notice", "arrive", "hear"
        yield from (event for event in self._of_witness(state) if event[0] in spontaneous)
        yield from self._in_line(state)
        for host in self.scope.hosts:
            yield from (each for each in super()._of_host(state, host) if each[0] in ("command", "answer", "timer"))


def _mark_key(site: int) -> str:
    return f"pairvol{MARK}{SERIALS[site]}"


def _retirement(site: int) -> str:
    return f"retired by {SERIALS[1 - site]}"


def _forwarded(frames: Messages) -> bytes | None:
    """Return the first frame that carries a forwarded host command, or None."""
    return next((each for each in frames if each not in (HELLO, FIN) and decoded(each).type in _FORWARDED), None)
