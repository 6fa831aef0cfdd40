"""The simulator's checker of persistent reservations, across a forced takeover and under the fence of a quorum disk."""

import pytest

from storage_model.nexus import ITNexus
from storage_model.pair.record import PairEpoch
from storage_model.pair.states import PairState
from storage_model.reservations.persistent import PersistentReservation, ReservationType
from storage_model.reservations.replicated import ReservationRecord, ReservationUpdate
from storage_model.reservations.request import PrOutRequest
from storage_model.standards.scsi_cdb import PrOutAction
from storage_model.standards.scsi_persistent_reservation import BasicParameters
from tests.campaigns.simulation.journal import Journal
from tests.campaigns.simulation.tables import Answer, PendingRequest, Tables
from tests.campaigns.simulation.winners import Winners

pytestmark = pytest.mark.sample("one case")

KEY = 7
FORMER = ITNexus("former", bytes(6))
WINNER = ITNexus("winner", bytes(6))


@pytest.mark.parametrize("has_reached_survivor", [False, True])
@pytest.mark.parametrize("is_listed", [False, True])
def test_forced_takeover_keeps_exactly_the_keys_of_the_survivor(has_reached_survivor: bool, is_listed: bool) -> None:
    journal = Journal()
    winners = Winners(journal, ("a", "b"), ())
    tables = Tables(journal, ("a", "b"), ("data",), writes_alone=lambda pair, serial: True, winners=winners)
    parameters = BasicParameters(0, KEY).encode()
    register = PrOutRequest(ITNexus("host", bytes(6)), 1, PrOutAction.REGISTER, parameter_list=parameters)
    change = tables.begin_request("data", "a", register).change(PersistentReservation(), "")
    assert change is not None
    for serial in ("a", "b") if has_reached_survivor else ("a",):
        tables.saved(serial, "data", ReservationRecord(ReservationUpdate(1, 1, change.state)))

    takeover = PairEpoch(2, "b", PairState.PSUE, superseded="a")
    tables.decided("data", PairEpoch(1, "a", PairState.PSUS), takeover)
    tables.decided("data", takeover, PairEpoch(3, "b", PairState.COPY))
    assert not journal.violations

    tables.read_keys("data", "a", begin=1.0, generation=1, keys=[KEY] if is_listed else [])
    assert bool(journal.violations) is (is_listed != has_reached_survivor)


class _Cluster:
    """The checker's view of array "a", at which FORMER has reserved a data volume and WINNER has registered."""

    def __init__(self) -> None:
        self.journal = Journal()
        self.journal.clock = lambda: self.now
        self.now = 0.0
        self.winners = Winners(self.journal, ("a", "b"), ("data",))
        self.tables = Tables(self.journal, ("a", "b"), ("data",), lambda pair, serial: True, self.winners)
        self._update = ReservationUpdate()
        self.win(FORMER)
        for nexus in (FORMER, WINNER):
            self.commit(self.send(nexus, PrOutAction.REGISTER_AND_IGNORE_EXISTING_KEY))
        self.commit(self.send(FORMER, PrOutAction.RESERVE))
        assert not self.journal.violations

    def win(self, nexus: ITNexus, *, gets_good: bool = True) -> None:
        self.winners.on_saved("a", nexus.initiator_name)
        if gets_good:
            self.winners.on_reserved(nexus.initiator_name)
        self.now += 1

    def send(self, nexus: ITNexus, action: PrOutAction) -> PendingRequest:
        request = PrOutRequest(nexus, 1, action, ReservationType.EXCLUSIVE_ACCESS, BasicParameters(KEY, KEY).encode())
        return self.tables.begin_request("data", "a", request)

    def commit(self, request: PendingRequest, winner: str = "") -> None:
        """Commit the effect that the request has under ``winner``."""
        change = request.change(self._update.state, winner)
        self._update = ReservationUpdate(1, self._update.number + 1, change.state)
        self.tables.saved("a", "data", ReservationRecord(self._update))
        self.now += 1


@pytest.mark.parametrize("answer", [Answer.GOOD, Answer.CONFLICT])
@pytest.mark.parametrize("action", [PrOutAction.RESERVE, PrOutAction.PREEMPT, PrOutAction.CLEAR])
def test_fenced_host_must_get_a_conflict(action: PrOutAction, answer: Answer) -> None:
    cluster = _Cluster()
    cluster.win(WINNER)
    cluster.tables.end_request(cluster.send(FORMER, action), answer)
    assert bool(cluster.journal.violations) is (answer is Answer.GOOD)


@pytest.mark.parametrize("action", [PrOutAction.REGISTER, PrOutAction.RELEASE])
def test_fence_excuses_no_conflict_of_a_harmless_request(action: PrOutAction) -> None:
    cluster = _Cluster()
    cluster.win(WINNER)
    cluster.tables.end_request(cluster.send(FORMER, action), Answer.CONFLICT)
    assert cluster.journal.violations


@pytest.mark.parametrize("gets_good", [False, True])
def test_former_winner_explains_no_update_once_the_winner_has_got_good(gets_good: bool) -> None:
    cluster = _Cluster()
    cluster.win(WINNER, gets_good=gets_good)
    cluster.commit(cluster.send(FORMER, PrOutAction.CLEAR))
    assert bool(cluster.journal.violations) is gets_good


def test_reserve_of_the_winner_must_replace_a_void_reservation() -> None:
    cluster = _Cluster()
    cluster.win(WINNER)
    cluster.commit(cluster.send(WINNER, PrOutAction.RESERVE), WINNER.initiator_name)
    assert not cluster.journal.violations

    cluster = _Cluster()
    cluster.win(WINNER)
    cluster.tables.end_request(cluster.send(WINNER, PrOutAction.RESERVE), Answer.CONFLICT)
    assert cluster.journal.violations


@pytest.mark.parametrize("good", [False, True])
@pytest.mark.parametrize("writer", [FORMER, WINNER])
@pytest.mark.parametrize("winner", [FORMER, WINNER])
def test_only_the_winner_writes_whoever_holds_the_reservation(winner: ITNexus, writer: ITNexus, good: bool) -> None:
    cluster = _Cluster()
    cluster.win(winner)
    cluster.tables.accessed("data", "a", cluster.tables.nexus("a", writer), cluster.now, writes=True, good=good)
    assert bool(cluster.journal.violations) is (good != (writer is winner))
