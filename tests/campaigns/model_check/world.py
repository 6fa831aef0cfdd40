"""The system model: two arrays, their link, the hosts with their shims, and the events enabled in each state.

The link behaves like TCP: frames arrive in order and at most once. Either end may detect a connection loss first, while
frames that it has already sent still reach the other end.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from storage_model.nexus import ITNexus
from storage_model.pair.record import Restart
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.pair_cdb import PairControlOut, PairOption, PairOut
from storage_model.standards.scsi_task import ScsiStatus
from tests.campaigns.model_check.array_machine import (
    LINK,
    SERIALS,
    ArrayMachine,
    Command,
    DiskImage,
    Output,
    View,
    is_host,
)
from tests.campaigns.model_check.array_ports import BLOCK
from tests.campaigns.model_check.automaton import Automaton
from tests.campaigns.model_check.host_machine import Dropped, HostMachine, HostOutput, HostView, ReserveResult
from tests.campaigns.model_check.scope import BUDGET_INDEX, Scope
from tests.campaigns.model_check.state import Host, State
from tests.support.cdbs import RELEASE_6, RESERVE_6, write_cdb

HELLO = b"HELLO"
FIN = b"FIN"
OPERATOR = 99
"""The host number of the operator's pairvol session, at either array."""

EARLY_TURNS = 4
"""An early input arrives after 0 to 3 iterations of the array's loop."""
_INPUTS = frozenset({"deliver", "saved", "command", "reserve", "release", "write", "reset", "time_out", "operate"})

type Event = tuple[Any, ...]
_RESERVE = Command("RESERVE", 0, RESERVE_6)
_RELEASE = Command("RELEASE", 0, RELEASE_6)
_WRITE_CDB = write_cdb(0)
_OPERATIONS = {
    "split": ("splits", PairControlOut(PairOut.SPLIT)),
    "resync": ("resyncs", PairControlOut(PairOut.RESYNC)),
    "swap": ("swaps", PairControlOut(PairOut.SWAP_RESYNC)),
    "takeover": ("takeovers", PairControlOut(PairOut.TAKEOVER)),
    "opening": ("openings", PairControlOut(PairOut.TAKEOVER)),
    "recover": ("recovers", PairControlOut(PairOut.RESYNC, PairOption.GOOD_P_VOL)),
    "delete": ("deletes", PairControlOut(PairOut.DELETE)),
    "forced delete": ("forced_deletes", PairControlOut(PairOut.DELETE, PairOption.FORCE)),
    "split of one": ("strays", PairControlOut(PairOut.SPLIT)),
    "resync of one": ("strays", PairControlOut(PairOut.RESYNC)),
}
"""Operator commands by name, as (budget kind, command). Those ending in "of one" address only the second pair."""

_ROLES = {"takeover": PairRole.S_VOL, "opening": PairRole.P_VOL}
"""Operations that are explored only at a replica with the given role."""


class InvariantViolated(Exception):
    """An invariant is violated."""


