"""The system model and the invariants A1 to A7 for an active/passive quorum disk that arms itself.

The rules are restated from the outside, as the time since a *cause*: a reset, a restart, or the end of the owner's
session. A cause at the S-VOL's array takes an unknown time to reach the leader, so that time has two bounds.
The *silence* is the time since a paced renewal. Once it is long enough, any cause counts as expired.
No operator splits the pair in these scopes.
"""

from collections.abc import Iterator
from typing import NamedTuple

from storage_model.pair.record import Owner
from storage_model.pair.states import PairRole, PairState
from storage_model.protocol.paced_reserve import PACED_RESERVE_6
from storage_model.standards.scsi_task import ScsiStatus
from tests.campaigns.model_check.arming_array import DEFENCE_TICKS, OBSERVER, ArmingArray
from tests.campaigns.model_check.array_machine import SERIALS, ArmingView, Command, DiskImage, Output, View, is_host
from tests.campaigns.model_check.automaton import Automaton
from tests.campaigns.model_check.state import State
from tests.campaigns.model_check.world import OPERATOR, Event, InvariantViolated, World

_DELIVERIES = frozenset({"deliver", "saved", "command", "answer", "timer", "connect"})
_PACED_RESERVE = Command("RESERVE", 0, PACED_RESERVE_6)


class Challenge(NamedTuple):
    """Ghost state: the age in ticks of the oldest cause that the owner has not answered, or None without one."""

    at_most: int | None = None
    """The upper bound. The disk may be armed once it reaches ``DEFENCE_TICKS``."""
    at_least: int | None = None
    """The lower bound. The disk must be armed once it reaches ``DEFENCE_TICKS``."""
    is_in_transit: bool = False
    """True while a cause at the S-VOL's array may not have reached the leader."""
    has_overtaken_reserve: bool = False
    """True if a cause may have reached the leader after the owner's latest RESERVE, which then is no defence."""
    is_paced: bool = False
    """True if the owner's latest RESERVE was paced."""
    silence: int | None = None
    """The age of the owner's paced renewal. None once another RESERVE or a new epoch has followed it."""

    def after_tick(self) -> Challenge:
        at_least = self.at_least if self.is_in_transit else _increment(self.at_least)
        return self._replace(at_most=_increment(self.at_most), at_least=at_least, silence=_increment(self.silence))


def _increment(age: int | None) -> int | None:
    return None if age is None else min(age + 1, DEFENCE_TICKS)


