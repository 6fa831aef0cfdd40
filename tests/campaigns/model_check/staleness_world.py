"""The array, the system model and the invariants N1 and N2 for an active/passive data volume with a witness.

One pass of ``ForcedTakeover`` is one atomic input. The witness may also return any earlier state of its logs.
"""

from collections.abc import Iterator
from dataclasses import replace

from storage_model.pair.record import SUSPENDED_STATES, PairRecord
from storage_model.pair.replica_state import PairIdentity
from storage_model.pair.states import FenceLevel, PairRole, PairState
from tests.campaigns.model_check.array_machine import SERIALS, ArrayMachine, DiskImage, Output, View
from tests.campaigns.model_check.automaton import Automaton
from tests.campaigns.model_check.operated_array import WITNESS_ENTRY, WitnessSnapshot
from tests.campaigns.model_check.scope import BUDGET_INDEX
from tests.campaigns.model_check.state import State
from tests.campaigns.model_check.world import OPERATOR, Event, InvariantViolated, World

_DELIVERIES = frozenset({"deliver", "saved", "command", "answer", "connect"})


class StalenessArray(ArrayMachine):
    """An ``ArrayMachine`` with a data volume and takeover logs."""

    def identity(self, name: str, lun: int, fence: FenceLevel) -> PairIdentity:
        return replace(super().identity(name, lun, fence), is_quorum=False)

    def exchange(self, *registers: tuple[str, str]) -> None:
        """Read and update the takeover logs at a witness that holds ``registers``."""
        self.sessions.append(self._spawn(WitnessSnapshot(self, dict(registers)).exchange()))


class StalenessWorld(World):
    """A ``World`` whose ``State.beyond`` has the registers that were written, as (name, text), oldest first."""

    def _array(self, site: int) -> Automaton[DiskImage, Output, View]:
        scope = self.scope
        hosts = (*(host for host in scope.hosts if scope.sites[host] == site), OPERATOR)
        return Automaton(lambda image: StalenessArray(site, image, hosts, scope.fence, 0, recovers=scope.recovers))

    def first(self) -> State:
        return super().first()._replace(beyond=())

    def _all_events(self, state: State) -> Iterator[Event]:
        events = list(super()._all_events(state))
        due = next((event for event in events if event[0] in _DELIVERIES), None)
        yield from (event for event in events if not self.scope.in_turn or event[0] not in _DELIVERIES or event == due)
        for site in (0, 1):
            if state.budget[BUDGET_INDEX["relays"]] and self._is_cut_off(state, 0) and self._is_cut_off(state, 1):
                yield ("relay", site)
            if state.budget[BUDGET_INDEX["replays"]] and self._is_cut_off(state, site):
                yield from (("reread", site, count + 1) for count in range(len(state.beyond)))

    def _is_cut_off(self, state: State, site: int) -> bool:
        view = self.view(state, site)
        is_settled = view.idle and view.resting and view.pending_save is None and not view.starting
        return is_settled and not state.ends[site] and view.records[0].state in SUSPENDED_STATES

    def _relay(self, state: State, site: int) -> State:
        """Let the peer of ``site`` write its entry, and ``site`` read it."""
        before = state
        state = self._read(self._spend(state, "relays"), 1 - site, len(state.beyond))
        state = self._read(state, site, len(state.beyond))
        own = self._find_next_record(state, site)
        peer = self.view(state, 1 - site).records[0]
        if _must_be_known_stale(own, peer, site) and not own.is_known_stale(SERIALS[site]):
            raise InvariantViolated("N2: the S-VOL has read the peer's entry, but does not know that it is stale")
        if _must_be_fenced(own, peer, site) and not own.is_stale(SERIALS[site]):
            raise InvariantViolated("N2: the superseded P-VOL has read the peer's entry, but keeps serving hosts")
        return state if state.beyond else before

    def _reread(self, state: State, site: int, count: int) -> State:
        after = self._read(self._spend(state, "replays"), site, count)
        return state if self.view(after, site).pending_save is None else after

    def _read(self, state: State, site: int, count: int) -> State:
        """Let ``site`` poll a witness that has the first ``count`` registers."""
        before = self.view(state, site).records[0]
        state = self._array_step(state, site, ("exchange", *state.beyond[:count]))
        peer = self.view(state, 1 - site).records[0]
        if before.committed.role_at(SERIALS[site]) is PairRole.P_VOL:
            is_true = peer.committed.superseded == SERIALS[site]
        else:
            is_true = SERIALS[1 - site] in peer.ahead
        if self._find_next_record(state, site) != before and not is_true:
            raise InvariantViolated(f"N1: a log entry has marked the replica at {'AB'[site]} as stale, which it is not")
        return state

    def _find_next_record(self, state: State, site: int) -> PairRecord:
        view = self.view(state, site)
        return view.records[0] if view.pending_save is None else view.pending_save.record

    def _heard(self, state: State, output: Output) -> State:
        if output.to != WITNESS_ENTRY:
            return super()._heard(state, output)
        if output.what in dict(state.beyond):
            return state
        return state._replace(beyond=(*state.beyond, (output.what, output.data.decode())))


def _must_be_known_stale(own: PairRecord, peer: PairRecord, site: int) -> bool:
    is_s_vol = own.committed.role_at(SERIALS[site]) is PairRole.S_VOL
    is_resyncing = peer.prepared is not None and peer.prepared.state is PairState.COPY
    return is_s_vol and SERIALS[1 - site] in peer.ahead and not is_resyncing


def _must_be_fenced(own: PairRecord, peer: PairRecord, site: int) -> bool:
    is_p_vol = own.committed.role_at(SERIALS[site]) is PairRole.P_VOL
    return is_p_vol and peer.committed.superseded == SERIALS[site] and not own.committed.superseded