class World:
    """The transition function of the system. ``outputs`` collects the outputs of the last step for the trace."""

    def __init__(self, scope: Scope) -> None:
        self.scope = scope
        self.arrays = tuple(self._array(site) for site in (0, 1))
        self.shims = tuple(self._shim(host) for host in scope.hosts)
        self.outputs: list[tuple[str, Any]] = []
        self._turns: int | None = None

    def _array(self, site: int) -> Automaton[DiskImage, Output, View]:
        hosts = (*(host for host in self.scope.hosts if self.scope.sites[host] == site), OPERATOR)
        fence = self.scope.fence
        grouped = self.scope.grouped
        recovers = self.scope.recovers
        return Automaton(lambda image: ArrayMachine(site, image, hosts, fence, grouped, recovers=recovers))

    def _shim(self, host: int) -> Automaton[int, HostOutput, HostView]:
        return Automaton(lambda site: HostMachine(host, site))

    def first(self) -> State:
        """Return the initial state: both arrays started and connected, with nothing in flight."""
        arrays = tuple(self.arrays[site].start(self.scope.image(site)) for site in (0, 1))
        hosts = tuple(Host(self.shims[host].start(self.scope.sites[host])) for host in self.scope.hosts)
        state = State((arrays[0], arrays[1]), ((), ()), (False, False), hosts, self.scope.budget.counts())
        state = self.step(state, ("connect",))
        while any(state.frames) or any(self.view(state, site).pending_save for site in (0, 1)):
            state = self.step(state, next(iter(self._of_arrays(state))))
        return state

    def close(self) -> None:
        """Discard all cached machines."""
        for array in self.arrays:
            array.close()
        for shim in self.shims:
            shim.close()

    def view(self, state: State, site: int) -> View:
        return self.arrays[site].views[state.arrays[site]]

    def shim_view(self, state: State, host: int) -> HostView:
        return self.shims[host].views[state.hosts[host].shim]

    # --------------------------------------------------------------------------------------------------- enabled events

    def events(self, state: State) -> Iterator[Event]:
        """Yield all enabled events in a deterministic order."""
        early = state.budget[BUDGET_INDEX["early"]]
        for event in self._all_events(state):
            yield event
            if early and event[0] in _INPUTS:
                yield from (("early", turns, event) for turns in range(EARLY_TURNS))

    def _all_events(self, state: State) -> Iterator[Event]:
        yield from self._of_arrays(state)
        for host in self.scope.hosts:
            yield from self._of_host(state, host)
        left = state.budget
        for site in (0, 1):
            view = self.view(state, site)
            if left[BUDGET_INDEX["crashes"]] and not view.noting_loss:
                for durable in (False, True) if view.pending_save is not None else (False,):
                    yield from (("crash", site, durable, kept) for kept in self._kept(state, site))
            if left[BUDGET_INDEX["remounts"]] and site == self.scope.remounted and _is_in_sync(view):
                yield from (("remount", site, kept) for kept in self._kept(state, site))
            if left[BUDGET_INDEX["restores"]]:
                yield from (("restore", site, kept) for kept in self._kept(state, site))
            if left[BUDGET_INDEX["losses"]]:
                yield ("lose", site)
            if left[BUDGET_INDEX["timeouts"]]:
                yield from (("time_out", site, number) for number in range(view.waiting))
            for name, (kind, _) in _OPERATIONS.items():
                if not left[BUDGET_INDEX[kind]] or OPERATOR in view.busy or view.starting:
                    continue
                if view.role is _ROLES.get(name, view.role):
                    yield ("operate", name, site)

    def _of_arrays(self, state: State) -> Iterator[Event]:
        views = self.view(state, 0), self.view(state, 1)
        for site in (0, 1):
            if state.frames[site]:
                yield ("deliver", site)
            if not views[site].resting:
                yield ("rest", site)
            if views[site].pending_save is not None:
                yield ("saved", site)
        if not any(state.ends):
            if not any(view.losing or view.starting for view in views):
                yield ("connect",)
        elif state.budget[BUDGET_INDEX["cuts"]] and all(state.ends):
            for site in (0, 1):
                yield from (("cut", site, kept) for kept in self._kept(state, site))

    def _kept(self, state: State, site: int) -> range:
        """Return the possible numbers of this site's in-flight frames that still arrive if it disconnects now."""
        return range(len(state.frames[1 - site]) + 1) if all(state.ends) else range(1)

    def _of_host(self, state: State, number: int) -> Iterator[Event]:
        host = state.hosts[number]
        view = self.shim_view(state, number)
        left = state.budget
        site = self.scope.sites[number]
        array = self.view(state, site)
        starting = array.starting
        if host.commands and not starting:
            yield ("command", number)
        if host.answers:
            yield ("answer", number)
        if view.timers:
            yield ("timer", number)
        if view.asking and left[BUDGET_INDEX["late"]]:
            yield ("late", number)
        if left[BUDGET_INDEX["deaths"]] and (view.arbitrating or host.does) and "gone" not in host.commands:
            yield ("die", number)
        if host.does == "RESERVE" and view.arbitrating and left[BUDGET_INDEX["abandoned"]]:
            yield ("abandon", number)
        if not host.does and "gone" not in host.commands and not starting:
            if left[BUDGET_INDEX["reserves"]] and host.reserves < self.scope.own_reserves:
                yield ("reserve", number)
            if left[BUDGET_INDEX["releases"]] and host.heard == "GOOD":
                yield ("release", number)
            # A restored array learns of its rollback only from the peer; writes accepted before that would be lost.
            if left[BUDGET_INDEX["writes"]] and (state.restored != site or array.image.noticed):
                yield ("write", number)
            if left[BUDGET_INDEX["resets"]]:
                yield ("reset", number)

    # --------------------------------------------------------------------------------------------------------- one step

    def step(self, state: State, event: Event) -> State:
        """Return the state after ``event``. Raise ``InvariantViolated`` on a violation."""
        self.outputs = []
        name, *arguments = event
        after: State = getattr(self, "_" + name)(state, *arguments)
        return after

    def _early(self, state: State, turns: int, event: Event) -> State:
        self._turns = turns
        try:
            return self.step(self._spend(state, "early"), event)
        finally:
            self._turns = None

    def _rest(self, state: State, site: int) -> State:
        return self._array_step(state, site, ("rest",))

    def _spend(self, state: State, kind: str) -> State:
        index = BUDGET_INDEX[kind]
        budget = state.budget
        return state._replace(budget=(*budget[:index], budget[index] - 1, *budget[index + 1 :]))

    def _connect(self, state: State) -> State:
        return state._replace(frames=((HELLO,), (HELLO,)), ends=(True, True))

    def _deliver(self, state: State, site: int) -> State:
        message = state.frames[site][0]
        state = state.with_frames(site, state.frames[site][1:])
        if message == HELLO:
            news = state.restored >= 0 and not self.view(state, site).image.noticed
            return self._array_step(state, site, ("link_opened", *([SERIALS[state.restored]] if news else [])))
        if message != FIN:
            return self._array_step(state, site, ("frame", message))
        return self._lose_end(state, site)

    def _lose_end(self, state: State, site: int) -> State:
        state = state.with_frames(site, ())._replace(ends=_put(state.ends, site, False))
        return self._array_step(state, site, ("link_lost",)) if self.view(state, site).link_up else state

    def _cut(self, state: State, site: int, kept: int) -> State:
        state = self._spend(state, "cuts")
        return self._lose_end(self._hang_up(state, site, kept), site)

    def _hang_up(self, state: State, site: int, kept: int) -> State:
        """Close this site's end of the link. The peer receives ``kept`` more frames and then FIN."""
        other = 1 - site
        if state.ends[other]:
            frames = state.frames[other]
            in_flight = frames if FIN in frames else (*frames[:kept], FIN)
            state = state.with_frames(other, in_flight)
        return state

    def _crash(self, state: State, site: int, durable: bool, kept: int) -> State:
        state = self._hang_up(self._spend(state, "crashes"), site, kept)
        view = self.view(state, site)
        image = view.image
        if durable:
            assert view.pending_save is not None
            image = view.pending_save

        # Only the automatic resync ends the doubt of an unclean stop. The other scopes explore the suspended pair.
        restart = Restart.UNCLEAN_STOP if self.scope.has_auto_resync else Restart.RESTARTED
        return self._start_again(state, site, replace(image, restart=restart))

    def _remount(self, state: State, site: int, kept: int) -> State:
        state = self._hang_up(self._spend(state, "remounts"), site, kept)
        return self._start_again(state, site, self.view(state, site).image.drop_caches(Restart.UNCLEAN_STOP))

    def _restore(self, state: State, site: int, kept: int) -> State:
        state = self._hang_up(self._spend(state, "restores"), site, kept)
        return self._start_again(state._replace(restored=site), site, self.scope.image(site))

    def _lose(self, state: State, site: int) -> State:
        return self._array_step(self._spend(state, "losses"), site, ("disk_fails",))

    def _start_again(self, state: State, site: int, image: DiskImage) -> State:
        self.outputs.append(("crashed", image.record))
        arrays = _put(state.arrays, site, self.arrays[site].start(image))
        state = state._replace(arrays=arrays, ends=_put(state.ends, site, False), frames=_put(state.frames, site, ()))
        for number in self.scope.hosts:
            if self.scope.sites[number] == site:
                state = self._session_lost(state, number)
        return state

    def _session_lost(self, state: State, number: int) -> State:
        host = state.hosts[number]
        heard = "" if host.does else host.heard  # the array remembers rejections, but a pending RELEASE is lost
        if host.does != "RESERVE" or not self.shim_view(state, number).arbitrating:
            # The pending command gets no response. The host sees its session end and may send another.
            host = host._replace(does="", earlier=(), writing=0)
        else:
            state = self._shim_step(state.with_host(number, host), number, ("abandoned",))
            host = state.hosts[number]._replace(does="")
        host = host._replace(commands=(), answers=(), heard=heard)
        return self._shim_step(state.with_host(number, host), number, ("lost",))

    def _saved(self, state: State, site: int) -> State:
        return self._array_step(state, site, ("saved",))

    def _time_out(self, state: State, site: int, number: int) -> State:
        return self._array_step(self._spend(state, "timeouts"), site, ("time_out", number))

    def _operate(self, state: State, name: str, site: int) -> State:
        kind, asked = _OPERATIONS[name]
        one = kind == "strays"
        if self.scope.grouped and not one and self.names_group(name):
            asked = replace(asked, options=asked.options | PairOption.GROUP)
        command = Command(name.upper(), 0, asked.encode(), lun=int(one))
        return self._array_step(self._spend(state, kind), site, ("command", OPERATOR, command))

    def names_group(self, operation: str) -> bool:
        """Return True if the operator addresses ``operation`` to the consistency group, not to its first pair."""
        return True

    # ----------------------------------------------------------------------------------------------------- host actions

    def _host(self, state: State, number: int, **changes: Any) -> State:
        return state.with_host(number, state.hosts[number]._replace(**changes))

    def _asks(self, state: State, number: int, kind: str, command: Command) -> State:
        state = self._host(self._spend(state, kind), number, does=command.what)
        site = self.scope.sites[number]
        before = self.view(state, site)
        state = self._array_step(state, site, ("command", number, command))
        if command.what == "WRITE" and before.idle and is_host(before.owner, number, site):
            self._check_let_in(number, site, before.holder)
        return state

    def _check_let_in(self, number: int, site: int, holder: ITNexus | None) -> None:
        """Check that an idle array did not reject its owner's write, whichever login the owner used."""
        if holder is not None and not is_host(holder, number, site):
            return
        for output in (outputs[1] for kind, outputs in self.outputs if kind == "array"):
            if output.to == number and output.data[1] == ScsiStatus.RESERVATION_CONFLICT:
                raise InvariantViolated(f"owner: host {number + 1} owns the volume but its write was rejected")

    def _reserve(self, state: State, number: int) -> State:
        return self._send_reserve(state, number, _RESERVE)

    def _send_reserve(self, state: State, number: int, command: Command) -> State:
        state = self._host(state, number, reserves=state.hosts[number].reserves + 1, heard="")
        return self._asks(state, number, "reserves", command)

    def _release(self, state: State, number: int) -> State:
        return self._asks(self._host(state, number, heard="RELEASE"), number, "releases", _RELEASE)

    def _write(self, state: State, number: int) -> State:
        value = state.written + 1
        in_flight = {host.writing for host in state.hosts if host.writing}
        earlier = tuple(other for other in state.possible if other not in in_flight)
        state = self._host(state, number, writing=value, earlier=earlier)
        state = state._replace(written=value, possible=(*state.possible, value))
        return self._asks(state, number, "writes", Command("WRITE", 0, _WRITE_CDB, bytes([value]) * BLOCK))

    def _reset(self, state: State, number: int) -> State:
        state = self._host(self._spend(state, "resets"), number, does="LUN RESET")
        return self._array_step(state, self.scope.sites[number], ("reset", number))

    def _abandon(self, state: State, number: int) -> State:
        state = self._host(self._spend(state, "abandoned"), number, does="", heard="")
        return self._shim_step(state, number, ("abandoned",))

    def _die(self, state: State, number: int) -> State:
        host = state.hosts[number]
        shim = self.shims[number].start(self.scope.sites[number])
        gone = Host(shim, (*host.commands, "gone"), reserves=host.reserves)
        return self._spend(state, "deaths").with_host(number, gone)

    def _command(self, state: State, number: int) -> State:
        host = state.hosts[number]
        command = host.commands[0]
        state = state.with_host(number, host.with_commands(host.commands[1:]))
        step = (command, number) if isinstance(command, str) else ("command", number, command)
        return self._array_step(state, self.scope.sites[number], step)

    def _answer(self, state: State, number: int) -> State:
        host = state.hosts[number]
        state = state.with_host(number, host.with_answers(host.answers[1:]))
        return self._shim_step(state, number, ("answer", host.answers[0]))

    def _late(self, state: State, number: int) -> State:
        return self._shim_step(self._spend(state, "late"), number, ("timeout",))

    def _timer(self, state: State, number: int) -> State:
        return self._shim_step(state, number, ("timer",))

    # -------------------------------------------------------------------------------------------------- machine outputs

    def _array_step(self, state: State, site: int, step: Event) -> State:
        if self._turns is not None:
            step = "early", self._turns, *step
        after, outputs = self.arrays[site].step(state.arrays[site], step)
        state = state.with_arrays((state.arrays[0], after) if site else (after, state.arrays[1]))
        for output in outputs:
            self.outputs.append(("array", (site, output)))
            if output.to == LINK:
                if output.sent_epoch > output.durable_epoch:
                    raise InvariantViolated(
                        f"I1: array {'AB'[site]} sends epoch {output.sent_epoch}, which is not durable there"
                    )
                other = 1 - site
                if all(state.ends) and FIN not in state.frames[other]:
                    state = state.with_frames(other, (*state.frames[other], output.data))
            elif output.to != OPERATOR:
                state = self._heard(state, output)
        return state

    def _heard(self, state: State, output: Output) -> State:
        number = output.to
        status = output.data[1]
        host = state.hosts[number]
        if "gone" in host.commands:
            return state
        if output.data[0]:
            if "relogin" in host.commands:
                return state
            return state.with_host(number, host.with_answers((*host.answers, output.data)))
        if host.does != output.what:
            return state
        if output.what == "RESERVE" and status == ScsiStatus.GOOD:
            login = dict(self.view(state, self.scope.sites[number]).logins)[number]
            return self._shim_step(state, number, ("granted", login))
        if output.what == "RESERVE" and status == ScsiStatus.BUSY:
            return self._host(state, number, does="")  # its previous session is still ending; it may retry
        if output.what == "RESERVE":
            return self._host(state, number, does="", heard="CONFLICT")
        if output.what == "WRITE":
            state = self._wrote(state, host, status)
        return self._host(state, number, does="", writing=0, earlier=())

    def _wrote(self, state: State, host: Host, status: int) -> State:
        if status == ScsiStatus.GOOD:
            possible = tuple(value for value in state.possible if value not in host.earlier)
        elif status in (ScsiStatus.RESERVATION_CONFLICT, ScsiStatus.BUSY):
            possible = tuple(value for value in state.possible if value != host.writing)
        else:
            return state  # the write may or may not have been applied
        return state._replace(possible=possible)

    def _shim_step(self, state: State, number: int, step: Event) -> State:
        host = state.hosts[number]
        after, outputs = self.shims[number].step(host.shim, step)
        state = state.with_host(number, Host(after, *host[1:]))
        for output in outputs:
            self.outputs.append(("shim", (number, output)))
            if isinstance(output, Command):
                host = state.hosts[number]
                state = state.with_host(number, host.with_commands((*host.commands, output)))
            elif isinstance(output, Dropped):
                commands = state.hosts[number].commands
                state = self._host(state, number, commands=(*commands, "relogin"), answers=())
            else:
                state = self._record_result(state, number, output)
        return state

    def _record_result(self, state: State, number: int, result: ReserveResult) -> State:
        state = self._host(state, number, does="", heard="GOOD" if result.won else "CONFLICT")
        site = self.scope.sites[number]
        holder = self.view(state, site).holder
        if result.won:
            if not is_host(holder, number, site) and not (self.scope.budget.resets or self.scope.has_challenges):
                raise InvariantViolated(f"loser: host {number + 1} got GOOD, but its reservation is gone")
            for epoch, other in state.good:
                if epoch == result.epoch and other != number:
                    raise InvariantViolated(f"I3: hosts {other + 1} and {number + 1} both got GOOD for epoch {epoch}")
            if (result.epoch, number) not in state.good:
                state = state._replace(good=tuple(sorted((*state.good, (result.epoch, number)))))
        elif result.given_back and is_host(holder, number, site):
            raise InvariantViolated(
                f"loser: host {number + 1} got RESERVATION CONFLICT but still holds the reservation"
            )
        return state


def _is_in_sync(view: View) -> bool:
    """Return True unless the array has a P-VOL that may be the only replica with a cached write."""
    record = view.records[0]
    return view.role is PairRole.S_VOL or record.state is PairState.PAIR or record.restart is Restart.UNCLEAN_STOP


def _put(values: tuple[Any, ...], index: int, value: Any) -> Any:
    return (*values[:index], value, *values[index + 1 :])