class ArmingWorld(World):
    """A ``World`` with a clock, which can advance between any two events."""

    def _array(self, site: int) -> Automaton[DiskImage, Output, View]:
        hosts = (*(host for host in self.scope.hosts if self.scope.sites[host] == site), OPERATOR)
        return Automaton(lambda image: ArmingArray(site, image, hosts, self.scope))

    def first(self) -> State:
        """Return the initial state. An owner in PAIR has answered the challenge from the start of the arrays."""
        state = start = super().first()
        if self.scope.owner is None or self.scope.state is not PairState.PAIR:
            return state._replace(beyond=Challenge(at_most=0))
        event: Event | None = ("pace" if self.scope.is_paced else "reserve", self.scope.owner)
        while event is not None:
            state = self.step(state, event)
            event = self._next_delivery(state)
        challenge = Challenge(is_paced=True, silence=0) if self.scope.is_paced else Challenge()
        return self._host(state, self.scope.owner, reserves=0)._replace(budget=start.budget, beyond=challenge)

    def _next_delivery(self, state: State) -> Event | None:
        return next((event for event in super()._all_events(state) if event[0] in _DELIVERIES), None)

    def _all_events(self, state: State) -> Iterator[Event]:
        due = self._next_delivery(state)
        for event in super()._all_events(state):
            if not self.scope.in_turn or event[0] not in _DELIVERIES or event == due:
                yield event
        yield ("clocks",)

    def _of_host(self, state: State, number: int) -> Iterator[Event]:
        for event in super()._of_host(state, number):
            if not self.scope.only or event[0] in _DELIVERIES or event[0] == self.scope.only[number]:
                yield event
                if self.scope.is_paced and event == ("reserve", self.scope.owner):
                    yield ("pace", number)

    def _pace(self, state: State, number: int) -> State:
        return self._send_reserve(state, number, _PACED_RESERVE)

    def _clocks(self, state: State) -> State:
        for site in (0, 1):
            state = self._array_step(state, site, ("tick",))
        return state._replace(beyond=state.beyond.after_tick())

    def step(self, state: State, event: Event) -> State:
        after = super().step(state, event)
        if state.beyond is None:
            return after  # the initial state is being built
        after = after._replace(beyond=self._track(state, event, after))
        after = after._replace(beyond=self._track_silence(state, event, after))
        for site in (0, 1):
            self._check_split(state, after, site)
        for site, output in self._list_array_outputs():
            self._check_answer(state, after, site, output)
        if self._is_quiet(after) and not any(host.does or host.commands for host in after.hosts):
            self._check_armed(after)
        return after

    def _heard(self, state: State, output: Output) -> State:
        return state if output.to == OBSERVER else super()._heard(state, output)

    def _list_array_outputs(self) -> list[tuple[int, Output]]:
        return [entry for kind, entry in self.outputs if kind == "array"]

    # Ghost state

    def _arming(self, state: State, site: int) -> ArmingView:
        arming = self.view(state, site).arming
        assert arming is not None
        return arming

    def _owner(self, state: State) -> Owner | None:
        return max((self.view(state, site).records[0].committed for site in (0, 1)), key=lambda each: each.epoch).owner

    def _is_owner(self, state: State, host: int) -> bool:
        owner = self._owner(state)
        return owner is not None and is_host(owner.nexus, host, self.scope.sites[host])

    def _is_quiet(self, state: State) -> bool:
        return all(state.ends) and not any(state.frames) and all(self.view(state, site).idle for site in (0, 1))

    def _track(self, before: State, event: Event, after: State) -> Challenge:
        challenge: Challenge = after.beyond
        if self._owner(before) != self._owner(after):
            challenge = Challenge()
        if event[0] in ("reserve", "pace") and self._is_owner(before, event[1]):
            challenge = challenge._replace(
                has_overtaken_reserve=challenge.is_in_transit, is_paced=event[0] == "pace", silence=None
            )
        if event[0] == "command" and self._is_owner(before, event[1]):
            command = before.hosts[event[1]].commands[0]
            if isinstance(command, Command) and command.what == "RESYNC":  # a renewal
                may_restart = challenge.is_in_transit or challenge.has_overtaken_reserve
                challenge = challenge._replace(at_most=0 if may_restart else None, at_least=None)
        if event[0] == "crash":
            # The array challenges the owner only after the metadata write of its start.
            challenge = self._add_cause(challenge._replace(at_least=None, is_in_transit=True), after, event[1])
        for site, output in self._list_array_outputs():
            if output.to == OBSERVER:  # a reset takes effect when the aborted commands have ended
                challenge = self._add_cause(challenge, after, site)
        for site in (0, 1):
            if self._arming(after, site).is_owner_logged_out:
                challenge = self._add_cause(challenge, after, site)
        busy = (*self.view(after, 0).busy, *self.view(after, 1).busy)
        if any(self._is_owner(after, host) for host in self.scope.hosts if host in busy):
            challenge = challenge._replace(at_least=None)  # a claim in flight answers the challenge when it ends
        return challenge._replace(is_in_transit=False) if self._is_quiet(after) else challenge

    def _track_silence(self, before: State, event: Event, after: State) -> Challenge:
        """Start or void the silence, and let it expire a challenge. Only the owner's array counts it."""
        challenge: Challenge = after.beyond
        owner = self._owner(after)
        if owner is None:
            return challenge

        site = SERIALS.index(owner.serial)
        old, new = (self.view(each, site).records[0].committed.epoch for each in (before, after))
        if old != new or event[:2] == ("crash", site):
            challenge = challenge._replace(silence=None)
        for _, output in self._list_array_outputs():
            if challenge.is_paced and output.what == "RESYNC" and output.data[1] == ScsiStatus.GOOD:
                challenge = challenge._replace(silence=0)

        if challenge.silence == DEFENCE_TICKS and challenge.at_most is not None:
            return challenge._replace(at_most=DEFENCE_TICKS)
        return challenge

    def _add_cause(self, challenge: Challenge, state: State, site: int) -> Challenge:
        view = self.view(state, site)
        if view.records[0].committed.owner != self._owner(state) or self._owner(state) is None:
            return challenge  # it precedes the win
        is_in_transit = challenge.is_in_transit or view.role is PairRole.S_VOL
        return challenge._replace(
            at_most=challenge.at_most or 0,
            at_least=challenge.at_least or 0,
            is_in_transit=is_in_transit,
            has_overtaken_reserve=True,
        )

    # Invariants

    def _check_split(self, before: State, after: State, site: int) -> None:
        view = self.view(after, site)
        old = self._arming(before, site).latest
        new = self._arming(after, site).latest
        if any(record.visible_state is PairState.PSUS for record in view.records[1:]):
            raise InvariantViolated("A4: a data volume is split")
        if new.state is PairState.PSUS and old.state is not PairState.PSUS:
            raise InvariantViolated("A6: the disk stops mirroring without a fault or an operator's split")
        if view.role is not PairRole.P_VOL or new.epoch <= old.epoch or not new.should_arm or new.owner is None:
            return
        if view.records[0].state is PairState.COPY:
            raise InvariantViolated("A4: the disk is armed before its replicas are equal")
        if after.beyond.at_most != DEFENCE_TICKS:
            raise InvariantViolated("A3: the disk is armed although no challenge of its owner has expired")

    def _check_answer(self, before: State, after: State, site: int, output: Output) -> None:
        if output.to < 0:
            return
        is_owner = all(is_host(self.view(each, site).owner, output.to, site) for each in (before, after))
        if is_owner and output.data[1] == ScsiStatus.RESERVATION_CONFLICT:
            raise InvariantViolated(f"A5: the owner's {output.what} got RESERVATION CONFLICT")
        latest = self._arming(after, site).latest
        is_armed = latest.should_arm and latest.owner is not None
        if is_armed and (output.what, output.data[1]) == ("RESYNC", ScsiStatus.GOOD):
            raise InvariantViolated("A3: a renewal got GOOD, but the disk is armed")

    def _check_armed(self, state: State) -> None:
        is_in_sync = self.view(state, 0).records[0].visible_state is PairState.PAIR
        if is_in_sync and self._owner(state) is None:
            raise InvariantViolated("A1: the disk has no owner and is in sync, but is not armed")
        if is_in_sync and state.beyond.silence == DEFENCE_TICKS and state.beyond.at_least is not None:
            raise InvariantViolated("A7: a paced owner is overdue and challenged, but the disk is not armed")
        if state.beyond.at_least != DEFENCE_TICKS:
            return
        if is_in_sync:
            raise InvariantViolated("A2: the challenge has expired, but the disk is not armed")
        if any(self.view(state, site).holder for site in (0, 1)):
            raise InvariantViolated("A2: the challenge has expired, but a local reservation excludes challengers")
