"""The array, the system model and the invariants N1 and N2 for an active/passive data volume with a witness.

One exchange of staleness notices is one atomic input. The witness may return any notice that was ever written. The
generation numbers stay 0, so only the epochs can void a notice.
"""

from collections.abc import Iterator
from dataclasses import replace

from storage_model.pair.generation import Generation
from storage_model.pair.record import SUSPENDED_STATES, PairRecord
from storage_model.pair.replica_state import PairIdentity
from storage_model.pair.states import FenceLevel, PairRole, PairState
from target.replication.failover.staleness import StalenessExchange
from target.replication.replica.replica import Replica
from target.replication.witness.signed_store import SignedStore
from tests.model_check.array_machine import SERIALS, ArrayMachine, DiskImage, Output, View
from tests.model_check.automaton import Automaton
from tests.model_check.scope import BUDGET_INDEX
from tests.model_check.state import State
from tests.model_check.world import OPERATOR, Event, InvariantViolated, World
from tests.support.witness_stores import PlainSigner, Store

NOTICE = -6
"""Value of ``Output.to`` for a notice that the array ``what`` has written. ``data`` is its text."""
_DELIVERIES = frozenset({"deliver", "saved", "command", "answer", "connect"})


class StalenessArray(ArrayMachine):
    """An ``ArrayMachine`` with a data volume, which also acts as the ``NoticeSource`` of its exchanges."""

    generation = Generation()

    def identity(self, name: str, lun: int, fence: FenceLevel) -> PairIdentity:
        return replace(super().identity(name, lun, fence), is_quorum=False)

    @property
    def replicas(self) -> list[Replica]:
        return [self.replica]

    @property
    def is_linked(self) -> bool:
        return self.link.is_up

    def exchange(self, peer_notice: str) -> None:
        """Exchange notices with a witness that has only ``peer_notice``, or none if that is empty."""
        self.sessions.append(self._spawn(self._exchange(peer_notice)))

    async def _exchange(self, peer_notice: str) -> None:
        serial = SERIALS[self.site]
        peer_serial = SERIALS[1 - self.site]
        store = Store()
        if peer_notice:
            store.data[f"pairvol/stale/{peer_serial}"] = peer_notice
        await StalenessExchange(self, SignedStore(store, PlainSigner(serial), peer_serial), self.pass_time).exchange()
        if notice := store.data.get(f"pairvol/stale/{serial}"):
            self.outputs.append(Output(NOTICE, serial, notice.encode()))


class StalenessWorld(World):
    """A ``World`` whose ``State.beyond`` has the notices that were written, as (serial number, text), oldest first."""

    def _array(self, site: int) -> "Automaton[DiskImage, Output, View]":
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
                yield from (("renotice", site, text) for serial, text in state.beyond if serial != SERIALS[site])

    def _is_cut_off(self, state: State, site: int) -> bool:
        view = self.view(state, site)
        is_settled = view.idle and view.resting and view.pending_save is None and not view.starting
        return is_settled and not state.ends[site] and view.records[0].state in SUSPENDED_STATES

    def _relay(self, state: State, site: int) -> State:
        """Let the peer of ``site`` write its notice, and ``site`` read it."""
        before = state
        state = self._array_step(self._spend(state, "relays")._replace(beyond=()), 1 - site, ("exchange", ""))
        written = state.beyond
        state = state._replace(beyond=tuple(dict.fromkeys((*before.beyond, *written))))
        state = self._read(state, site, written[0][1] if written else "")
        own = self._find_next_record(state, site)
        peer = self.view(state, 1 - site).records[0]
        if _must_be_known_stale(own, peer, site) and not own.is_known_stale(SERIALS[site]):
            raise InvariantViolated("N2: the S-VOL has read the peer's notice, but does not know that it is stale")
        if _must_be_fenced(own, peer, site) and not own.is_stale(SERIALS[site]):
            raise InvariantViolated("N2: the superseded P-VOL has read the peer's notice, but keeps serving hosts")
        return state if written else before

    def _renotice(self, state: State, site: int, text: str) -> State:
        after = self._read(self._spend(state, "replays"), site, text)
        return state if self.view(after, site).pending_save is None else after

    def _read(self, state: State, site: int, text: str) -> State:
        before = self.view(state, site).records[0]
        state = self._array_step(state, site, ("exchange", text))
        peer = self.view(state, 1 - site).records[0]
        if before.committed.role_at(SERIALS[site]) is PairRole.P_VOL:
            is_true = peer.committed.superseded == SERIALS[site]
        else:
            is_true = SERIALS[1 - site] in peer.ahead
        if self._find_next_record(state, site) != before and not is_true:
            raise InvariantViolated(f"N1: a notice has marked the replica at {'AB'[site]} as stale, which it is not")
        return state

    def _find_next_record(self, state: State, site: int) -> PairRecord:
        view = self.view(state, site)
        return view.records[0] if view.pending_save is None else view.pending_save.record

    def _heard(self, state: State, output: Output) -> State:
        if output.to != NOTICE:
            return super()._heard(state, output)
        return state._replace(beyond=tuple(dict.fromkeys((*state.beyond, (output.what, output.data.decode())))))


def _must_be_known_stale(own: PairRecord, peer: PairRecord, site: int) -> bool:
    is_s_vol = own.committed.role_at(SERIALS[site]) is PairRole.S_VOL
    is_resyncing = peer.prepared is not None and peer.prepared.state is PairState.COPY
    return is_s_vol and SERIALS[1 - site] in peer.ahead and not is_resyncing


def _must_be_fenced(own: PairRecord, peer: PairRecord, site: int) -> bool:
    is_p_vol = own.committed.role_at(SERIALS[site]) is PairRole.P_VOL
    return is_p_vol and peer.committed.superseded == SERIALS[site] and not own.committed.superseded
